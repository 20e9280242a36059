"""The figures, sentences and rows of the page about a run, which `templates/report.html` lays out."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from statistics import median
from typing import NamedTuple

from markupsafe import Markup

from elaswave.base.formatting import counted, duration, milliseconds, numbered, percent, size
from elaswave.config import DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME
from elaswave.reports import charts
from elaswave.reports.comparison import Verdict
from elaswave.reports.held_out import accuracy_text, by_set, held_out_summary, loss_text, perplexity_text
from elaswave.reports.history import History, config_toml, faults_toml
from elaswave.reports.live_page import curve
from elaswave.reports.mttr import MeasuredRecovery, PlannedChange, Repair
from elaswave.reports.mttr_text import PART_TITLES, total_text
from elaswave.reports.script_report import RESTARTS_HEADER, restart_row, script_facts
from elaswave.reports.script_run import ScriptRun
from elaswave.reports.status import RunStatus
from elaswave.reports.summary import (
    RunReport,
    backends_text,
    course_rows,
    devices_text,
    energy_text,
    rechecks_text,
    snapshots_text,
)
from elaswave.reports.templating import Tile, render
from elaswave.reports.throughput_text import left_columns, period_notes, period_rows
from elaswave.reports.timeline import rank_plans, windows
from elaswave.run.event_fields import COLUMNS, HeldOut
from elaswave.run.event_reading import is_time
from elaswave.run.events import Phase

ROWS_MAX = 200  # rows of a table on the page; `report.json` has all
PICTURES_MAX = 3  # recoveries whose steps and plan are drawn
ESTIMATED_TIMES = ("silence", "phase")  # sources of the time of a failure that nothing has recorded
# in stored runs of earlier releases; it may promise a replacement that never came
_OLD_CHOICE = re.compile(r"(^|; )(shrink|wait): .*")


class Table(NamedTuple):
    """The arguments of the templates' `table`, for one whose columns depend on the run."""

    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    left: Sequence[int]
    strong: Sequence[int] = ()


def page(report: RunReport) -> str:
    """Return the whole of `report.html` for a run."""
    history = report.history
    if history.run.script is not None:
        return _page_of_script(report, history.run.script)
    return render(
        "reports/templates/report.html",
        report=report,
        charts=charts,
        started=datetime.fromtimestamp(history.started_t, UTC),
        headline=_headline(report),
        lead=_lead(report),
        figures=_tiles(report),
        periods=_periods(report) if report.throughput.periods else None,
        period_notes=period_notes(report.throughput, ROWS_MAX),
        held_out_summaries=map(held_out_summary, by_set(history.held_out).values()),
        evaluations=[*map(_evaluation_row, history.held_out[-ROWS_MAX:])],
        times_header=["failed", "step", *PART_TITLES, "total", "usual step"],
        recovery_times=map(_times_row, report.recoveries[:ROWS_MAX]),
        recovery_costs=map(_cost_row, report.recoveries[:ROWS_MAX]),
        pictures=[*_pictures(report)],
        repairs=[_repair_row(repair, history.started_t) for repair in report.repairs[:ROWS_MAX]],
        changes=[*map(_change_row, report.changes[:ROWS_MAX])],
        totals=_totals(report),
        workers=_workers(report),
        views=_view_rows(history),
        notes=_note_rows(history),
        command=history.command or _command_with_files(history),
        files=_files(history),
    )


def _page_of_script(report: RunReport, script: ScriptRun) -> str:
    """Return the page for an unedited script whose processes all restart after a failure."""
    run = report.history.run
    failures = [("failure", failure) for failure in report.failures]
    warnings = [(note.kind, note.text) for note in report.history.notes[:ROWS_MAX] if note.kind == "warning"]
    return render(
        "reports/templates/script_report.html",
        script=script,
        status=report.status,
        results=[*failures, *script_facts(run, script), *warnings],
        rates=curve(run.rates, (), from_zero=True),
        restarts_header=RESTARTS_HEADER,
        restarts=[*map(restart_row, script.restarts[:ROWS_MAX])],
    )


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


