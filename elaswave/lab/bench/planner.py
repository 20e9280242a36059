"""How long a plan takes for very many workers, and how evenly it shares out the work when 1 % of them are dead."""

import argparse
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import partial

import numpy as np

from elaswave.cli.arguments import int_at_least
from elaswave.config import Schedule
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.dvfs import ClockProfile
from elaswave.engines.pipeline.planner.pipeline_resharding import cut
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Measured,
    Result,
    at_least,
    at_most,
    complete_repetitions,
    spread,
    summary,
)
from elaswave.lab.simulator import pipeline
from elaswave.lab.simulator.workload import ClockOptions, bound, drop_replicas, fluid_cuts, loads_of, plan_at_scale

SEED = 0
COST_SPREAD = 0.1  # costs of layers differ by so much in both directions
CLOCKS = ClockOptions(range_mhz=tuple(range(500, 1201, 10)), profile=ClockProfile(nominal_mhz=1000))
GOALS_MS = {100_000: 10.0, 1_000_000: 50.0}
BALANCE_GOAL = 0.95
WHOLE = "whole cuts"
FLUID = "fluid cuts"
DROP = "drop replicas"
OBJECTS_MAX = 96  # workers up to which `make_plan`, with an object for every leg, is measured too


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannerCase:
    ranks: int
    stages: int
    layers: int
    per_pipeline: int
    dead: int

    @property
    def num_micro_batches(self) -> int:
        return self.ranks // self.stages * self.per_pipeline

    def __str__(self) -> str:
        return f"{self.ranks} workers, {self.stages} stages"

    def alive(self) -> np.ndarray:
        """Return which ranks are alive, (ranks,) bool. The dead ones are drawn without regard to stages."""
        alive = np.ones(self.ranks, bool)
        alive[np.random.default_rng(SEED).choice(self.ranks, self.dead, replace=False)] = False
        return alive

    def profile(self) -> Profile:
        """Return a model whose layers have slightly different costs, and whose first and last layers share a weight."""
        costs = np.random.default_rng(SEED + 1).uniform(1 - COST_SPREAD, 1 + COST_SPREAD, self.layers)
        users = (*((layer,) for layer in range(self.layers)), (0, self.layers - 1))
        return Profile(costs=tuple(costs.tolist()), unit_elements=(1,) * len(users), users=users)


