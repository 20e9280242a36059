"""A worker that becomes slow gets less to do, and its work back when it is as fast again; the bits are those of one.

Layers take a fixed time here, most of which their workers sleep, so that no other worker seems slow.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from support.models.steady import LAYER_S
from support.training import MiniJob, Starter, as_soon_as, digests, history_of

from elaswave.faults.coordination import request_faults
from elaswave.faults.scenario import Fault, Scenario
from elaswave.lab.bench.harness.local_job import WAIT_TIMEOUT_S
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.reports.history import History
from elaswave.reports.runs import read_history
from elaswave.reports.summary import build_report
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, StepPart

STEPS, SLOW_FROM, SLOW_UNTIL = 28, 7, 16
CONFIG = f"""
[model]
name = "support.models.steady:Steady"
layers = 3
[data]
source = "support.models.steady:SteadyVectors"
[training]
steps = {STEPS}
train_batch_size = 16
micro_batch_size = 1
[optimizer]
warmup_steps = 2
[planner]
measure_steps = 2
slow_factor = 2.5
cleared_factor = 2.5
slow_reports = 3
[elasticity]
collective_timeout_s = 20
wait_for_workers_s = 30
"""
GRIDS: Mapping[str, tuple[str, ...]] = {
    "replicas": (),
    "pipeline": ("--parallelism.stages", "2"),
    "fluid": ("--parallelism.stages", "2", "--parallelism.fluid", "true"),
}


def slow(rank: int, factor: float) -> str:
    return f'[[fault]]\nwhat = "slow"\nranks = [{rank}]\nfactor = {factor}\nstep = {SLOW_FROM}\nuntil = {SLOW_UNTIL}\n'


@pytest.fixture(scope="module")
def steady(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Digest of every step of one worker that nobody slows down."""
    folder, quick = tmp_path_factory.mktemp("steady") / "one", ["--model.name", "support.models.steady:Quick"]
    return digests(history_of(starter, folder, workers=1, config=CONFIG, overrides=quick))


def run(starter: Starter, folder: Path, faults: str, *overrides: str) -> tuple[History, list[dict[str, Any]]]:
    history = history_of(starter, folder, config=CONFIG, faults=faults, overrides=overrides)
    return history, [event for event in Follower(folder).drain() if event["kind"] in (Kind.SLOW, Kind.COSTS)]


def shares(history: History, rank: int) -> dict[int, int]:
    """Micro-batches whose loss a rank computed, by step."""
    return {commit.step: len(commit.micro_batches) for commit in history.commits if commit.rank == rank}


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    "grid", ["replicas", *(pytest.param(grid, marks=pytest.mark.slow) for grid in ("pipeline", "fluid"))]
)
def test_a_slow_worker_gets_less_to_do_and_the_bits_stay(
    starter: Starter, folder: Path, steady: dict[int, str], grid: str
) -> None:
    history, events = run(starter, folder, slow(3, 4.0), *GRIDS[grid])
    assert digests(history) == steady
    assert len(history.views[0].members) == 4
    assert not history.deaths, "it is given less to do, not killed"
    told = [event for event in events if event["kind"] == Kind.SLOW and event["target_rank"] == 3]
    found = next(event for event in told if event["slow"] and event["step"] >= SLOW_FROM)
    assert found["step"] <= SLOW_UNTIL
    assert found["factor"] > 2.5
    before, after = found["micro_batches"]
    assert after < before or found["layers"][1] < found["layers"][0]
    assert re.match(r"rank 3 computes [\d.]+x slower than its peers: \d+ -> \d+ ", found["message"])
    assert any(not event["slow"] and event["step"] > SLOW_UNTIL for event in told), "it is cleared when it is over"
    report = build_report(history)
    period = next(period for period in report.throughput.periods if period.first_step == found["step"] + 1)
    assert 3 in period.slow_ranks
    assert all(share.micro_batches is not None for share in period.shares)
    assert not report.repairs
    if grid == "replicas":
        share = shares(history, 3)
        assert share[1] == 4
        assert min(count for step, count in share.items() if step > found["step"]) < 4
        assert max(count for step, count in share.items() if step > SLOW_UNTIL + 4) >= 4


@pytest.mark.slow
def test_nobody_is_slow_where_nobody_is_slowed(starter: Starter, folder: Path, steady: dict[int, str]) -> None:
    history, events = run(starter, folder, "", *GRIDS["pipeline"])
    assert digests(history) == steady
    assert [event for event in events if event["kind"] == Kind.SLOW] == []
    costs = [event["layers"] for event in events if event["kind"] == Kind.COSTS]
    assert len(costs) == STEPS // 2
    forward, inputs, _ = map(fmean, zip(*costs[-1], strict=True))  # a busy machine shifts time among a stage's layers
    assert forward >= LAYER_S
    assert inputs >= 2 * LAYER_S, "a layer's backward takes twice as long"


@pytest.mark.slow
def test_a_slow_worker_makes_room_for_a_spare(starter: Starter, folder: Path, steady: dict[int, str]) -> None:
    with MiniJob(starter, folder, config=CONFIG, faults=slow(3, 4.0).replace(str(SLOW_UNTIL), str(STEPS))) as job:
        spare = job.spawn(3, ELASWAVE_SPARE="1")
        ends = {}
        while job.running:
            found = job.ended(WAIT_TIMEOUT_S)
            assert found is not None, job.log()
            ends[found[0]] = found[2]
    history = read_history(folder)
    assert digests(history) == steady
    assert sorted(ends.values()) == [0, 0, 0, 0, EXIT_FENCED], job.log()
    assert not history.deaths
    assert ends[spare] == 0
    told = [event["message"] for event in Follower(folder).drain() if event["kind"] == Kind.SLOW]
    assert sum("a standby takes its place" in message for message in told) == 1
    assert sorted(set(shares(history, 3))) == list(range(1, STEPS + 1)), "no step is without it"
    assert len({commit.worker_id for commit in history.commits if commit.rank == 3}) == 2


@pytest.mark.slow
def test_a_worker_that_comes_while_one_is_slow_learns_of_it(
    starter: Starter, folder: Path, steady: dict[int, str]
) -> None:
    """One is killed as soon as it is known that another is slow, and stays so."""
    kill = Scenario(fault=(Fault(ranks=(1,), phase=StepPart.BACKWARD),))
    faults = slow(3, 4.0).replace(f"until = {SLOW_UNTIL}", f"until = {SLOW_UNTIL + 4}")
    with MiniJob(starter, folder, config=CONFIG, faults=faults, overrides=GRIDS["pipeline"]) as job:
        events = Follower(folder)

        def is_known() -> bool:
            return any(event["kind"] == Kind.SLOW and event["target_rank"] == 3 for event in events.poll())

        with as_soon_as(is_known, lambda: request_faults(folder, "then", kill)):
            history = job.wait()
    assert digests(history) == steady
    plans = [one.plan for one in history.recovered if one.lost == [1]]
    assert plans
    assert all("rank 3 computes" in plan for plan in plans)
