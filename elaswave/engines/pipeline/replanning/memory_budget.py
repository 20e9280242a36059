"""Tracks each member's *room*, the device memory that a plan may fill, so that all make the same plan, and it fits.

Measurements travel with the commits of a few steps, as a failed worker can't tell its own. A recovery compares them,
and adds each member's room. If memory runs out all the same, the members repeat the step: a plan that has worked gets
another try, then they plan with less room, and at last they refuse all plans for so few workers.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import IntEnum
from itertools import compress

from elaswave.base import device
from elaswave.base.formatting import counted, size
from elaswave.communicator.reports import gather_json
from elaswave.config import Config
from elaswave.core.member import Member
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.planner.fitting import DeviceSizes, LayerPeaks, Need, Room, best_fit, fit_of, needs_of
from elaswave.engines.pipeline.planner.pipeline_resharding import MemoryLimit
from elaswave.engines.pipeline.planner.plan import EMPTY_PLAN, Plan
from elaswave.errors import ConfigError
from elaswave.state.zero.optimizer import stepping_device
from elaswave.state.zero.schema import UpdateRule

MEASURE_EVERY = 256  # steps of a plan; before, those whose number is a power of two
LESS_ROOM = 0.95  # share of its estimated need that a worker offers after its memory has run out

Report = list[list[int]]  # a member's room; whether it gathers on its device; then a layer and its peaks in each row


class Remedy(IntEnum):
    """What follows when memory has run out since the last commit; each further time, the next one."""

    NONE = 0
    SAME_PLAN = 1
    LESS_ROOM = 2
    MORE_WORKERS = 3


class MemoryBudget:
    """The measurements that all members agree on, and this worker's own. On CPUs, only a lack of memory counts."""

    def __init__(self, config: Config, layers: Layers, meters: Meters, rule: UpdateRule, sum_bytes: int) -> None:
        self._config = config
        self._layers = layers
        self._meter = meters.memory
        self._device = meters.device
        self._is_measured = self._device != device.CPU
        self._sizes = DeviceSizes(
            layers=(LayerPeaks(),) * self._layers.num_layers,
            weight_bytes=config.training.precision.itemsize,
            sum_bytes=sum_bytes,
            state_bytes=rule.schema.element_bytes * (stepping_device(rule, self._device) != device.CPU),
            whole_rows=rule.num_rows if rule.wholes else 0,
        )
        self._rooms = dict[str, Room]()
        self._proven_workers = 0  # that have computed the last committed step
        self._remedy: int = Remedy.NONE
        self._too_few = 0  # with so many computing workers, memory has run out despite all remedies
        self._own_lack: tuple[int, int] = 0, 0  # the `_remedy` and `_too_few` to ask for in the next recovery
        self._usable = device.usable_memory(self._device)  # when the room was measured
        self._own_room = Room(self._usable, self._usable)
        self._proven = EMPTY_PLAN  # that of the last commit
        self._steps = 0  # committed with the present plan
        self._in_passes = 0  # the most that the passes of the present plan were seen to add
        self._beyond_update = 0  # the most that any update was seen to add beyond its estimate

    def begin_plan(self) -> None:
        """Start to measure anew, from the first step of a new plan."""
        self._steps = self._in_passes = 0
        self._meter.begin(is_on=True)

    def fit(self, fastest: Plan, profile: Profile, plan_within: Callable[[MemoryLimit], Plan] | None) -> Plan:
        """Return the `fastest` plan, or another one that fits if that doesn't; raise ConfigError if none does.

        No estimate refuses as many workers as have computed the last step: they get the closest plan.
        """
        stages = self._config.parallelism.stages
        if fastest.num_computing <= self._too_few:
            why = f"memory has run out again and again with {counted(fastest.num_computing, 'worker')}"
            raise ConfigError("parallelism.stages", stages, why)
        if not self._rooms or plan_within is None:
            return fastest
        plan, _, excesses = best_fit(self._config, profile, self._sizes, self._rooms, fastest, plan_within)
        if excesses and plan.num_computing < self._proven_workers:
            lacking = size(max(excesses.values()))
            why = f"by the measured peaks, a device would lack {lacking} of memory"
            raise ConfigError("parallelism.stages", stages, why)
        return plan

    def fits(self, plan: Plan) -> bool:
        """Return whether all members whose room is known have enough for a plan."""
        profile = self._layers.profile()
        return not (self._rooms and fit_of(self._config, profile, self._sizes, self._rooms, plan).excesses)

    def _needs(self, plan: Plan, sizes: DeviceSizes) -> list[Need]:
        return needs_of(self._config, self._layers.profile(), sizes, plan)

    # -- with a commit -----------------------------------------------------------------------------------------

    def report(self, member: Member, plan: Plan) -> Report:
        """Measure this worker's room; return it with the layers' new peaks, or nothing in an unmeasured step."""
        if not self._meter.is_on:
            return []
        in_use, in_passes, in_update = self._meter.end_step()
        by_nccl = member.collective_backend.expects_nccl()
        known = self._sizes.layers
        new_peaks = [
            [layer, *peaks] for layer, peaks in self._meter.layers.items() if known[layer].merged(peaks) != known[layer]
        ]
        need = self._needs(plan, _with_peaks(self._sizes, by_nccl, new_peaks))[member.index]
        self._in_passes = max(self._in_passes, in_passes)
        self._beyond_update = max(self._beyond_update, in_update - need.update)
        self._usable = device.usable_memory(self._device)
        for_plan = self._usable - (in_use - need.resident)  # without what libraries and the script have taken
        self._own_room = Room(for_plan - max(0, self._in_passes - need.passes), for_plan - self._beyond_update)
        return [[*self._own_room], [by_nccl], *new_peaks]

    def learn(self, plan: Plan, reports: Sequence[Report]) -> None:
        """Take in the members' reports of a committed step, and say whether the next one is measured."""
        if plan is not self._proven:
            self._proven = plan
            self._proven_workers = plan.num_computing
        self._remedy, self._too_few = self._own_lack = Remedy.NONE, 0
        if not self._is_measured:
            return
        for worker_id, report in zip(plan.worker_ids, reports, strict=True):
            if report:
                room, (by_nccl,), *new_peaks = report
                self._rooms[worker_id] = Room(*room)
                self._sizes = _with_peaks(self._sizes, by_nccl, new_peaks)
        self._steps += 1
        self._meter.begin(is_on=(self._steps + 1).bit_count() == 1 or self._steps % MEASURE_EVERY == 0)

    # -- in a recovery -----------------------------------------------------------------------------------------

    def note_lack(self, plan: Plan, index: int) -> None:
        """Note that member `index`, this worker, has run out of memory under a plan, and choose the next `Remedy`."""
        # Only a plan that has committed a step gets another try as it is.
        remedy = max(self._remedy + 1, Remedy.SAME_PLAN if plan.layers == self._proven.layers else Remedy.LESS_ROOM)
        self._own_lack = remedy, plan.num_computing * (remedy >= Remedy.MORE_WORKERS)
        if remedy == Remedy.LESS_ROOM and self._is_measured:
            need = self._needs(plan, self._sizes)[index]
            less = (round(LESS_ROOM * (need.resident + added)) for added in (need.passes, need.update))
            self._own_room = self._own_room.at_most(less)

    def version(self) -> list[int]:
        """Return this worker's input to `share`: its remedy and, with a device, its room and a hash of the peaks."""
        if not self._is_measured:
            return [*self._own_lack]
        peaks = hash((self._sizes.layers, self._sizes.gathers_there))  # of integers, so equal in all processes
        # Other processes may have taken memory since. What has become free doesn't count, as NCCL will want it back.
        taken = max(0, self._usable - device.usable_memory(self._device))
        room = (each - taken for each in self._own_room)
        return [*self._own_lack, *room, self._proven.num_computing, self._proven_workers, peaks]

    def share(self, member: Member, rows: Sequence[Sequence[int]], sum_bytes: int) -> bool:
        """Merge all members' `version` lists into one view of memory; return whether to plan again. Collective."""
        remedies, too_few, *of_devices = zip(*rows, strict=True)
        self._remedy, self._too_few = self._own_lack = max(remedies), max(too_few)
        if not self._is_measured:
            return bool(self._remedy)
        *rooms, have_trained, proven_workers, hashes = of_devices
        world = member.world()
        self._sizes = replace(self._sizes, sum_bytes=sum_bytes)
        # A new member has not yet seen what libraries take, so it gets no more room than any of the others has.
        most = Room(*(max(compress(column, have_trained), default=max(column)) for column in rooms))
        self._rooms = {name: most.at_most(room) for name, *room in zip(world.members, *rooms, strict=True)}
        self._proven_workers = max(proven_workers)
        if len(set(hashes)) > 1:  # a member is new, or has missed a commit
            own = [self._sizes.gathers_there, *([layer, *peaks] for layer, peaks in enumerate(self._sizes.layers))]
            is_first_with_them = hashes.index(hashes[world.rank]) == world.rank
            for by_nccl, *new_peaks in filter(None, gather_json(world, own if is_first_with_them else None)):
                self._sizes = _with_peaks(self._sizes, by_nccl, new_peaks)
        return True


def _with_peaks(sizes: DeviceSizes, by_nccl: int, new_peaks: Sequence[Sequence[int]]) -> DeviceSizes:
    """Return the sizes merged with measured peaks, each as [layer, *peaks]; their order doesn't matter."""
    layers = [*sizes.layers]
    for layer, *peaks in new_peaks:
        layers[layer] = layers[layer].merged(peaks)
    return replace(sizes, layers=tuple(layers), gathers_there=sizes.gathers_there or bool(by_nccl))
