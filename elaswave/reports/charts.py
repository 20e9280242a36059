"""Charts of a run as inline SVG, which takes its colours from the page; faults are marked in all of them."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, batched, pairwise

from markupsafe import Markup

from elaswave.base.formatting import duration, percent
from elaswave.base.grouping import grouped
from elaswave.reports import markup
from elaswave.reports.markup import LEFT, RIGHT, WIDTH, Axis, el, empty, figure, join, path, x_labels
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.reports.rate_meter import downsample
from elaswave.reports.steps import PART_STEPS, Ledger
from elaswave.reports.summary import RunReport
from elaswave.reports.timeline import BACKWARD, FORWARD, RECOVERY, SHARED, WEIGHTS, RankPlan, Window
from elaswave.run.events import Phase, phase_title

BARS_MAX = 24  # recoveries drawn as bars; the slowest, when there are more
SEGMENTS = (*(str(phase) for phase in Phase), "redo")
SEGMENT_NAMES = {name: phase_title(name) for name in SEGMENTS}
STAIRCASE_STEPS_MAX = 400  # steps up to which throughput is drawn as a staircase, each step as wide as it lasted


@dataclass(frozen=True, slots=True)
class Box:
    """A part of a row, from `start` to `stop` on its axis; `inset` is its distance from the row's top and bottom."""

    start: float
    stop: float
    css_class: str
    title: str
    inset: float = 3.0
    text: str = ""  # inside, if there is room


@dataclass(frozen=True, slots=True)
class Bar:
    name: str
    boxes: Sequence[Box]
    note: str  # the text to the right of the bar


def _row(
    name: str, boxes: Iterable[Box], x: Axis, top: float, height: float, *, note: str = "", lost: float | None = None
) -> Markup:
    """Draw one row of a chart: its name, its boxes on the axis `x`, and `note` to their right.

    `lost` is the place on the axis at which a cross marks a worker's failure.
    """
    middle = top + height / 2
    end = 0.0
    pieces = [el("text", name, x=x.start - 10, y=middle + 4, class_="tick end")] if name else []
    for box in boxes:
        start = x(box.start)
        stop = x(box.stop)
        size = {"width": max(0.5, stop - start - 0.5), "height": height - 2 * box.inset}
        title = el("title", box.title)
        pieces.append(
            el("rect", title, x=start, y=top + box.inset, **size, rx=min(2.0, height / 4), class_=box.css_class)
        )
        if box.text and height >= 20 and stop - start > 130:  # room for the text, in pixels
            pieces.append(el("text", box.text, x=start + 8, y=middle + 4, class_="worker"))
        end = max(end, stop)
    if lost is not None:
        pieces.append(markup.cross(x(lost), middle, min(5.0, height / 3)))
    return join([*pieces, el("text", note, x=end + 10, y=middle + 4, class_="value")] if note else pieces)


def mttr_chart(recoveries: Sequence[MeasuredRecovery]) -> Markup:
    """Draw a bar for each completed recovery, divided into its phases; of too many, only the slowest."""
    shown = [recovery for recovery in recoveries if recovery.mttr_s is not None]
    if len(shown) > BARS_MAX:
        slowest_first = sorted(shown, key=lambda recovery: -(recovery.mttr_s or 0))
        shown = sorted(slowest_first[:BARS_MAX], key=lambda recovery: recovery.epoch)
    if not shown:
        return empty("no recovery has completed")
    bars = [
        Bar(
            f"{_ranks(recovery)}, step {recovery.step + 1}",
            phase_boxes({**recovery.phases_s, "redo": recovery.redo_s or 0.0}),
            duration(recovery.mttr_s),
        )
        for recovery in shown
    ]
    return bar_chart(bars, time_label)


def phase_boxes(phases_s: Mapping[str, float]) -> list[Box]:
    """Return the boxes of a recovery's bar: one for each phase that took time, laid end to end."""
    spans_s = pairwise(accumulate(phases_s.values(), initial=0.0))
    return [
        Box(start_s, stop_s, f"seg-{name}", f"{phase_title(name)}: {duration(seconds)}", inset=6)
        for (name, seconds), (start_s, stop_s) in zip(phases_s.items(), spans_s, strict=True)
        if seconds > 0
    ]


