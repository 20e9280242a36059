"""What throughput is left after permanent failures: every policy, against what survivors could do at best.

Simulated figures are of a virtual clock, without messages, updates or the recovery itself: they say how good the plans
are. With `--jobs`, whole jobs are timed instead.
"""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from elaswave.base.formatting import counted
from elaswave.cli.arguments import int_at_least
from elaswave.config import Schedule
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Result,
    Target,
    at_least,
    at_most,
    paired_ratios,
    spread,
    summary,
)
from elaswave.lab.policies import TITLES, WITH_DVFS
from elaswave.lab.simulator.goodput import OURS
from elaswave.lab.simulator.pipeline import PAPER, Grid, Overheads, compare
lazy from elaswave.lab.bench.harness.local_job import Starter
lazy from elaswave.lab.bench.parts import mttr_contenders
lazy from elaswave.lab.bench.parts import throughput_jobs as jobs
lazy from elaswave.lab.bench.parts.throughput_emulated import emulate
lazy from elaswave.lab.bench.workloads import fixed_time_layers

if TYPE_CHECKING:  # needs torch
    from elaswave.lab.bench.parts.throughput_emulated import Emulated

SEED = 0
RIVALS = ("oobleck", "recycle", "restart", "torchft")
BOUND_GOAL = 0.95
PAPER_BOUND_GOAL = 0.97
PAPER_GOALS = {"torchft": 1.7, "recycle": 1.5}  # at the paper's grid: throughput over that of a rival
LARGE_RANKS = 1000  # grids from here on are simulated for a single draw of lost ranks


@dataclass(frozen=True, slots=True, kw_only=True)
class LossCase:
    name: str
    grid: Grid
    lost: int

    def __str__(self) -> str:
        return f"{self.name}, {self.lost} lost"


