"""What a worker needs of its job to use servers outside of that job, such as those that generate text."""

from collections.abc import Sequence
from typing import Any

from elaswave.config import Elasticity
from elaswave.core.liveness import UNKNOWN_SHARE
from elaswave.job import Job, loop_of
from elaswave.run.events import Recorder, StepPart
from elaswave.script.loop.steps.once import Once


def once(job: Job) -> Once:
    """Return the store for answers that can't be reproduced, which keeps them for whoever computes a batch again."""
    return loop_of(job).once


def recorder(job: Job) -> Recorder:
    return job.member.recorder


def deal_out(job: Job, items: Sequence[Any]) -> list[Any]:
    """Deal items, such as servers, out among the present workers, and return those of this worker.

    Each worker gets at least one, if there is any.
    """
    member = job.member
    return list(items[member.index % len(items) :: member.size] if items and member.size else items)


def note_waiting(job: Job, is_waiting: bool) -> None:
    """Tell the node that this worker waits for a server and doesn't hang, or that the wait is over.

    Call this again and again during the wait; see `longest_wait_s`.
    """
    if is_waiting:
        job.member.liveness.note_loading(job.step)
    else:
        part = StepPart.FORWARD if loop_of(job).status.is_computing else StepPart.SNAPSHOT
        job.member.liveness.note_point(job.step, part)


def longest_wait_s(job: Job | None) -> float:
    """Return how long a worker may wait for a server. The other workers wait a little longer for this one."""
    settings = Elasticity() if job is None else job.member.config.elasticity
    return UNKNOWN_SHARE * settings.collective_timeout_s
