"""The page about a run: text, charts and evidence in a single file."""

import re
from datetime import UTC, datetime
from statistics import median

from elaswave.base.formatting import counted, duration, milliseconds, numbered, percent, size
from elaswave.config import DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME
from elaswave.reports import charts
from elaswave.reports.comparison import Verdict
from elaswave.reports.held_out import accuracy_text, by_set, held_out_summary, loss_text, perplexity_text
from elaswave.reports.history import config_toml, faults_toml
from elaswave.reports.live_page import curve
from elaswave.reports.markup import ROWS_MAX, Markup, collapsible, document, el, legend, section, table, tile
from elaswave.reports.mttr import MeasuredRecovery, Repair
from elaswave.reports.mttr_text import PART_TITLES, total_text
from elaswave.reports.script_report import RESTARTS_HEADER, restart_row, script_facts
from elaswave.reports.script_run import ScriptRun
from elaswave.reports.state import RunStatus
from elaswave.reports.summary import RunReport, backends_text, devices_text, energy_text, rechecks_text, snapshots_text
from elaswave.reports.throughput_text import left_columns, period_notes, period_rows
from elaswave.reports.timeline import rank_plans, windows
from elaswave.run.event_fields import COLUMNS
from elaswave.run.event_reading import is_time
from elaswave.run.events import Phase

PICTURES_MAX = 3  # recoveries whose steps and plan are drawn
ESTIMATED_TIMES = ("silence", "phase")  # sources of the time of a failure that nothing has recorded
# in stored runs of earlier releases; it may promise a replacement that never came
_OLD_CHOICE = re.compile(r"(^|; )(shrink|wait): .*")

MEMBERS_LEGEND = {
    "own": "first worker of a rank",
    "later": "replacement",
    "window": "from a failure to the end of its step",
}


def page(report: RunReport) -> str:
    """Return the whole of `report.html` for a run."""
    if (script := report.history.run.script) is not None:
        return _page_of_script(report, script)
    sections = [_header(report), _tiles(report), _periods(report), _loss(report), _held_out(report), _members(report)]
    if report.recoveries:
        sections += [_recoveries(report), *_steps_around(report)]
    if report.repairs:
        sections.append(_repairs(report))
    if report.changes:
        sections.append(_changes(report))
    origin = "Made from the events in this folder. "
    footer = el("footer", origin, el("code", "trace.json"), " opens in ui.perfetto.dev.")
    main = el("main", *sections, _evidence(report), _reproduce(report), footer, class_="report")
    return document(f"{report.history.name or 'run'}: ElasWave report", main)


def _page_of_script(report: RunReport, script: ScriptRun) -> str:
    """Return the page for an unedited script whose processes all restart after a failure."""
    run = report.history.run
    header = el(
        "header",
        el("p", "ElasWave  ·  ", el("b", script.name), class_="eyebrow"),
        el("h1", f"{str(report.status).capitalize()}, with {counted(len(script.restarts), 'restart')}."),
        el("p", "All processes of this script restart after a failure, from its own checkpoints.", class_="lead"),
    )
    failures = [("failure", failure) for failure in report.failures]
    warnings = [(note.kind, note.text) for note in report.history.notes[:ROWS_MAX] if note.kind == "warning"]
    sections = [
        section("Results", "", table(["", ""], [*failures, *script_facts(run, script), *warnings], left=(0, 1))),
        section("Steps per second", "By step, with evaluations and saves.", curve(run.rates, (), from_zero=True)),
    ]
    if rows := [restart_row(restart) for restart in script.restarts[:ROWS_MAX]]:
        note = "MTTR runs from the fault to the next step; the time to repeat lost steps lowers the goodput."
        sections.append(section("Restarts", note, table(RESTARTS_HEADER, rows, left=(0,))))
    return document(f"{script.name}: ElasWave report", el("main", header, *sections))


