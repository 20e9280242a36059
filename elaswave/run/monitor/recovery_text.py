"""Recoveries as a line or a table of plain text."""

import textwrap
from collections.abc import Iterator, Sequence

from elaswave.base.formatting import duration, milliseconds, percent, text_table
from elaswave.run.events import Phase
from elaswave.run.monitor.recoveries import MeasuredRecovery

CAUSE_WIDTH = 50  # in the table; the page has the whole cause
WORTH_TELLING_S = 0.0005  # shorter phases are left out of the line about a recovery

HEADER = ("failed", "why", "step", "again", *(str(phase) for phase in Phase), "redo", "MTTR ms")


def standstill_line(recovery: MeasuredRecovery) -> str:
    """For the output of a job, which has just said who has died."""
    return f"training stood still for {duration(recovery.mttr_s)}, until step {recovery.step + 1} was done"


def recovery_line(recovery: MeasuredRecovery) -> str:
    ranks = ", ".join(str(rank) for rank in recovery.lost_ranks)
    parts = [*recovery.phases_s.items(), ("redo", recovery.redo_s or 0.0)]
    phases = ", ".join(f"{name} {1e3 * seconds:.0f}" for name, seconds in parts if seconds >= WORTH_TELLING_S)
    return f"back in {duration(recovery.mttr_s)} after the failure of rank {ranks} ({recovery.cause}): {phases} ms"


def recovery_table(recoveries: Sequence[MeasuredRecovery], width: int | None = None) -> str:
    """The table of all recoveries, phases in milliseconds; one wider than `width` is transposed and split."""
    if not recoveries:
        return "no worker failed"
    rows = [
        (
            " ".join(f"rank {rank}" for rank in recovery.lost_ranks),
            textwrap.shorten(recovery.cause, CAUSE_WIDTH, placeholder=" ..."),
            str(recovery.step + 1),
            percent(recovery.recomputed_share) if recovery.recomputed_share else "-",
            *(milliseconds(recovery.phases_s.get(str(phase))) for phase in Phase),
            milliseconds(recovery.redo_s),
            milliseconds(recovery.mttr_s),
        )
        for recovery in recoveries
    ]
    wide = text_table(HEADER, rows, left=(0, 1))
    if width is None or max(map(len, wide.splitlines())) <= width:
        return wide
    turned = (zip(HEADER, *part, strict=True) for part in _groups_that_fit(rows, width))
    return "\n\n".join(text_table(first, others, left=(0,)) for first, *others in turned)


def _groups_that_fit(rows: Sequence[tuple[str, ...]], width: int) -> Iterator[Sequence[tuple[str, ...]]]:
    """Groups of rows that fit side by side; at least one row each."""
    start = 0
    used = max(map(len, HEADER))
    for number, row in enumerate(rows):
        needed = 2 + max(map(len, row))
        if used + needed > width and number > start:
            yield rows[start:number]
            start = number
            used = max(map(len, HEADER))
        used += needed
    yield rows[start:]
