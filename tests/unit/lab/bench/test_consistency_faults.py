"""Random schedules are functions of their seed, leave the job alive, and go through everything over seeds in a row."""

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.base.degrees import Degrees
from elaswave.faults.fault import Fault
from elaswave.faults.kinds import Hold, Kill, Stop
from elaswave.faults.scenario import load, scenario_toml
from elaswave.lab.bench.fault_injection.schedules import FaultSchedule, random_faults
from elaswave.run.events import Phase, StepPart

SEEDS = st.integers(0, 10**9)
WORKERS = st.integers(2, 12)
STEPS = st.integers(4, 60)
FAULTS = st.integers(0, 40)
COPIES = st.integers(1, 3)


def failures_of(schedule: FaultSchedule) -> list[Fault]:
    return [fault for fault in schedule.faults if not isinstance(fault, Hold)]


def audit(schedule: FaultSchedule, copies: int) -> int:
    """Walk through a schedule with what is certain about the members; returns how many are lost.

    Raises:
        AssertionError: a victim may not be a member, or more are lost at once than copies make up for.
    """
    here, coming, lost, departing = set(range(schedule.workers)), set[int](), 0, {0: 0}
    held = [here]
    for step in range(1, schedule.steps + 1):
        failures = [fault for fault in failures_of(schedule) if fault.step == step]
        victims = [rank for fault in failures if not fault.newcomer for rank in fault.ranks]
        leavers = [leave.rank for leave in schedule.leaves if leave.step == step]
        departing[step] = len(leavers)
        assert len(set(victims)) == len(victims)
        assert {*victims, *leavers} <= here
        away = len(victims) + departing.get(step - 1, 0) + departing.get(step - 2, 0)
        assert away <= copies or not victims
        # what the step begins from is with those who were members before the last to come
        assert not victims or len(held[-1] & here - set(victims)) >= 1
        held.append(set(here))
        here -= {*victims, *leavers}
        lost += len(victims)
        groups = Counter(map(schedule.degrees.group_of, here))
        assert schedule.degrees.group_size in groups.values(), "a group must stay complete"
        for start in (start for start in schedule.starts if start.step == step):
            coming |= set(start.ranks)
            coming |= {min(set(range(len(here) + 1)) - here) for _ in range(start.newcomers)}
        fragile = any(fault.newcomer and fault.step in (step, step - 1) for fault in failures_of(schedule))
        if any(isinstance(fault, Hold) and fault.step == step for fault in schedule.faults) and not fragile:
            here |= coming
            coming = set()
        assert here
    return lost


@given(SEEDS, WORKERS, STEPS, FAULTS, COPIES, st.integers(0, 2))
@settings(deadline=None)
def test_no_schedule_loses_the_job(
    seed: int, workers: int, steps: int, faults: int, copies: int, standbys: int
) -> None:
    schedule = random_faults(seed, workers, steps, faults=faults, copies=copies, standbys=standbys)
    assert audit(schedule, copies) <= len(failures_of(schedule)) <= faults


@given(SEEDS, st.integers(2, 4), st.sampled_from([2, 4]), COPIES, st.integers(0, 2))
@settings(deadline=None)
def test_no_schedule_breaks_every_group(seed: int, groups: int, size: int, copies: int, standbys: int) -> None:
    options = {"faults": 12, "copies": copies, "standbys": standbys, "degrees": Degrees(tensor=size)}
    assert audit(random_faults(seed, groups * size, 24, **options), copies)


@given(SEEDS, WORKERS)
@settings(deadline=None, max_examples=20)
def test_a_seed_always_means_the_same(seed: int, workers: int) -> None:
    schedule = random_faults(seed, workers, 24, faults=12)
    assert schedule == random_faults(seed, workers, 24, faults=12)
    assert schedule != random_faults(seed + 1, workers, 24, faults=12)


@given(SEEDS, WORKERS)
@settings(deadline=None, max_examples=20)
def test_it_can_be_written_down(tmp_path_factory: pytest.TempPathFactory, seed: int, workers: int) -> None:
    path: Path = tmp_path_factory.mktemp("scenario") / "faults.toml"
    faults = tuple(random_faults(seed, workers, 24, faults=12).faults)
    path.write_text(scenario_toml(faults))
    assert load(path).fault == faults


@pytest.mark.parametrize("first", [1, 1000])
def test_seeds_in_a_row_go_through_everything(first: int) -> None:
    schedules = [random_faults(seed, 4, 24, faults=12) for seed in range(first, first + 20)]
    failures = [fault for schedule in schedules for fault in failures_of(schedule)]
    assert {fault.phase for fault in failures if isinstance(fault, Kill)} == {*map(str, StepPart), *map(str, Phase)}
    assert {fault.phase for fault in failures if fault.newcomer} >= {str(phase) for phase in Phase}
    assert sum(isinstance(fault, Stop) for fault in failures) >= 20
    assert sum(fault.phase in list(Phase) for fault in failures) >= 60
    assert len(failures) >= 220
    assert sum(len(schedule.leaves) for schedule in schedules) >= 10
    assert sum(start.newcomers for schedule in schedules for start in schedule.starts) >= 10
    assert any(
        sum(len(start.ranks) for start in schedule.starts) < len(failures_of(schedule)) for schedule in schedules
    )
