"""`elaswave doctor SCRIPT`: runs a script's first steps under torchrun, under elaswave, and with workers killed.

The runs under elaswave are forks of one process that has imported the script's libraries, unless the script's name
lacks `.py`. If the first weights or any numbers differ, torchrun runs once more, to show what the script itself leaves
to chance. The last worker is killed after a third of the updates.

A new main worker may run the script from its first line, while the job's own checkpoint is on the disk. To test that,
the second run trains on until the script has written a checkpoint, and then for 12 more updates. The fifth run goes as
far, and loses its main worker two steps after a checkpoint. A longer script is stopped before its end, where it may
publish its model.
"""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import Any

from elaswave.base import tried_sources
from elaswave.base.formatting import text_table
from elaswave.base.log import log
from elaswave.base.redaction import redacted
from elaswave.cli import preflight
from elaswave.cli.doctor_report import REPORT_FILE, lines_to_report, write_report
from elaswave.cli.watched_job import describe_failure
from elaswave.integrations.doctor.command import trial_of_command
from elaswave.integrations.doctor.comparison import Row, Trainings, compared_rows, needs_second_stock_run
from elaswave.integrations.doctor.runs import Trial, TrialRun
from elaswave.integrations.doctor.table import (
    checkpoint_row,
    conclusion,
    cost_rows,
    early_kill,
    end_row,
    failure_rows,
    kill_of_main,
    main_worker_row,
    uncompared_rows,
    why_not_elastic,
    why_not_proven,
    world_size_row,
)
from elaswave.integrations.doctor.training import Training
from elaswave.integrations.trial.course import STEPS
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.command import short_path


def run_trial(
    typed: Trial, of_machine: Mapping[str, Any], *, is_command: bool, workers: int | None, as_json: bool
) -> tuple[str, bool]:
    """Run all trials of a script, write the report, and return the text to print and whether all is well.

    Args:
        typed: the trial of the command as the user has typed it.
        of_machine: the report's entries about the machine and its checks.
        is_command: it is a toolkit's command, so the script that its workers run must be found first.
        workers: None unless the user has chosen their number.
    """
    runs: dict[str, TrialRun] = {}
    rows: list[Row] = []
    trial = typed
    with ExitStack() as stack:
        if is_command:
            trial, command_row = stack.enter_context(trial_of_command(typed, workers))
            rows.append(command_row)
        preflight.check_torch(trial.words)
        rows += _examine(trial, runs)
        environment = dict(os.environ)
    if sources := runs["elaswave"].untested_sources:
        rows.append(remember_if_proven(sources, rows))
    is_ok = not any(row.is_problem for row in rows)
    report = {
        "ok": is_ok,
        "command": redacted(typed.words),
        "workers": trial.workers,
        "table": [*map(asdict, rows)],
        "output": {name: lines_to_report(run) for name, run in runs.items()},
        **of_machine,
    }
    path = trial.folder / REPORT_FILE
    report = write_report(path, report, [*typed.words, *trial.words], environment)
    if as_json:
        return json.dumps(report), is_ok
    cells = [(row.what, row.stock, row.ours, row.remark) for row in rows]
    table = text_table(("", "torchrun", "elaswave", ""), cells, left=(0, 3))
    verdict = conclusion(rows, short_path(trial.folder))
    return f"\n{table}\n\n{verdict}\nto attach to a bug report: {short_path(path)}", is_ok


def remember_if_proven(sources: Sequence[str], rows: Sequence[Row]) -> Row:
    """Allowlist an untested framework release on this host if the trial runs have passed; return a row that says so.

    `sources` names the framework's methods that differ from those of the tested releases, and `rows` are the results of
    the trial.
    """
    row = partial(Row, "untested release", "")
    folder = tried_sources.folder()
    if all(map(tried_sources.has_passed, sources)):
        return row("accepted", f"by an earlier trial; to take that back, delete {folder}")
    if why := why_not_proven(rows):
        return row("refused", f"{', '.join(sources)}: jobs still fall back, as {why}", is_problem=True)
    try:
        tried_sources.remember(sources)
    except OSError as error:
        remark = f"it has passed, but {folder} can't be written ({error.strerror}); set XDG_STATE_HOME"
        return row("refused", remark, is_problem=True)
    return row("accepted", f"your later jobs on this host are elastic with it; noted in {folder}")


