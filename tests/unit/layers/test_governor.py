"""Clocks of the workers of a job: chosen alike by all of them, told with commits, and chosen again when refused."""

import os
import sys
import time
from collections.abc import Iterator, Sequence

import pytest
from support.nvml import FakeNvml
from support.planning import plan_of

from elaswave.config import Config, DvfsBackend, from_mapping
from elaswave.engines.layers.dvfs.build import Simulated
from elaswave.engines.layers.governor import NOT_YET, Governor, WorkerLocation, device_of
from elaswave.engines.layers.planner.plan import Plan
from elaswave.errors import ConfigError
from elaswave.run.events import Kind, Recorder

COSTS = (1.0, 1.0)
CORES = sorted(os.sched_getaffinity(0))[:1] * 3
TIMEOUT_S = 30.0


class Kept:
    """A sink that keeps events."""

    def __init__(self) -> None:
        self.events: list[dict[str, object]] = []

    def emit(self, event: dict[str, object]) -> None:
        self.events.append(event)

    def close(self) -> None:
        return


class Workers:
    """Governors of a job of three workers: two in the first stage, one in the second."""

    def __init__(self, plan: Plan, **dvfs: object) -> None:
        self.plan, self.kept = plan, Kept()
        clocks = {"backend": "simulated", "tolerance": 0.02, **dvfs}
        config = from_mapping({"dvfs": clocks, "parallelism": {"stages": 2}})
        self.all = [Governor(config, Recorder((self.kept,), {"rank": rank})) for rank in range(3)]
        for rank, governor in enumerate(self.all):
            governor.open(WorkerLocation(rank=rank, local_rank=rank, cores=CORES))

    def begin(self) -> None:
        for governor in self.all:
            governor.set_offers([other.offer() for other in self.all])
        for member, governor in enumerate(self.all):
            governor.choose_for_plan(self.plan, member, COSTS)

    def commit(self, told: Sequence[int] | None = None) -> list[int]:
        """Everybody hears what everybody tells, once all rounds are over."""
        end_s = time.monotonic() + TIMEOUT_S
        while told is None and NOT_YET in [governor.applied_mhz() for governor in self.all]:
            assert time.monotonic() < end_s
            time.sleep(0.001)
        rows = list(told if told is not None else [governor.applied_mhz() for governor in self.all])
        for governor in self.all:
            governor.compare_applied(rows, 1)
        return rows


@pytest.fixture
def plan() -> Plan:
    return plan_of([0, 1, 2], COSTS, micro_batches=8, stages=2)


@pytest.fixture
def made() -> Iterator[list[Workers]]:
    found: list[Workers] = []
    cores = os.sched_getaffinity(0)
    yield found
    for workers in found:
        for governor in workers.all:
            governor.close()
    os.sched_setaffinity(0, cores)  # a governor gives back those that it was told of, which are fewer here


