"""A live job as a web page: the grid of ranks, curves and recoveries, drawn anew every second."""

from collections.abc import Sequence
from datetime import UTC, datetime

from elaswave.base.formatting import counted, duration, percent, ranges_text, time_left
from elaswave.reports import markup
from elaswave.reports.charts import LEGEND, fault_marks, mttr_chart
from elaswave.reports.live_run import LiveRun
from elaswave.reports.markup import LEFT, RIGHT, WIDTH, Markup, document, el, figure, join, path, section
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.reports.mttr_text import recovery_line
from elaswave.reports.ranks import RankState

REFRESH_MS = 1000
HEIGHT = 208.0
TOP = 30.0
BOTTOM = 30.0
CELL = 54.0  # width of a rank in the grid, which is as high as half of that
GAP = 6.0
RANKS_MAX = 1024  # ranks that are drawn
NEWS_MAX = 12

SCRIPT = f"""
async function look() {{
  try {{
    const answer = await fetch("live", {{ cache: "no-store", signal: AbortSignal.timeout(10000) }});
    if (!answer.ok) throw new Error(answer.status);
    document.getElementById("live").innerHTML = await answer.text();
    document.body.classList.remove("lost");
  }} catch {{ document.body.classList.add("lost"); }}
  setTimeout(look, {REFRESH_MS});
}}
look();
"""


def live_page(name: str) -> str:
    """Return the outer HTML page, whose script fetches `live_part` from the path `live` again and again."""
    top = el("header", el("p", "ElasWave  ·  ", el("b", name), class_="eyebrow"))
    gone = el("p", "The page's server does not answer; this is how things stood last.", id="gone")
    main = el("main", top, gone, el("div", id="live"))
    return document(f"{name}: ElasWave, live", main, el("script", Markup(SCRIPT)))


def live_part(run: LiveRun, now_t: float, *, over: bool = False) -> str:
    """Return the run's present state as HTML for the live page; `over`: none of the run's processes is left."""
    state = run.status(over=over)
    headline = run.describe(state)
    if not state.is_ongoing:
        headline += datetime.fromtimestamp(run.newest_event_t, UTC).strftime("; ended at %H:%M:%S UTC on %d %B %Y")
    sections = [
        el("p", headline[:1].upper() + headline[1:], class_="state bad" if state.is_bad else "state"),
        _tiles(run, is_ongoing=state.is_ongoing),
        section("Ranks", "", _grid(run, now_t, ended=not state.is_ongoing)),
        section("Loss", "", curve(run.losses, tuple(run.recoveries), from_zero=False)),
        section(f"{run.rate_meter.unit.capitalize()} per second", "", curve(run.rates, (), from_zero=True)),
    ]
    if run.recoveries:
        last = el("p", recovery_line(run.recoveries[-1]), class_="note")
        sections.append(section("Recoveries", "", LEGEND, mttr_chart(tuple(run.recoveries)), last))
    if run.lines:
        news = [el("li", str(line), class_=str(line.tone)) for line in list(run.lines)[: -NEWS_MAX - 1 : -1]]
        sections.append(section("News", "", el("ul", *news, class_="news")))
    return join(sections)


def _tiles(run: LiveRun, *, is_ongoing: bool) -> Markup:
    """Return the key figures at the top of the live page, such as step, loss, rate and goodput, as far as known."""
    of_loop = f"loop {run.loop} ends at" if run.loop else "of"
    step_remark = f"{of_loop} {run.total_steps:,}" if run.total_steps else ""
    rate, _, unit = run.rate_meter.rate_text().partition(" ")
    tiles = [("Step", f"{run.step:,}", step_remark)]
    if is_ongoing and (left_s := run.left_s) is not None:
        tiles.append(("Time left", time_left(left_s), "in this loop" if run.loop else ""))
    if run.loss is not None:
        tiles.append(("Loss", f"{run.loss:.4f}", ""))
    if rate:
        tiles.append(("Rate", rate, unit))
    if is_ongoing:
        tiles.append(("Workers", f"{run.num_training}", f"{counted(run.num_spares, 'spare')} waiting"))
    if run.goodput is not None:
        tiles.append(("Goodput", percent(run.goodput), counted(len(run.mttrs_s), "failure")))
    return el("dl", *(markup.tile(*tile) for tile in tiles), class_="tiles")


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
                run.activity_of(rank_state, now_t, ended=ended),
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
        f"rank {rank_state.rank}: {run.describe_activity(rank_state, state)}; "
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
    marks = fault_marks(shown, x, TOP, HEIGHT - BOTTOM)
    return figure(HEIGHT, markup.y_grid(x, y, lambda v: f"{v:,g}"), steps, marks, line)