def _header(report: RunReport) -> Markup:
    """Return the top of the HTML report: the run's name and time, the headline, a summary, and any failures."""
    history = report.history
    started = datetime.fromtimestamp(history.started_t, UTC).strftime("%d %B %Y, %H:%M UTC")
    wall = duration(history.ended_t - history.started_t)
    top = el("p", "ElasWave  ·  ", el("b", history.name or "run"), f"  ·  {started}  ·  {wall}", class_="eyebrow")
    pieces = [top, el("h1", _headline(report)), el("p", _lead(report), class_="lead")]
    if report.failures:
        pieces.append(el("ul", *(el("li", failure) for failure in report.failures), class_="failures"))
    return el("header", *pieces)


def _headline(report: RunReport) -> str:
    """Return the report's title: the outcome of the run in one sentence."""
    if report.status.is_bad:
        return "The run has failed." if report.status is RunStatus.FAILED else "The run was lost."
    if report.failures:
        return "A guarantee was violated."
    if report.status.is_ongoing:
        return "The run is in progress."
    if report.status is RunStatus.STOPPED:
        return "Stopped as asked."
    if not report.recoveries:
        return "Finished after a rollback." if report.history.went_back else "A run without failures."
    if report.comparison is not None:
        return "Recovered, and bitwise identical."
    return f"Workers failed. {'The run continued.' if report.ledger.unconfirmed_samples else 'Nothing was lost.'}"


def _lead(report: RunReport) -> str:
    """Return the paragraph below the headline: steps, workers, failures, the time to recover, and the comparison."""
    died = sum(len(recovery.lost_ranks) for recovery in report.recoveries)
    first = f"{report.last_step:,} steps on {counted(report.history.first_size, 'worker')}. "
    if not died:
        has_failed = report.status.is_bad or any(member.lost for member in report.history.members)
        return first.strip() if has_failed else first + "No worker failed."
    middle = f"{died} worker{'s' * (died != 1)} died"
    if report.mttrs_s:
        middle += f", and the survivors committed their next step {duration(median(report.mttrs_s))} after the fault"
    middle += " (median)." if len(report.mttrs_s) > 1 else "."
    equal = report.comparison
    end = f" Against the reference run: {equal.reason}." if equal is not None and equal.verdict is Verdict.EQUAL else ""
    return first + middle + end


def _tiles(report: RunReport) -> Markup:
    """Return the key figures at the top of the report, such as time to recover, lost samples and throughput."""
    ledger = report.ledger
    mttrs_s = report.mttrs_s
    tiles = []
    lost = ledger.samples_lost
    twice = ledger.duplicate_samples
    steps = ledger.steps
    if len(mttrs_s) > 1:
        about = f"worst {duration(max(mttrs_s))} of {len(mttrs_s)}"
        tiles.append(tile("MTTR, median", duration(median(mttrs_s)), about))
    elif mttrs_s:
        tiles.append(tile("MTTR", duration(mttrs_s[0]), "from the failure to the end of its step"))
    about = f"{ledger.samples:,} trained, {twice} twice"
    tiles.append(tile(f"{ledger.unit.capitalize()} lost", f"{lost:,}", about, "bad" if lost or twice else "good"))
    target = report.steps_text() if report.target_steps else "no target known"
    tiles.append(tile("Steps committed", f"{report.last_step:,}", target, "bad" if report.status.is_bad else ""))
    if (comparison := report.comparison) is not None:
        about = f"of {comparison.common_steps:,} steps, to the reference run"
        tone = "good" if comparison.verdict is Verdict.EQUAL else "bad"
        tiles.append(tile("Bitwise identical", f"{comparison.equal_steps:,}", about, tone))
    elif steps:
        agree = ledger.num_steps - len(ledger.disagreements)
        about = f"of {ledger.num_steps:,} losses and digests"
        tiles.append(tile("Ranks agree on", f"{agree:,}", about, "bad" if ledger.disagreements else "good"))
    if report.rate_text():
        rate, _, unit = report.rate_text().partition(" ")
        goodput = report.history.run.goodput
        about = ", ".join(filter(None, (unit, report.healthy_share_text())))
        tiles.append(tile("Throughput", rate, about + ("" if goodput is None else f"; goodput {percent(goodput)}")))
    if steps and steps[-1].loss is not None:
        first = "-" if steps[0].loss is None else f"{steps[0].loss:.4f}"
        tiles.append(tile("Final loss", f"{steps[-1].loss:.4f}", f"from {first}"))
    return el("dl", *tiles, class_="tiles")


