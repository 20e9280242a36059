"""A sharded script whose steps begin with code that uses what a replay gets wrong. Prints every worker's bits.

Usage: swapped_script.py KIND [settings]. Each kind but `plain` begins its steps in a way that a standby can't follow.
"""

import sys

import torch
import torch.distributed as dist
from support.replaced import die
from support.scripts.sharded_script import LENGTH, WORDS, Model, bits, loss_of
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

kind, *settings = sys.argv[1:]
torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randint(0, WORDS, (64, LENGTH + 1))), 4, shuffle=True)
with ew.join(ew.load_config(None, settings)) as job:
    model = Model()
    for part in [*model.blocks, model]:
        fully_shard(part)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 1 / (1 + epoch))  # a library's, not kept
    kept = {"sum": torch.zeros(())}
    job.keep(model, optimizer, kept)
    mean_norm = torch.ones(())
    num_begun = 0
    for step in job.steps(loader, batches_per_step=4, steps=8):
        num_begun += 1
        scale = mean_norm * num_begun
        kept["sum"] = kept["sum"] + scale
        if kind == "scheduled":
            scheduler.step()
        elif kind == "barrier":
            dist.barrier()
        elif kind == "branch" and mean_norm < 1:
            scale = 2 * scale
        for (ids,) in step:
            (loss_of(model, ids) * scale * kept["sum"]).backward()
        if not job.member.engine.loop.is_catching_up:
            die("update", step.number)
        mean_norm = mean_norm.lerp(clip_grad_norm_(model.parameters(), 0.5).full_tensor().log1p() / 9, 0.5)
        optimizer.step()
    sys.stdout.write(f"bits {bits(model, optimizer, kept)} {num_begun} {scheduler.last_epoch}\n")