def _tiles(report: RunReport) -> list[Tile]:
    """Return the key figures at the top of the report, such as time to recover, lost samples and throughput."""
    ledger = report.ledger
    mttrs_s = report.mttrs_s
    tiles = []
    lost = ledger.samples_lost
    twice = ledger.duplicate_samples
    steps = ledger.steps
    if len(mttrs_s) > 1:
        about = f"worst {duration(max(mttrs_s))} of {len(mttrs_s)}"
        tiles.append(Tile("MTTR, median", duration(median(mttrs_s)), about))
    elif mttrs_s:
        tiles.append(Tile("MTTR", duration(mttrs_s[0]), "from the failure to the end of its step"))
    about = f"{ledger.samples:,} trained, {twice} twice"
    tiles.append(Tile(f"{ledger.unit.capitalize()} lost", f"{lost:,}", about, "bad" if lost or twice else "good"))
    target = report.steps_text() if report.target_steps else "no target known"
    tiles.append(Tile("Steps committed", f"{report.last_step:,}", target, "bad" if report.status.is_bad else ""))
    if (comparison := report.comparison) is not None:
        about = f"of {comparison.common_steps:,} steps, to the reference run"
        tone = "good" if comparison.verdict is Verdict.EQUAL else "bad"
        tiles.append(Tile("Bitwise identical", f"{comparison.equal_steps:,}", about, tone))
    elif steps:
        agree = ledger.num_steps - len(ledger.disagreements)
        about = f"of {ledger.num_steps:,} losses and digests"
        tiles.append(Tile("Ranks agree on", f"{agree:,}", about, "bad" if ledger.disagreements else "good"))
    if report.rate_text():
        rate, _, unit = report.rate_text().partition(" ")
        goodput = report.history.run.goodput
        about = ", ".join(filter(None, (unit, report.healthy_share_text())))
        tiles.append(Tile("Throughput", rate, about + ("" if goodput is None else f"; goodput {percent(goodput)}")))
    if steps and steps[-1].loss is not None:
        first = "-" if steps[0].loss is None else f"{steps[0].loss:.4f}"
        tiles.append(Tile("Final loss", f"{steps[-1].loss:.4f}", f"from {first}"))
    return tiles


def _periods(report: RunReport) -> Table:
    """Return the throughput of each period between two changes of workers or plan."""
    header, rows = period_rows(report.throughput, report.rate_unit, ROWS_MAX)
    rate_column = [index for index, title in enumerate(header) if title == f"{report.rate_unit}/s"]
    return Table(header, rows, left_columns(header), rate_column)


def _evaluation_row(result: HeldOut) -> list[str]:
    figures = loss_text(result), perplexity_text(result), accuracy_text(result)
    return [str(result.step), *figures, f"{result.samples:,}", result.name]


def _times_row(recovery: MeasuredRecovery) -> list[str]:
    phases_s = (recovery.phases_s.get(str(phase)) for phase in Phase)
    spent = *map(milliseconds, (*phases_s, recovery.redo_s)), total_text(recovery), milliseconds(recovery.usual_step_s)
    return [numbered("rank", recovery.lost_ranks), str(recovery.step + 1), *spent]


def _cost_row(recovery: MeasuredRecovery) -> list[str]:
    failure = numbered("rank", recovery.lost_ranks), str(recovery.step + 1), _failure_time(recovery), recovery.cause
    return [*failure, _recomputed_text(recovery), size(recovery.bytes_moved), _OLD_CHOICE.sub("", recovery.plan)]


