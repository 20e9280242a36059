"""The checks for wrong results in a job of layers; `core.recheck` has the rules.

Before a drawn step, several teams compute the same micro-batch, while the sums are still empty: so it needs no further
memory. A team is a path through all stages.

Digests are linear, so those of a team's members add up to the same, however the team divides the layers.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from elaswave.core.carrier import gather_json, gather_rows
from elaswave.core.member import Member
from elaswave.core.recheck.operations import OperationLog
from elaswave.core.recheck.referee import Evidence, Referee, Ruling
from elaswave.core.recheck.schedule import chance_of_check
from elaswave.engines.layers.pipeline.executor import Executor
from elaswave.engines.layers.planner.plan import Task
from elaswave.links.group import Group
from elaswave.run.event_fields import RecheckFields
from elaswave.state import states
from elaswave.state.numerics.digests import combine, digest_of_all

if TYPE_CHECKING:
    from elaswave.engines.layers.engine import LayersEngine


class AllMembers:
    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def group(self) -> Group:
        return self._member.world()

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(self.group.members)

    def gather(self, activity: str, value: Any) -> list[Any]:
        return gather_json(self.group, value)


class LayersRechecks:
    """Attributes:
    is_on: only if `elasticity.recheck` is set, as a check drains the pipeline.
    num_compared: micro-batches that were compared before the present step.
    """

    def __init__(self, engine: "LayersEngine") -> None:
        self._engine = engine
        self._member = engine.member
        self._members = AllMembers(engine.member)
        self.referee = Referee(engine.member)
        self.is_on = self.referee.is_asked_for and self.referee.share > 0 and engine.member.is_exact
        self.num_compared = 0
        self._num_rulings = -1  # that this worker knows of; -1 before it has taken part
        self._last_digest: int | None = None  # of the state, if no recovery has followed its commit

    def note_commit(self, digest: int) -> None:
        self.referee.going_back.note_commit()
        self.num_compared = 0
        self._last_digest = digest

    def event_fields(self) -> RecheckFields:
        return {"rechecked": self.num_compared} if self.num_compared else {}

    def after_recovery(self) -> None:
        """Members may keep sums of the open step, so it isn't checked. All learn the newest rulings."""
        self._last_digest = None
        if not self.is_on:
            return
        world = self._member.world()
        counts = [count for (count,) in gather_rows(world, [self._num_rulings])]
        source = counts.index(max(counts))
        if counts[source] < 0:
            self.referee.begin_training(None)
        else:
            if min(counts) < 0:
                self.referee.note_newcomers()
            state = states.broadcast(world, self.referee.state() if world.rank == source else None, source)
            if self._num_rulings < 0:
                self.referee.join(state, is_late=True)
            else:
                self.referee.adopt(state[0])
        self._num_rulings = max(0, counts[source])

    def before_step(self) -> None:
        """Leaves the sums empty; raises as `Referee.enforce` does."""
        digest = self._last_digest
        self._last_digest = None
        if digest is None or not self.is_on:
            return
        ruling = self.referee.rule_on_weights(self._members, digest) or self._check()
        if ruling is not None:
            self._member.world().barrier()
            self._num_rulings += 1
            self.referee.enforce(self._members, ruling)

    def _check(self) -> Ruling | None:
        member = self._member
        referee = self.referee
        tasks = self._task_of_each_team()
        num_batches = member.config.micro_batches
        checks = referee.checks_of(member.config.training.seed, member.step + 1, num_batches, len(tasks))
        if not checks.batches or len(tasks) < 2:
            return None
        number = checks.batches[0]
        tasks = [replace(task, micro_batch=number) for task in tasks]
        first_digests = self._compute(tasks)
        if len(set(first_digests)) == 1:
            self.num_compared = len(tasks)
            return None
        log = OperationLog()
        rounds = [first_digests, self._compute(tasks), self._compute(tasks), self._compute(tasks, log)]
        evidence = None
        if (team := self._own_team(tasks)) is not None:
            earlier, *repeated, logged = (digests[team] for digests in rounds)
            evidence = Evidence(earlier=[earlier], repeated=repeated, log=log, logged=logged, team=str(team))
        is_shared = team is not None and len(tasks[team].legs) > 1
        finding = referee.hold_inquiry(self._members, number, evidence, needs_proof=is_shared)
        if finding is None:
            return None
        chance = chance_of_check(referee.share, num_batches, len(tasks))
        return referee.rule_on(self._members, finding, chance, steps_repeat=True)

    def _task_of_each_team(self) -> list[Task]:
        """Tasks that share no member; each step begins with another one, so that every member has its turn."""
        tasks = self._engine.plan.tasks
        first = self._member.step % len(tasks)
        chosen = list[Task]()
        taken = set[int]()
        for task in (*tasks[first:], *tasks[:first]):
            members = {leg.member for leg in task.legs}
            if taken.isdisjoint(members):
                chosen.append(task)
                taken |= members
        return chosen

    def _own_team(self, tasks: Sequence[Task]) -> int | None:
        index = self._member.index
        return next((team for team, task in enumerate(tasks) if any(leg.member == index for leg in task.legs)), None)

    def _compute(self, tasks: Sequence[Task], log: OperationLog | None = None) -> list[int]:
        """Each team computes its task; returns the digest of each team's gradients."""
        team = self._own_team(tasks)
        own_digest = 0 if team is None else self._compute_own_legs(tasks[team], log)
        rows = gather_json(self._member.world(), [team, own_digest])
        return [combine(digest for of, digest in rows if of == team) for team in range(len(tasks))]

    def _compute_own_legs(self, task: Task, log: OperationLog | None) -> int:
        engine = self._engine
        member = self._member
        stage = engine.stage
        gradients = stage.gradients
        executor = Executor(stage, member.world(), member.step + 1, member.part, engine.poll)
        try:
            with log.recording() if log else nullcontext():
                executor.run(engine.operations_for((task,)))
            by_unit = {}
            for key, accumulator in gradients.sums.items():
                for unit in key:
                    span = gradients.buckets.of_unit(unit)
                    by_unit[str(unit)] = accumulator.source[span.start : span.stop].long()
            return digest_of_all(by_unit, member.mesh.read)
        finally:
            stage.drop_passes()
            engine.open_step.begin(stage)