def _periods(report: RunReport) -> Markup:
    """Return the section with the throughput of each period between two changes of workers or plan."""
    if not report.throughput.periods:
        return Markup("")
    header, rows = period_rows(report.throughput, report.rate_unit, ROWS_MAX)
    notes = [
        "Each row is a period between two changes, with the rate of its median step.",
        "Goodput is the share of the time that was not lost to interruptions.",
        *period_notes(report.throughput, ROWS_MAX),
    ]
    rate_column = [index for index, title in enumerate(header) if title == f"{report.rate_unit}/s"]
    return section("Throughput", " ".join(notes), table(header, rows, left_columns(header), rate_column))


def _held_out(report: RunReport) -> Markup:
    """Return the section with the evaluations on held-out data; empty if there were none."""
    results = report.history.held_out
    if not results:
        return Markup("")
    summaries = (el("li", held_out_summary(series)) for series in by_set(results).values())
    rows = [
        [str(x.step), loss_text(x), perplexity_text(x), accuracy_text(x), f"{x.samples:,}", x.name]
        for x in results[-ROWS_MAX:]
    ]
    title = "All evaluations" if len(results) <= ROWS_MAX else f"The last {ROWS_MAX} evaluations"
    header = ["after step", "loss", "perplexity", "accuracy", "samples", "set"]
    evaluations = collapsible(title, table(header, rows, left=(5,)))
    return section("Held-out data", "These samples were never trained on.", el("ul", *summaries), evaluations)


def _loss(report: RunReport) -> Markup:
    keys = {"own": "this run"} | ({} if report.reference is None else {"ref": "reference run"})
    note = "Mean over the whole batch of each step; dashed lines mark failures."
    return section("Loss", note, legend("k-", keys), charts.loss_chart(report))


def _members(report: RunReport) -> Markup:
    """Return the section that draws which worker held each rank over time, and the throughput below it."""
    return section(
        "Workers and throughput",
        "A rank is a slot, and a worker is the process that holds it. Each change of workers begins a new view.",
        legend("k-", MEMBERS_LEGEND),
        charts.members_chart(report),
        el("h3", f"{report.rate_unit.capitalize()} per second, step by step"),
        charts.throughput_chart(report),
    )


def _recoveries(report: RunReport) -> Markup:
    """Return the section about recoveries: a chart and a table of their phases, and a table of their costs."""
    note = (
        "The time from a failure until the slowest survivor has finished the interrupted step (MTTR), divided into its "
        "phases. Recomputed work includes the whole share of failed workers, whose progress is unknown."
    )
    header = ["failed", "step", *PART_TITLES, "total", "usual step"]
    time_rows = []
    cost_rows = []
    for recovery in report.recoveries[:ROWS_MAX]:
        phases = (recovery.phases_s.get(str(phase)) for phase in Phase)
        spent = (
            *map(milliseconds, (*phases, recovery.redo_s)),
            total_text(recovery),
            milliseconds(recovery.usual_step_s),
        )
        failure = numbered("rank", recovery.lost_ranks), str(recovery.step + 1)
        time_rows.append([*failure, *spent])
        plan = _OLD_CHOICE.sub("", recovery.plan)  # removes a misleading remark that earlier releases stored
        cost = _recomputed_text(recovery), size(recovery.bytes_moved)
        cost_rows.append([*failure, _failure_time(recovery), recovery.cause, *cost, plan])
    cost_header = ["failed", "step", "time, UTC", "why", "recomputed", "state moved", "plan"]
    return section(
        "Recoveries",
        note,
        charts.LEGEND,
        charts.mttr_chart(report.recoveries),
        el("h3", "In milliseconds"),
        table(header, time_rows, left=(0,), strong=(len(header) - 2,)),
        el("h3", "Cost"),
        table(cost_header, cost_rows, left=(0, 3, 4, 6)),
    )


