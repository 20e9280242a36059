"""The work of `work.py` as an unedited DDP script."""

import torch
from torch.utils.data import DataLoader
from work import compute, data, finish_step, model

torch.distributed.init_process_group("gloo")
parallel = torch.nn.parallel.DistributedDataParallel(model)
for number, (x,) in enumerate(DataLoader(data, batch_size=3), 1):
    compute(parallel, x)
    finish_step(number, lambda: torch.distributed.get_rank() == 0)
torch.distributed.barrier()
