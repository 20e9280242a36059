"""Clocks of the workers of a job: chosen alike by all of them, told with commits, and chosen again when refused."""

import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from unittest.mock import Mock

import pytest
from support.events import Memory
from support.nvml import FakeNvml
from support.planning import plan_of

from elaswave.base.device import CPU
from elaswave.config import Config, DvfsBackend, from_mapping
from elaswave.engines.pipeline.dvfs import backends
from elaswave.engines.pipeline.dvfs import governor as governor_module
from elaswave.engines.pipeline.dvfs.backends import Simulated
from elaswave.engines.pipeline.dvfs.governor import NOT_YET, Governor, WorkerLocation, device_of
from elaswave.engines.pipeline.dvfs.throttle import Throttle
from elaswave.engines.pipeline.planner.dvfs import ClockProfile
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.errors import ConfigError
from elaswave.run.events import Kind, Recorder, StepPart

COSTS = (1.0, 1.0)
CORES = sorted(os.sched_getaffinity(0))[:1] * 3
TIMEOUT_S = 30.0


class Workers:
    """Governors of a job of three workers: two in the first stage, one in the second."""

    def __init__(self, plan: Plan, **dvfs: object) -> None:
        self.plan, self.kept = plan, Memory()
        clocks = {"backend": "simulated", "tolerance": 0.02, **dvfs}
        config = from_mapping({"dvfs": clocks, "parallelism": {"stages": 2}})
        self.all = [Governor(config, Recorder((self.kept,), {"rank": rank})) for rank in range(3)]
        for rank, governor in enumerate(self.all):
            governor.open(WorkerLocation(rank=rank, local_rank=rank, cores=CORES))

    def begin(self, slowdowns: Sequence[float] | None = None) -> None:
        for governor in self.all:
            governor.set_supported_clocks([other.supported_mhz for other in self.all])
        for member, governor in enumerate(self.all):
            governor.choose_for_plan(self.plan, member, COSTS, slowdowns)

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


@pytest.fixture
def gpus(monkeypatch: pytest.MonkeyPatch) -> FakeNvml:
    """Three T4, which boost to 1590 MHz; each reading of a clock is due at once."""
    library = FakeNvml()
    library.highest = dict.fromkeys(range(3), 1590)
    library.nvmlDeviceGetHandleByIndex = int
    library.nvmlDeviceGetSupportedGraphicsClocks = lambda *_: [mhz for mhz in range(300, 1591, 15) if mhz != 900]
    monkeypatch.setitem(sys.modules, "pynvml", library)
    monkeypatch.setattr(governor_module, "SAMPLE_S", 0.0)
    monkeypatch.setattr(backends, "Restorer", Mock())  # its process wouldn't know these GPUs
    return library


@pytest.mark.parametrize("call", ["nvmlDeviceGetClockInfo", "nvmlDeviceResetGpuLockedClocks"])
def test_a_driver_that_hangs_holds_up_neither_closing_nor_pythons_exit(call, gpus, monkeypatch, capsys) -> None:
    monkeypatch.setattr(governor_module, "CLOSE_TIMEOUT_S", 0.01)
    governor = Governor(from_mapping({"dvfs": {"backend": "nvml"}}), Recorder())
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=CORES))
    restorer = backends.Restorer.return_value
    answers = threading.Event()
    setattr(gpus, call, lambda *_: answers.wait(TIMEOUT_S))
    governor._read_clock()
    governor.close()
    assert "driver doesn't answer" in capsys.readouterr().err
    restorer.close.assert_not_called()  # it unlocks the clock after this process
    assert governor._thread.daemon
    answers.set()
    governor._thread.join(TIMEOUT_S)
    restorer.close.assert_called_once_with()


def settle(workers: Workers, is_reached=lambda clocks: True) -> list[int]:
    """Commit steps until the measured clocks are these, and all devices run as they are expected to."""
    end_s = time.monotonic() + TIMEOUT_S
    while not (is_reached(clocks := workers.commit()) and all(governor.is_settled for governor in workers.all)):
        assert time.monotonic() < end_s
        time.sleep(0.001)
    return clocks