def _failure_time(recovery: MeasuredRecovery) -> str:
    """Format the time of a failure in UTC, with "about" if it is only an estimate."""
    if not is_time(recovery.fault_t):
        return "unknown"
    time = datetime.fromtimestamp(recovery.fault_t, UTC).strftime("%d %b %H:%M:%S")
    return f"about {time}" if recovery.fault_time_source in ESTIMATED_TIMES else time


def _pictures(report: RunReport) -> Iterator[tuple[str, list[Markup]]]:
    """Yield the titles and charts of what each rank did around a recovery, and of the new plan.

    They are of those of the first `PICTURES_MAX` recoveries that the events tell enough of.
    """
    for recovery in report.recoveries[:PICTURES_MAX]:
        shown = windows(report.history, recovery)
        planned = rank_plans(report.history, recovery)
        if shown or planned:
            failure = f"Failure of {numbered('rank', recovery.lost_ranks)} in step {recovery.step + 1}"
            before, after = report.busy.around(recovery)
            if before is not None and after is not None:
                failure += f": workers computed {percent(before)} of the time before, {percent(after)} after"
            yield failure, [*map(charts.window_chart, shown)]
        if planned:
            yield f"The plan from step {recovery.step + 1}: layers by rank", [charts.plan_chart(planned)]


def _recomputed_text(recovery: MeasuredRecovery | Repair) -> str:
    if not (recovery.recomputed or recovery.recomputed_share):  # a script's own loop doesn't record these
        return "-"
    return f"{percent(recovery.recomputed_share)} of a step's work, spread over {recovery.recomputed} micro-batches"


def _repair_row(repair: Repair, start_t: float) -> list[str]:
    cost = milliseconds(repair.stall_s), _recomputed_text(repair)
    return [f"{repair.t - start_t:.2f} s", str(repair.step + 1), repair.cause, *cost, "; ".join(repair.found) or "-"]


def _change_row(change: PlannedChange) -> list[str]:
    cost = milliseconds(change.stall_s), size(change.bytes_moved)
    return [change.cause, str(change.step + 1), str(change.members), *cost, _OLD_CHOICE.sub("", change.plan)]


def _view_rows(history: History) -> Iterator[list[str]]:
    for view in history.views[:ROWS_MAX]:
        reason = view.reason + ("; paused" if view.paused else "")
        yield [f"{view.t - history.started_t:.3f} s", str(view.epoch), str(len(view.members)), reason]


def _note_rows(history: History) -> list[list[str]]:
    return [
        [f"{note.t - history.started_t:.2f} s", note.kind, "-" if note.rank is None else str(note.rank), note.text]
        for note in history.notes[:ROWS_MAX]
    ]


def _totals(report: RunReport) -> list[list[str]]:
    """Return the label and value of each row in the report's table of totals, such as digest and sample counts."""
    ledger = report.ledger
    comparison = report.comparison
    unit = ledger.unit.capitalize()
    last = ledger.steps[-1] if ledger.steps else None
    loss = "-" if last is None or last.loss is None else f"{last.loss!r} = {last.loss.hex()}"
    rows = [
        *([name.capitalize(), text] for name, text in course_rows(report.history)),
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


def _workers(report: RunReport) -> Table:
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
    return Table(header, rows, left=(1, len(header) - 1))


def _is_of_script(history: History) -> bool:
    return history.setting("model", "name") in (LOOP_MODEL_NAME, DEEPSPEED_MODEL_NAME)


def _command_with_files(history: History) -> str:
    """Return the command that repeats a run from its `_files`; empty for that of a script."""
    faults = " --faults faults.toml" if history.faults else ""
    return "" if _is_of_script(history) else f"elaswave launch run.toml --workers {history.first_size}{faults}"


def _files(history: History) -> dict[str, str]:
    """Return the texts of a run's config and faults, by their files' names."""
    files = {}
    if history.config and not _is_of_script(history):  # a script has its own model, data and optimizer
        files["run.toml"] = config_toml(history.config)
    if history.faults:
        files["faults.toml"] = faults_toml(history.faults)
    return files