def bar_chart(bars: Sequence[Bar], label: Callable[[float], str], names_width: float = 150.0) -> Markup:
    """Draw horizontal bars over one axis; `label` formats its ticks, and `names_width` is the room for their names."""
    row = 34.0
    top = 8.0
    bottom = 34.0
    height = top + row * len(bars) + bottom
    x = Axis(0.0, max((box.stop for bar in bars for box in bar.boxes), default=0.0), names_width, WIDTH - 84.0)
    lines = [
        el("line", x1=x(v), x2=x(v), y1=top, y2=height - bottom, class_="grid") for v in markup.nice_ticks(0, x.high, 6)
    ]
    rows = [_row(bar.name, bar.boxes, x, top + row * number, row, note=bar.note) for number, bar in enumerate(bars)]
    return figure(height, *lines, x_labels(x, height - bottom, label, 6), *rows)


def _ranks(recovery: MeasuredRecovery) -> str:
    return f"rank{'s' * (len(recovery.lost_ranks) > 1)} {', '.join(map(str, recovery.lost_ranks))}"


def _ranks_and_cause(recovery: MeasuredRecovery) -> str:
    return f"{_ranks(recovery)}: {recovery.cause}"


def time_label(seconds: float) -> str:
    return duration(seconds) if seconds else "0"


def loss_chart(report: RunReport) -> Markup:
    """Draw the loss by step, with faults marked; the reference run lies under it as a broad pale line."""
    losses = _losses(report.ledger)
    reference = _losses(report.reference) if report.reference else []
    if not losses:
        return empty("no step was committed")
    height = 300.0
    top = 34.0
    bottom = 34.0
    values = [loss for _, loss in losses + reference]
    pad = 0.06 * (max(values) - min(values)) or 0.5  # a flat curve needs some height, too
    x = Axis(losses[0][0], max(losses[-1][0], report.target_steps or 0), LEFT, WIDTH - RIGHT)
    y = Axis(min(values) - pad, max(values) + pad, height - bottom, top)
    lines = [
        el("path", d=path([(x(s), y(v)) for s, v in downsample(points)]), class_=name, fill="none")
        for name, points in (("reference", reference), ("loss", losses))
        if points
    ]
    labels = x_labels(x, height - bottom, lambda v: f"{v:,.0f}", 8, first="step ", whole=True)
    marks = fault_marks(report.recoveries, x, top, height - bottom)
    return figure(height, markup.y_grid(x, y, lambda v: f"{v:g}"), labels, marks, *lines)


def members_chart(report: RunReport) -> Markup:
    """Draw a lane for each rank: which worker held it, from when to when, and how that worker ended."""
    history = report.history
    ranks = sorted({member.rank for member in history.members})
    if not ranks:
        return empty("no worker joined")
    row = 26.0 if len(ranks) <= 16 else max(5.0, 416.0 / len(ranks))  # with many ranks, lanes get thinner
    top = 26.0
    bottom = 34.0
    height = top + row * len(ranks) + bottom
    x = _time_axis(report)
    start = history.started_t
    windows = [_recovery_band(x, recovery, start, top, height - bottom) for recovery in report.recoveries]
    views = [
        el("line", x1=x(view.t - start), x2=x(view.t - start), y1=top - 4, y2=height - bottom, class_="view")
        for view in history.views
    ]
    # A label needs 12 pixels, so only some of thinner lanes get one.
    named = {rank: f"rank {rank}" for i, rank in enumerate(ranks) if row >= 12 or i % math.ceil(12 / row) == 0}
    first_members = {member.rank: member for member in reversed(history.members)}
    lanes = []
    for member in history.members:
        until = f"failed at step {member.left_step}: {member.reason}" if member.lost else member.reason or "to the end"
        title = f"worker {member.worker_id} (pid {member.pid}), from step {member.joined_step}, {until}"
        end = (history.ended_t if member.left_t is None else member.left_t) - start
        css_class = "life first" if member is first_members[member.rank] else "life later"
        box = Box(member.joined_t - start, end, css_class, title, inset=min(4.0, row / 5), text=member.worker_id)
        lane_top = top + row * ranks.index(member.rank)
        lanes.append(_row(named.pop(member.rank, ""), [box], x, lane_top, row, lost=end if member.lost else None))
    return figure(height, *windows, *views, _view_labels(report, x, top), *lanes, _time_ticks(x, height - bottom))


def throughput_chart(report: RunReport) -> Markup:
    """Draw the rate over the time axis of `members_chart`; in a short run, each step is as wide as it lasted."""
    start = report.history.started_t
    if len(report.rates) > STAIRCASE_STEPS_MAX:
        points = downsample([(rate.t - start, rate.per_s) for rate in report.rates])
    else:
        points = [(t - start, rate.per_s) for rate in report.rates for t in (rate.t - rate.seconds, rate.t)]
    if not points:
        return empty("fewer than two steps were committed")
    height = 200.0
    top = 14.0
    bottom = 34.0
    x = _time_axis(report)
    y = Axis(0.0, 1.08 * max(rate for _, rate in points), height - bottom, top)
    drawn = [(x(t), y(rate)) for t, rate in points]
    area = f"{path(drawn)}L{drawn[-1][0]:.1f},{y(0):.1f}L{drawn[0][0]:.1f},{y(0):.1f}Z"
    return figure(
        height,
        *(_recovery_band(x, recovery, start, top, height - bottom) for recovery in report.recoveries),
        markup.y_grid(x, y, _with_si_prefix),
        el("path", d=area, class_="area"),
        el("path", d=path(drawn), class_="rate", fill="none"),
        _time_ticks(x, height - bottom),
    )


