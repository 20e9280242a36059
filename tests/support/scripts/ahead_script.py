"""A sharded loop on the pretended accelerator that logs, counts and keeps a history. Prints all that it ends with.

Usage: ahead_script.py FORM [settings]. The words of FORM, joined by commas, say what the script does besides:

    early      changes its weights before the batches of step 4
    perturbs   changes them in each batch, and undoes that
    leaves     leaves its loop at the top of step 7, and then changes them
    counts     has `enumerate` around its steps
    draws      takes a factor from an iterator in each step
    saves      calls `job.save` in step 4
    stream     reads iterable data, which must not be read from its start again
    lanes      reads a stream of `datasets`, shard by shard

See `window_kills` for the environment; LOG names a file to which the main worker appends.
"""

import hashlib
import itertools
import os
import sys

import torch
from support import window_kills
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset

import elaswave as ew
from elaswave.base.device_copies import copy_to_device

FORM = sys.argv[1].split(",")
WIDTH, STEPS = 12, 8


def scale(model, factor):
    torch._foreach_mul_([parameter.data for parameter in model.parameters()], factor)  # no version counter tells


def train_step(step, count):
    global total
    window_kills.reach("top")
    if "early" in FORM and step.number == 4:
        scale(model, 0.5)
    for x in step:
        if "perturbs" in FORM:
            scale(model, 2.0)
        loss = model(copy_to_device(x, job.device)).square().mean()
        window_kills.reach("forward")
        loss.backward()
        if "perturbs" in FORM:
            scale(model, 0.5)
        step.log(loss=loss, size=x.abs().mean())
    window_kills.reach("recomputation" if job.member.engine.loop.status.is_recomputing else "optimizer")
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    scheduler.step()
    total += step["loss"]
    seen.append(step.number)
    scale(model, 1 - 1e-3 * (len(seen) + total + count + (next(factors) if "draws" in FORM else 0)))
    if job.is_main:
        history.append(step["loss"])
        with open(os.environ["LOG"], "a") as log:
            log.write(f"{step.number} {step['loss'].hex()} {total.hex()}\n")
    if "saves" in FORM and step.number == 4:
        job.save(os.environ["LOG"] + ".pt", total)


class Rows(IterableDataset):
    def __iter__(self):
        for number in itertools.count():
            if number == 30:  # in the second step, beyond any look at the first batches
                assert os.environ.get("HAS_READ") != str(os.getpid())
                os.environ["HAS_READ"] = str(os.getpid())
            yield torch.arange(number, number + WIDTH).sin()


def read_files(files):
    for file in files:
        yield from ({"x": torch.arange(row, row + WIDTH).sin().tolist()} for row in range(99 * file, 99 * file + 99))


def make_loader():
    if "lanes" in FORM:
        import datasets

        data = datasets.IterableDataset.from_generator(read_files, gen_kwargs={"files": [*range(4)]})
        return DataLoader(data, 4, collate_fn=lambda rows: torch.tensor([row["x"] for row in rows]))
    return DataLoader(Rows(), 4) if "stream" in FORM else DataLoader(torch.randn(400, WIDTH), 4, shuffle=True)


torch.manual_seed(0)
loader = make_loader()
with ew.join(ew.load_config(None, sys.argv[2:])) as job:
    model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(3))).to(job.device)
    for module in (*model, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    job.keep(model, optimizer, scheduler)
    total, seen, history, factors = 0.0, [], [], itertools.count()
    if "counts" in FORM:
        for count, step in enumerate(job.steps(loader, batches_per_step=4, steps=STEPS)):
            train_step(step, count)
    else:
        for step in job.steps(loader, batches_per_step=4, steps=STEPS):
            if "leaves" in FORM and step.number == 7:
                window_kills.reach("leaving")
                break
            train_step(step, 0)
    if "leaves" in FORM:
        scale(model, 0.25)
    weights = b"".join(weight.full_tensor().detach().cpu().numpy().tobytes() for weight in model.parameters())
    if job.is_main:
        sys.stdout.write(f"result {hashlib.sha256(weights).hexdigest()[:16]} {total.hex()} {seen} {history}\n")
