"""Injects the faults of a scenario into this worker, at an exact point of a step or of a recovery."""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

from torch.utils.hooks import RemovableHandle

from elaswave.base.clock import Deadline
from elaswave.base.grouping import grouped
from elaswave.base.topology import failure_domains
from elaswave.core.member import Member, Probe
from elaswave.errors import ConfigError, LaunchError
from elaswave.faults.coordination import (
    FAULTS,
    FaultRequests,
    agree_on_victims,
    choose_victims,
    claim,
    is_claimed,
    is_released,
    ranks_hit,
)
from elaswave.reports.ranks import RankState
from elaswave.run.events import Recorder, StepPart
from elaswave.run.run_folder import FIRST_RUN_FOLDER, RUN_FOLDER_VARIABLE, end_probation
lazy from elaswave.engines.pipeline.engine import PipelineEngine  # few jobs have faults that need it
lazy from elaswave.faults.fault import Fault, Worker
lazy from elaswave.faults.scenario import Scenario, check_engine, load
lazy from elaswave.state.zero import snapshot_ring

AWAIT_S = 2.0  # for a fault from outside; it never comes if other victims are missing, or if no launcher watches
AWAIT_POLL_S = 0.005


class Injector:
    """The probe that injects faults into this worker, called with (step, point, job) at every point a fault may name.

    Each fault hits each of its victims once in the life of the run, whatever process holds the rank: claims are files,
    so that a replacement that repeats the step is spared. The run folder may bring more: see `coordination`.

    Args:
        path: the scenario's file, if the scenario is yet to be checked against the engine.
    """

    def __init__(
        self, scenario: Scenario | None, run_folder: Path, rank: Callable[[], int], recorder: Recorder, path: str = ""
    ) -> None:
        """Sort the scenario's faults into those that this worker injects itself, and those it awaits from outside.

        `rank` returns the worker's present rank. `path` is the scenario's file, if that is yet to be checked against
        the engine.
        """
        self._unchecked = (path, scenario.fault) if path and scenario else None
        self._backward_hooks: list[RemovableHandle] = []
        self._run_folder = run_folder
        self._rank = rank
        self._recorder = recorder
        self._requests = FaultRequests(run_folder)
        self._faults: list[tuple[str, Fault]] = []
        self._acting_in_step: list[tuple[str, Fault]] = []  # those that may hit at some point of this step
        self._lasting_in_step: list[tuple[str, Fault]] = []  # those that last for this whole step
        self._step = 0
        self._reached = Counter[str]()  # how often each point of this step was reached
        self._victims: dict[str, tuple[int, ...]] = {}
        self._started_names: set[str] = set()
        self._lasting: list[Fault] = []
        named = [(str(number), fault) for number, fault in enumerate(scenario.fault if scenario else ())]
        self._add_faults(named)
        # the faults from outside, by step
        self._awaited = grouped((step, (name, fault)) for name, fault in named if (step := fault.awaited_in_step))

    def _add_faults(self, faults: Iterable[tuple[str, Fault]]) -> None:
        """Keep the faults that a worker injects into itself at a fixed step, without an external trigger."""
        self._faults += [
            (name, fault) for name, fault in faults if fault.is_self_injected and not fault.is_scheduled_externally
        ]
        self._select_for_step()

    def _select_for_step(self) -> None:
        """Find the faults of this step, as a step has many points, and a scenario may have many faults."""
        self._acting_in_step = [(name, fault) for name, fault in self._faults if fault.acts_in(self._step)]
        self._lasting_in_step = [(name, fault) for name, fault in self._faults if fault.lasts_in(self._step)]

    def __call__(self, step: int, point: str, job: Member) -> None:
        """Inject the faults that are due as this worker reaches `point`, a part of `step` or a phase of a recovery.

        It also picks up newly requested faults, and waits before the reduction for those from outside in this step.
        """
        if self._unchecked is not None:
            self._check_engine(job)
        while self._backward_hooks:
            self._backward_hooks.pop().remove()
        if requested := self._requests.poll():
            self._add_faults(requested)
        if step in self._awaited and point == StepPart.REDUCE:
            self._await_from_outside(self._awaited.pop(step), job)
        if not self._faults:
            return
        if step != self._step:
            self._step = step
            self._reached.clear()
            self._select_for_step()
        self._reached[point] += 1
        self._apply_lasting(job)
        for name, fault in self._acting_in_step:
            if fault.micro_batch is not None and job.part_fields.get("micro_batch") != fault.micro_batch:
                continue
            is_at_point = fault.triggers_at(step, point, self._reached[point], newcomer=job.has_committed_step)
            if is_at_point and self._is_victim(name, fault, job):
                self._inject(name, fault, step, point, job)
        if point == StepPart.FORWARD:
            self._watch_backward(step, job)

    def _check_engine(self, job: Member) -> None:
        """Raise LaunchError for a fault that the job's engine cannot have.

        This runs at the first point, before any step: the script has chosen its engine by then.
        """
        assert self._unchecked is not None
        path, faults = self._unchecked
        self._unchecked = None
        try:
            if job.training_index == 0:
                check_engine(path, faults, job.config.model.name)
        except ConfigError as error:
            # A run without elaswave is no remedy for this, and an unedited script would fall back after a ConfigError.
            end_probation(self._run_folder)
            raise LaunchError(str(error)) from None

    def _watch_backward(self, step: int, job: Member) -> None:
        """Register hooks on the parameters, so that the batch's first gradient counts as the point `backward`.

        That is needed where the script calls `backward` itself. Only a victim has these hooks, and only until its fault
        has come.
        """
        is_awaited = any(
            self._is_victim(name, fault, job) and not is_claimed(self._run_folder, name, self._rank())
            for name, fault in self._acting_in_step
            if fault.phase == StepPart.BACKWARD
        )
        if not is_awaited:
            return

        def reach_backward(_gradient: object) -> None:
            if self._backward_hooks:  # a hook that was removed within this pass may still be called
                self(step, StepPart.BACKWARD.value, job)

        trained = (parameter for parameter in job.engine.parameters_of_backward() if parameter.requires_grad)
        self._backward_hooks = [parameter.register_hook(reach_backward) for parameter in trained]

    def _await_from_outside(self, faults: Iterable[tuple[str, Fault]], job: Member) -> None:
        """Wait up to `AWAIT_S` until the faults from outside that are meant for this worker have been injected.

        The launcher looks at the job a few times a second: short steps would outrun it, even to the job's end.
        """
        deadline = Deadline(AWAIT_S)
        for name, fault in faults:
            if self._is_victim(name, fault, job):
                while not ranks_hit(self._run_folder, name) and not deadline.passed():
                    time.sleep(AWAIT_POLL_S)

    def _is_victim(self, name: str, fault: Fault, job: Member) -> bool:
        """Return whether this worker is a victim of a fault.

        If the scenario does not name the victims, the first worker that gets here chooses them.
        """
        if fault.ranks and fault.random is None:
            return self._rank() in fault.ranks
        if name not in self._victims:
            ranks = choose_victims(fault, member_roles(job), name)
            if not ranks:
                return False
            self._victims[name] = agree_on_victims(self._run_folder, name, ranks)
        return self._rank() in self._victims[name]

    def _inject(self, name: str, fault: Fault, step: int, point: str, job: Member) -> None:
        """Record a fault's event and inject it into this worker, unless it has hit this rank or isn't possible yet."""
        if is_claimed(self._run_folder, name, self._rank()):
            return
        released = lambda: is_released(self._run_folder, name)  # noqa: E731
        harm = fault.in_worker(Worker(job=job, name=f"{name} {self._rank()}", released=released))
        if harm is not None and claim(self._run_folder, name, self._rank()):
            fault.record(self._recorder, name, step, self._rank(), os.getpid(), point, **harm.fields)
            harm.do()

    def _apply_lasting(self, job: Member) -> None:
        """Begin and end this worker's faults that last for whole steps, as the current step requires."""
        for name, fault in self._lasting_in_step:
            is_victim = name not in self._started_names and self._is_victim(name, fault, job)
            if is_victim and claim(self._run_folder, name, self._rank()):
                self._started_names.add(name)
                fault.record(self._recorder, name, self._step, self._rank(), os.getpid())
        before = self._lasting
        self._lasting = [fault for name, fault in self._lasting_in_step if name in self._started_names]
        for kind in {type(fault) for fault in (*before, *self._lasting)}:
            kind.in_steps(job, [fault for fault in self._lasting if isinstance(fault, kind)])


