"""What the planner needs beside the model: measured times per layer, slow members, and the clocks of devices.

All members choose the same clocks, with every plan, and report the applied ones with the next commit. If some device
applied another one, all choose again, until all match.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace

import torch

from elaswave.base import device
from elaswave.base.topology import View
from elaswave.config import Config, DvfsBackend, PolicyName
from elaswave.core import speeds as slow_members
from elaswave.core.cost_model import Report, freeze, has_news, message_of, message_s, pass_times, slowdowns
from elaswave.core.member import Member
from elaswave.core.profile import Profile
from elaswave.core.speeds import Speeds
from elaswave.engines.layers.dvfs import build
from elaswave.engines.layers.dvfs.build import Backend, open_backend
from elaswave.engines.layers.pipeline.meter import LAYER_WORDS
from elaswave.engines.layers.pipeline.stage import Stage
from elaswave.engines.layers.planner.frequency import AvailableClocks, Clocks, choose_again, clocks_of, common_clocks
from elaswave.engines.layers.planner.plan import EMPTY_PLAN, Plan, layers_gib_of
from elaswave.engines.layers.planner.scheduler import POLICIES, make_plan, step_time
from elaswave.errors import ConfigError
from elaswave.launch.node_client import given_local_rank
from elaswave.run.event_fields import Clock, CommitFields, Costs, Slow
from elaswave.run.events import Recorder

NOT_YET = 0  # reported in place of a clock by a member that has not applied the last choice yet, or sets no clock


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a worker runs: `gpus` as CUDA_VISIBLE_DEVICES names them, and the UUID of the one that it computes on."""

    rank: int
    local_rank: int
    cores: Sequence[int]
    gpus: str = ""
    gpu: str = ""
    threads: int = 1


def here(rank: int, device: torch.device) -> Place:
    return Place(
        rank=rank,
        local_rank=int(given_local_rank() or "0"),
        cores=sorted(os.sched_getaffinity(0)),
        gpus=os.environ.get("CUDA_VISIBLE_DEVICES", ""),
        gpu=f"GPU-{torch.cuda.get_device_properties(device).uuid}" if device.type == "cuda" else "",
        threads=torch.get_num_threads(),
    )


def device_of(backend: DvfsBackend, place: Place) -> int:
    match backend:
        case DvfsBackend.CPUFREQ:
            return _core_of(place)
        case DvfsBackend.NVML:
            named = place.gpus.split(",") if place.gpus else [str(place.local_rank)]
            return build.index_of(place.gpu or named[place.local_rank % len(named)])
        case _:
            return place.rank


def _core_of(place: Place) -> int:
    cores = sorted(place.cores)
    why = ""
    if place.threads > 1:
        why = f"a worker computes with {place.threads} threads, and has one core's clock; set training.threads to 1"
    elif place.local_rank >= len(cores):
        why = f"there are only {len(cores)} cores for worker {place.local_rank + 1} of this node; start fewer"
    if why:
        raise ConfigError("dvfs.backend", "cpufreq", f"{why}, or use 'simulated'")
    return cores[place.local_rank]


