"""Trains 8 steps with the engine that its first argument names; the others are settings.

KILLED_IN_SAVE: a step whose second part is never written, as its writer dies. HELD_BY: a file; step 3 lasts while it is
there. EXPIRY_S: of leases. FULL_AT: steps for which the disk of the last part is full. FILE_SYSTEM: whose limits
the folder `saved` has. SEEN_S: for which a node looks for the files of another. UNLISTED: no listing shows other parts.
DISK: the folder in which this node works.
"""

import errno
import os
import signal
import sys
import time
from pathlib import Path

import torch
from support.file_systems import FILE_SYSTEMS
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.core import folder_trial
from elaswave.state.checkpoint import folders, lease, tensors


def die_in_save(step: int) -> None:
    write_part = tensors.write_part

    def write_or_die(folder, part, *more):
        if part == 1 and folder.name.startswith(f".step-{step:08d}"):
            os.kill(os.getpid(), signal.SIGKILL)
        return write_part(folder, part, *more)

    tensors.write_part = write_or_die


def fill_disk(steps: list[str]) -> None:
    write_new_file = folders.write_new_file
    last_file = "kept.pt" if sys.argv[1] == "loop" else "__1_0.distcp"

    def write_or_fail(path, content):
        if path.name == last_file and any(f"step-{int(step):08d}" in str(path) for step in steps):
            raise OSError(errno.ENOSPC, "No space left on device")
        write_new_file(path, content)

    folders.write_new_file = write_or_fail


def begin_step(job, number: int) -> None:
    job.member.checkpoints.wait(60)  # so that the speed of the disk decides nothing
    while number == 3 and os.path.exists(os.environ.get("HELD_BY", "")):
        time.sleep(0.02)


def train(engine: str, job) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    data = TensorDataset(torch.randn(16, 4), torch.randn(16, 4))
    if engine == "pipeline":
        stages = job.pipeline([model], data, loss=torch.nn.MSELoss(reduction="sum"))
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=0.1), stages)
        for attempt in job.attempts():
            with attempt:
                begin_step(job, attempt.step)
                stages.forward_backward(attempt.micro_batches)
                optimizer.step()
        return
    if engine == "sharded":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=job.mesh()["dp"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.keep(model, optimizer)
    for step in job.steps(DataLoader(data, 2), batches_per_step=2, steps=8):
        begin_step(job, step.number)
        for x, y in step:
            (model(x) - y).square().mean().backward()
        optimizer.step()


if __name__ == "__main__":
    die_in_save(int(os.environ.get("KILLED_IN_SAVE", -1)))
    lease.ON_DISK = lease.Timing(renewal_s=0.1, expiry_s=float(os.environ.get("EXPIRY_S", 60)))
    os.makedirs(disk := os.environ.get("DISK", "."), exist_ok=True)
    os.chdir(disk)
    fill_disk(os.environ.get("FULL_AT", "").split())
    folder_trial.SEEN_S = float(os.environ.get("SEEN_S", folder_trial.SEEN_S))
    if "UNLISTED" in os.environ:
        tensors._has_all_parts = lambda *_: False
    config = ew.load_config(None, sys.argv[2:])
    limits = FILE_SYSTEMS[os.environ.get("FILE_SYSTEM", "disk")]
    with limits.mounted(Path(config.checkpoint.folder)), ew.join(config) as job:
        train(sys.argv[1], job)
    sys.stdout.write("the script has gone on after its training\n")