def _examine(trial: Trial, runs: dict[str, TrialRun]) -> Iterator[Row]:
    """Run the script under torchrun and under elaswave, and yield the table's rows. Each run is added to `runs`."""
    baseline = None
    if StartedScript(trial.words).imports.uses_elaswave:
        yield Row("runs", "-", "", "the script uses elaswave, so it has no run under torchrun")
    else:
        log.info(f"{STEPS} steps under torchrun")
        runs["torchrun"] = trial.under_torchrun()
        if problem := runs["torchrun"].problem:
            yield Row("runs", "no", "", describe_failure(problem, runs["torchrun"].output), is_problem=True)
        elif (baseline := runs["torchrun"].training) is None:
            yield Row("runs", "no", "", "it has ended before its second step, so nothing is compared", is_problem=True)
        else:
            yield world_size_row(baseline, trial.workers)
            baseline = baseline if baseline.world_size == trial.workers else None
    log.info(f"{STEPS} steps under elaswave, and on to the script's first checkpoint")
    with trial.with_server() as warm_trial:
        yield from _elastic_rows(warm_trial, runs, baseline)
    if not runs["elaswave"].problem:
        yield end_row(runs["elaswave"])


def _elastic_rows(trial: Trial, runs: dict[str, TrialRun], stock: Training | None) -> Iterator[Row]:
    """Run the script under elaswave, then with fast numerics and with kills, and yield the table's rows for these runs.

    Each run is added to `runs`. `stock` is what the run under torchrun has trained, if it can be compared.
    """
    healthy = runs["elaswave"] = trial.under_elaswave()
    if healthy.problem:
        yield Row("runs", "", "no", describe_failure(healthy.problem, healthy.output), is_problem=True)
        return
    why_inelastic = why_not_elastic(healthy)
    yield Row("elastic", "no", "no" if why_inelastic else "yes", why_inelastic, is_problem=bool(why_inelastic))
    fast = None
    if not why_inelastic and healthy.history.setting("training", "numerics") != "fast":
        log.info(f"{STEPS} steps with --training.numerics=fast")
        runs["fast"] = trial.with_fast_numerics()
        fast = runs["fast"].training
        if problem := runs["fast"].problem:
            yield Row(
                "runs with fast numerics", "", "no", describe_failure(problem, runs["fast"].output), is_problem=True
            )
    yield from _training_rows(trial, runs, stock, fast)
    if why_inelastic:
        return
    steps = sorted({commit.step for commit in healthy.history.commits})
    if trial.workers < 2 or len(steps) < 2:
        yield Row("time to recover", "", "-", "a kill needs two workers and two steps")
        return
    kill = early_kill(healthy, trial.workers - 1)
    log.info(f"{STEPS} steps, with a worker killed in step {kill.step}")
    runs["killed"] = trial.with_kill(kill)
    yield from failure_rows(healthy, runs["killed"], kill.step)
    kill = kill_of_main(healthy)
    log.info(f"up to step {kill.last_step}, with the main worker killed in step {kill.step}")
    runs["main-killed"] = trial.with_kill_of_main(kill)
    yield checkpoint_row(healthy)
    yield main_worker_row(healthy, runs["main-killed"], kill)


def _training_rows(
    trial: Trial, runs: dict[str, TrialRun], stock: Training | None, fast: Training | None
) -> Iterator[Row]:
    """Yield the rows that compare the training under elaswave, and its cost, with that under torchrun (`stock`).

    If the two differ, the script runs under torchrun again, to see what it leaves to chance.
    """
    elastic = runs["elaswave"].training
    if elastic is None:
        if stock is not None:
            count = str(stock.final_updates or f"more than {STEPS}")
            yield Row("number of updates", count, "less than 2", "DIFFERS", is_problem=True)
        return
    if stock is None:
        yield from uncompared_rows(elastic)
    else:
        stock_again = None
        if needs_second_stock_run(stock, elastic):
            log.info(f"{STEPS} steps under torchrun again, to see what the script leaves to chance")
            second_run = runs["torchrun-again"] = trial.under_torchrun("torchrun-again")
            if second_run.problem:
                yield Row(
                    "runs again", "no", "", describe_failure(second_run.problem, second_run.output), is_problem=True
                )
            else:
                stock_again = second_run.training
        yield from compared_rows(Trainings(stock=stock, ours=elastic, stock_again=stock_again, ours_again=fast))
    yield from cost_rows(stock, elastic, fast)
