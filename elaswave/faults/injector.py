"""The worker's half of a scenario: it hurts itself at an exact point of a step or of a recovery."""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import torch

from elaswave.base.topology import failure_domains
from elaswave.core.member import Member
from elaswave.faults.fault import Fault, Harm, Worker
from elaswave.faults.kinds import Flip, Target
from elaswave.faults.nemesis import choose_victims
from elaswave.faults.scenario import Orders, Scenario, agree_on_victims, claim, is_claimed, is_released
from elaswave.run.event_fields import HarmFields
from elaswave.run.events import Recorder
from elaswave.run.monitor.state import RankState
from elaswave.state.zero import ring

if TYPE_CHECKING:
    from elaswave.engines.layers.engine import LayersEngine


class Injector:
    """Called with (step, point, job) at every point that a fault may name.

    Each fault hits each of its victims once in the life of the run, whatever process holds the rank: claims are files,
    so that a replacement that repeats the step is spared. The run folder may bring more faults, see `scenario.give`.
    """

    def __init__(
        self, scenario: Scenario | None, run_folder: Path, rank: Callable[[], int], recorder: Recorder
    ) -> None:
        self._run_folder = run_folder
        self._rank = rank
        self._recorder = recorder
        self._orders = Orders(run_folder)
        self._faults: list[tuple[str, Fault]] = []
        self._acting_in_step: list[tuple[str, Fault]] = []  # of these, what may happen at a point of this step
        self._lasting_in_step: list[tuple[str, Fault]] = []  # and what lasts for this whole step
        self._step = 0
        self._reached = Counter[str]()  # how often each point of this step was reached
        self._victims: dict[str, tuple[int, ...]] = {}
        self._begun: set[str] = set()
        self._lasting: list[Fault] = []
        self._add_faults((str(number), fault) for number, fault in enumerate(scenario.fault if scenario else ()))

    def _add_faults(self, faults: Iterable[tuple[str, Fault]]) -> None:
        self._faults += [(name, fault) for name, fault in faults if fault.inside and not fault.timed]
        self._select_for_step()

    def _select_for_step(self) -> None:
        """Find the faults of this step, as a step has many points, and a scenario may have many faults."""
        self._acting_in_step = [(name, fault) for name, fault in self._faults if fault.acts_in(self._step)]
        self._lasting_in_step = [(name, fault) for name, fault in self._faults if fault.lasts_in(self._step)]

    def __call__(self, step: int, point: str, job: Member) -> None:
        if fresh := self._orders.new():
            self._add_faults(fresh)
        if not self._faults:
            return
        if step != self._step:
            self._step = step
            self._reached.clear()
            self._select_for_step()
        self._reached[point] += 1
        self._apply_lasting(job)
        for name, fault in self._acting_in_step:
            if fault.micro_batch is not None and job.operation.get("micro_batch") != fault.micro_batch:
                continue
            is_at_point = fault.own_point(step, point, self._reached[point], newcomer=job.began)
            if is_at_point and self._is_victim(name, fault, job):
                self._inject(name, fault, step, point, job)

    def _is_victim(self, name: str, fault: Fault, job: Member) -> bool:
        """This worker is a victim. If the scenario does not name them, the first worker that gets here chooses."""
        if fault.ranks and fault.random is None:
            return self._rank() in fault.ranks
        if name not in self._victims:
            ranks = choose_victims(fault, roles(job), name)
            if not ranks:
                return False
            self._victims[name] = agree_on_victims(self._run_folder, name, ranks)
        return self._rank() in self._victims[name]

    def _inject(self, name: str, fault: Fault, step: int, point: str, job: Member) -> None:
        if is_claimed(self._run_folder, name, self._rank()):
            return
        released = lambda: is_released(self._run_folder, name)  # noqa: E731
        harm = fault.in_worker(Worker(job=job, name=f"{name} {self._rank()}", released=released))
        if harm is not None and claim(self._run_folder, name, self._rank()):
            fault.record(self._recorder, name, step, self._rank(), os.getpid(), point, **harm.fields)
            harm.do()

    def _apply_lasting(self, job: Member) -> None:
        for name, fault in self._lasting_in_step:
            is_victim = name not in self._begun and self._is_victim(name, fault, job)
            if is_victim and claim(self._run_folder, name, self._rank()):
                self._begun.add(name)
                fault.record(self._recorder, name, self._step, self._rank(), os.getpid())
        before = self._lasting
        self._lasting = [fault for name, fault in self._lasting_in_step if name in self._begun]
        for kind in {type(fault) for fault in (*before, *self._lasting)}:
            kind.in_steps(job, [fault for fault in self._lasting if isinstance(fault, kind)])