class Governor:
    """Sets the clock of one worker's device."""

    def __init__(self, config: Config, recorder: Recorder) -> None:
        self.chosen: Clocks | None = None  # the last requested clocks of all members; None where clocks are left alone
        self.settled = False  # every device has the requested clock
        self._config = config
        self._recorder = recorder
        self._backend: Backend | None = None
        self._device = self._member = self._epoch = self._rounds = 0
        self._offer: list[int] = []
        self._offers: tuple[AvailableClocks, ...] = ()
        self._cores: Sequence[int] = ()
        self._thread = ThreadPoolExecutor(1, "clocks")
        self._round: Future[tuple[Clocks, int]] | None = None
        self._mhz = 0

    def open(self, place: Place) -> None:
        """Take control of this worker's device. If it is a core, this thread is pinned to it from now on."""
        self._device = device_of(self._config.dvfs.backend, place)
        self._backend = open_backend(self._config.dvfs, [self._device])
        if (backend := self._backend) is not None:
            self._mhz = backend.get(self._device)
            self._offer = [backend.nominal_mhz(self._device), *backend.range_mhz(self._device)]
        if self._config.dvfs.backend is DvfsBackend.CPUFREQ:
            self._cores = place.cores
            os.sched_setaffinity(0, {self._device})

    def offer(self) -> list[int]:
        """The nominal clock and those that can be set, for all members to know; [] if none is set here."""
        return self._offer

    def set_offers(self, offers: Sequence[Sequence[int]]) -> None:
        self._offers = tuple(AvailableClocks(nominal_mhz=row[0], range_mhz=tuple(row[1:])) for row in offers if row)

    def begin(self, plan: Plan, member: int, costs: Sequence[float], slowdowns: Sequence[float] | None = None) -> None:
        """Choose clocks for a plan and request this worker's, in the background."""
        if self._backend is None or len(self._offers) < len(plan.worker_ids):
            return
        config = self._config
        offer = common_clocks(self._offers)
        self._member = member
        self._epoch = plan.epoch
        self._rounds = 0
        self.settled = False
        self._start(lambda: clocks_of(plan, costs, config.parallelism, config.dvfs, offer, None, slowdowns))

    def applied_mhz(self) -> int:
        """The clock that this worker's device has applied after the last choice, to report to all; or `NOT_YET`."""
        return self._round.result()[1] if self._round is not None and self._round.done() else NOT_YET

    def compare(self, applied: Sequence[int], step: int) -> None:
        """All members have reported their clocks: finish, or choose again. Every member comes to the same decision."""
        if self.settled or self._round is None or NOT_YET in applied:
            return
        self.chosen, self._mhz = self._round.result()
        asked = self.chosen
        self._rounds += 1
        self.settled = tuple(applied) == asked.mhz or self._rounds > len(applied)
        self._recorder.emit(
            Clock,
            epoch=self._epoch,
            step=step,
            asked_mhz=asked.mhz[self._member],
            mhz=self._mhz,
            settled=self.settled,
            simulated=self._simulated,
            reason=asked.reason,
        )
        if not self.settled:
            self._start(lambda: choose_again(asked, applied))

    def energy(self, busy_s: float, step_s: float) -> CommitFields:
        """Modelled for this worker's step; a simulated device's measured times are those at the nominal clock."""
        if self.chosen is None:
            return {}
        profile = self.chosen.request.profile
        before_s = self.chosen.before[0]
        longer = self.chosen.step_s / before_s if before_s else 1.0
        slower = profile.slowdown(self._mhz)
        load_s, nominal_s = (busy_s, step_s) if self._simulated else (busy_s / slower, step_s / longer)
        return {
            "mhz": self._mhz,
            "energy_j": profile.energy_j(self._mhz, load_s, nominal_s * longer),
            "energy_nominal_j": profile.energy_j(profile.nominal_mhz, load_s, nominal_s),
        }

    @property
    def slower(self) -> float:
        if self.chosen is None or self._simulated:
            return 1.0
        return self.chosen.request.profile.slowdown(self._mhz)

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)
        if self._backend is not None:
            self._backend.reset()
        if self._cores:
            os.sched_setaffinity(0, self._cores)
        self._backend = None
        self._round = None
        self._cores = ()

    @property
    def _simulated(self) -> bool:
        return self._config.dvfs.backend is DvfsBackend.SIMULATED

    def _start(self, choose: Callable[[], Clocks]) -> None:
        """Choose and request clocks, in the only thread that uses the backend from now on."""
        backend = self._backend
        device = self._device
        member = self._member
        assert backend is not None

        def ask() -> tuple[Clocks, int]:
            chosen = choose()
            return chosen, backend.set(device, chosen.mhz[member])

        self._round = self._thread.submit(ask)


