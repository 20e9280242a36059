"""`elaswave report`: shows what happened in a run, and writes report.json, report.html and trace.json."""

import sys
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.text import Text

from elaswave.base.formatting import duration, percent
from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.reports.console import STATE_STYLES, output_width
from elaswave.reports.held_out import by_set, held_out_summary
from elaswave.reports.mttr_text import recovery_table
from elaswave.reports.runs import write_report
from elaswave.reports.script_report import restart_table, script_facts
from elaswave.reports.state_text import describe
from elaswave.reports.summary import (
    RunReport,
    backends_text,
    course_rows,
    devices_text,
    energy_text,
    json_parts,
    rechecks_text,
    snapshots_text,
    trace_text,
)
from elaswave.reports.throughput_text import period_table
from elaswave.run.run_folder import describe_trainings, find_run

EPILOG = """\
It writes report.html, report.json and trace.json into the run's folder.

Exit status: 0 the verdict is good (so far, if the run is live), 1 it is not,
as for a run that has failed or differs from --reference, 2 there is no such
run."""

REMARKS_MAX = 5  # the page has all
NAME_WIDTH = 14  # width of the names in the list of facts


def run(argv: Sequence[str]) -> int:
    about = "Show what happened in a run: how it ended, its throughput, and its recoveries."
    parser = Parser("report", about, EPILOG)
    parser.add_argument("run", nargs="?", default="latest", help="run folder, or its name in --runs (default: latest)")
    parser.add_argument("--reference", metavar="RUN", help="run of the same config without faults, to compare with")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help=RUNS_HELP)
    parser.add_argument("--json", action="store_true", help="print report.json instead of the table")
    args = parser.parse_args(list(argv))
    folder = find_run(args.run, args.runs)
    reference = find_run(args.reference, args.runs) if args.reference else None
    report = write_report(folder, reference)
    if args.json:
        sys.stdout.writelines(json_parts(report))
    else:
        show(report, folder)
    return 1 if report.failures else 0


def show(report: RunReport, folder: Path) -> None:
    """Print a run's report on the terminal: its tables, its state, the list of facts, and the paths of its files."""
    width = output_width()
    for table in _tables(report, width):
        print(table, end="\n\n")
    state = _wrapped_row("state", describe(report.history.run, report.status), width)
    Console().print(Text(state, style=STATE_STYLES[report.status]), soft_wrap=True)
    for name, value in facts(report):
        print(_wrapped_row(name, value, width))
    if report.history.command:
        print(f"{'command':<{NAME_WIDTH}}{report.history.command}")
    if trainings := describe_trainings(folder):
        print(f"{'this is':<{NAME_WIDTH}}{trainings}")
    print(f"{'report':<{NAME_WIDTH}}{folder / 'report.html'}")
    print(f"{'trace':<{NAME_WIDTH}}{folder / 'trace.json'} (open in ui.perfetto.dev)")


def _tables(report: RunReport, width: int) -> Iterator[str]:
    """Yield the report's tables as text: throughput and recoveries, or the restarts of a script that isn't elastic."""
    if (script := report.history.run.script) is not None:
        yield restart_table(script.restarts)
        return
    if report.throughput.periods:
        yield period_table(report.throughput, report.rate_unit, width)
    if report.recoveries:
        yield recovery_table(report.recoveries, width)


def _wrapped_row(name: str, value: str, width: int) -> str:
    lines = textwrap.wrap(value, max(width - NAME_WIDTH, NAME_WIDTH), break_long_words=False, break_on_hyphens=False)
    return f"{name:<{NAME_WIDTH}}" + f"\n{'':<{NAME_WIDTH}}".join(lines)


def facts(report: RunReport) -> list[tuple[str, str]]:
    """Return the name and text of each line in the report's list of facts, which ends with the verdict."""
    ledger = report.ledger
    run = report.history.run
    if run.script is not None:
        return [*script_facts(run, run.script), *_warnings(report), _verdict(report)]
    mttrs_s = report.mttrs_s
    last_step = ledger.steps[-1] if ledger.steps else None
    trained = f"{ledger.samples} trained, {ledger.samples_lost} lost, {ledger.duplicate_samples} twice"
    rows = [
        ("steps", f"{report.last_step} {report.steps_text()}"),
        *course_rows(report.history),
        ("final loss", "-" if last_step is None or last_step.loss is None else f"{last_step.loss:.6g}"),
        *(("held out", held_out_summary(series)) for series in by_set(report.history.held_out).values()),
        (ledger.unit, trained),
    ]
    if ledger.unconfirmed_samples:
        rows.append(("", f"{ledger.unconfirmed_samples} of them by a worker that died before it could record them"))
    if rate := report.rate_text():
        goodput = (
            "" if run.goodput is None else f"; goodput {percent(run.goodput)} (the time not lost to interruptions)"
        )
        rows.append(("rate", ", ".join(filter(None, (rate, report.healthy_share_text()))) + goodput))
    if report.status.is_ongoing and (time_left := run.time_left_text()):
        rows.append(("time", time_left))
    if run.trace:
        rows.append(("spot trace", trace_text(run.trace)))
    if mttrs_s:
        statistics = f" median, {duration(max(mttrs_s))} worst of {len(mttrs_s)}" if len(mttrs_s) > 1 else ""
        bound = "at least " if any(recovery.is_lower_bound for recovery in report.recoveries) else ""
        rows.append(("MTTR", f"{bound}{duration(median(mttrs_s))}{statistics}, from a failure to the end of its step"))
    rows.extend(
        (
            "repaired",
            f"step {repair.step + 1}, in {duration(repair.stall_s)}: {'; '.join(repair.found) or repair.cause}",
        )
        for repair in report.repairs
    )
    hangs = [("hang", f"rank {death.rank}: {death.evidence}") for death in report.history.deaths if death.silent_s]
    waits = [(note.kind, note.text) for note in report.history.notes if note.kind == "wait"]
    rows += [*hangs[-REMARKS_MAX:], *waits[-2 * REMARKS_MAX :], *_warnings(report)]
    if rechecks := rechecks_text(report.history):
        rows.append(("rechecked", rechecks))
    if report.devices:
        rows.append(("devices", devices_text(report.devices)))
    if snapshots := snapshots_text(report.history):
        rows.append(("snapshots", snapshots))
    if backends := backends_text(report.history):
        rows.append(("collectives", backends))
    if report.energy is not None:
        rows.append(("energy", f"{energy_text(report.energy)} ({report.energy.label.partition(', ')[2]})"))
    if last_step is not None and last_step.digest is not None:
        rows.append(("state digest", last_step.digest))
    if report.comparison is not None:
        rows.append(("reference", report.comparison.reason))
    return [*rows, _verdict(report)]


def _warnings(report: RunReport) -> list[tuple[str, str]]:
    warnings = [("warning", note.text) for note in report.history.notes if note.kind == "warning"]
    return list(dict.fromkeys(warnings))[-REMARKS_MAX:]


def _verdict(report: RunReport) -> tuple[str, str]:
    """Return the last line of the facts: the reasons why the run counts as failed, or `good`."""
    # This text is printed as the state already, so the verdict shortens it to the status.
    shown = describe(report.history.run, report.status)
    failures = [str(report.status) if failure == shown else failure for failure in report.failures]
    return "verdict", "; ".join(failures) or ("good so far" if report.status.is_ongoing else "good")