FOUR = Grid(replicas=4, stages=4, layers=24, micro_batches=64)
CASES = (
    LossCase(name="2x6", grid=PAPER, lost=1),
    LossCase(name="4x4", grid=FOUR, lost=1),
    LossCase(name="4x4", grid=FOUR, lost=2),
    LossCase(name="8x12", grid=Grid(replicas=8, stages=12, layers=48, micro_batches=256), lost=4),
    LossCase(name="12x8", grid=Grid(replicas=12, stages=8, layers=48, micro_batches=384), lost=4),
    LossCase(name="640x16", grid=Grid(replicas=640, stages=16, layers=80, micro_batches=5120), lost=100),
)
EMULATED = (LossCase(name="2x4", grid=Grid(replicas=2, stages=4, layers=24, micro_batches=24), lost=1), CASES[0])
"""The cases that are emulated with 8 and 12 workers in real processes."""
PACED = tuple(replace(case, grid=replace(case.grid, micro_batches=case.grid.micro_batches // 2)) for case in EMULATED)
"""The emulated cases for a wall clock: steps half as long, of operations so long that waking up late hardly matters."""
UNIT_S = 0.024  # a layer's forward: so long that what messages and waking up cost is little beside it, on two cores too
MACHINE = Overheads(message=0.1, update=1.0)  # what messages and updates take there, in units of a layer's forward
DEVIATION_GOAL = 0.03
JOB_GRIDS = {"2x6": PAPER, "4x1": Grid(replicas=4, stages=1, layers=4, micro_batches=48)}
JOB_GOAL = 0.97


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--draws", type=int_at_least(1), default=5, help="of failed ranks, for each grid but the largest (default 5)")
    add("--no-emulation", action="store_true", help="only what is simulated")
    about = "also check the virtual against a wall clock, which takes four minutes"
    add("--pacing", action=argparse.BooleanOptionalAction, default=False, help=about)
    add("--schedule", choices=[str(each) for each in Schedule], default=str(Schedule.SPLIT))
    about = f"time real jobs instead, of replicas x stages: some of {', '.join(JOB_GRIDS)}"
    add("--jobs", nargs="+", choices=JOB_GRIDS, default=[], metavar="GRID", help=about)


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds, from rough times of the real jobs, or of the simulation's parts."""
    if arguments.jobs:
        return sum(180 if JOB_GRIDS[name].stages > 1 else 80 for name in arguments.jobs)
    return 15 + 15 * (not arguments.no_emulation) + 240 * arguments.pacing


def run(arguments: argparse.Namespace) -> Result:
    schedule = Schedule(arguments.schedule)
    return time_jobs(arguments.jobs, schedule) if arguments.jobs else simulate(arguments, schedule)


def labels_of(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the labels that tables show for a result's rows, which say how each was measured and whose code ran."""
    if "grids" in config:  # of real jobs, in which "torchft" is torchft itself
        return {
            **{f"{name}'s policy": title for name, title in TITLES.items()},
            **{grid: f"{grid} (layers sleep)" for grid in config["grids"]},
            WITH_DVFS: f"{WITH_DVFS} (modelled)",
        }
    return {
        **TITLES,
        **{f"{case.lost} lost": f"{case.lost} lost, simulated" for case in CASES},
        "emulated": "beside real processes",
        "paced": "beside real processes on a wall clock",
    }


def lead_over(result: Result, rival: str) -> str:
    """Return the range of our simulated throughput over a rival's policy, by the medians of all cases.

    Raises LookupError if the result lacks a case, as the first one has the largest lead.
    """
    cases = result.config["cases"]
    surviving_cases = [case for case in cases if result.contenders[f"{rival}, {case}"]["share_of_bound"].max > 0]
    leads = sorted(result.ratios[f"{OURS} / {rival}, {case}"].median for case in surviving_cases)
    return f"{leads[0]:.2f}x to {leads[-1]:.2f}x in {counted(len(leads), 'case')}"


def time_jobs(grids: Sequence[str], schedule: Schedule) -> Result:
    """Time real jobs of every contender on these grids, and return their throughput in each phase."""
    config = {
        "schedule": str(schedule),
        "layer_s": fixed_time_layers.DEVICE_LAYER_S,
        "grids": {name: asdict(JOB_GRIDS[name]) for name in grids},
    }
    result = Result(
        bench="throughput",
        config=config,
        ratio_metric="throughput",
        words=labels_of(config),
        notes=[
            f"real jobs whose layers sleep: {1e3 * fixed_time_layers.DEVICE_LAYER_S:g} ms in forward, "
            "twice that in backward",
            "share_of_bound: micro-batches per second over those of our healthy job without DVFS, per healthy worker",
            "what is not sleep shares this machine's cores: it favours fewer workers, whose share may exceed 1",
            f"one worker becomes slow, then fails permanently; then {jobs.JOINERS} workers join",
            "DVFS is modelled: simulated clocks set the time that layers sleep, and may rise by a tenth",
            "policies: our versions of these systems' plans after a failure, on our engine",
            "torchft: its own code; its global batch follows the number of workers",
        ],
    )
    PROGRESS.partial_result = lambda: result
    with closing(Starter(fixed_time_layers.__name__, mttr_contenders.__name__)) as starter:
        for name in grids:
            grid = JOB_GRIDS[name]
            rivals = (jobs.TORCHFT_POLICY, jobs.RECYCLE_POLICY, WITH_DVFS) if grid.stages > 1 else (jobs.TORCHFT,)
            capacities = jobs.capacities(grid.ranks)
            rates: dict[tuple[str, str], float] = {}  # by contender and phase
            for contender in (OURS, *rivals):
                if contender == jobs.TORCHFT and not mttr_contenders.TorchftJob.is_installed():
                    result.notes.append(mttr_contenders.TorchftJob.LEFT_OUT)
                    continue
                for phase, rate in jobs.measure(contender, grid, schedule, starter):
                    rates[contender, phase] = rate
                    share = rate / rates[OURS, jobs.HEALTHY] * grid.ranks / capacities[phase]
                    figures = {"micro_batches_per_s": rate, "share_of_bound": share}
                    result.contenders |= summary({f"{contender}, {name}, {phase}": figures})
                    if contender != OURS:
                        result.ratios[f"{OURS} / {contender}, {name}, {phase}"] = spread(rates[OURS, phase] / rate)
                    elif phase != jobs.HEALTHY:
                        result.targets.append(at_least(f"share of the bound, {name}, {phase}", share, JOB_GOAL))
    return result


def simulate(arguments: argparse.Namespace, schedule: Schedule) -> Result:
    """Simulate every policy in every case, and check the simulator against real processes unless that is turned off."""
    result = Result(
        bench="throughput",
        config={
            "draws": arguments.draws,
            "seed": SEED,
            "schedule": arguments.schedule,
            "cases": {str(case): {**asdict(case.grid), "lost": case.lost} for case in CASES},
            "emulated": {},
            "emulated_message": MACHINE.message,
            "emulated_update": MACHINE.update,
        },
        ratio_metric="throughput",
        words=labels_of({}),
        notes=[
            "simulated: our versions of the policies under a virtual clock; recoveries are not in it, see bench mttr",
            "share_of_bound: throughput over (N - k) / N of the full grid's under the same schedule; filled bubbles "
            "may carry it a little over 1",
            "ReCycle's policy has its split backward and staggered optimizer, Oobleck's its memory limit",
            "real processes (emulated) have real layers and messages, and modelled time",
            "on a wall clock (paced) they sleep in place of computing; a step is rejected, and in no target, when "
            "operations took more than 1.05 times as long as they should",
            f"{LARGE_RANKS} ranks and more: one draw. 0: the policy cannot continue, and has no ratio",
        ],
    )
    PROGRESS.partial_result = lambda: result
    for case in CASES:
        PROGRESS.report(f"{case}: simulated")
        draws = range(1 if case.grid.ranks >= LARGE_RANKS else arguments.draws)
        outcomes = [compare(case.grid, lost_ranks(case, draw), schedule) for draw in draws]
        for name in outcomes[0]:
            shares = {"share_of_bound": spread(by_policy[name].of_bound for by_policy in outcomes)}
            shares["share_of_healthy"] = spread(by_policy[name].of_healthy for by_policy in outcomes)
            result.contenders[f"{name}, {case}"] = shares
        for rival in RIVALS:
            if ratios := paired_ratios(
                *([by_policy[name].throughput for by_policy in outcomes] for name in (OURS, rival))
            ):
                result.ratios[f"{OURS} / {rival}, {case}"] = spread(ratios)
        result.targets += targets_of(case, result)
    for rival, title in TITLES.items():
        with suppress(LookupError):  # it goes on in no case
            result.notes.append(f"simulated throughput over {title}: {lead_over(result, rival)}")
    skipped = {"emulated": arguments.no_emulation, "paced": not arguments.pacing}
    for mode, cases, unit_s in (("emulated", EMULATED, 0.0), ("paced", PACED, UNIT_S)):
        for case in () if skipped[mode] else cases:
            PROGRESS.report(f"{case}: {mode}")
            rows = emulate(case.grid, lost_ranks(case, 0), schedule, MACHINE, unit_s=unit_s)
            for name, row in rows.items():
                figures = {"step": row.measured, "step_simulated": row.simulated}
                if unit_s:
                    figures |= {"overshoot": row.overshoot, "accepted": float(row.accepted)}
                result.contenders |= summary({f"{name}, {case}, {mode}": figures})
            if unit_s:
                result.targets += pacing_targets(case, rows)
            else:
                result.config["emulated"][str(case)] = {**asdict(case.grid), "lost": case.lost}
                result.targets += emulation_targets(case, rows)
    return result


def lost_ranks(case: LossCase, draw: int) -> tuple[int, ...]:
    """Draw the ranks that fail, ascending, without regard to stages and replicas."""
    rng = np.random.default_rng([SEED, draw])
    return tuple(sorted(rng.choice(case.grid.ranks, case.lost, replace=False).tolist()))


def pacing_targets(case: LossCase, rows: Mapping[str, Emulated]) -> Iterator[Target]:
    """Yield the target that a step takes as long on a wall clock as simulated.

    Policies for which the machine did not keep the pace are left out.
    """
    accepted = [row.deviation for row in rows.values() if row.accepted]
    if accepted:
        count = f"{len(accepted)} of {len(rows)} policies accepted"
        yield at_most(f"paced beside simulated, {case}, deviation, {count}", max(accepted), DEVIATION_GOAL)


def emulation_targets(case: LossCase, rows: Mapping[str, Emulated]) -> Iterator[Target]:
    """Yield the targets that the pipeline takes as long as simulated, and that all policies get the same losses."""
    worst = max(row.deviation for row in rows.values())
    yield at_most(f"emulated beside simulated, {case}, all policies, deviation", worst, DEVIATION_GOAL)
    distinct = len({tuple(sorted(row.losses.items())) for row in rows.values()})
    yield at_most(f"different losses among policies, {case}", distinct, 1)


def targets_of(case: LossCase, result: Result) -> Iterator[Target]:
    """Yield one case's targets: our throughput is near what the survivors could do at best, and no rival is ahead.

    Both must hold in every draw of failed ranks. On the paper's grid, two rivals must instead be slower by the factors
    in `PAPER_GOALS`.
    """
    paper = case.grid == PAPER
    goal = PAPER_BOUND_GOAL if paper else BOUND_GOAL
    share = result.contenders[f"{OURS}, {case}"]["share_of_bound"]
    yield at_least(f"share of the bound, {case}", share.min, goal)
    for rival in RIVALS:
        ratio = f"{OURS} / {rival}, {case}"
        if paper and rival in PAPER_GOALS:
            yield at_least(ratio, result.ratios.get(ratio), PAPER_GOALS[rival])
        elif ratio in result.ratios:
            yield at_least(f"{ratio}, worst draw", result.ratios[ratio].min, 1.0)
