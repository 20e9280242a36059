"""A sharded model whose state is all that counts in memory: 16 layers on 4 workers have the proportions of 32 on 8.

Usage: sharded_memory_script.py [settings]. Prints its use of memory, and a digest. The environment has:

    PLAIN    train with FSDP2 alone, as one of four workers, with collectives that do nothing
    FULL_AT  from this step on, only 5 % of the device's memory are free
    PICKY    raise an error for a batch's loss that a failure has made invalid
    DIE      see `replaced.die`; the places are batch and update
    LAYERS   and STEPS: their numbers
"""

import hashlib
import os
import sys
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from support.replaced import die, fill_device
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device import peak_memory

WIDTH, LAYERS, STEPS = 256, int(os.environ.get("LAYERS", "16")), int(os.environ.get("STEPS", "4"))
PARAMETERS = 2 * LAYERS * WIDTH**2


def make(device, **options):
    model = nn.Sequential()
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    for _ in range(LAYERS):
        block = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Linear(WIDTH, WIDTH, bias=False))
        for parameter in block.parameters():
            parameter.data.mul_(1.8)
        model.append(fully_shard(block.to(device), mp_policy=policy, **options))
    return fully_shard(model, mp_policy=policy, **options), torch.optim.AdamW(model.parameters(), foreach=False)


def loss_of(model, x):
    y = model(x).float()
    return (y / y.norm() - 0.5).square().mean()


def shared_bytes():
    sizes = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if "elaswave-snapshot" in (name := os.readlink(link)):
                sizes[name.split()[0]] = link.stat().st_size
    return sizes


def train_plainly():
    from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather, DefaultReduceScatter
    from torch.testing._internal.distributed.fake_pg import FakeStore

    for collective in DefaultAllGather, DefaultReduceScatter:
        collective.__call__ = lambda _, output_tensor, **__: (output_tensor.zero_(), None)[1]
    dist.init_process_group("fake", rank=0, world_size=4, store=FakeStore())
    model, optimizer = make("pretend", mesh=dist.init_device_mesh("pretend", (4,)))
    for _ in range(2):
        for x in data[:4].split(2):
            loss_of(model, x.to("pretend")).backward()
        optimizer.step()
        optimizer.zero_grad()
    sys.stdout.write(f"peak {torch.accelerator.max_memory_allocated()}\n")


def train(job, model, optimizer):
    engine = job.member.engine
    num_begun, mean_norm = 0, torch.ones(())  # a replay can't compute the second
    for step in job.steps(DataLoader(data, 2, shuffle=True), batches_per_step=8, steps=STEPS):
        num_begun = num_begun + 1
        mean_norm = mean_norm * 0.9
        if step.number == int(os.environ.get("FULL_AT", "0")):
            fill_device(job)
        for x in step:
            if engine.can_communicate:
                die("batch", step.number)
            loss = loss_of(model, x.to(job.device))
            assert engine.loop.replay.is_on or torch.isfinite(loss)
            assert not (engine.has_lost_member and "PICKY" in os.environ), "not the expected loss"
            (loss * mean_norm * num_begun).backward()
        mean_norm = mean_norm + nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 1.0).full_tensor().cpu()
        optimizer.step()
        if engine.can_communicate:
            die("update", step.number)
        optimizer.zero_grad()


torch.manual_seed(0)
data = torch.randn(16, WIDTH)
if "PLAIN" in os.environ:
    train_plainly()
    sys.exit()
with ew.join(ew.load_config(None, sys.argv[1:])) as job:
    model, optimizer = make(job.device)
    job.keep(model, optimizer)
    train(job, model, optimizer)
    lines = [f"buffer {name} {size / PARAMETERS}" for name, size in shared_bytes().items()]
    lines.append(f"peak {peak_memory(job.device)}")
    weights = b"".join(parameter.detach().full_tensor().cpu().numpy().tobytes() for parameter in model.parameters())
    sys.stdout.write("\n".join([*lines, f"bits {hashlib.sha256(weights).hexdigest()[:16]}\n"]))
