"""Formats the throughput of each period of a run for the terminal and the page."""

import textwrap
from collections.abc import Sequence

from elaswave.base.formatting import min_to_max, percent, text_table
from elaswave.reports.rate_meter import rate_number
from elaswave.reports.throughput import Period, Throughput
from elaswave.run.work_assignment import layers_text, micro_batches_text

TERMINAL_ROWS_MAX = 20
CAUSE_WIDTH_MIN = 16  # with less room, causes stand below their rows
PLAN_WIDTH_MAX = 32  # of layers and of micro-batches on a terminal; the page has all stages
NO_VALUE = "-"
LEFT_ALIGNED = ("layers", "micro-batches", "cause")


def period_rows(throughput: Throughput, unit: str, rows_max: int) -> tuple[list[str], list[list[str]]]:
    """Return the header and the rows of the throughput table, without empty columns.

    It has at most `rows_max` periods: the first, and the newest ones. `unit` is what the rate counts.
    """
    periods = throughput.periods
    cells = [_cells(period, throughput, unit) for period in (*periods[:1], *periods[1:][1 - rows_max :])]
    header = [title for title in cells[0] if any(row[title] != NO_VALUE for row in cells)]
    return header, [[row[title] for title in header] for row in cells]


def left_columns(header: Sequence[str]) -> list[int]:
    return [index for index, title in enumerate(header) if title in LEFT_ALIGNED]


def _cells(period: Period, throughput: Throughput, unit: str) -> dict[str, str]:
    """Return one period's row of the throughput table, by column title; `unit` is what its rate counts."""
    share = throughput.share_of_healthy(period.rate)
    clocks = period.clocks
    return {
        "steps": min_to_max((period.first_step, period.last_step)),
        "workers": str(len(period.shares)),
        "layers": layers_text(period.shares) or NO_VALUE,
        "micro-batches": micro_batches_text(period.shares, throughput.degrees),
        f"{unit}/s": NO_VALUE if period.rate is None else rate_number(period.rate),
        "of healthy": NO_VALUE if share is None else percent(share),
        "MHz": NO_VALUE if clocks is None else min_to_max((clocks.min_mhz, clocks.max_mhz)),
        "modelled gain": NO_VALUE if clocks is None or clocks.gain is None else f"{round(100 * clocks.gain):+d} %",
        "cause": "; ".join(cause.text for cause in period.causes),
    }


def period_notes(throughput: Throughput, rows_max: int) -> list[str]:
    """Say in sentences what the table doesn't show by itself."""
    periods = throughput.periods
    clocks = [period.clocks for period in periods if period.clocks]
    notes = []
    if (degrees := throughput.degrees).group_size > 1:
        notes.append(
            f"Stages are divided by |, their groups by +; a group has {degrees.group_size} workers, with {degrees}."
        )
    elif any(len({share.stage for share in period.shares}) > 1 for period in periods):
        notes.append("Stages are divided by |, their workers by +.")
    if any(clock.simulated for clock in clocks):
        notes.append("Clocks are simulated.")
    if any(clock.gain is not None for clock in clocks):
        notes.append("Gain: rate over nominal clocks.")
    if len(periods) > rows_max:
        notes.append(f"These are the first and the last of {len(periods):,} periods; report.json has all.")
    return notes


def period_table(throughput: Throughput, unit: str, width: int) -> str:
    """Lay the periods out for a terminal; causes wrap at its width."""
    header, rows = period_rows(throughput, unit, TERMINAL_ROWS_MAX)
    figures = [[textwrap.shorten(cell, PLAN_WIDTH_MAX, placeholder=" ...") for cell in row[:-1]] for row in rows]
    titles, rule, *figure_lines = text_table(header[:-1], figures, left_columns(header)).splitlines()
    causes = [row[-1] for row in rows]
    room = width - len(rule) - 2
    if room >= CAUSE_WIDTH_MIN:
        wrapped = []
        for row, cause in zip(figures, causes, strict=True):
            first, *others = _cause_lines(cause, room)
            wrapped += [[*row, first], *([*[""] * len(row), line] for line in others)]
        lines = [text_table(header, wrapped, left_columns(header))]
    else:
        lines = [titles, rule]
        for line, cause in zip(figure_lines, causes, strict=True):
            lines += [line, f"  ({cause})"]
    return "\n".join([*lines, *textwrap.wrap(" ".join(period_notes(throughput, TERMINAL_ROWS_MAX)), width)])


def _cause_lines(cause: str, width: int) -> list[str]:
    """Wrap a period's causes to `width`; unless all fit in one line, each begins a new one."""
    parts = [cause] if len(cause) <= width else cause.split("; ")
    return [line for part in parts for line in textwrap.wrap(part, width, break_on_hyphens=False)]
