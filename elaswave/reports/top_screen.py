"""The display of `elaswave top`: a row per rank, with unusual ones preferred when space is short."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from rich.console import Group
from rich.table import Table
from rich.text import Text

from elaswave.base.formatting import duration, percent, ranges_text, size
from elaswave.reports.console import GAP, STATE_STYLES, STYLES, headline
from elaswave.reports.live_run import LiveRun
from elaswave.reports.mttr_text import recovery_line
from elaswave.reports.ranks import RankState
from elaswave.reports.state_text import activity_of, describe, describe_activity

OTHER_LINES = 12  # lines of the screen that don't show ranks
RANKS_MIN = 4
NEWS_MAX = 5  # number of shown messages
COLUMNS = (
    "rank",
    "state",
    "step",
    "step time",
    "group",
    "stage",
    "layers",
    "micro-batches",
    "device",
    "clock",
    "pid",
    "last news",
)
LEFT_ALIGNED = ("state", "layers", "device", "last news")  # left-aligned columns
OMITTED_FIRST = ("device", "group", "stage", "step time", "layers", "micro-batches", "clock")  # on a narrow screen
NO_VALUE = "-"  # a column that has nothing else is omitted
NEWS_WIDTH = 16  # minimum width of the last column


def screen(run: LiveRun, name: str, now_t: float, height: int, width: int = 120, *, over: bool = False) -> Group:
    """Return the display of a run for a screen of this size; `over`: all agents of the run have ended."""
    state = run.status(over=over)
    room = max(RANKS_MIN, height - OTHER_LINES - min(NEWS_MAX, len(run.lines)))
    news = [Text(str(line), style=STYLES[line.tone], no_wrap=True, overflow="ellipsis") for line in run.lines]
    last = [Text(recovery_line(run.recoveries[-1]), style="green")] if run.recoveries else []
    title = Text(f"{name}  ", style="bold").append(describe(run, state), style=STATE_STYLES[state])
    rows = [
        (rank_state, activity_of(run, rank_state, now_t, ended=not state.is_ongoing))
        for _, rank_state in sorted(run.rank_states.items())
    ]
    items = Text("   ".join(_status_items(run, over)), style="dim")
    return Group(
        title,
        headline(run, 20 if width < 100 else 30, is_ongoing=state.is_ongoing),
        items,
        Text(),
        _grid(run, rows, room, width),
        Text(),
        *last,
        *news[-NEWS_MAX:],
    )


def _status_items(run: LiveRun, over: bool) -> list[str]:
    """Return the short facts for the line below the progress bar; no counts of workers if the run is `over`."""
    items = [] if over else [f"workers {run.num_training}"]
    if not over and run.script is None:
        items.append(f"standbys waiting {run.num_spares}")
    if run.step_s is not None:
        items.append(f"a step takes {duration(run.step_s)}")
    if run.goodput is not None:
        items.append(f"goodput {percent(run.goodput)}")
    if run.mttrs_s:
        items.append(f"recoveries {len(run.mttrs_s)}, slowest {duration(max(run.mttrs_s))}")
    if run.script is not None and run.script.lost_steps:
        items.append(f"lost steps {run.script.lost_steps}")
    if run.checkpoint_step:
        items.append(f"checkpoint of step {run.checkpoint_step}")
    return items


def _grid(run: LiveRun, rows: Sequence[tuple[RankState, str]], room: int, width: int) -> Group:
    """Return the table of ranks within `room` lines. If not all fit, those that train normally are left out first.

    Each of `rows` is a rank's state, with what its worker is doing.
    """
    shown = rows
    if len(rows) > room:
        shown = sorted(rows, key=lambda row: (row[1] in ("training", "done"), row[0].rank))[: room - 1]
    cells = [_cells(run, rank_state, state) for rank_state, state in sorted(shown, key=lambda row: row[0].rank)]
    table = Table(box=None, padding=(0, GAP, 0, 0), header_style="dim")
    columns = _columns_that_fit(cells, width)
    for column, needed in columns.items():
        side = "left" if column in LEFT_ALIGNED else "right"
        table.add_column(column, justify=side, no_wrap=True, overflow="ellipsis", width=needed)
    for row in cells:
        table.add_row(*(row[column] for column in columns))
    hidden = len(rows) - len(shown)
    return Group(table, *([Text(f"and {hidden} more that train", style="dim")] if hidden else []))


def _columns_that_fit(rows: Sequence[Mapping[str, Text]], width: int) -> dict[str, int]:
    """Return the columns that fit on the screen, with their widths; the last one gets the remaining space."""
    *others, last = COLUMNS
    needed = {column: max([len(column), *(len(row[column]) for row in rows)]) for column in others}
    needed = {column: cells for column, cells in needed.items() if any(row[column].plain != NO_VALUE for row in rows)}

    def left() -> int:
        return width - sum(needed.values()) - GAP * (len(needed) + 1)

    for column in OMITTED_FIRST:
        if left() < NEWS_WIDTH:
            needed.pop(column, None)
    return {**needed, last: max(NEWS_WIDTH, left())} if any(row[last] for row in rows) else needed


def _cells(run: LiveRun, rank_state: RankState, state: str) -> dict[str, Text]:
    """Return one rank's row of the table, by column; `state` is what its worker is doing, from `activity_of`."""
    if state == "free" or (state == "ended" and rank_state.rank not in run.ranks):  # it has no part in the present plan
        rank_state = replace(rank_state, step_s=None, stage=None, layers=(), micro_batches=None, mhz=None)
    busy = "" if rank_state.device_busy is None else f" {rank_state.device_busy}%"
    without_device = "cpu" if rank_state.worker_id else NO_VALUE  # an unedited script doesn't tell its device
    values = (
        f"{rank_state.rank}",
        describe_activity(run, rank_state, state),
        f"{rank_state.step or '-'}",
        duration(rank_state.step_s),
        "-" if rank_state.group is None else f"{rank_state.group}",
        "-" if rank_state.stage is None else f"{rank_state.stage}",
        ranges_text(rank_state.layers) or "-",
        "-" if rank_state.micro_batches is None else f"{rank_state.micro_batches}",
        f"{rank_state.device} {size(rank_state.device_bytes)}{busy}" if rank_state.device else without_device,
        NO_VALUE if rank_state.mhz is None else f"{rank_state.mhz} MHz",
        "-" if rank_state.pid is None else f"{rank_state.pid}",
        rank_state.remark,
    )
    style = "dim" if state == "free" else ""
    row = {column: Text(value, style=style) for column, value in zip(COLUMNS, values, strict=True)}
    row["state"].style = {"training": "green", "done": "green", "free": "dim", "ended": "dim"}.get(state, "yellow")
    return row
