"""Steps of a script at which something has happened to its job, so that a test can count on that.

No import names elaswave, so that scripts which use this module don't count as its users by that.
"""

import contextlib
import os
import signal
import time
from importlib import import_module
from pathlib import Path

Deadline = import_module("elaswave.base.clock").Deadline


def share_outputs():
    """Let workers exchange the outputs of a model in evaluations, however small it is."""
    import_module("elaswave.integrations.interface.evaluation.shared_outputs").sending_pays = lambda took_s, size: True


def await_newcomer(job, step):
    """From step `COMPLETE_AT` on wait until there are two members, and for one that runs through its script."""
    if 0 < int(os.environ.get("COMPLETE_AT", "0")) <= step:
        await_members(job, 2)


def await_members(job, size):
    """Wait until there are so many members, and all that lack the state are ready for it."""
    deadline, loop = Deadline(120), job.member.engine.loop
    if loop.is_catching_up:
        return
    loop.boundaries.admission._patience_s = 120  # however busy the machine is, they take part in the next step
    while len(job.member.client.newest_view.members) < size:
        job.member.client.wait_view(job.member.client.newest_view.epoch, deadline)
    while len(loop.workers.ids) < job.member.world().size and not loop.boundaries.admission.are_all_ready():
        job.member.communicator.poll()
        assert not deadline.passed()


def await_spare(job):
    """Wait until a node has a spare that is ready."""
    deadline, events = Deadline(200), job.member.run_folder / "events"
    while not any('"ready"' in path.read_text() for path in events.glob("node-*")):
        assert not deadline.passed()
        time.sleep(0.05)


def fill_device(job):
    """Leave 5 % of the pretended accelerator free; a replacement gets as much. `IMPATIENT`: hardly wait for one."""
    import pretend
    import torch

    path = Path(os.environ["MARKS"], f"limit-{job.rank}")
    if job.member.engine.can_communicate and not path.exists():
        path.write_text(str(int(torch.accelerator.max_memory_allocated() / 0.95)))
    if path.exists():
        pretend.limit_memory(int(path.read_text()))
    if "IMPATIENT" in os.environ:  # as a setting, it would leave the job no time to start
        vars(job.member.config.elasticity).update(wait_for_workers_s=1.0, start_timeout_s=1.0)


def die(place, step):
    """The first worker that comes to a place and step which `DIE` names is killed."""
    if f"{place} {step}" in os.environ.get("DIE", "").split(", "):
        with contextlib.suppress(FileExistsError):
            Path(os.environ["MARKS"], f"{place} {step}").touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


def stop_job(job, step):
    """In step `STOP_AT` tell this worker to stop, as a cluster does it, and wait until that is known here."""
    if step != int(os.environ.get("STOP_AT", "0")) or job.member.engine.loop.is_catching_up:
        return
    os.kill(os.getpid(), signal.SIGTERM)
    deadline = Deadline(60)
    while not job.member.client.is_leaving:
        job.member.communicator.poll()
        assert not deadline.passed()


if "SWAPS" in os.environ:  # however small the model is, survivors wait so long for a replacement, and for its replay
    swap = import_module("elaswave.engines.sharded.recovery.standby_swap")
    swap.SHARD_BYTES_MIN = 0
    swap.ARRIVAL_S = float(os.environ["SWAPS"])
    swap.REPLAY_S = float(os.environ.get("REPLAY_S", swap.ARRIVAL_S))
