"""Chooses and sets the clock frequency of a worker's device.

All members choose the same clocks, with every plan, and report with each commit what their devices really do. Whenever
a device runs at another clock, as when it gets hot or cools down, all choose again.

Real devices are left alone until their clocks have been measured under load. The highest one is the nominal clock.
Only devices with time to spare get a ceiling: the others may still boost by themselves, so no step gets slower.
"""

import os
import statistics
import threading
from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch

from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.config import Config, DvfsBackend
from elaswave.engines.pipeline.execution.executor import MarkPart
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.errors import ConfigError
from elaswave.launch.worker.node_client import given_local_rank
from elaswave.run.event_fields import ClocksApplied, CommitFields
from elaswave.run.events import Recorder, StepPart
lazy from elaswave.engines.pipeline.dvfs import backends
lazy from elaswave.engines.pipeline.dvfs.backends import Backend, Simulated, open_backend
lazy from elaswave.engines.pipeline.dvfs.throttle import Throttle
lazy from elaswave.engines.pipeline.planner.dvfs import (
    AvailableClocks,
    Clocks,
    choose_again,
    clocks_of,
    common_clocks,
    nominal_step_s,
)

NOT_YET = 0  # reported in place of a clock by a member that has not applied the last choice yet, or sets no clock
SAMPLES = 10  # a real device's clock is the median of so many readings, each at the end of a pass
SAMPLE_S = 0.5  # between two readings; this doubles with each further choice for a plan, as choosing takes time
SAMPLE_MAX_S = 6.0
JITTER = 0.02  # the share by which a real clock may differ from the expected one
CLOSE_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerLocation:
    """The rank, cores and GPUs with which a worker runs.

    `gpus` are as CUDA_VISIBLE_DEVICES names them; `gpu` is the UUID of the one that the worker computes on.
    """

    rank: int
    local_rank: int
    cores: Sequence[int]
    gpus: str = ""
    gpu: str = ""
    threads: int = 1


def location_of(rank: int, device: torch.device) -> WorkerLocation:
    """Describe which CPU cores and GPU this worker runs on, to find the device whose clock it controls."""
    return WorkerLocation(
        rank=rank,
        local_rank=int(given_local_rank() or "0"),
        cores=sorted(os.sched_getaffinity(0)),
        gpus=os.environ.get("CUDA_VISIBLE_DEVICES", ""),
        gpu=f"GPU-{torch.cuda.get_device_properties(device).uuid}" if device.type == "cuda" else "",
        threads=torch.get_num_threads(),
    )


def device_of(backend: DvfsBackend, location: WorkerLocation) -> int:
    """Return the back end's index for a worker's device: a core, NVML's index of a GPU, or else the rank."""
    match backend:
        case DvfsBackend.CPUFREQ:
            return _core_of(location)
        case DvfsBackend.NVML:
            named = location.gpus.split(",") if location.gpus else [str(location.local_rank)]
            return backends.index_of(location.gpu or named[location.local_rank % len(named)])
        case _:
            return location.rank


def _core_of(location: WorkerLocation) -> int:
    """Return the core whose clock this worker sets; raise ConfigError unless it can compute on one core of its own."""
    cores = sorted(location.cores)
    if location.threads > 1:
        why = f"a worker computes with {location.threads} threads, and has one core's clock; set training.threads to 1"
    elif location.local_rank >= len(cores):
        why = f"there are only {len(cores)} cores for worker {location.local_rank + 1} of this node; start fewer"
    else:
        return cores[location.local_rank]
    raise ConfigError("dvfs.backend", "cpufreq", f"{why}, or use 'simulated'")


def without_noise(chosen: Clocks, measured: Sequence[int], stragglers: set[int]) -> tuple[int, ...]:
    """Return the members' measured clocks, each snapped to the expected or requested one if within `JITTER` of it.

    A straggler's low clock doesn't count either: the plan has its slowness already.
    """
    found = []
    for member, (mhz, expected, requested) in enumerate(zip(measured, chosen.mhz, chosen.requested_mhz, strict=True)):
        counted = max(mhz, requested) if member in stragglers else mhz
        near = (known for known in (expected, requested) if abs(counted - known) <= JITTER * known)
        found.append(next(near, counted))
    return tuple(found)


