"""An unedited script of Accelerate with 3 ranks that uses subgroups, SyncBatchNorm, a trigger, and a collator's rank.

KILLS="rank step place,..." kills each of these ranks once.
"""

import json
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.nn
from accelerate import Accelerator
from support.cpu_sync_batch_norm import SyncBatchNorm

accelerator = Accelerator(cpu=True)
own_group, _ = dist.new_subgroups_by_enumeration([[0], [1, 2]])


def die_once(step, place):
    order = f"{dist.get_rank()} {step} {place}"
    if order in os.environ["KILLS"].split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def collate(rows):
    return torch.stack(rows) + dist.get_rank() / dist.get_world_size()


torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(3, 4), SyncBatchNorm(4), torch.nn.Linear(4, 2))
loader = torch.utils.data.DataLoader(torch.randn(96, 3), 2, collate_fn=collate)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader)
for step, x in enumerate(loader, 1):
    if step == 6 and accelerator.is_last_process:
        accelerator.set_trigger()
    output = model(x)
    centered = output - dist.nn.all_reduce(output.mean(0), group=own_group)
    die_once(step, "batch")
    accelerator.backward(centered.square().mean() + accelerator.reduce(output.sin().mean(), "mean"))
    optimizer.step()
    optimizer.zero_grad()
    with accelerator.main_process_first():
        die_once(step, "first")
    if step % 4 == 0 and accelerator.check_trigger():
        break
weights = [tensor.tolist() for tensor in accelerator.unwrap_model(model).state_dict().values()]
own = torch.arange(3.0) + dist.get_rank()
gathered, scattered = torch.zeros(9), torch.zeros(1)
with dist._coalescing_manager():
    dist.all_gather_single(gathered, own)
with dist._coalescing_manager():
    dist.reduce_scatter_single(scattered, own)
coalesced = [*gathered.tolist(), *accelerator.gather(scattered).tolist()]
for key, value in {"steps": step, "weights": weights, "coalesced": coalesced}.items():
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())