def test_gpus_are_measured_under_load_and_only_those_that_wait_get_a_ceiling(plan: Plan, made, gpus) -> None:
    made.append(workers := Workers(plan, backend="nvml"))
    workers.begin()
    for governor in workers.all:
        while len(governor._readings_mhz) < governor_module.SAMPLES:
            with governor.throttled(lambda part: nullcontext(), CPU, pytest.fail)(StepPart.FORWARD):
                pass
    assert gpus.locked == {}
    clocks = settle(workers)
    assert [governor.supported_mhz[0] for governor in workers.all] == [1590] * 3
    assert clocks[1] == 1590 > clocks[0]
    assert gpus.locked == {rank: (mhz, mhz) for rank, mhz in enumerate(clocks)}
    num_events = len(workers.kept.events)
    workers.commit(told=[clocks[0], 1575, clocks[2]])
    assert len(workers.kept.events) == num_events, "a step of the clock is noise"


def test_a_nominal_clock_that_was_measured_too_low_holds_no_gpu_back(plan: Plan, made, gpus) -> None:
    made.append(workers := Workers(plan, backend="nvml"))
    workers.begin()
    workers.commit(told=[585] * 3)
    clocks = settle(workers)
    assert workers.all[0].chosen.request.profile.nominal_mhz == clocks[1] == 1590
    workers.all[2].supported_mhz[0] = 0  # as in a replacement
    workers.begin()
    assert settle(workers) == clocks


def test_heat_is_noticed_at_any_time_and_so_is_its_end(plan: Plan, made, gpus) -> None:
    made.append(workers := Workers(plan, backend="nvml"))
    workers.begin()
    cool = settle(workers)
    gpus.highest[1] = 1005
    hot = settle(workers, lambda clocks: clocks[1] == 1005)
    assert hot[0] < cool[0]
    assert gpus.locked[1] == (1590, 1590)
    assert workers.all[1].event_fields(1.0, 1.0)["mhz"] == 1005
    assert workers.all[0].slowdown > workers.all[1].slowdown == 1.0, "the planner is to see a straggler"
    gpus.highest[1] = 1590
    assert settle(workers, lambda clocks: clocks[1] == 1590) == cool


def test_the_heat_of_a_straggler_is_not_counted_twice(plan: Plan, made, gpus) -> None:
    made.append(workers := Workers(plan, backend="nvml"))
    gpus.highest[1] = 1005
    workers.begin(slowdowns=[1.0, 1.5, 1.0])
    assert settle(workers)[1] == 1005
    assert all(event["settled"] for event in workers.kept.events)