class Governor:
    """Sets the clock of one worker's device.

    Attributes:
        supported_mhz: the nominal clock (0 until it is measured), followed by all that this device can be set to; empty
            if clocks are left alone. Members exchange these lists in a recovery, so that all choose from the same ones.
    """

    def __init__(self, config: Config, recorder: Recorder) -> None:
        self.chosen: Clocks | None = None  # the last requested clocks of all members; None where clocks are left alone
        self.is_settled = False  # every device has the requested clock
        self._config = config
        self._recorder = recorder
        self._backend: Backend | None = None
        self._device = 0
        self._throttle: Throttle | None = None
        self._member_index = 0
        self._index_in_chosen = 0  # `chosen` belongs to the old plan until the first commit of a new one
        self._epoch = 0
        self.supported_mhz: list[int] = []
        self._available: AvailableClocks | None = None  # to all members; None if one of them sets no clock
        self._choose: Callable[[AvailableClocks], Clocks] | None = None  # for the present plan
        self._stragglers: set[int] = set()  # members whose slowness the plan allows for already
        self._is_real = config.dvfs.backend in (DvfsBackend.NVML, DvfsBackend.CPUFREQ)
        self._measures_nominal = self._is_real and not config.dvfs.nominal_mhz
        self._readings_mhz = deque[int](maxlen=SAMPLES)  # since the last request
        self._reading: Future[None] | None = None
        self._next_reading = Deadline(0.0)
        self._cores: Sequence[int] = ()  # the CPU affinity to restore at the end
        self._calls = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]()
        # Python would wait at its exit for an executor's thread, also for one that is stuck in a driver.
        self._thread = threading.Thread(target=self._serve, name="elaswave-clocks", daemon=True)
        # gives all members' chosen clocks, and the MHz applied here
        self._request: Future[tuple[Clocks, int]] | None = None
        self._mhz = 0
        self._planned_slowdown = 1.0  # of a real device; known with each request, long before the readings

    def open(self, location: WorkerLocation) -> None:
        """Take control of this worker's device. If it is a core, this thread is pinned to it from now on."""
        if self._config.dvfs.backend is DvfsBackend.OFF:
            return
        self._device = device_of(self._config.dvfs.backend, location)
        self._backend = open_backend(self._config.dvfs, [self._device])
        if (backend := self._backend) is not None:
            self._mhz = backend.get(self._device)
            self.supported_mhz = [backend.nominal_mhz(self._device), *backend.range_mhz(self._device)]
            self._thread.start()
        if isinstance(backend, Simulated):
            self._throttle = Throttle(backend.profile, backend.range_mhz(self._device)[-1], self._recorder.clock)
        if self._config.dvfs.backend is DvfsBackend.CPUFREQ:
            self._cores = location.cores
            os.sched_setaffinity(0, {self._device})

    def set_supported_clocks(self, by_member: Sequence[Sequence[int]]) -> None:
        """Store the `supported_mhz` of every member, from which clocks are chosen for the next plan."""
        known = [AvailableClocks(nominal_mhz=clocks[0], range_mhz=tuple(clocks[1:])) for clocks in by_member if clocks]
        self._available = common_clocks(known) if len(known) == len(by_member) else None
        self._choose = None

    def choose_for_plan(
        self, plan: Plan, member: int, costs: Sequence[float], slowdowns: Sequence[float] | None = None
    ) -> None:
        """Choose all workers' clock frequencies for a plan, and set that of worker `member` in the background.

        `costs` are the layers' relative times, and `slowdowns` tell how much slower each member is than its peers.
        """
        if self._backend is None or self._available is None:
            return
        config = self._config
        self._member_index = member
        self._epoch = plan.epoch
        self._stragglers = {index for index, slowdown in enumerate(slowdowns or ()) if slowdown > 1}
        self._choose = partial(clocks_of, plan, costs, config.parallelism, config.dvfs, slowdowns=slowdowns)
        self._next_reading = Deadline(SAMPLE_S)
        self._request = None
        if self._available.nominal_mhz:
            self._choose_anew(self._available.nominal_mhz)

    def applied_mhz(self) -> int:
        """Return the clock that this worker's device runs at, or `NOT_YET` while that isn't known."""
        if self._choose is None or (self._request is not None and not self._request.done()):
            return NOT_YET
        if self._request is not None and not self._is_real:
            return self._request.result()[1]
        self._read_clock()  # for a worker without passes
        return statistics.median_high(self._readings_mhz) if len(self._readings_mhz) == SAMPLES else NOT_YET

    def compare_applied(self, applied: Sequence[int], step: int) -> None:
        """Compare the clocks that all members run at with the chosen ones, and choose again if they differ.

        Every member comes to the same decision.
        """
        if self._choose is None or NOT_YET in applied:
            return
        if self._request is None:  # these are the clocks that the devices reach by themselves
            self._choose_anew(max(applied))
            return
        self.chosen = asked = self._request.result()[0]
        self._mhz = applied[self._member_index]
        self._index_in_chosen = self._member_index
        found = without_noise(asked, applied, self._stragglers) if self._is_real else tuple(applied)
        if self.is_settled and found == asked.mhz:
            return
        self.is_settled = found == asked.mhz
        self._recorder.emit(
            ClocksApplied,
            epoch=self._epoch,
            step=step,
            asked_mhz=asked.mhz[self._member_index],
            mhz=self._mhz,
            settled=self.is_settled,
            simulated=not self._is_real,
            reason=asked.reason,
        )
        if self.is_settled:
            return
        self._next_reading = Deadline(min(2 * self._next_reading.timeout_s, SAMPLE_MAX_S))
        boosted = [mhz for mhz, requested in zip(found, asked.requested_mhz, strict=True) if mhz > requested]
        if self._measures_nominal and max(boosted, default=0) > asked.request.profile.nominal_mhz:
            self._choose_anew(max(boosted))  # the devices were idle or hot when they were measured
        else:
            self._start(lambda: choose_again(asked, found))

    def event_fields(self, busy_s: float, step_s: float) -> CommitFields:
        """Return the clock and the modelled energy of this worker's step, as fields of the commit event.

        For comparison, they include its time and energy had all clocks been nominal. Of the step's `step_s` seconds,
        this worker computed for `busy_s`.
        """
        if self.chosen is None:
            return {}
        profile = self.chosen.request.profile
        load_s = busy_s / profile.slowdown(self._mhz)
        nominal_s = nominal_step_s(self.chosen, self._index_in_chosen, busy_s, step_s)
        return {
            "mhz": self._mhz,
            "energy_j": profile.energy_j(self._mhz, load_s, step_s),
            "energy_nominal_j": profile.energy_j(profile.nominal_mhz, load_s, nominal_s),
            "step_nominal_s": nominal_s,
        }

    @property
    def slowdown(self) -> float:
        """The time that work takes at the present clock, as a multiple of that at the nominal one.

        Heat doesn't count, so that the planner takes a hot device for a straggler, as it does without DVFS.
        """
        if self._is_real or self.chosen is None:
            return self._planned_slowdown
        return self.chosen.request.profile.slowdown(self._mhz)

    def throttled(self, mark_part: MarkPart, device: torch.device, note_idle: Callable[[], None]) -> MarkPart:
        """Wrap `mark_part`, so that each pass sleeps as a simulated clock requires, or ends by reading a real clock.

        `note_idle` is called before each sleep. Otherwise that would count as time of the layer that a pass ends with,
        and the next plan would be cut for wrong costs.
        """

        @contextmanager
        def mark_measured_part(part: StepPart, **fields: int) -> Generator[None]:
            with mark_part(part, **fields):
                yield
                self._read_clock()

        throttle = self._throttle
        if throttle is None:
            return mark_measured_part if self._is_real else mark_part

        @contextmanager
        def mark_throttled_part(part: StepPart, **fields: int) -> Generator[None]:
            with mark_part(part, **fields), throttle.at(self._mhz, device):
                yield
                note_idle()

        return mark_throttled_part

    def close(self) -> None:
        """Restore the device's original clock, unless its driver hangs, and the process's CPU affinity."""
        if self._backend is not None:
            self._submit(self._backend.reset)
            self._calls.put(None)
            self._thread.join(CLOSE_TIMEOUT_S)
            if self._thread.is_alive():
                log.warning("the device's driver doesn't answer; its clock is restored when this process has ended")
        if self._cores:
            os.sched_setaffinity(0, self._cores)
        self._backend = None
        self._choose = None
        self._cores = ()

    def _submit(self, call: Callable[[], Any]) -> Future[Any]:
        """Queue a call for the one thread that uses the backend."""
        future = Future[Any]()
        self._calls.put((call, future))
        return future

    def _serve(self) -> None:
        """Run the queued calls of the backend in this thread, until `close` queues None."""
        for call, future in iter(self._calls.get, None):
            try:
                future.set_result(call())
            except Exception as error:
                future.set_exception(error)

    def _read_clock(self) -> None:
        """Read the device's clock in the background, if that is due and the last reading has returned."""
        backend = self._backend
        if backend is not None and self._next_reading.passed() and (self._reading is None or self._reading.done()):
            self._next_reading = Deadline(self._next_reading.timeout_s)
            self._reading = self._submit(lambda: self._readings_mhz.append(backend.get(self._device)))

    def _choose_anew(self, nominal_mhz: int) -> None:
        """Adopt a nominal clock, and choose the plan's clocks as if every device would apply its own."""
        assert self._available is not None
        assert self._choose is not None
        self.supported_mhz[0] = nominal_mhz
        self._available = replace(self._available, nominal_mhz=nominal_mhz)
        self.is_settled = False
        self._start(partial(self._choose, self._available))

    def _start(self, choose: Callable[[], Clocks]) -> None:
        """Call `choose` for all workers' clocks, and set this device's, in the background."""
        backend = self._backend
        device = self._device
        member = self._member_index
        assert backend is not None

        def ask() -> tuple[Clocks, int]:
            """Choose the clocks, and set this device's; return the choice and the MHz that the device reports."""
            chosen = choose()
            mhz = chosen.requested_mhz[member]
            may_exceed = self._measures_nominal and mhz >= chosen.request.nominal_mhz
            if self._is_real:
                self._readings_mhz.clear()
                self._planned_slowdown = chosen.request.profile.slowdown(max(mhz, chosen.mhz[member]))
            return chosen, backend.set(device, mhz, may_exceed=may_exceed)

        self._request = self._submit(ask)
