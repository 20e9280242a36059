"""Whether runs with faults are bitwise identical to one worker without any, and how far other systems deviate."""

import argparse
import importlib.util
import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

from elaswave.cli.arguments import int_at_least
from elaswave.config import Precision
from elaswave.errors import ConfigError
from elaswave.lab.bench.combinations.draw import Blow, job_of
from elaswave.lab.bench.combinations.running import JobResult, run_job
from elaswave.lab.bench.fault_injection import deviation_pretrained, silent_corruption
from elaswave.lab.bench.fault_injection.campaign import (
    GRIDS,
    MIXTURE,
    STEPS,
    CaseResult,
    case_of,
    reference_config,
    reference_of,
    run_case,
)
from elaswave.lab.bench.fault_injection.deviation import Behaviour, deviation
from elaswave.lab.bench.harness.local_job import Starter
from elaswave.lab.bench.harness.result import PROGRESS, Measured, Result, at_least, at_most, summary
from elaswave.lab.simulator.goodput import OURS
from elaswave.reports.history import History

SEED = 4  # this case and the next two are a pipeline, FSDP2, and a loop with standbys
RUNS = 3
FAULTS = 200
IN_RECOVERY = 30
FAULTS_PER_RUN = 12  # that a schedule asks for; some find nobody at the point they are for
MORE_RUNS = 2  # as many times the runs that were asked for are done at most, until there have been enough faults
DEVIATION_RUNS = 4
DRAWN = "drawn jobs"
FULL_SIZE = f"--seed 1 --runs 20 --faults {FAULTS} --jobs 30 --wrong 12 --healthy-steps 10000 --cost-steps 300"
SHORT_NOTE = f"too few faults for the goals; all layouts and checks: elaswave bench consistency {FULL_SIZE}"
COUNTS = ("kills", "hangs", "in_recovery", "leaves", "joins", "swaps", "unplanned")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=int_at_least(0), default=RUNS, help=f"runs at least (default {RUNS})")
    parser.add_argument("--seed", type=int, default=SEED, help=f"of the first run; others follow (default {SEED})")
    about = f"up to twice the runs, until so many workers were killed or hung (default 0; the goal is {FAULTS})"
    parser.add_argument("--faults", type=int, default=0, help=about)
    about = "with random features, each through real signals, the loss of a node, a stop and a resume (default 1)"
    parser.add_argument("--jobs", type=int_at_least(0), default=1, help=about)
    parser.add_argument("--wrong", type=int_at_least(0), default=1, help="runs with silent data corruption (default 1)")
    about = "in which false alarms are counted (default 0)"
    parser.add_argument("--healthy-steps", type=int_at_least(0), default=0, help=about)
    about = "in which the cost of the checks is measured (default 0)"
    parser.add_argument("--cost-steps", type=int_at_least(0), default=0, help=about)
    about = "instead: fine-tune distilgpt2 (350 MB to download) for so many steps with LoRA and dropout, with a failure"
    parser.add_argument("--pretrained", type=int_at_least(4), metavar="STEPS", help=about)


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds, from rough times per run and step; a run has about ten faults."""
    if arguments.pretrained:
        return 25 + 3 * arguments.pretrained
    runs = max(arguments.runs, min(MORE_RUNS * arguments.runs, arguments.faults / 10))
    corruption_s = 8 * arguments.wrong + 0.02 * arguments.healthy_steps + 0.3 * arguments.cost_steps
    return 15 + 12 * runs + 45 * arguments.jobs + corruption_s


def run(arguments: argparse.Namespace) -> Result:
    """Run jobs with injected faults and with silent data corruption, and compare them with runs without faults."""
    if arguments.pretrained:
        return deviation_pretrained.measure(arguments.pretrained)
    if not all(map(importlib.util.find_spec, ("sklearn", "transformers"))):
        raise ConfigError("bench", "consistency", "some runs need scikit-learn or transformers: pip install '.[bench]'")
    folder = Path(tempfile.mkdtemp(prefix="elaswave-consistency-"))
    case_results: list[CaseResult] = []
    job_results: list[JobResult] = []
    findings = silent_corruption.Findings()
    PROGRESS.partial_result = partial(_result, arguments, case_results, job_results, {}, findings)
    try:
        campaign(folder, arguments, case_results)
        measure_silent_corruption(folder, arguments, findings)
        draw_jobs(folder, arguments, job_results)
    finally:
        if not any(run.failure for run in case_results) and not any(job.findings for job in job_results):
            shutil.rmtree(folder, ignore_errors=True)
    PROGRESS.report("deviation of other systems for the same faults")
    return _result(arguments, case_results, job_results, deviations(case_results), findings)


def _result(
    arguments: argparse.Namespace,
    case_results: Sequence[CaseResult],
    job_results: Sequence[JobResult],
    other_systems: Measured,
    findings: silent_corruption.Findings,
) -> Result:
    """Build the bench's result, with counts of faults and mismatches in all and by grid, and the targets.

    `case_results` has the runs with faults, `job_results` the drawn jobs, `other_systems` the loss deviations of other
    systems, and `findings` the measurements with faulty processors.
    """

    def figures(runs: Sequence[CaseResult]) -> dict[str, list[int]]:
        counts = {name: [run.counts[name] for run in runs] for name in COUNTS}
        return {**counts, "mismatches": [run.mismatches for run in runs]}

    total_counts = {name: sum(values) for name, values in figures(case_results).items()}
    total_counts |= {
        "faults": sum(run.counts["faults"] for run in case_results),
        "failed_runs": sum(bool(run.failure) for run in case_results),
    }
    by_grid = {f"grid {grid}": [run for run in case_results if run.case.grid == grid] for grid in GRIDS}
    of_jobs = {str(blow): sum(job.counts[blow] for job in job_results) for blow in Blow}
    of_jobs["findings"] = sum(len(job.findings) for job in job_results)
    contenders = summary(
        {
            OURS: {**total_counts, "loss_deviation": [run.loss_deviation for run in case_results] or 0.0},
            **({DRAWN: of_jobs} if job_results else {}),
            **{grid: figures(runs) for grid, runs in by_grid.items() if runs},
            **other_systems,
            **findings.measured(),
        }
    )
    points = sum((run.counts_by_point for run in case_results), Counter[str]())
    totals = contenders[OURS]
    return Result(
        bench="consistency",
        config={
            "seed": arguments.seed,
            "runs": len(case_results),
            "steps_per_run": STEPS,
            "cases": {str(run.case.seed): str(run.case) for run in case_results},
            "jobs": {str(result.job.seed): str(result.job) for result in job_results},
            "points": dict(sorted(points.items())),
        },
        contenders=contenders,
        targets=[
            at_most("steps that differ from those of one worker", totals["mismatches"], 0),
            at_most("runs that failed", totals["failed_runs"], 0),
            at_least("workers killed or hung", totals["faults"], FAULTS),
            at_least("of these during a recovery", totals["in_recovery"], IN_RECOVERY),
            at_most("elaswave: mean |loss - loss without faults|", totals["loss_deviation"].max, 0),
            *([at_most(f"findings in {len(job_results)} {DRAWN}", of_jobs["findings"], 0)] if job_results else []),
            *findings.targets(),
        ],
        notes=[
            *(failure_report(run) for run in case_results if run.failure),
            *(job_report(job) for job in job_results if job.findings),
            *([SHORT_NOTE] if total_counts["faults"] < FAULTS else []),
            silent_corruption.RIVAL,
        ],
    )


def campaign(folder: Path, arguments: argparse.Namespace, case_results: list[CaseResult]) -> None:
    """Run cases with faults and append their results to `case_results`, until there were enough runs and faults."""
    runs = arguments.runs
    references = dict[object, History]()

    def has_enough() -> bool:
        faults = sum(run.counts["faults"] for run in case_results)
        return len(case_results) >= runs and (faults >= arguments.faults or len(case_results) >= MORE_RUNS * runs)

    with closing(Starter("elaswave.engines.sharded.engine", MIXTURE)) as starter:
        while not has_enough():
            case = case_of(arguments.seed + len(case_results), faults=FAULTS_PER_RUN)
            PROGRESS.report(f"run {len(case_results) + 1} of at least {runs}: {case}")
            if case.identity not in references:
                references[case.identity] = reference_of(starter, folder / f"one-{len(references)}", case)
            case_results.append(run_case(starter, folder / f"seed-{case.seed}", case, references[case.identity]))
            PROGRESS.report(summary_line(case_results[-1]))


def draw_jobs(folder: Path, arguments: argparse.Namespace, job_results: list[JobResult]) -> None:
    """Run jobs with random features through their signals, and append their results to `job_results`."""
    for seed in range(arguments.seed, arguments.seed + arguments.jobs):
        job = job_of(seed)
        PROGRESS.report(f"drawn job {len(job_results) + 1} of {arguments.jobs}: {job}")
        job_results.append(run_job(job, folder / f"job-{seed}"))
        PROGRESS.report(f"seed {seed}: {'; '.join(job_results[-1].findings) or 'no finding'}")


def measure_silent_corruption(
    folder: Path, arguments: argparse.Namespace, findings: silent_corruption.Findings
) -> None:
    """Measure the detection of silent data corruption, its false alarms and its overhead, into `findings`."""
    with closing(Starter()) as starter:
        silent_corruption.inject_faults(starter, folder, arguments.wrong, arguments.seed, findings)
        if arguments.healthy_steps:
            silent_corruption.run_healthy(starter, folder, arguments.healthy_steps, findings)
        if arguments.cost_steps:
            silent_corruption.measure_cost(starter, folder, arguments.cost_steps, findings)


def summary_line(run: CaseResult) -> str:
    """Describe one run in a line: its seed, its numbers of faults, and whether it matched the reference run."""
    kills, hangs, in_recovery, leaves, joins, swaps, _ = (run.counts[name] for name in COUNTS)
    return (
        f"seed {run.case.seed} ({run.case}): {kills} kills, {hangs} hangs, {in_recovery} of them in recoveries, "
        f"{swaps} replaced by standbys, {leaves} leaves, {joins} joins, "
        f"{f'FAILED: {run.failure.splitlines()[0]}' if run.failure else 'equal'}"
    )


def failure_report(run: CaseResult) -> str:
    repeat_command = f"elaswave bench consistency --runs 1 --jobs 0 --wrong 0 --seed {run.case.seed}"
    return f"{summary_line(run)}\nagain: {repeat_command}\nevents and logs: {run.folder}\n{run.failure}"


def job_report(result: JobResult) -> str:
    seed = result.job.seed
    again = f"again, at other moments: elaswave bench consistency --runs 0 --wrong 0 --seed {seed}"
    return "\n".join([f"seed {seed} ({result.job})", again, f"events and logs: {result.folder}", *result.findings])


def deviations(case_results: Sequence[CaseResult]) -> dict[str, dict[str, list[float]]]:
    """Return how far the losses would deviate under each `Behaviour` of other systems, for the same faults.

    Only runs that compute in float32 without groups, and in which a whole replica has failed, are used.
    """
    float32_runs = [
        run for run in case_results if not run.failure and run.case.config.training.precision is Precision.FP32
    ]
    without_groups = [run for run in float32_runs if run.case.grid.degrees.group_size == 1]
    usable = [run for run in without_groups if min(run.replicas.values()) < run.case.grid.replicas][:DEVIATION_RUNS]
    by_behaviour = {}
    if not usable:
        return by_behaviour
    for behaviour in Behaviour:
        loss_deviations = [
            deviation(behaviour, reference_config(run.case), run.replicas, run.case.grid.replicas) for run in usable
        ]
        by_behaviour[str(behaviour)] = {"loss_deviation": loss_deviations}
    return by_behaviour
