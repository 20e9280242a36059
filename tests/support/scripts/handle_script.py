"""Uses all that a job offers, at each place of a script; each worker writes what came of it to `outcomes-RANK.json`."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.errors import ConfigError

torch.manual_seed(0)
loader = DataLoader(torch.arange(32.0).view(16, 2) / 32, batch_size=2)
model = nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
outcomes = {}


def work(place):
    """The first worker that comes to a place of `DIE_AT` is killed."""
    if place in os.environ.get("DIE_AT", "").split() and not os.path.exists(f"died-{place}"):
        Path(f"died-{place}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    with open("work.log", "a") as log:
        print(place, file=log)
    return place, os.getpid()


def failing_work(job):
    try:
        job.on_main(lambda: 1 / 0)
    except (ZeroDivisionError, RuntimeError) as error:
        return "division by zero" in str(error)


def saved_value(job, place):
    job.save(f"value-{place}.pt", {"place": place})
    return torch.load(f"value-{place}.pt")["place"]


def failing_save(job):
    try:
        job.save(Path(__file__, "no folder"), {})
    except OSError as error:
        return "was not written" in str(error)


def saved_checkpoint(job, place):
    job.save(f"checkpoint-{place}")
    return torch.load(f"checkpoint-{place}/kept.pt")["step"]


def shared(job):
    evaluation = job.share(loader)
    for batch in evaluation:
        evaluation.log(rows=len(batch))
    return evaluation.total("rows")


def trained(job):
    for step in job.steps(loader, batches_per_step=4):
        for batch in step:
            loss = model(batch).square().mean()
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
    return job.step


def use_all(job, place, *, trains=False):
    calls = {
        "device": lambda: str(job.device),
        "is_main": lambda: job.is_main,
        "loss": lambda: job.loss > 0,
        "member": lambda: job.member.step,
        "rank": lambda: job.rank,
        "size": lambda: job.size,
        "step": lambda: job.step,
        "keep": lambda: job.keep(model, optimizer),
        "mesh": job.mesh,
        "on_main": lambda: job.on_main(lambda: work(place)),
        "on_main that fails": lambda: failing_work(job),
        "on_stop": lambda: job.on_stop(str),
        "position": lambda: job.position["step"],
        "resume_epoch": lambda: None if sys.argv[1:] else job.resume_epoch(),  # a resumed run keeps both loops
        "save": lambda: saved_value(job, place),
        "save that fails": lambda: failing_save(job),
        "save without a value": lambda: saved_checkpoint(job, place),
        "share": lambda: shared(job),
        "attempts": job.attempts,
        "pipeline": lambda: job.pipeline(model, loader.dataset),
        "shard": lambda: job.shard(optimizer, model),
        "steps": lambda: trained(job) if trains else None,
    }
    for name, call in calls.items():
        try:
            outcome = call()
        except ConfigError as error:
            outcome = f"refused: {error}"
        outcomes.setdefault(name, []).append(outcome)


with ew.join(ew.load_config(None, ["--run.progress=false", *sys.argv[1:]])) as job:
    use_all(job, "before", trains=True)
    use_all(job, "between", trains=True)
    use_all(job, "after")
use_all(job, "ended", trains=True)
Path(f"outcomes-{job.rank}.json").write_text(json.dumps(outcomes | {"weight": model.weight.tolist()}))