def test_nothing_is_decided_until_all_have_reported_their_clocks(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    workers.begin()
    workers.commit(told=[1000, NOT_YET, 1000])
    assert not any(governor.is_settled or governor.chosen for governor in workers.all)
    assert not workers.kept.events


def test_another_plan_begins_anew(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    workers.begin()
    first = workers.commit()
    workers.plan = plan_of([0, 1, 2], COSTS, micro_batches=9, stages=1)
    workers.begin()
    assert first != workers.commit() == [1000] * 3


def test_energy_is_that_of_the_clock_and_of_the_modelled_time(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    assert workers.all[1].event_fields(1.0, 2.0) == {}
    workers.begin()
    clocks = workers.commit()
    chosen = workers.all[0].chosen
    profile = chosen.request.profile
    update_s = 7.0  # no clock changes it
    step_s, nominal_s = chosen.step_s + update_s, chosen.before[0] + update_s
    assert step_s < nominal_s
    for governor, mhz, device in zip(workers.all, clocks, chosen.request.devices, strict=True):
        busy_s = device.load_s * profile.slowdown(mhz)
        found = governor.event_fields(busy_s, step_s)
        power_w = profile.dynamic_w * mhz / 1000 * profile.voltage(mhz) ** 2
        assert found["mhz"] == mhz
        assert found["step_nominal_s"] == pytest.approx(nominal_s)
        assert found["energy_j"] == pytest.approx(power_w * busy_s + profile.static_w * step_s)
        assert found["energy_nominal_j"] == pytest.approx(300.0 * device.load_s + 100.0 * nominal_s)


def test_clocks_that_are_off_are_left_alone(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan, backend="off"))
    workers.begin()
    assert [governor.applied_mhz() for governor in workers.all] == [NOT_YET] * 3
    assert [governor.supported_mhz for governor in workers.all] == [[]] * 3
    workers.commit(told=[NOT_YET] * 3)
    assert workers.all[0].event_fields(1.0, 1.0) == {}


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
def test_each_backend_finds_the_device_of_a_worker(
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
    monkeypatch.setattr(
        "elaswave.engines.pipeline.dvfs.governor.open_backend", lambda settings, devices: Simulated(settings)
    )
    cores = os.sched_getaffinity(0)
    governor = Governor(from_mapping({"dvfs": {"backend": "cpufreq"}}), Recorder())
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=sorted(cores)))
    assert os.sched_getaffinity(0) == {min(cores)}
    governor.close()
    assert os.sched_getaffinity(0) == cores


def test_clocks_are_left_alone_by_default(plan: Plan) -> None:
    governor = Governor(Config(), Recorder())
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=CORES))
    assert governor.supported_mhz == []
    governor.choose_for_plan(plan, 0, COSTS)
    assert governor.event_fields(1.0, 2.0) == {}


def test_a_clock_explains_how_slow_its_worker_is(plan: Plan, made: list[Workers]) -> None:
    made.append(workers := Workers(plan))
    assert [governor.slowdown for governor in workers.all] == [1.0] * 3
    workers.begin()
    clocks = workers.commit()
    profile = workers.all[0].chosen.request.profile
    assert [governor.slowdown for governor in workers.all] == [profile.slowdown(mhz) for mhz in clocks]
    assert workers.all[0].slowdown > 1.0 > workers.all[1].slowdown


class VirtualTime:
    """Each sleep ends `late_s` after its time."""

    def __init__(self, late_s: float = 0.0) -> None:
        self.now_s, self.late_s = 0.0, late_s

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds + self.late_s


@pytest.mark.parametrize("late_s", [0.0, 0.005])
@pytest.mark.parametrize(("mhz", "expected_s"), [(1200, 0.85), (1000, 1.0), (500, 1.9)])
def test_passes_take_as_long_as_the_simulated_clock_says(mhz: int, expected_s: float, late_s: float) -> None:
    clock = VirtualTime(late_s)
    throttle = Throttle(ClockProfile(nominal_mhz=1000), 1200, clock, clock.sleep)
    for _ in range(850):
        with throttle.at(mhz, CPU):
            clock.now_s += 0.001
    assert clock.now_s == pytest.approx(expected_s, abs=late_s + 1e-9)


def test_each_worker_is_throttled_to_the_clock_that_it_has_applied(plan: Plan, made: list[Workers], monkeypatch):
    clock = VirtualTime()
    monkeypatch.setattr(
        "elaswave.engines.pipeline.dvfs.governor.Throttle",
        lambda profile, top, _: Throttle(profile, top, clock, clock.sleep),
    )
    made.append(workers := Workers(plan, simulated_caps="1:1040"))
    marked_s = []
    worked_s = []

    @contextmanager
    def mark_part(part, **fields):
        began_s = clock.now_s
        yield
        marked_s.append(clock.now_s - began_s)

    workers.begin()
    clocks = workers.commit()
    for governor in workers.all:
        clock.now_s = 0.0
        with governor.throttled(mark_part, CPU, lambda: worked_s.append(clock.now_s))(StepPart.FORWARD, micro_batch=0):
            clock.now_s += 0.85
    assert clocks[1] == 1040
    assert marked_s == pytest.approx([0.1 + 900 / mhz for mhz in clocks])
    assert worked_s == [0.85] * len(clocks), "the meter is told before the sleep"
    assert Governor(Config(), Recorder()).throttled(mark_part, CPU, lambda: None) is mark_part