def roles(job: Member) -> list[RankState]:
    """What every member does; empty while that is being decided."""
    from elaswave.engines.layers.engine import LayersEngine  # few jobs have faults that need it
    from elaswave.engines.layers.holding import holders_of

    view = job.view
    if view is None:
        return []
    if not isinstance(job.engine, LayersEngine):
        stage_of = dict.fromkeys(range(len(view.members)), 0)
        holders = ring.holders(failure_domains(view.members), job.config.snapshot.copies, [*stage_of.values()])
    elif job.engine.plan.worker_ids == view.worker_ids():
        stage_of = job.engine.plan.stage_of()
        holders = holders_of(job.config, job.engine.plan)
    else:
        return []
    return [
        RankState(
            rank=member.rank,
            node_id=member.node_id,
            stage=stage_of.get(index),
            keeps=frozenset(view.members[shard].rank for shard, keepers in enumerate(holders) if index in keepers),
        )
        for index, member in enumerate(view.members)
    ]


class Region(NamedTuple):
    name: str
    shard: int | None  # its index; None for weights
    version: int  # the step that produced its content
    tensors: Mapping[str, torch.Tensor]  # flat, by name


def flip(member: Member, fault: Flip, salt: str) -> Harm | None:
    """Choose the bit by seed and `salt`; None without such memory yet. Raises PeerLost if a copy on its way is lost."""
    from elaswave.engines.layers.engine import LayersEngine

    if not isinstance(member.engine, LayersEngine):
        return None
    regions = [region for region in _regions(member.engine, fault) if any(t.numel() for t in region.tensors.values())]
    if not regions:
        return None
    random = Random(f"{fault.seed} {salt}")
    region = random.choice(regions)
    name = random.choice([name for name, tensor in region.tensors.items() if tensor.numel()])
    tensor = region.tensors[name]
    element = random.randrange(tensor.numel())
    bit = random.randrange(8 * tensor.element_size())

    def do() -> None:
        tensor[element : element + 1].view(torch.uint8)[bit // 8] ^= 1 << bit % 8

    where = f"{region.name} at step {region.version}"
    fields = HarmFields(where=where, shard=region.shard, version=region.version, tensor=name, element=element, bit=bit)
    return Harm(do=do, fields=fields)


def _regions(job: "LayersEngine", fault: Flip) -> list[Region]:
    match fault.target:
        case Target.SHARD:
            return _shards(job)
        case Target.COPY:
            return [region for region in _copies(job) if fault.shard in (None, region.shard)]
        case Target.WEIGHTS:
            weights = job.stage.weights
            return [
                Region(f"weights of unit {unit}", None, version, {"weights": part})
                for unit, version in weights.versions.items()
                if (values := weights.unit(unit)) is not None
                for _, part in weights.shown(unit, version) or (((0, 0), values),)
            ]


def _shards(job: "LayersEngine") -> list[Region]:
    from elaswave.state.zero.optimizer import DeviceOptimizer

    for held in job.state.holdings():
        if held.optimizer.versions:
            optimizer = held.optimizer
            newest = max(held.optimizer.versions)
            state = optimizer.state(newest)  # that of the host is whole by now
            if isinstance(optimizer, DeviceOptimizer):
                state = optimizer.there(newest)
            return [Region(f"shard {held.index}", held.index, newest, state.tensors)]
    return []


def _copies(job: "LayersEngine") -> list[Region]:
    """Of the newest layout that has any; one that is being received is waited for, so that a flip has one outcome.

    Copies of a new layout are not waited for: others send them when they have their own shards, which may be after a
    reduction that waits for this worker.
    """
    for held in job.state.holdings():
        if not job.migration.pending:
            held.pool.finish()
        regions = [
            Region(f"copy of shard {shard}", shard, newest, copy.state(newest).tensors)
            for shard, copy in held.pool.copies.items()
            if (newest := max(copy.versions, default=None)) is not None
        ]
        if regions:
            return regions
    return []