def _failure_time(recovery: MeasuredRecovery) -> str:
    """Format the time of a failure in UTC, with "about" if it is only an estimate."""
    if not is_time(recovery.fault_t):
        return "unknown"
    time = datetime.fromtimestamp(recovery.fault_t, UTC).strftime("%d %b %H:%M:%S")
    return f"about {time}" if recovery.fault_time_source in ESTIMATED_TIMES else time


def _steps_around(report: RunReport) -> list[Markup]:
    """Return the section that draws what each rank did around a recovery, and the new plan.

    It shows those of the first `PICTURES_MAX` recoveries that the events tell enough of.
    """
    pieces: list[Markup] = []
    for recovery in report.recoveries[:PICTURES_MAX]:
        shown = windows(report.history, recovery)
        planned = rank_plans(report.history, recovery)
        if shown or planned:
            failure = f"Failure of {numbered('rank', recovery.lost_ranks)} in step {recovery.step + 1}"
            before, after = report.busy.around(recovery)
            if before is not None and after is not None:
                failure += f": workers computed {percent(before)} of the time before, {percent(after)} after"
            pieces.append(el("h3", failure))
            pieces += map(charts.window_chart, shown)
        if planned:
            pieces += [el("h3", f"The plan from step {recovery.step + 1}: layers by rank"), charts.plan_chart(planned)]
    note = (
        "Each lane is a worker. Times are wall times: with more workers than cores, workers also wait for cores. "
        "Outlines in a plan are layers that a worker held before."
    )
    return [section("Steps around a recovery", note, charts.TIMELINE_LEGEND, *pieces)] if pieces else []


def _recomputed_text(recovery: MeasuredRecovery | Repair) -> str:
    if not (recovery.recomputed or recovery.recomputed_share):  # a script's own loop doesn't record these
        return "-"
    return f"{percent(recovery.recomputed_share)} of a step's work, spread over {recovery.recomputed} micro-batches"


def _repairs(report: RunReport) -> Markup:
    """Return the section that lists each repair of corrupted state from snapshots."""
    start_t = report.history.started_t
    rows = []
    for repair in report.repairs[:ROWS_MAX]:
        stall = milliseconds(repair.stall_s)
        damaged = "; ".join(repair.found) or "-"
        rows.append(
            [
                f"{repair.t - start_t:.2f} s",
                str(repair.step + 1),
                repair.cause,
                stall,
                _recomputed_text(repair),
                damaged,
            ]
        )
    header = ["time", "from step", "found", "delay, ms", "recomputed", "damaged"]
    note = "State with a wrong digest; it was restored from intact snapshots."
    return section("Repaired corruption", note, table(header, rows, left=(2, 5)))


def _changes(report: RunReport) -> Markup:
    """Return the section that lists the joins and planned leaves, with the delay that each has cost."""
    rows = []
    for change in report.changes[:ROWS_MAX]:
        stall = milliseconds(change.stall_s)
        moved = size(change.bytes_moved)
        plan = _OLD_CHOICE.sub("", change.plan)  # removes a misleading remark that earlier releases stored
        rows.append([change.cause, str(change.step + 1), str(change.members), stall, moved, plan])
    header = ["change", "from step", "workers", "delay, ms", "state moved", "plan"]
    note = "Joins and planned leaves take effect between two steps, and interrupt no worker."
    return section("Planned changes", note, table(header, rows, left=(0, 5)))


def _evidence(report: RunReport) -> Markup:
    """Return the section with the data behind the verdict: totals, workers, views, and notes such as errors."""
    history = report.history
    start_t = report.history.started_t
    views = [
        [
            f"{view.t - start_t:.3f} s",
            str(view.epoch),
            str(len(view.members)),
            view.reason + ("; paused" if view.paused else ""),
        ]
        for view in history.views[:ROWS_MAX]
    ]
    pieces = [
        table(["", ""], _totals(report), left=(0, 1)),
        _table_of_workers(report),
        collapsible("Views: who was in the job", table(["time", "view", "members", "reason"], views, left=(3,))),
    ]
    if history.notes:
        notes = [
            [f"{note.t - start_t:.2f} s", note.kind, "-" if note.rank is None else str(note.rank), note.text]
            for note in history.notes[:ROWS_MAX]
        ]
        title = "Errors, corruption, stragglers and checkpoints"
        pieces.append(collapsible(title, table(["time", "kind", "rank", ""], notes, left=(1, 3))))
    return section("Evidence", "Totals from the commits of all ranks.", *pieces)