def member_roles(job: Member) -> list[RankState]:
    """Return each member's rank, node and stage, and the ranks whose snapshots it holds.

    The list is empty while these roles are being decided.
    """
    view = job.view
    if view is None:
        return []
    if not isinstance(job.engine, PipelineEngine):
        stage_of = dict.fromkeys(range(len(view.members)), 0)
        holders = snapshot_ring.holders(failure_domains(view.members), job.config.snapshot.copies, [*stage_of.values()])
    elif job.engine.plan.worker_ids == view.worker_ids():
        stage_of = job.engine.plan.stage_of()
        holders = job.engine.plan.holders(job.config.snapshot.copies)
    else:
        return []
    degrees = job.config.parallelism.degrees
    return [
        RankState(
            rank=member.rank,
            node_id=member.node_id,
            group=degrees.group_of(member.rank) if degrees.group_size > 1 else None,
            stage=stage_of.get(index),
            copied_ranks=frozenset(
                view.members[shard].rank for shard, keepers in enumerate(holders) if index in keepers
            ),
        )
        for index, member in enumerate(view.members)
    ]


def open_probe(recorder: Recorder) -> Probe | None:
    """Return this worker's fault injector, with the scenario that the environment names; None without a run folder."""
    path = os.environ.get(FAULTS, "")
    folder = os.environ.get(RUN_FOLDER_VARIABLE)
    if not folder:
        return None
    rank = lambda: int(recorder.identity.get("rank", -1))  # noqa: E731
    first_folder = Path(os.environ.get(FIRST_RUN_FOLDER, folder))
    return Injector(load(path) if path else None, first_folder, rank, recorder, path)
