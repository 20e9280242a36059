"""Trains several models, each in a training of its own; prints the bits of their weights.

Usage: sweep_script.py sweep|game [SETTINGS]. `game`: one training whose data depend on what the script has done so far.
With `CREW`, workers wait in the first step of each training until there are so many. A game then goes on until a view
with the number `UNTIL`. FSDP2 shards the models of the trainings whose numbers are in `SHARDED`, from 0.
"""

import hashlib
import os
import sys

import numpy as np
import torch
from support.replaced import await_members, die
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.base.clock import Deadline
from elaswave.core.interim import interim_membership


def train(number: int, loops: int, steps: int, *, plays: bool = False) -> None:
    torch.manual_seed(number)
    net = nn.Linear(4, 4)
    is_sharded = str(number) in os.environ.get("SHARDED", "")
    place, done = torch.ones(16, 4), 0
    die("setup", number)
    while (
        f"setup {number}" in os.environ.get("DIE", "")
        and (membership := interim_membership()).has_state
        and not membership.views.newer
    ):
        membership.client.wait_view(membership.views.entered_epoch, Deadline(60))
    with ew.join(ew.load_config(None, ["--run.progress=false", *sys.argv[2:]])) as job:
        if is_sharded:
            from torch.distributed.fsdp import fully_shard

            fully_shard(net)
        optimizer = torch.optim.Adam(net.parameters(), lr=0.01 * (number + 1))
        job.keep(net, optimizer, {"kind": np.int64(number)})
        die("sharded", number)
        while done < loops or (plays and view_of(job) < int(os.environ.get("UNTIL", "0"))):
            with torch.no_grad():
                place = (place + net(place)).clamp(-9, 9) if plays else torch.full((16, 4), done + 1.0)
            data = TensorDataset(place * torch.arange(16).view(16, 1))
            for step in job.steps(DataLoader(data, 2, shuffle=True), batches_per_step=2, steps=steps):
                if step.number == 1 and "CREW" in os.environ:
                    await_members(job, int(os.environ["CREW"]))
                for (x,) in step:
                    (net(x) - x).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            done += 1
            if plays and done == loops:
                say(number, job, net)
    if not (plays or is_sharded):
        assert job.step == loops * steps  # also in a worker that came later
        say(number, job, net)


def view_of(job: ew.Job) -> int:
    return job.member.client.newest_view.epoch if job.member.view else 0


def say(number: int, job: ew.Job, net: nn.Module) -> None:
    weights = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in net.parameters())).hexdigest()
    sys.stdout.write(f"training {number}: step {job.step}, bits {weights[:16]}\n")


if __name__ == "__main__":
    if sys.argv[1] == "game":
        train(0, loops=6, steps=3, plays=True)
    else:
        for number, (loops, steps) in enumerate([(1, 4), (3, 3), (1, 12)]):
            train(number, loops, steps)