WORTH_IT = 0.97  # a new plan without a fault must make steps shorter than this share of their present time


class Pacing(Speeds):
    """Measured costs: this worker's own, and those that all members agree on."""

    def __init__(self, config: Config, governor: Governor) -> None:
        super().__init__(config)
        self._governor = governor
        self.present_plan = EMPTY_PLAN
        self._stage: Stage | None = None
        self._unclocked: tuple[Plan, int] | None = None
        self._memory = 0  # smallest device memory of all members, in bytes; 0 if one is unknown

    def begin(self, stage: Stage) -> None:
        """Set the model; only the first call, before the first plan, has an effect."""
        if self._agreed is None:
            self._stage = stage
            self._memory = device.memory(stage.device)[1]
            self.know(stage.layers.profile())

    @property
    def stage(self) -> Stage:
        assert self._stage is not None, "the first plan begins it"
        return self._stage

    @property
    def costs(self) -> tuple[float, ...]:
        return self.stage.layers.profile().costs

    # -- reports -----------------------------------------------------------------------------------------------

    def report(self, job: Member, step: int) -> list[int]:
        """This worker's report for the commit of a step; empty in most steps."""
        self.stage.meter.keep()
        if not self.due(step):
            return []
        held = self.present_plan.layers[job.index]
        layers = self.stage.meter.tell(held, self.costs, max(map(len, self.present_plan.layers)), self._governor.slower)
        return [*slow_members.row(job, step), *self.stage.meter.tell_messages(), *layers]

    def learn(self, job: Member, step: int, rows: Sequence[Sequence[int]]) -> None:
        self.standby = None
        if not rows or not rows[0]:
            return
        reports = [
            _report(worker_id, layers, row[slow_members.WORDS :])
            for worker_id, layers, row in zip(self.present_plan.worker_ids, self.present_plan.layers, rows, strict=True)
        ]
        self.fold(job, step, [row[: slow_members.WORDS] for row in rows], reports)
        if job.index == 0:
            times = [[None if s is None else float(f"{s:.4g}") for s in row] for row in pass_times(self.agreed)]
            message = message_s(self.agreed)
            job.recorder.emit(Costs, step=step, epoch=job.entered_epoch, layers=times, message=message)

    # -- plans -------------------------------------------------------------------------------------------------

    def plan(self, before: View | None, view: View) -> Plan:
        self._agreed = freeze(self.agreed)
        if self.agreed.costs is not None:
            self.stage.layers.weigh(self.agreed.costs)
        profile = self.profile()
        if self._config.planner.policy is not PolicyName.ELASWAVE:
            return POLICIES[self._config.planner.policy].make_plan(self._config, before, view, profile)
        return make_plan(self._config, before, view, profile, self.agreed.slowdowns)

    def profile(self) -> Profile:
        known = self.stage.layers.profile()
        stage = self.stage
        limit = layers_gib_of(self._memory, stage.weights.dtype.itemsize + stage.gradients.dtype.itemsize)
        return replace(known, message=message_of(self.agreed), limit_gib=limit)

    def known(self) -> list[int]:
        """See `Speeds.known`; with this worker's device memory."""
        return [*super().known(), self._memory]

    def settle(self, job: Member, rows: Sequence[Sequence[int]]) -> bool:
        before = self.agreed
        memories = {memory for *_, memory in rows}
        self._memory = min(memories)
        changed = super().settle(job, [row[:-1] for row in rows]) or len(memories) > 1
        if self.agreed is not before:
            self.stage.layers.weigh(self.agreed.costs or self.agreed.profile.costs)
        return changed

    def better(self, job: Member) -> Plan | None:
        """A better plan, after a member became slow or ceased to be; the same on all members. None: not worth it."""
        if job.view is None or self._agreed is None or not has_news(self.agreed):
            return None
        if self._config.planner.policy is not PolicyName.ELASWAVE:
            return None
        known = self.agreed.considered
        now = slowdowns(self.agreed)
        profile = self.profile()
        costs = self.costs
        parallel = self._config.parallelism
        found = make_plan(self._config, job.view, job.view, profile, now)
        there = step_time(self.present_plan, parallel, costs, now)
        worth = step_time(found, parallel, costs, now) < there * WORTH_IT
        self._agreed = replace(self.agreed, considered=now, slowdowns=now if worth else self.agreed.slowdowns)
        if job.index == 0:
            changed = known.keys() | now.keys() if worth else known.keys() ^ now.keys()
            for worker_id in sorted(changed):
                _announce(
                    job,
                    self.present_plan,
                    worker_id,
                    known.get(worker_id),
                    now.get(worker_id),
                    found if worth else None,
                )
        return found if worth else None

    def relieved(self, job: Member) -> str | None:
        """The worker id of the slow member that a spare replaces now, if any; the same on every member."""
        config = self._config
        costs = self.costs
        view = job.view
        plan = self.present_plan
        if self.standby is None or config.planner.policy is not PolicyName.ELASWAVE or view is None:
            return None

        def best(slow: Mapping[str, float]) -> float:
            found = make_plan(config, view, view, self.profile(), slow)
            return step_time(found, config.parallelism, costs, slow)

        return self.swap(job, lambda slow: step_time(plan, config.parallelism, costs, slow), best)

    def speeds(self, plan: Plan) -> list[float] | None:
        """Relative speed of each member of a plan; None while no member is slow."""
        slow: Mapping[str, float] = self.agreed.slowdowns if self._agreed is not None else {}
        if not slow.keys() & set(plan.worker_ids):
            return None
        return [1 / slow.get(worker_id, 1.0) for worker_id in plan.worker_ids]

    # -- clocks ------------------------------------------------------------------------------------------------

    def plan_clocks(self, plan: Plan, member: int) -> None:
        """Have clocks chosen for a plan once this worker, its `member`, computes again, as choosing takes time."""
        self._unclocked = plan, member

    def choose_clocks(self) -> None:
        if self._unclocked is not None:
            plan, member = self._unclocked
            self._unclocked = None
            speeds = self.speeds(plan)
            slowdowns = None if speeds is None else [1 / speed for speed in speeds]
            self._governor.begin(plan, member, self.costs, slowdowns)