GRIDS = (
    PlannerCase(ranks=96, stages=8, layers=48, per_pipeline=96, dead=4),
    PlannerCase(ranks=10_000, stages=16, layers=80, per_pipeline=32, dead=100),
    PlannerCase(ranks=100_000, stages=32, layers=96, per_pipeline=64, dead=1000),
    PlannerCase(ranks=1_000_000, stages=64, layers=128, per_pipeline=128, dead=10_000),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--repetitions", type=int_at_least(1), default=25, help="plans of every grid, in turns (default 25)")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds: its setup, plus a rough time for each repetition."""
    return 1 + 0.1 * arguments.repetitions


def run(arguments: argparse.Namespace) -> Result:
    """Measure how evenly each grid's plan shares the work, and time the planner's calls on all grids in turns."""
    PROGRESS.report("balance of the plans")
    balances = {str(grid): balance(grid) for grid in GRIDS}
    calls = {str(grid): _calls(grid) for grid in GRIDS}
    times: dict[str, dict[str, list[float]]] = {name: {} for name in calls}
    PROGRESS.partial_result = partial(_result, arguments, balances, times)
    for repetition in range(-1, arguments.repetitions):  # the first one is not counted: modules and caches are cold
        PROGRESS.report(f"repetition {repetition + 1} of {arguments.repetitions}")
        for name, call_name, call in [
            (name, call_name, call) for name, grid_calls in calls.items() for call_name, call in grid_calls.items()
        ]:
            start = time.perf_counter()
            cpu_s = time.process_time()
            call()
            wall_s = time.perf_counter() - start
            cpu_s = time.process_time() - cpu_s
            if repetition >= 0:
                times[name].setdefault(f"{call_name}_ms", []).append(1e3 * wall_s)
                times[name].setdefault(f"{call_name}_cpu_ms", []).append(1e3 * cpu_s)
    return _result(arguments, balances, times)


def _result(arguments: argparse.Namespace, balances: Mapping[str, Mapping[str, float]], measured: Measured) -> Result:
    """Build the bench's result from the planner's `measured` times and each grid's `balances` by policy."""
    contenders = summary(complete_repetitions(measured))
    targets = []
    for grid in GRIDS:
        shares = balances[str(grid)]
        metrics = contenders[str(grid)]
        metrics |= {f"share_of_bound, {policy}": spread([share]) for policy, share in shares.items()}
        if grid.ranks in GOALS_MS:
            targets.append(at_most(f"whole plan, {grid}, ms", metrics["plan_ms"].median, GOALS_MS[grid.ranks]))
        targets.append(at_least(f"share of the bound, {grid}", max(shares[WHOLE], shares[FLUID]), BALANCE_GOAL))
    return Result(
        bench="planner",
        ratio_metric="share_of_bound",
        config={
            "repetitions": arguments.repetitions,
            "grids": {str(grid): {**asdict(grid), "micro_batches": grid.num_micro_batches} for grid in GRIDS},
            "cost_spread": COST_SPREAD,
            "seed": SEED,
        },
        contenders=contenders,
        ratios={
            f"{FLUID} / {other}, {name}": spread([shares[FLUID] / shares[other]])
            for name, shares in balances.items()
            for other in (WHOLE, DROP)
            if shares[other] > 0
        },
        targets=list(targets),
        notes=[
            "whole plan: members, whole and fluid cuts, loads, buckets, clocks; from a boolean per rank to arrays",
            f"the plan that a job carries out has an object for each leg, up to {OBJECTS_MAX} workers",
            "wall time grows with what else the machine does; processor time is what the one thread computed",
            "share_of_bound: work per live worker over that of the busiest one; filling the pipeline not counted",
        ],
    )


def balance(grid: PlannerCase) -> dict[str, float]:
    """Return each policy's load balance: the mean work per live worker, divided by that of the busiest worker."""
    alive = grid.alive()
    profile = grid.profile()
    micro_batches = grid.num_micro_batches
    ideal = bound(profile.costs, int(alive.sum()), micro_batches)
    counts = np.array([alive[stage :: grid.stages].sum() for stage in range(grid.stages)], np.int64)
    whole_layer_plan = plan_at_scale(alive, grid.stages, profile, micro_batches, use_fluid=False)
    fluid_loads = loads_of(fluid_cuts(profile.costs, counts.tolist(), micro_batches), profile.costs, counts)
    load_with_dropped_replicas = drop_replicas(alive, grid.stages, profile.costs, micro_batches)
    return {
        WHOLE: ideal / float(whole_layer_plan.loads.max()),
        FLUID: ideal / float(fluid_loads.max()),
        DROP: ideal / load_with_dropped_replicas,
    }


def _calls(grid: PlannerCase) -> dict[str, Callable[[], object]]:
    """Return the planner's calls to time on this grid, by name, with their arguments prepared."""
    alive = grid.alive()
    profile = grid.profile()
    micro_batches = grid.num_micro_batches
    counts = [int(alive[stage :: grid.stages].sum()) for stage in range(grid.stages)]
    whole_plan = partial(plan_at_scale, alive, grid.stages, profile, micro_batches, dvfs=CLOCKS)
    calls: dict[str, Callable[[], object]] = {
        "plan": whole_plan,
        "exact_cut": partial(cut, profile.costs, counts),
        "fluid_cut": partial(fluid_cuts, profile.costs, counts, micro_batches),
        "legs_of_a_micro_batch": partial(whole_plan().legs, micro_batches * 2 // 3),
    }
    if grid.ranks <= OBJECTS_MAX:
        replicas = grid.ranks // grid.stages
        dead = np.flatnonzero(~alive).tolist()
        full_grid = pipeline.Grid(
            replicas=replicas, stages=grid.stages, layers=grid.layers, micro_batches=micro_batches
        )
        calls["make_plan"] = partial(make_plan, full_grid.config(Schedule.SPLIT), None, full_grid.view(dead), profile)
    return calls
