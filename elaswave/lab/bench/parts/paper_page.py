"""A part of `paper`: the page with the claims, and plots of the results behind them."""

from collections.abc import Callable, Iterator, Sequence

from markupsafe import Markup

from elaswave.base.formatting import duration, percent
from elaswave.lab.bench import snapshot
from elaswave.lab.bench.harness.result import TARGETS_HEADER, Metrics, machine_text, target_rows
from elaswave.lab.bench.parts import throughput_jobs as jobs
from elaswave.lab.bench.parts.paper_claims import HEADER, Claim, StoredResult, kills_by_size
from elaswave.lab.bench.throughput import OURS
from elaswave.lab.bench.workloads import sizes
from elaswave.reports.charts import SEGMENT_NAMES, SEGMENTS, Bar, Box, bar_chart, phase_boxes, time_label
from elaswave.reports.markup import el
from elaswave.reports.templating import render

NAMES_WIDTH = 230.0
Charts = Iterator[tuple[str, Markup]]  # each with its title


def page(claims: Sequence[Claim], results: Sequence[StoredResult]) -> str:
    """Return the HTML page with the table of claims, charts of the results, and each result's method and targets."""

    def charts(bench: str, draw: Callable[[StoredResult], Charts]) -> list[tuple[str, Markup]]:
        ordered = sorted(results, key=lambda result: result.config.get("sizes", []))
        return [chart for result in ordered if result.bench == bench for chart in draw(result)]

    return render(
        "lab/bench/parts/paper_page.html",
        claims_header=HEADER[:3],
        claims=[[claim.what, claim.paper, _our_figure_cell(claim)] for claim in claims],
        time_lost=charts("mttr", _time_lost),
        segment_names=SEGMENT_NAMES,
        phases=charts("mttr", _phases),
        throughput=charts("throughput", _throughput),
        snapshots=charts("snapshot", _snapshots),
        results=results,
        machine_text=machine_text,
        targets_header=TARGETS_HEADER,
        target_rows=target_rows,
    )


def _our_figure_cell(claim: Claim) -> Markup:
    """Render our figure, its method and its command in one cell, as only the table's last column wraps."""
    method = [f" ({claim.how})", el("div", el("code", claim.command))] if claim.command else []
    return el("div", el("strong", claim.ours), *method)


def _of_case(result: StoredResult, case: str) -> dict[str, Metrics]:
    """Return the metrics of the contenders whose names end with `case`, by their names without that ending."""
    ending = f", {case}"
    return {name.removesuffix(ending): metrics for name, metrics in result.contenders.items() if name.endswith(ending)}


def _bar(name: str, value: float, note: str, *, is_ours: bool) -> Bar:
    """Return a chart's bar of length `value`; our contenders get another colour (CSS class) than the rivals."""
    return Bar(name, [Box(0.0, max(0.0, value), "t-forward" if is_ours else "t-shared", note, inset=6)], note)


def _titled_chart(title: str, bars: Sequence[Bar], label: Callable[[float], str]) -> Charts:
    if bars:
        yield title, bar_chart(bars, label, NAMES_WIDTH)


def _time_lost(result: StoredResult) -> Charts:
    """Yield a bar chart for each model size, of the time that a kill costs each contender."""
    for _, case in kills_by_size(result):
        bars = []
        for name, metrics in _of_case(result, case).items():
            if lost := metrics.get("lost_s"):
                named = f"{name} (limit {duration(metrics['limit_s'].median)})"
                bars.append(_bar(named, lost.median, duration(lost.median), is_ours=name.startswith(OURS)))
        yield from _titled_chart(case, bars, time_label)


def _phases(result: StoredResult) -> Charts:
    """Yield a bar chart for each model size, of each contender's recovery split into its phases."""
    for _, case in kills_by_size(result):
        bars = []
        for name, metrics in _of_case(result, case).items():
            if phases_s := {phase: metrics[f"{phase}_s"].median for phase in SEGMENTS if f"{phase}_s" in metrics}:
                bars.append(Bar(name, phase_boxes(phases_s), duration(sum(phases_s.values()))))
        yield from _titled_chart(case, bars, time_label)


def _throughput(result: StoredResult) -> Charts:
    """Yield a bar chart for each grid and event, of each contender's throughput as a share of the best possible."""
    for grid in result.config.get("grids", ()):
        for case in (f"{grid}, {phase}" for phase in (jobs.FAILURE, jobs.SCALE_OUT, jobs.STRAGGLER)):
            shares = {name: metrics["share_of_bound"].median for name, metrics in _of_case(result, case).items()}
            bars = [
                _bar(result.title(name), share, percent(share), is_ours=name.startswith(OURS))
                for name, share in shares.items()
            ]
            yield from _titled_chart(result.title(case), bars, percent)


def _snapshots(result: StoredResult) -> Charts:
    """Yield a bar chart of the time that snapshots add to a step, by model size."""
    bars = []
    for label in map(sizes.label, result.config.get("sizes", ())):
        if metrics := _of_case(result, label).get(snapshot.DEFAULT):
            added_s = metrics["added_step_ms"].median / 1e3
            bars.append(_bar(f"{label} parameters", added_s, duration(added_s), is_ours=True))
    yield from _titled_chart(f"{result.config['workers']} workers, two snapshots of each shard", bars, time_label)
