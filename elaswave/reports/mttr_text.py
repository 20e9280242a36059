"""Formats the MTTR of recoveries as a line or a table of plain text."""

import textwrap
from collections.abc import Iterator, Sequence

from elaswave.base.formatting import duration, milliseconds, numbered, percent, text_table
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.run.events import Phase, phase_title

CAUSE_WIDTH = 50  # in the table; the page has the whole cause

PART_TITLES = tuple(phase_title(str(name)) for name in (*Phase, "redo"))
HEADER = ("failed", "why", "step", "recomputed", *PART_TITLES, "total")
TITLE = "Recoveries, in ms from the failure to the end of its step"
ROWS_MAX = 20


def recovered_line(recovery: MeasuredRecovery) -> str:
    """Tell how long a recovery took, in the output of a job that has just said who has died."""
    usual = "" if recovery.usual_step_s is None else f" (a step usually takes {duration(recovery.usual_step_s)})"
    return _times(recovery) + usual


def _times(recovery: MeasuredRecovery) -> str:
    """Say how long the recovery took, and how long after the failure the interrupted step ended."""
    bound = "at least " if recovery.is_lower_bound else ""
    ended = f"step {recovery.step + 1} ended {bound}{duration(recovery.mttr_s)} after the failure"
    return f"recovered in {duration(sum(recovery.phases_s.values()))}; {ended}"


def total_text(recovery: MeasuredRecovery) -> str:
    """Format the MTTR in milliseconds for a table, with `>` before a lower bound."""
    return (">" if recovery.is_lower_bound else "") + milliseconds(recovery.mttr_s)


def recovery_line(recovery: MeasuredRecovery) -> str:
    """Tell who has failed and how long the recovery took, for the displays of a run."""
    return f"{numbered('rank', recovery.lost_ranks)} failed ({recovery.cause}): {_times(recovery)}"


def recovery_table(recoveries: Sequence[MeasuredRecovery], width: int | None = None) -> str:
    """Lay out the newest recoveries under a title; a table wider than `width` is transposed and split."""
    omitted = f"\nThese are the last {ROWS_MAX}; report.json has all." if len(recoveries) > ROWS_MAX else ""
    return f"{TITLE}\n{_table(recoveries[-ROWS_MAX:], width)}{omitted}"


def _table(recoveries: Sequence[MeasuredRecovery], width: int | None) -> str:
    """Lay out a row for each recovery, or a column for each if the rows would be wider than `width`."""
    rows = [
        (
            numbered("rank", recovery.lost_ranks),
            textwrap.shorten(recovery.cause, CAUSE_WIDTH, placeholder=" ..."),
            str(recovery.step + 1),
            percent(recovery.recomputed_share) if recovery.recomputed_share else "-",
            *(milliseconds(recovery.phases_s.get(str(phase))) for phase in Phase),
            milliseconds(recovery.redo_s),
            total_text(recovery),
        )
        for recovery in recoveries
    ]
    wide = text_table(HEADER, rows, left=(0, 1))
    if width is None or max(map(len, wide.splitlines())) <= width:
        return wide
    turned = (zip(HEADER, *part, strict=True) for part in _groups_that_fit(rows, width))
    return "\n\n".join(text_table(first, others, left=(0,)) for first, *others in turned)


def _groups_that_fit(rows: Sequence[tuple[str, ...]], width: int) -> Iterator[Sequence[tuple[str, ...]]]:
    """Yield groups of rows that fit side by side as columns within `width`; each has at least one row."""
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