def test_the_lone_worker_of_a_stage_is_raised(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    workers.begin()
    assert workers.commit()[1] == 1100
    assert all(governor.is_settled for governor in workers.all)
    assert [event["kind"] for event in workers.kept.events] == [Kind.CLOCKS] * 3
    assert workers.kept.events[1].items() >= {"rank": 1, "asked_mhz": 1100, "mhz": 1100, "settled": True}.items()


@pytest.mark.parametrize(("caps", "applied"), [("1:1040", 1040), ("1:0", 1000), ("1:0,0:0,2:0", 1000)])
def test_what_is_clipped_or_refused_is_chosen_around_by_all_alike(
    plan: Plan, made: list[Workers], caps: str, applied: int
) -> None:
    made.append(workers := Workers(plan, simulated_caps=caps))
    workers.begin()
    rounds = [workers.commit()]
    while not workers.all[0].is_settled:
        assert not any(governor.is_settled for governor in workers.all)
        rounds.append(workers.commit())
        assert len(rounds) <= 4
    assert len(rounds) > 1
    assert rounds[-1][1] == applied
    chosen = {governor.chosen.mhz for governor in workers.all if governor.chosen is not None}
    assert chosen == {tuple(rounds[-1])}


def test_nothing_is_decided_until_all_have_told(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    workers.begin()
    workers.commit(told=[1000, NOT_YET, 1000])
    assert not any(governor.is_settled or governor.chosen for governor in workers.all)
    assert not workers.kept.events


def test_another_plan_begins_anew(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    workers.begin()
    first = workers.commit()
    workers.plan = plan_of([0, 1, 2, 3], COSTS, micro_batches=8, stages=1)
    workers.plan = plan_of([0, 1, 2], COSTS, micro_batches=9, stages=1)
    workers.begin()
    assert first != workers.commit() == [1000] * 3


def test_energy_is_that_of_the_clock_and_of_the_modelled_time(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    assert workers.all[1].energy(1.0, 2.0) == {}
    workers.begin()
    clocks = workers.commit()
    profile = workers.all[0].chosen.request.profile  # type: ignore[union-attr]
    longer = workers.all[0].chosen.step_s / workers.all[0].chosen.before[0]  # type: ignore[union-attr]
    for governor, mhz in zip(workers.all, clocks, strict=True):
        found = governor.energy(1.0, 2.0)
        busy_s = profile.slowdown(mhz)
        power_w = profile.dynamic_w * mhz / 1000 * profile.voltage(mhz) ** 2
        assert found["mhz"] == mhz
        assert found["energy_j"] == pytest.approx(power_w * busy_s + profile.static_w * 2.0 * longer)
        assert found["energy_nominal_j"] == pytest.approx(300.0 * 1.0 + 100.0 * 2.0)


def test_clocks_that_are_off_are_left_alone(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan, backend="off"))
    workers.begin()
    assert [governor.applied_mhz() for governor in workers.all] == [NOT_YET] * 3
    assert [governor.offer() for governor in workers.all] == [[]] * 3
    workers.commit(told=[NOT_YET] * 3)
    assert workers.all[0].energy(1.0, 1.0) == {}


@pytest.mark.parametrize(
    ("backend", "named", "device"),
    [
        (DvfsBackend.SIMULATED, {}, 7),
        (DvfsBackend.CPUFREQ, {"cores": [4, 5, 8, 9]}, 9),
        (DvfsBackend.NVML, {}, 3),
        (DvfsBackend.NVML, {"gpus": "4,5,6,2"}, 2),
        (DvfsBackend.NVML, {"gpus": "4,5"}, 5),
        (DvfsBackend.NVML, {"gpus": "GPU-b6,GPU-a7"}, 0),
        (DvfsBackend.NVML, {"gpus": "0,1", "gpu": "GPU-b6e1"}, 1),  # CUDA may count them in another order
    ],
)
def test_whose_clock_it_is(
    backend: DvfsBackend, named: dict[str, str], device: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pynvml", FakeNvml())
    assert device_of(backend, WorkerLocation(rank=7, local_rank=3, **{"cores": [8, 9], **named})) == device


@pytest.mark.parametrize(
    ("backend", "named", "told"),
    [
        (DvfsBackend.CPUFREQ, {"cores": [8, 9]}, "only 2 cores for worker 4 of this node"),
        (DvfsBackend.CPUFREQ, {"cores": range(8), "threads": 2}, "computes with 2 threads"),
        (DvfsBackend.NVML, {"gpus": "MIG-a7"}, "'MIG-a7' matches no whole GPU of this machine: GPU-a7c0, GPU-b6e1"),
        (DvfsBackend.NVML, {"gpus": "GPU-"}, "matches several GPUs"),
    ],
)
def test_a_worker_without_a_clock_of_its_own_is_refused(
    backend: DvfsBackend, named: dict[str, str], told: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pynvml", FakeNvml())
    with pytest.raises(ConfigError, match=told):
        device_of(backend, WorkerLocation(rank=7, local_rank=3, **{"cores": [8, 9], **named}))


def test_a_worker_computes_on_the_core_whose_clock_it_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elaswave.engines.layers.governor.open_backend", lambda settings, devices: Simulated(settings))
    cores = os.sched_getaffinity(0)
    governor = Governor(from_mapping({"dvfs": {"backend": "cpufreq"}}), Recorder())
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=sorted(cores)))
    assert os.sched_getaffinity(0) == {min(cores)}
    governor.close()
    assert os.sched_getaffinity(0) == cores


def test_clocks_are_left_alone_by_default(plan: Plan) -> None:
    governor = Governor(Config(), Recorder())
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=CORES))
    assert governor.offer() == []
    governor.choose_for_plan(plan, 0, COSTS)
    assert governor.energy(1.0, 2.0) == {}


def test_a_clock_that_is_really_set_explains_how_slow_its_worker_is(
    plan: Plan, made: list[Workers], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elaswave.engines.layers.governor.open_backend", lambda settings, devices: Simulated(settings))
    monkeypatch.setattr(os, "sched_setaffinity", lambda pid, cores: None)  # three workers are in this one process
    made.append(workers := Workers(plan, backend="cpufreq"))
    assert [governor.slowdown for governor in workers.all] == [1.0] * 3
    workers.begin()
    clocks = workers.commit()
    profile = workers.all[0].chosen.request.profile  # type: ignore[union-attr]
    assert [governor.slowdown for governor in workers.all] == [profile.slowdown(mhz) for mhz in clocks]
    assert workers.all[0].slowdown > 1.0 > workers.all[1].slowdown
    made.append(simulated := Workers(plan))
    simulated.begin()
    simulated.commit()
    assert [governor.slowdown for governor in simulated.all] == [1.0] * 3