def fault_marks(recoveries: Sequence[MeasuredRecovery], x: Axis, top: float, bottom: float) -> Markup:
    """Draw the faults in a chart over steps: one mark for all faults of a step, named where there is room."""
    by_step = grouped((recovery.step + 1, recovery) for recovery in recoveries)
    marks = []
    used_until_x = x.start
    # The last entry is no fault: it ends the room for the last label.
    positions = [*((x(step), group) for step, group in sorted(by_step.items())), (x.end + 6, [])]
    for (mark_x, group), (next_x, _) in pairwise(positions):
        label = "; ".join(map(_ranks_and_cause, group))
        width = 7.5 * len(label) + 20  # an estimate, in pixels
        room = next_x - 6 - mark_x
        is_on_left = width > room and mark_x - width >= used_until_x
        is_shown = is_on_left or width <= room
        title = "; ".join(
            f"{_ranks_and_cause(recovery)} at step {recovery.step + 1}, back in {duration(recovery.mttr_s)}"
            for recovery in group
        )
        line = el("line", x1=mark_x, x2=mark_x, y1=top, y2=bottom, class_="fault")
        attributes = {
            "x": mark_x - 9 if is_on_left else mark_x + 9,
            "y": top - 6,
            "class_": "tick bad end" if is_on_left else "tick bad",
        }
        name = el("text", label if is_shown else "", **attributes)
        marks.append(el("g", el("title", title), line, markup.cross(mark_x, top - 10, 4.0), name))
        used_until_x = mark_x + (width if is_shown and not is_on_left else 6)
    return join(marks)


def _recovery_band(x: Axis, recovery: MeasuredRecovery, start_t: float, top: float, bottom: float) -> Markup:
    """Draw a band over a time chart from a failure to the next commit; `start_t` is the wall time of the axis's 0."""
    if recovery.fault_t is None:
        return Markup("")
    x0 = x(recovery.fault_t - start_t)
    x1 = x(recovery.committed_t - start_t) if recovery.committed_t is not None else x.end
    title = el("title", f"{_ranks_and_cause(recovery)}, back in {duration(recovery.mttr_s)}")
    return el("rect", title, x=x0, y=top, width=max(2.0, x1 - x0), height=bottom - top, class_="window")


def _view_labels(report: RunReport, x: Axis, top: float) -> Markup:
    """Label the changes of membership above a time chart with their view numbers, where there is room."""
    pieces = []
    last_label_x = -100.0  # far enough to the left that the first label has room
    for view in report.history.views:
        at = x(view.t - report.history.started_t)
        if at - last_label_x > 80 and at < x.end - 30:
            title = el("title", view.reason)
            pieces.append(el("text", title, f"view {view.epoch}", x=at + 3, y=top - 8, class_="tick"))
            last_label_x = at
    return join(pieces)


def _time_axis(report: RunReport) -> Axis:
    """Return the horizontal axis for the seconds since the run's start."""
    span_s = max(report.history.ended_t - report.history.started_t, 1e-3)
    return Axis(0.0, span_s, LEFT, WIDTH - RIGHT)


def _time_ticks(x: Axis, y: float) -> Markup:
    unit, size = ("min", 60.0) if x.high > 300 else ("s", 1.0)
    return x_labels(Axis(x.low / size, x.high / size, x.start, x.end), y, lambda v: f"{v:g} {unit}", 8)