def _announce(
    job: Member, present: Plan, worker_id: str, before: float | None, now: float | None, found: Plan | None
) -> None:
    assert job.view is not None
    rank = job.view.rank_of(worker_id)
    if rank is None:
        return
    counts = []
    layers = []
    for plan in (present, found or present):
        member = plan.index_of(worker_id)
        counts.append(len(plan.micro_batches[member]))
        layers.append(len(plan.layers[member]))
    what = "computes as fast as its peers again" if now is None else f"computes {now:.3g}x slower than its peers"
    then = [f"{counts[0]} -> {counts[1]} micro-batches"] if counts[0] != counts[1] else []
    then += [f"{layers[0]} -> {layers[1]} layers"] if layers[0] != layers[1] else []
    if not then:
        then = ["no other plan would be faster" if found is None else "others do more of the work"]
    job.recorder.emit(
        Slow,
        step=job.step,
        epoch=job.entered_epoch,
        target_rank=rank,
        factor=now or 1.0,
        slow=now is not None,
        micro_batches=counts,
        layers=layers,
        message=f"rank {rank} {what}: {', '.join(then)}",
    )


def _report(worker_id: str, layers: Sequence[int], row: Sequence[int]) -> Report:
    took_ns, messages_work, *row = row
    found = []
    for place, layer in enumerate(layers):
        forward, inputs, weights, work = row[place * LAYER_WORDS : (place + 1) * LAYER_WORDS]
        if work:
            found.append((layer, forward, inputs, weights, work))
    return Report(worker_id=worker_id, rows=tuple(found), messages=(took_ns, messages_work))
