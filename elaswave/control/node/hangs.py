"""What a node says about a worker that hangs: its line, and a file with its stacks and its waiters' (pure)."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from elaswave.base import stack_text
from elaswave.base.topology import View
from elaswave.control.detector import AWAITED_S, WAITERS_MAX
from elaswave.control.protocol.messages import Await


@dataclass(frozen=True, slots=True)
class SaveStacks:
    path: str  # in the run folder
    text: str


@dataclass(slots=True)
class Waiters:
    """The workers that have reported to be blocked by one worker, with the time of their last report."""

    _reports: dict[str, tuple[float, Await]] = field(default_factory=dict)

    def add(self, now: float, report: Await) -> None:
        """Record a worker's report that it is blocked, keeping its earlier stack if the report has none."""
        # Entries are (time, report), by the id of the waiting worker. Drop the expired ones.
        self._reports = {by: entry for by, entry in self._reports.items() if now - entry[0] < AWAITED_S}
        if report.by in self._reports:
            self._reports[report.by] = now, replace(report, stack=report.stack or self._reports[report.by][1].stack)
        elif len(self._reports) < WAITERS_MAX:
            self._reports[report.by] = now, report

    def at(self, now: float) -> list[Await]:
        """Return the reports that are recent enough to count at this time."""
        return [report for reported_at, report in self._reports.values() if now - reported_at < AWAITED_S]


def describe_hang(
    name: str, why: str, own_stacks: str, waiters: list[Await], view: View | None
) -> tuple[str, list[SaveStacks]]:
    """Return the message about a hung worker, and the action that saves its stacks and those of its waiters.

    The message is `why` with the source line, as in `it hangs at train.py:41 in load: ...`. Without stacks, it is `why`
    alone, and nothing is saved.
    """
    if not own_stacks and not any(report.stack for report in waiters):
        return why, []
    verdict, colon, reasons = why.partition(": ")
    line = stack_text.line_of(own_stacks)
    # The source line comes first, as tables cut the text short.
    evidence = f"{verdict} at {line}{colon}{reasons}" if line else why
    sections = [stack_text.section(evidence, own_stacks), *_sections_of(waiters, view)]
    path = f"{stack_text.FOLDER}/{name}.txt"
    return f"{evidence}, see {path} in the run folder", [SaveStacks(path, "".join(sections))]


def _sections_of(waiters: list[Await], view: View | None) -> Iterator[str]:
    """Yield a section of a hung worker's stacks file for each worker that waits for it."""
    for report in waiters:
        rank = None if view is None else view.rank_of(report.by)
        waiter = f"worker {report.by}" if rank is None else f"rank {rank}"
        yield stack_text.section(
            f"{waiter} has waited for it for {report.waited_s:.3g} s in {report.why}", report.stack
        )
