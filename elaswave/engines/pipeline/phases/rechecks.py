"""Checks a pipeline for silent data corruption; `core.recheck` has the rules.

Before a randomly drawn step, several teams compute the same micro-batch, while the gradient sums are still empty: so it
needs no further memory. A team is one pipeline of workers; if there is only one, it computes the micro-batch twice.
Digests are linear, so those of a team's members add up to the same, however the team divides the layers.

Holders of snapshots repeat the optimizer's step, and so check its owner: a wrong step stays in the owner's state, so
the next comparison of the snapshots shows it. They only copy the results of `unsharded_steps`, so in drawn steps a
second member repeats each of these. The *referee* is the `CorruptionChecker`; a *ruling* is its response to a fault.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from elaswave.base.device_copies import finish_reads
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.core.member import Member
from elaswave.core.recheck.checker import CorruptionChecker, CorruptionResponse, RecomputedBatch
from elaswave.core.recheck.machine import describe_machine
from elaswave.core.recheck.messages import Finding, Subject
from elaswave.core.recheck.operations import OperationLog
from elaswave.core.recheck.schedule import chance_of_check, drawn_batch, is_drawn
from elaswave.core.recheck.verdict import Cause, Verdict, outvoted_owner
from elaswave.engines.pipeline.execution.executor import MarkPart
from elaswave.engines.pipeline.losses.loss import Loss
from elaswave.engines.pipeline.phases.open_step import OpenStep
from elaswave.engines.pipeline.planner.plan import Task
from elaswave.engines.pipeline.replanning.online_planner import OnlinePlanner
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.run.event_fields import RecheckFields
from elaswave.run.events import StepPart
from elaswave.state import states
from elaswave.state.numerics.audit import SumAudit
from elaswave.state.numerics.digests import combine, digest_of_all
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.stepper import Update

if TYPE_CHECKING:
    from elaswave.engines.pipeline.phases.unsharded_steps import UnshardedSteps

Compute = Callable[[Task, MarkPart, AbstractContextManager[object]], None]
"""Runs this worker's passes of a micro-batch for a check, each as a marked part, and all within a context."""

NEWCOMER = -1  # in place of the version of the rulings, in a worker that has not taken part yet
NOT_FINITE = -1  # in place of the digest of gradients that aren't finite, whose fixed-point sums have arbitrary bits


class AllMembers:
    """All members of the job, in the form in which the `CorruptionChecker` needs its workers."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def group(self) -> Group:
        return self._member.world()

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(self.group.members)

    def gather(self, activity: str, value: Any) -> list[Any]:
        """Gather a JSON value from every member. `activity` is unused: only a script's own loop compares it."""
        return gather_json(self.group, value)