def _totals(report: RunReport) -> list[list[str]]:
    """Return the label and value of each row in the report's table of totals, such as digest and sample counts."""
    ledger = report.ledger
    comparison = report.comparison
    unit = ledger.unit.capitalize()
    last = ledger.steps[-1] if ledger.steps else None
    loss = "-" if last is None or last.loss is None else f"{last.loss!r} = {last.loss.hex()}"
    rows = [
        ["State digest after the last step", (last.digest or "not recorded") if last else "-"],
        ["Loss of the last step, exact", loss],
    ]
    if comparison is not None:
        rows.append(["Against the reference run", comparison.reason])
        rows += [
            [f"Differs: {difference.what}", f"{difference.a} / {difference.b}"] for difference in comparison.differences
        ]
    rows += [
        [f"{unit} trained, each once", f"{ledger.samples:,}"],
        [f"{unit} missing / trained twice", f"{ledger.samples_lost:,} / {ledger.duplicate_samples:,}"],
        [f"{unit} of workers that died before they could record them", f"{ledger.unconfirmed_samples:,}"],
        ["Steps repeated after a fault during a commit", f"{sum(step.attempts > 1 for step in ledger.steps):,}"],
        ["Steps with different results between ranks", ", ".join(map(str, ledger.disagreements[:10])) or "none"],
        ["Computed by a second worker", rechecks_text(report.history) or "nothing"],
    ]
    if report.devices:
        rows.append(["Devices", devices_text(report.devices)])
    if snapshots := snapshots_text(report.history):
        rows.append(["Snapshots", snapshots])
    if backends := backends_text(report.history):
        rows.append(["Collective backend", backends])
    if report.energy is not None:
        rows.append([report.energy.label.capitalize(), energy_text(report.energy)])
    return [
        *rows,
        ["Views (lists of members)", f"{len(report.history.views)}"],
        ["Invalid events", f"{report.history.skipped}"],
    ]


def _table_of_workers(report: RunReport) -> Markup:
    """Return a table with a row for each worker process: when it joined and left, its figures, and how it ended."""
    shown = {
        name: column for name, column in COLUMNS.items() if any(name in figures for figures in report.figures.values())
    }
    rows = []
    for member in report.history.members[:ROWS_MAX]:
        figures = report.figures.get(member.worker_id, {})
        until = "-" if member.left_step is None else str(member.left_step)
        end = ("failed: " if member.lost else "") + (member.reason or "stayed to the end")
        identity = [str(member.rank), member.worker_id, str(member.pid or "-"), str(member.joined_step), until]
        rows.append(
            [
                *identity,
                *(column.text(figures[name]) if name in figures else "-" for name, column in shown.items()),
                end,
            ]
        )
    titles = [column.title for column in shown.values()]
    header = ["rank", "worker", "pid", "joined after step", "left after step", *titles, ""]
    return collapsible("Workers", table(header, rows, left=(1, len(header) - 1)))


def _reproduce(report: RunReport) -> Markup:
    """Return the section that tells how to repeat the run: its command, its config and its faults."""
    history = report.history
    is_of_script = history.setting("model", "name") in (LOOP_MODEL_NAME, DEEPSPEED_MODEL_NAME)
    faults = " --faults faults.toml" if history.faults else ""
    from_files = "" if is_of_script else f"elaswave launch run.toml --workers {report.history.first_size}{faults}"
    pieces = [el("pre", command)] if (command := history.command or from_files) else []
    if history.config and not is_of_script:  # a script has its own model, data and optimizer
        pieces.append(collapsible("run.toml", el("pre", config_toml(history.config))))
    if history.faults:
        pieces.append(collapsible("faults.toml", el("pre", faults_toml(history.faults))))
    note = "The command that has started it." if history.command else "The same settings and the same faults."
    return section("Run it again", note, *pieces) if pieces else Markup("")
