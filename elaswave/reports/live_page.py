"""A live job as a web page: the grid of ranks, curves and recoveries, drawn anew every second."""

from collections.abc import Sequence
from datetime import UTC, datetime

from markupsafe import Markup

from elaswave.base.formatting import counted, duration, percent, ranges_text, time_left
from elaswave.reports import charts, markup
from elaswave.reports.live_run import LiveRun
from elaswave.reports.markup import LEFT, RIGHT, WIDTH, el, figure, join, path
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.reports.mttr_text import recovery_line
from elaswave.reports.ranks import RankState
from elaswave.reports.state_text import activity_of, describe, describe_activity
from elaswave.reports.templating import Tile, render

HEIGHT = 208.0
TOP = 30.0
BOTTOM = 30.0
CELL = 54.0  # width of a rank in the grid, which is as high as half of that
GAP = 6.0
RANKS_MAX = 1024  # ranks that are drawn
NEWS_MAX = 12


def live_page(name: str) -> str:
    """Return the outer HTML page, whose script fetches `live_part` from the path `live` again and again."""
    return render("reports/templates/live.html", name=name)


def live_part(run: LiveRun, now_t: float, *, over: bool = False) -> str:
    """Return the run's present state as HTML for the live page; `over`: none of the run's processes is left."""
    state = run.status(over=over)
    headline = describe(run, state)
    if not state.is_ongoing:
        headline += datetime.fromtimestamp(run.newest_event_t, UTC).strftime("; ended at %H:%M:%S UTC on %d %B %Y")
    return render(
        "reports/templates/live_part.html",
        headline=headline[:1].upper() + headline[1:],
        is_bad=state.is_bad,
        figures=_tiles(run, is_ongoing=state.is_ongoing),
        grid=_grid(run, now_t, ended=not state.is_ongoing),
        losses=curve(run.losses, tuple(run.recoveries), from_zero=False),
        unit=run.rate_meter.unit,
        rates=curve(run.rates, (), from_zero=True),
        recoveries=tuple(run.recoveries),
        news=list(run.lines)[: -NEWS_MAX - 1 : -1],
        charts=charts,
        recovery_line=recovery_line,
    )


def _tiles(run: LiveRun, *, is_ongoing: bool) -> list[Tile]:
    """Return the key figures at the top of the live page, such as step, loss, rate and goodput, as far as known."""
    of_loop = f"loop {run.loop} ends at" if run.loop else "of"
    step_remark = f"{of_loop} {run.total_steps:,}" if run.total_steps else ""
    rate, _, unit = run.rate_meter.rate_text().partition(" ")
    tiles = [Tile("Step", f"{run.step:,}", step_remark)]
    if is_ongoing and (left_s := run.left_s) is not None:
        tiles.append(Tile("Time left", time_left(left_s), "in this loop" if run.loop else ""))
    if run.loss is not None:
        tiles.append(Tile("Loss", f"{run.loss:.4f}"))
    if rate:
        tiles.append(Tile("Rate", rate, unit))
    if is_ongoing:
        tiles.append(Tile("Workers", f"{run.num_training}", f"{counted(run.num_spares, 'spare')} waiting"))
    if run.goodput is not None:
        tiles.append(Tile("Goodput", percent(run.goodput), counted(len(run.mttrs_s), "failure")))
    return tiles


def _grid(run: LiveRun, now_t: float, *, ended: bool) -> Markup:
    """Draw a box for each rank, coloured by what its worker does; each pipeline stage begins a new row."""
    rank_states = sorted(run.rank_states.values(), key=lambda rank_state: (rank_state.stage or 0, rank_state.rank))[
        :RANKS_MAX
    ]
    if not rank_states:
        return markup.empty("no worker has joined yet")
    across = int(WIDTH // (CELL + GAP))
    row_height = CELL / 2 + GAP
    cells = []
    row = 0
    column = 0
    stage = rank_states[0].stage
    for rank_state in rank_states:
        if column == across or rank_state.stage != stage:
            row = row + 1
            column = 0
            stage = rank_state.stage
        cells.append(
            _cell(
                run,
                rank_state,
                activity_of(run, rank_state, now_t, ended=ended),
                column * (CELL + GAP),
                row * row_height,
            )
        )
        column += 1
    return figure((row + 1) * row_height, *cells)


def _cell(run: LiveRun, rank_state: RankState, state: str, x: float, y: float) -> Markup:
    """Draw one rank's box at (`x`, `y`), with details in its tooltip; `state` is a result of `activity_of`."""
    css_class = {"training": "", "done": "", "free": "free", "ended": "free"}.get(state, "hurt")
    summary = (
        f"rank {rank_state.rank}: {describe_activity(run, rank_state, state)}; "
        f"step {rank_state.step}, {duration(rank_state.step_s)}"
    )
    summary += f"; layers {ranges_text(rank_state.layers) or 'all'}; pid {rank_state.pid}"
    title = el("title", f"{summary}; {rank_state.remark}" if rank_state.remark else summary)
    box = el("rect", title, x=x, y=y, width=CELL, height=CELL / 2, rx=5, class_=f"rank {css_class}".strip())
    return join([box, el("text", f"{rank_state.rank}", x=x + CELL / 2, y=y + CELL / 4 + 4, class_="in-rank")])


def curve(points: Sequence[tuple[float, float]], recoveries: Sequence[MeasuredRecovery], *, from_zero: bool) -> Markup:
    """Draw a line chart of (step, value) points, with failures marked; with `from_zero`, its y axis begins at 0."""
    if len(points) < 2:
        return markup.empty("not enough steps yet")
    values = [value for _, value in points]
    low = 0.0 if from_zero else min(values)
    high = max(values)
    pad = 0.06 * (high - low) or 0.5  # a flat curve needs some height, too
    x = markup.Axis(points[0][0], points[-1][0], LEFT, WIDTH - RIGHT)
    y = markup.Axis(low if from_zero else low - pad, high + pad, HEIGHT - BOTTOM, TOP)
    steps = markup.x_labels(x, HEIGHT - BOTTOM, lambda v: f"{v:,.0f}", 8, whole=True)
    line = el("path", d=path([(x(step), y(value)) for step, value in points]), class_="loss", fill="none")
    shown = [recovery for recovery in recoveries if x.low <= recovery.step + 1 <= x.high]
    marks = charts.fault_marks(shown, x, TOP, HEIGHT - BOTTOM)
    return figure(HEIGHT, markup.y_grid(x, y, lambda v: f"{v:,g}"), steps, marks, line)