def _losses(ledger: Ledger) -> list[tuple[float, float]]:
    """Return the finite losses as points of step and loss; of a long run fewer points, with every peak."""
    points = ((float(step), loss) for step, loss, _ in ledger.results() if loss is not None and math.isfinite(loss))
    kept = list[tuple[float, float]]()
    for part in batched(points, PART_STEPS, strict=False):
        # Each part gets its share of about 4,800 points in all.
        kept += downsample(part, max(2, 4800 * len(part) // ledger.num_steps)) if ledger.compacted else part
    return kept


def _with_si_prefix(value: float) -> str:
    """Format a number for an axis with k, M or G, such as `1.5M`."""
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{letter}"
    return f"{value:g}"


LANES_MAX = 16  # ranks that are drawn: those that were lost, and the lowest of the others
BLOCKS_MAX = 4000  # blocks of a picture; longer ones come first
STAGE_COLOURS = 6
ROW = 22.0
TOP = 26.0
BOTTOM = 30.0
BLOCK_NAMES = {
    FORWARD: "forward",
    BACKWARD: "backward",
    WEIGHTS: "gradients of weights, deferred",
    SHARED: "gradient sum and update",
    RECOVERY: "recovery",
}
TIMELINE_NAMES = {**BLOCK_NAMES, "bubble": "waits"}
WINDOW_TITLES = {
    "healthy": "the last healthy step",
    "hit": "the interrupted step",
    "after": "the first whole step after it",
}


def window_chart(window: Window) -> Markup:
    """Draw a lane for each rank over the time of one step; where no work is drawn, the rank waits."""
    lanes = sorted(window.lanes, key=lambda lane: (lane.lost_s is None, lane.rank))[:LANES_MAX]
    lanes.sort(key=lambda lane: (lane.rank, lane.lost_s is None))
    height = TOP + ROW * len(lanes) + BOTTOM
    x = Axis(0.0, window.seconds, LEFT, WIDTH - RIGHT)
    durations_s = sorted((block.stop_s - block.start_s for lane in lanes for block in lane.blocks), reverse=True)
    shortest_s = durations_s[BLOCKS_MAX] if len(durations_s) > BLOCKS_MAX else 0.0
    rows = []
    for number, lane in enumerate(lanes):
        boxes = [Box(0.0, window.seconds, "t-bubble", "waits")]
        for block in lane.blocks:
            if (seconds := block.stop_s - block.start_s) >= shortest_s:
                text = f"rank {lane.rank}: {phase_title(block.name)}, {duration(seconds)}"
                boxes.append(Box(block.start_s, block.stop_s, f"t-{block.kind}", text))
        lost = None if lane.lost_s is None else min(lane.lost_s, x.high)
        rows.append(_row(f"rank {lane.rank}", boxes, x, TOP + ROW * number, ROW, lost=lost))
    more = f", {len(lanes)} of {len(window.lanes)} ranks" if len(lanes) < len(window.lanes) else ""
    heading = f"step {window.step}, {WINDOW_TITLES[window.name]}"
    text = f"{heading}: {duration(window.seconds)}, busy {percent(window.busy)}{more}"
    title = el("text", text, x=LEFT, y=TOP - 10, class_="value")
    return figure(height, title, *rows, x_labels(x, height - BOTTOM, time_label, 8))


def plan_chart(rank_plans: Sequence[RankPlan]) -> Markup:
    """Draw a row for each rank over the layers: what it holds and held before, its micro-batches and its clock."""
    shown = sorted(rank_plans, key=lambda rank_plan: (not rank_plan.lost, rank_plan.rank))[:LANES_MAX]
    shown.sort(key=lambda rank_plan: (rank_plan.stage is None, rank_plan.stage or 0, rank_plan.rank))
    top = 12.0
    layers = max((stop for rank_plan in rank_plans for _, stop in (*rank_plan.layers, *rank_plan.before)), default=1)
    height = top + ROW * len(shown) + BOTTOM
    x = Axis(0.0, float(layers), LEFT + 60, WIDTH - 260.0)
    rows = []
    for number, rank_plan in enumerate(shown):
        stage = "idle" if rank_plan.stage is None else f"stage {rank_plan.stage}"
        if rank_plan.lost:
            stage = "lost"
        boxes = [Box(*layer_range, "p-before", "held before", inset=2) for layer_range in rank_plan.before]
        css_class = f"p-stage{(rank_plan.stage or 0) % STAGE_COLOURS}"
        boxes += [
            Box(a, b, css_class, f"rank {rank_plan.rank}, {stage}: layers {a} to {b - 1}", inset=4)
            for a, b in rank_plan.layers
        ]
        clock = f", {rank_plan.mhz} MHz" if rank_plan.mhz is not None else ""
        note = (
            ""
            if rank_plan.lost
            else f"{rank_plan.micro_batches} micro-batch{'' if rank_plan.micro_batches == 1 else 'es'}{clock}"
        )
        lost = x.high if rank_plan.lost else None
        rows.append(_row(f"rank {rank_plan.rank}, {stage}", boxes, x, top + ROW * number, ROW, note=note, lost=lost))
    return figure(height, *rows, x_labels(x, height - BOTTOM, lambda v: f"{v:g}", 8, first="layer ", whole=True))
