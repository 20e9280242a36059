"""What becomes of each checkpoint, decided alike by all members from their reports.

No worker waits for the parts of the others, so none can tell alone, and a listing of the folder may be old. The reports
travel with those of each step. They tell a state and not an event, so a step that is repeated decides again.

Workers write their parts to a folder that belongs to this one save. When all parts are written, one worker waits until
it sees them, checks that they cover every tensor, and only then gives the checkpoint its name. A writer that sees all
parts right away does that at once. What a killed save leaves behind is never used, and is deleted with a later
checkpoint. In place of an interrupted save, the job saves the next step at which no worker is still writing.
"""

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from elaswave.base.formatting import counted
from elaswave.base.grouping import grouped


class PartState(StrEnum):
    WRITING = "writing"
    WRITTEN = "written"
    COMPLETING = "completing"  # all parts are written, and this worker publishes them
    FAILED = "failed"


class PartReport(NamedTuple):
    """The state of one worker's part of a checkpoint that is neither complete nor given up yet."""

    step: int
    state: str
    worker: str  # its rank and host
    problem: str = ""
    attempt: str = ""
    number: int = 0  # of its part
    num_parts: int = 0


class SaveReport(NamedTuple):
    """What a member tells the others about its checkpoints; between two checkpoints, it is the same on all members."""

    is_writing: int
    interrupted_step: int  # of the checkpoint that was under way when a worker failed; 0 for none
    saved_step: int  # of the newest one that is known to be complete
    parts: Sequence[Sequence[Any]] = ()  # each a `PartReport`


class CheckpointOutcomes(NamedTuple):
    """What all members conclude from their reports about the checkpoints under way.

    Attributes:
        saved_step: the step of the newest complete checkpoint.
        open_steps: the steps whose checkpoints may still become complete.
        ready: by step, the parts of checkpoints that only need to be published; the worker of the first part does so.
        failed: by step, where and why a checkpoint has failed.
        lost_step: the step of a checkpoint that a worker's failure has interrupted, and that nobody will complete; 0
            for none.
        is_writing: some member is writing a checkpoint.
    """

    saved_step: int
    open_steps: frozenset[int]
    ready: dict[int, list[PartReport]]
    failed: dict[int, str]
    lost_step: int
    is_writing: bool

    @property
    def are_finished(self) -> bool:
        """Whether every checkpoint that was begun is now complete, or has been given up."""
        return not (self.is_writing or self.open_steps)


def decide(rows: Sequence[Sequence[Any]]) -> CheckpointOutcomes:
    """Decide what has become of each checkpoint, from the `SaveReport` of each member.

    A checkpoint stays open while a part is being written or published. It is ready to be published once all its parts
    are written, and lost if a worker's failure has interrupted it and nobody works on it any more.
    """
    reports = [SaveReport(*row) for row in rows]
    saved_steps = {report.saved_step for report in reports}
    saved_step = max(saved_steps)
    is_writing = any(report.is_writing for report in reports)
    by_step = grouped((part.step, part) for part in (PartReport(*part) for report in reports for part in report.parts))
    open_steps = set[int]()
    ready = {}
    failed = {}
    for step, parts in sorted(by_step.items()):
        failures = [part for part in parts if part.state == PartState.FAILED]
        if any(part.state in (PartState.WRITING, PartState.COMPLETING) for part in parts):
            open_steps.add(step)
        elif step > saved_step and (all_parts := _whole_attempt(parts)):
            open_steps.add(step)
            ready[step] = all_parts
        elif failures and step not in saved_steps:
            failed[step] = _describe(failures)
        elif is_writing and step > saved_step:  # a part may be on its way from a device
            open_steps.add(step)
    interrupted_step = max(report.interrupted_step for report in reports)
    is_lost = interrupted_step > saved_step and not (is_writing or open_steps)
    return CheckpointOutcomes(
        saved_step, frozenset(open_steps), ready, failed, interrupted_step if is_lost else 0, is_writing
    )


def _whole_attempt(parts: Sequence[PartReport]) -> list[PartReport]:
    """Return all written parts of one attempt to save a step, by number; empty if each attempt lacks some.

    A repeated step has several attempts.
    """
    written = [part for part in parts if part.state == PartState.WRITTEN]
    counts = Counter(part.attempt for part in written)
    attempt = next((part.attempt for part in written if counts[part.attempt] == part.num_parts), None)
    return sorted((part for part in written if part.attempt == attempt), key=lambda part: part.number)


def _describe(failures: Sequence[PartReport]) -> str:
    first, *others = failures
    more = f" and {counted(len(others), 'other worker')}" if others else ""
    return f"{first.worker}{more}: {first.problem}"