class PipelineRechecks:
    """Detects silent data corruption, by computing micro-batches again and comparing sums and snapshots.

    Attributes:
        num_compared: the number of micro-batches that were compared before the present step.
        rulings_reports: each member's `rulings_report` in a recovery; `after_recovery` adopts the newest.
    """

    def __init__(
        self,
        member: Member,
        gradients: StageGradients,
        loss: Loss,
        planner: OnlinePlanner,
        state: ShardedState,
        open_step: OpenStep,
        referee: CorruptionChecker,
        compute: Compute,
        agree_on_script: Callable[[], None],
    ) -> None:
        self._member = member
        self._gradients = gradients
        self._loss = loss
        self._agree_on_script = agree_on_script
        self._planner = planner
        self._state = state
        self._open_step = open_step
        self._compute_task = compute
        self._members = AllMembers(member)
        self.referee = referee
        self.num_compared = 0
        self._version = NEWCOMER  # counts changes of the referee's decisions, to find who has the newest
        self.rulings_reports: Sequence[Any] = ()
        self._last_digest: int | None = None  # the last committed state's digest; None after a recovery
        self._audits_sums = False

    @cached_property
    def is_on(self) -> bool:
        """Whether this job checks for wrong results by computing again, which needs exact numerics.

        It stays true if the referee stops the checks later, so that new workers learn of that decision.
        """
        return self._member.is_exact and self.referee.checks_newcomers

    def note_commit(self, digest: int) -> None:
        """Remember the committed state's digest for the checks before the next step."""
        self.num_compared = 0
        self._last_digest = digest

    def event_fields(self) -> RecheckFields:
        return {"rechecked": self.num_compared} if self.num_compared else {}

    # -- a recovery --------------------------------------------------------------------------------------------

    def rulings_report(self) -> list[Any]:
        """Return what this worker knows of the referee's decisions on wrong results, as [version, decisions].

        A recovery sends this with its other reports, so it costs no further message.
        """
        return [self._version, self.referee.rulings_so_far()]

    def after_recovery(self, digest: int) -> None:
        """Give all workers the newest decisions on silent data corruption; `digest` is the restored state's.

        The next step's batches aren't checked, as members may still have gradient sums of it.
        """
        self._last_digest = None
        self._audits_sums = False
        if not self.is_on:
            return
        referee = self.referee
        versions, rulings = zip(*self.rulings_reports, strict=True)
        newest = max(versions)
        source = versions.index(newest)
        if newest == NEWCOMER:  # all workers are new: the training begins
            referee.begin_training(lambda: digest)
        else:
            referee.adopt_rulings(rulings[source])
        if min(versions) == NEWCOMER != newest:  # new workers join older ones
            world = self._member.world()
            state = states.broadcast(world, referee.state() if world.rank == source else None, source)
            if self._version == NEWCOMER:
                referee.join(state, is_late=True)
            referee.force_next_step()
        self._version = newest + 1

    # -- batches -----------------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Run the corruption checks that are due before a step, and decide whether to check its reduction, too.

        The gradient sums are left empty. Raises as `CorruptionChecker.enforce` does. `referee.share` is the fraction of
        the work that is checked.
        """
        digest = self._last_digest
        self._last_digest = None
        if digest is None or not self.is_on:  # there is no digest after a recovery, or in a step's second try
            return
        member = self._member
        self._enforce(self.referee.rule_on_weights(self._members, digest) or self._check_batch())
        has_reduction = any(len(bucket.members) > 1 for bucket in self._planner.present_plan.buckets)
        self._audits_sums = has_reduction and is_drawn(member.config.training.seed, member.step + 1, self.referee.share)

    def _enforce(self, ruling: CorruptionResponse | None) -> None:
        """Act on a wrong result as decided, if there is one. Collective; raises as `CorruptionChecker.enforce` does."""
        if ruling is not None:
            self._member.world().barrier()
            self._version += 1
            self.referee.enforce(self._members, ruling)

    def _check_batch(self) -> CorruptionResponse | None:
        """Detect faulty hardware by letting several pipelines compute one micro-batch, in randomly drawn steps.

        Returns the referee's ruling if their gradients differ, and otherwise None.
        """
        member = self._member
        referee = self.referee
        seed = member.config.training.seed
        step = member.step + 1
        # The referee may have stopped all checks; a job's only worker makes them only if the user has asked for them.
        if not referee.checks_newcomers or (member.size == 1 and not referee.is_asked_for):
            return None
        is_forced = step in referee.check_state.forced_steps
        if step in member.config.training.iterations_to_skip:  # it computes nothing, so a forced check moves on
            referee.check_state = referee.check_state.forcing(step + 1) if is_forced else referee.check_state
            return None
        num_batches = len(self._planner.present_plan.first_tasks(self._loss.micro_batches_per_step))
        if not (is_forced or is_drawn(seed, step, referee.share * num_batches)):  # a cheap first test
            return None
        tasks = self._task_of_each_team()
        num_rounds = 2 if len(tasks) == 1 else 1  # a single pipeline is compared with itself
        depth = max(len({segment.member for segment in task.segments}) for task in tasks)
        # One micro-batch takes as long as `depth` of them in a full pipeline, and `share` is to bound the time.
        chance = chance_of_check(referee.share / (depth * num_rounds), num_batches, len(tasks))
        if not (is_forced or is_drawn(seed, step, chance)):
            return None
        number = drawn_batch(seed, step, num_batches)
        tasks = [replace(task, micro_batch=number) for task in tasks]
        rounds = [self._compute(tasks) for _ in range(num_rounds)]
        if len({digest for digests in rounds for digest in digests}) == 1:
            self.num_compared = len(tasks)
            return None
        finding = self._diagnose_mismatch(tasks, rounds)
        return None if finding is None else referee.rule_on(self._members, finding, chance, steps_repeat=True)

    def confirms_not_finite(self, micro_batch: int) -> bool:
        """Recompute a micro-batch on every pipeline, and return whether it is not finite on all, as with bad data.

        Collective. It is true if checks are off. The gradient sums are lost. Raises as `CorruptionChecker.enforce`
        does.
        """
        referee = self.referee
        if not (self.is_on and referee.checks_newcomers):
            return True
        self._open_step.close()
        self._open_step.begin()
        number = micro_batch // self._planner.present_plan.degrees.round_size
        tasks = [replace(task, micro_batch=number) for task in self._task_of_each_team()]
        digests = self._compute(tasks)
        if len(set(digests)) > 1 and (finding := self._diagnose_mismatch(tasks, [digests])) is not None:
            self._enforce(referee.rule_on(self._members, finding, referee.share or 1, steps_repeat=True))
        return set(digests) == {NOT_FINITE}

    def _diagnose_mismatch(self, tasks: Sequence[Task], earlier_rounds: Sequence[Sequence[int]]) -> Finding | None:
        """Find out why pipelines got different gradients for one micro-batch, and return the referee's finding.

        The tasks are computed three more times, the last with a log of operations. `earlier_rounds` has each pipeline's
        digest from the rounds that showed the difference.
        """
        self._agree_on_script()  # workers' scripts may have made different changes
        self._state.shards.snapshots.await_steps()  # or their operations would get into the log
        log = OperationLog()
        rounds = [self._compute(tasks), self._compute(tasks), self._compute(tasks, log)]
        evidence = None
        if (team := self._own_team(tasks)) is not None:
            earlier = [digests[team] for digests in earlier_rounds]
            *repeated, logged = (digests[team] for digests in rounds)
            evidence = RecomputedBatch(earlier=earlier, repeated=repeated, log=log, logged=logged, team=str(team))
        degrees = self._planner.present_plan.degrees
        has_teammates = team is not None and len(tasks[team].segments) * degrees.group_size > 1
        batch = degrees.micro_batch_at(0, tasks[0].micro_batch)
        return self.referee.hold_inquiry(self._members, batch, evidence, may_have_other_causes=has_teammates)

    def _task_of_each_team(self) -> list[Task]:
        """Return paths through the stages that share no worker, so that each can compute the same micro-batch.

        Each step begins the choice with another task, so that every member has its turn.
        """
        tasks = self._planner.present_plan.tasks
        first = self._member.step % len(tasks)
        chosen = list[Task]()
        taken = set[int]()
        for task in (*tasks[first:], *tasks[:first]):
            members = {segment.member for segment in task.segments}
            if taken.isdisjoint(members):
                chosen.append(task)
                taken |= members
        return chosen

    def _own_team(self, tasks: Sequence[Task]) -> int | None:
        """Return the index of the task in which this worker computes some layers, or None."""
        index = self._member.index - self._planner.present_plan.rank_in_group(self._member.index)
        return next(
            (team for team, task in enumerate(tasks) if any(segment.member == index for segment in task.segments)), None
        )

    def _compute(self, tasks: Sequence[Task], log: OperationLog | None = None) -> list[int]:
        """Have each pipeline (team) compute its micro-batch, and return the checksum of each one's gradients."""
        team = self._own_team(tasks)
        own_digest = 0 if team is None else self._compute_own_segments(tasks[team], log)
        by_member = gather_json(self._member.world(), [team, own_digest])
        by_team = [[digest for its_team, digest in by_member if its_team == team] for team in range(len(tasks))]
        return [NOT_FINITE if NOT_FINITE in digests else combine(digests) for digests in by_team]

    def _compute_own_segments(self, task: Task, log: OperationLog | None) -> int:
        """Compute this worker's layers for a micro-batch, return their gradients' checksum, and clear the sums."""
        gradients = self._gradients
        try:
            self._compute_task(task, self._unrecorded_part, log.recording() if log else nullcontext())
            finish_reads(gradients.pending_reads(), self._member.communicator.read)
            if gradients.not_finite is not None:
                return NOT_FINITE
            by_unit = {}
            for key, accumulator in gradients.sums.items():
                for unit in key:
                    span = gradients.buckets.of_unit(unit)
                    by_unit[str(unit)] = accumulator.source[span.start : span.stop]
            return digest_of_all(by_unit, self._member.communicator.read)
        finally:
            self._open_step.begin()

    @contextmanager
    def _unrecorded_part(self, part: StepPart, **_: Any) -> Generator[None]:
        """Stand in for `Member.part` in a check: report progress, but without timing, tracing or injected faults."""
        self._member.liveness.note_point(self._member.step, part)
        yield

    # -- sums --------------------------------------------------------------------------------------------------

    @property
    def is_audited(self) -> bool:
        """Whether the open step's reduction gets an audit; the same on all members."""
        return self._audits_sums and self.referee.share > 0

    def new_audit(self) -> SumAudit | None:
        """Return an audit, which checks by digests that a reduction adds correctly; None if this step has none."""
        return SumAudit(self._member.size, self._member.communicator.read) if self.is_audited else None

    def rejects_sums(self, audit: SumAudit | None) -> bool:
        """Compare the workers' checksums of a gradient reduction, and return whether it was wrong and must be redone.

        Without an `audit` nothing is checked. Raises as `CorruptionChecker.enforce` does.
        """
        if audit is None:
            return False
        finding = self.referee.compare_sums(self._members, audit.digests())
        if finding is None:
            return False
        self._enforce(self.referee.rule_on(self._members, finding, self.referee.share, steps_repeat=True))
        return True

    # -- weights -----------------------------------------------------------------------------------------------

    def with_unsharded_steps(self, steps: UnshardedSteps, optimizer: ShardedOptimizer, update: Update) -> Update:
        """Run the `UnshardedSteps`, twice in randomly drawn steps, and return the update with their results.

        Collective. Raises as `UnshardedSteps.run` and `CorruptionChecker.enforce` do.
        """
        member = self._member
        referee = self.referee
        is_forced = update.version in referee.check_state.forced_steps
        is_due = is_forced or is_drawn(member.config.training.seed, update.version, referee.share)
        while is_due and self.is_on and referee.share and (member.size > 1 or referee.is_asked_for):  # until both agree
            outcome = steps.run_checked(optimizer, update, referee.check_state.strikes)
            if isinstance(outcome, Update):
                return outcome
            self._enforce(referee.rule_on(self._members, outcome, referee.share, steps_repeat=True))
        return steps.run(optimizer, update)

    def review_snapshots(self, rates: tuple[float, ...]) -> None:
        """Find out whether a shard's owner has stepped its optimizer wrongly, as snapshots differ from its digest.

        The holders of the snapshots have repeated that step. If they outvote the owner, the recovery takes their state
        for the right one. `rates` are the learning rates of that step. Raises as `CorruptionChecker.enforce` does.
        """
        member = self._member
        snapshot = member.config.snapshot
        if not (self.is_on and self.referee.share):  # no share of the work is checked
            return
        shards = self._state.shards
        step = member.step
        own_copies = [shard for shard, copy in shards.snapshots.copies.items() if step in copy.versions]
        own_digests = [(shard, shards.snapshot_digest(shard, step)) for shard in own_copies]
        conditions = repr([describe_machine(member.device), rates])
        digests_of_copies, all_conditions = zip(*gather_json(member.world(), [own_digests, conditions]), strict=True)
        announced = [*shards.digests[step]]
        outvoted = outvoted_owner(announced, [*map(dict, digests_of_copies)], all_conditions)
        if outvoted is None:
            return
        owner, right_digest = outvoted
        announced[owner] = right_digest
        verdict = Verdict(Cause.PROCESSOR, (shards.owners[owner],))
        finding = Finding(verdict=verdict, subject=Subject.WEIGHTS, step=step, parameter="its shard")
        # The chance that a wrong step is caught at once: below 1, as this one was committed before it was found.
        chance = 1 / (snapshot.scrub_steps + 1)
        ruling = self.referee.rule_on(self._members, finding, chance, steps_repeat=True)
        shards.record_digests(step, announced)
        self._enforce(ruling)
