"""Chooses and sets the clock frequency of a worker's device.

All members choose the same clocks, with every plan, and report the applied ones with the next commit. If some device
applied another one, all choose again, until all match.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from elaswave.config import Config, DvfsBackend
from elaswave.engines.pipeline.dvfs import backends
from elaswave.engines.pipeline.dvfs.backends import Backend, Simulated, open_backend
from elaswave.engines.pipeline.dvfs.throttle import Throttle
from elaswave.engines.pipeline.execution.executor import MarkPart
from elaswave.engines.pipeline.planner.dvfs import (
    AvailableClocks,
    Clocks,
    choose_again,
    clocks_of,
    common_clocks,
    nominal_step_s,
)
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.errors import ConfigError
from elaswave.launch.worker.node_client import given_local_rank
from elaswave.run.event_fields import ClocksApplied, CommitFields
from elaswave.run.events import Recorder, StepPart

NOT_YET = 0  # reported in place of a clock by a member that has not applied the last choice yet, or sets no clock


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


class Governor:
    """Sets the clock of one worker's device.

    Attributes:
        supported_mhz: this device's nominal clock, followed by all it can be set to; empty if clocks are left alone.
        Members
            exchange these lists in a recovery, so that all choose from the same clocks.
    """

    def __init__(self, config: Config, recorder: Recorder) -> None:
        """Set up the frequency scaling (DVFS) of this worker's device; no clock is set yet."""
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
        self._num_requests = 0  # for the present plan
        self.supported_mhz: list[int] = []
        self._supported_by_member: tuple[AvailableClocks, ...] = ()  # the `supported_mhz` of every member
        self._cores: Sequence[int] = ()  # the CPU affinity to restore at the end
        self._thread = ThreadPoolExecutor(1, "clocks")
        # gives all members' chosen clocks, and the MHz applied here
        self._request: Future[tuple[Clocks, int]] | None = None
        self._mhz = 0

    def open(self, location: WorkerLocation) -> None:
        """Take control of this worker's device. If it is a core, this thread is pinned to it from now on."""
        self._device = device_of(self._config.dvfs.backend, location)
        self._backend = open_backend(self._config.dvfs, [self._device])
        if (backend := self._backend) is not None:
            self._mhz = backend.get(self._device)
            self.supported_mhz = [backend.nominal_mhz(self._device), *backend.range_mhz(self._device)]
        if isinstance(backend, Simulated):
            self._throttle = Throttle(backend.profile, backend.range_mhz(self._device)[-1], self._recorder.clock)
        if self._config.dvfs.backend is DvfsBackend.CPUFREQ:
            self._cores = location.cores
            os.sched_setaffinity(0, {self._device})

    def set_supported_clocks(self, by_member: Sequence[Sequence[int]]) -> None:
        """Store the `supported_mhz` of every member, from which clocks are chosen for the next plan."""
        self._supported_by_member = tuple(
            AvailableClocks(nominal_mhz=row[0], range_mhz=tuple(row[1:])) for row in by_member if row
        )

    def choose_for_plan(
        self, plan: Plan, member: int, costs: Sequence[float], slowdowns: Sequence[float] | None = None
    ) -> None:
        """Choose all workers' clock frequencies for a plan, and set that of worker `member` in the background.

        `costs` are the layers' relative times, and `slowdowns` tell how much slower each member is than its peers.
        """
        if self._backend is None or len(self._supported_by_member) < len(plan.worker_ids):
            return
        config = self._config
        available = common_clocks(self._supported_by_member)
        self._member_index = member
        self._epoch = plan.epoch
        self._num_requests = 0
        self.is_settled = False
        self._start(lambda: clocks_of(plan, costs, config.parallelism, config.dvfs, available, None, slowdowns))

    def applied_mhz(self) -> int:
        """Return the clock that this worker's device has applied, or `NOT_YET` while the request is still running."""
        return self._request.result()[1] if self._request is not None and self._request.done() else NOT_YET

    def compare_applied(self, applied: Sequence[int], step: int) -> None:
        """Compare the clocks that all members have applied with the requested ones, and choose again if they differ.

        Every member comes to the same decision.
        """
        if self.is_settled or self._request is None or NOT_YET in applied:
            return
        self.chosen, self._mhz = self._request.result()
        self._index_in_chosen = self._member_index
        asked = self.chosen
        self._num_requests += 1
        # Give up after more requests than there are members.
        self.is_settled = tuple(applied) == asked.mhz or self._num_requests > len(applied)
        self._recorder.emit(
            ClocksApplied,
            epoch=self._epoch,
            step=step,
            asked_mhz=asked.mhz[self._member_index],
            mhz=self._mhz,
            settled=self.is_settled,
            simulated=self._config.dvfs.backend is DvfsBackend.SIMULATED,
            reason=asked.reason,
        )
        if not self.is_settled:
            self._start(lambda: choose_again(asked, applied))

    def event_fields(self, busy_s: float, step_s: float) -> CommitFields:
        """Return the clock and the modelled energy of this worker's step, as fields of the commit event.

        For comparison, they include its time and energy had all clocks been nominal. Of the step's `step_s` seconds,
        this worker computed for `busy_s`.
        """
        if self.chosen is None:
            return {}
        profile = self.chosen.request.profile
        load_s = busy_s / self.slowdown
        nominal_s = nominal_step_s(self.chosen, self._index_in_chosen, busy_s, step_s)
        return {
            "mhz": self._mhz,
            "energy_j": profile.energy_j(self._mhz, load_s, step_s),
            "energy_nominal_j": profile.energy_j(profile.nominal_mhz, load_s, nominal_s),
            "step_nominal_s": nominal_s,
        }

    @property
    def slowdown(self) -> float:
        """The time that work takes at the present clock, as a multiple of that at the nominal one."""
        return 1.0 if self.chosen is None else self.chosen.request.profile.slowdown(self._mhz)

    def throttled(self, mark_part: MarkPart, device: torch.device, note_idle: Callable[[], None]) -> MarkPart:
        """Make the marked passes take as long as a simulated clock says; a real clock does that by itself.

        `note_idle` is called before each sleep. Otherwise that would count as time of the layer that a pass ends with,
        and the next plan would be cut for wrong costs.
        """
        throttle = self._throttle
        if throttle is None:
            return mark_part

        @contextmanager
        def mark_throttled_part(part: StepPart, **fields: int) -> Iterator[None]:
            with mark_part(part, **fields), throttle.at(self._mhz, device):
                yield
                note_idle()

        return mark_throttled_part

    def close(self) -> None:
        """Restore the device's original clock and the process's CPU affinity."""
        self._thread.shutdown(cancel_futures=True)
        if self._backend is not None:
            self._backend.reset()
        if self._cores:
            os.sched_setaffinity(0, self._cores)
        self._backend = None
        self._request = None
        self._cores = ()

    def _start(self, choose: Callable[[], Clocks]) -> None:
        """Call `choose` for all workers' clocks, and set this device's, in the one thread that uses the backend."""
        backend = self._backend
        device = self._device
        member = self._member_index
        assert backend is not None

        def ask() -> tuple[Clocks, int]:
            chosen = choose()
            return chosen, backend.set(device, chosen.mhz[member])

        self._request = self._thread.submit(ask)
