"""One worker's part in the checks for silent data corruption: scheduling, the inquiry, and enforcing its verdict.

An engine computes the batches and compares their digests. A mismatch starts an *inquiry*, which repeats the batch on
all workers. They prepare a *ruling* together, and enforce it once they have agreed that none has failed meanwhile.

What is compared, and when:

- A batch's gradients: in random steps, in a run's third step, and in a new worker's first. In a pipeline that needs
  exact numerics, and hooks and the loss function see the extra micro-batch.
- A short burn-in of the CPU: before a worker joins, among hosts of one kind.
- The all-reduce, by digests of its parts: in the share `recheck` of the steps.
- The weights of an unsharded model: after every step.
- Those of a sharded model: in checked steps, by the holders of snapshots; of large parameter groups one parameter in
  16, each time another. A checked step also compares the optimizer's results, unless the step is repeated, or the
  optimizer is on CPUs and has hooks of the script's.
- Those of a pipeline: every `snapshot.scrub_steps`.
"""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Protocol

from elaswave.base import device
from elaswave.base.grouping import grouped
from elaswave.communicator.group import Group
from elaswave.communicator.reports import digest_sums, exchange
from elaswave.core.member import Member
from elaswave.core.recheck import schedule
from elaswave.core.recheck.entry import are_checks_on, bar_device
from elaswave.core.recheck.machine import describe_machine
from elaswave.core.recheck.messages import (
    Finding,
    Subject,
    WorkerProfile,
    describe,
    describe_second_fault,
    refuses_script,
)
from elaswave.core.recheck.operations import Difference, OperationLog
from elaswave.core.recheck.rollback import CorruptionRollback, StepDigests
from elaswave.core.recheck.search import Search, first_distance
from elaswave.core.recheck.verdict import (
    Cause,
    Divergence,
    RecomputeReport,
    Strikes,
    judge,
    judge_unproved,
    reference_of,
    speaker_of,
    with_teammates,
    wrong_shares,
)
from elaswave.errors import ConfigError, CorruptState, Differs, Faulty, PeerLost
from elaswave.run.event_fields import Wrong
from elaswave.run.events import Recorder, Severity
from elaswave.run.telling import tell
from elaswave.state import states
from elaswave.state.numerics.audit import SumDigests

FIRST_CHECK_AFTER = 3  # steps of a training; in the first two, each worker proves that its own results repeat
NEW_STEPS = 2  # in which a worker that differs is taken to have replayed wrongly; the first is always checked
FAULTS_APART = 1000  # steps; two faulty processors within fewer are less likely than a faulty library
LEAVING = (Cause.PROCESSOR, Cause.NEW_WORKER)


class Workers(Protocol):
    """The members that have the state, as far as the referee needs them."""

    @property
    def ids(self) -> tuple[str, ...]: ...

    @property
    def group(self) -> Group: ...

    def gather(self, activity: str, value: Any) -> list[Any]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptionCheckState:
    """The state of the checks, the same on all members.

    Attributes:
        forced_steps: the steps that are checked whatever the random schedule says.
        newcomers: by the id of a new worker, the step in which it is checked in any case.
        inquiry: the number of the batch of the current pass on which workers disagree.
        expelled_in: the step in which the last faulty worker was found; 0 if none was.
    """

    forced_steps: Sequence[int] = ()
    newcomers: Mapping[str, int] = field(default_factory=dict)
    inquiry: int | None = None
    strikes: Strikes = field(default_factory=dict)
    is_stopped: bool = False
    expelled_in: int = 0

    def newcomers_in(self, step: int) -> list[str]:
        """Return the ids of the new workers whose results are checked in this step."""
        return [worker_id for worker_id, checked_in in self.newcomers.items() if checked_in == step]

    def forces(self, step: int) -> bool:
        """Return whether some batch of this step must be computed twice, whatever the random schedule says."""
        return step in self.forced_steps or step in self.newcomers.values()

    def forcing(self, step: int) -> CorruptionCheckState:
        """Return a copy in which this step must be checked, whatever the random schedule says.

        Earlier forced steps are dropped.
        """
        return replace(self, forced_steps=[step, *(later for later in self.forced_steps if later > step)])


@dataclass(frozen=True, slots=True, kw_only=True)
class RecomputedBatch:
    """This worker's results for the batch of an inquiry; see `RecomputeReport`.

    `logged` is the digest of the gradients that were computed while `log` recorded.
    """

    earlier: Sequence[int]
    repeated: Sequence[int]
    log: OperationLog
    logged: int
    team: str = ""  # of workers that compute a batch together; each has the digests of all of them


@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptionResponse:
    """The consequences of a verdict, the same on all workers.

    Attributes:
        epoch: the number of the view in which the ruling was prepared.
        check_state: the state of the checks from then on.
        speaker: the id of the worker that tells the user.
        message: the text about the finding; with `ends_job`, it is an error.
        search: the search for corrupted steps, if there may be any; `first_wrong`: the first such step that it has
            found.
        checkpoint: the checkpoint to roll back to; empty if the search ends here.
    """

    epoch: int
    check_state: CorruptionCheckState
    speaker: str
    finding: Finding | None = None
    suspect: WorkerProfile | None = None
    message: str = ""
    ends_job: bool = False
    search: Search | None = None
    first_wrong: int | None = None
    checkpoint: str = ""


class CorruptionChecker:
    """Runs one worker's checks for silent data corruption.

    A `Verdict` names the cause of a mismatch and the suspects. A `Finding` adds which result was wrong, and a
    `CorruptionResponse` says what the job does about it.
    """

    def __init__(self, member: Member) -> None:
        """Set up a worker's checks for silent data corruption, and the rollback to a checkpoint that may follow one."""
        self._member = member
        self.going_back = CorruptionRollback(member)
        # The state of the checks, the same on all members.
        self.check_state = CorruptionCheckState(expelled_in=self.going_back.expelled_in)
        self._joined_after = 0  # the last step that was committed without this worker
        self._is_late = False  # the others have trained before this worker joined

    # -- what is checked ---------------------------------------------------------------------------------------

    @property
    def is_asked_for(self) -> bool:
        """Whether the user has set `elasticity.recheck` explicitly."""
        return "recheck" in self._member.config.elasticity.model_fields_set

    @property
    def share(self) -> float:
        """The fraction of batches that are computed twice to detect silent data corruption; 0 if the checks are off."""
        member = self._member
        is_on = are_checks_on(member, is_on_cpu=member.device == device.CPU)
        return member.config.elasticity.recheck if is_on and not self.check_state.is_stopped else 0.0

    @property
    def checks_newcomers(self) -> bool:
        """Whether the results of new workers are checked against those of older ones.

        That holds even where no batches are rechecked by default, as a new worker on a GPU may have other kernels.
        """
        member = self._member
        is_wanted = member.config.elasticity.recheck > 0 and (self.is_asked_for or member.is_exact)
        return is_wanted and not self.check_state.is_stopped

    def checks_of(self, seed: int, step: int, num_batches: int, num_workers: int) -> schedule.Checks:
        """Return which batches are computed a second time in a step, to detect silent data corruption.

        A single worker checks itself only on request, as its script may carry state from batch to batch.
        """
        share = self.share
        is_forced = self.check_state.forces(step) and self.checks_newcomers
        is_alone = min(num_batches, num_workers) == 1
        if not (share or is_forced) or not num_batches or (is_alone and not self.is_asked_for):
            return schedule.NO_CHECKS
        return schedule.checks_of(seed, step, num_batches, num_workers, share, is_forced=is_forced)

    def begin_training(self, digest_state: Callable[[], int] | None) -> None:
        """Set up the checks for silent data corruption on a worker that has the training state from the start.

        `digest_state` returns the digest of that state; it is None if fewer workers couldn't recreate the state.
        """
        is_repeatable = self.share > 0 and self._member.step == 0 and self._member.checkpoints.origin is None
        self.going_back.note_start(digest_state() if digest_state and is_repeatable else None)
        forced_steps = [self._member.step + FIRST_CHECK_AFTER] if self.share else []
        self.check_state = replace(self.check_state, forced_steps=forced_steps, newcomers={})
        self._note_own_start(is_late=False)

    def force_next_step(self) -> None:
        """Make the workers recheck batches in the next step, whatever the random schedule says."""
        self.check_state = self.check_state.forcing(self._member.step + 1)

    def note_newcomers(self, worker_ids: Iterable[str], step: int) -> None:
        """Schedule that the gradients of these new workers are checked against those of older ones in `step`."""
        waiting = {worker_id: due for worker_id, due in self.check_state.newcomers.items() if due > self._member.step}
        self.check_state = replace(self.check_state, newcomers=waiting | dict.fromkeys(worker_ids, step))

    def rulings_so_far(self) -> list[Any]:
        """Return the state of the checks and of a rollback, for other workers to pass to `adopt_rulings`.

        A failure may have interrupted those workers before they could enforce the last ruling.
        """
        search = self.going_back.search
        return [asdict(self.check_state), search and asdict(search)]

    def adopt_rulings(self, rulings: Sequence[Any]) -> None:
        """Take over the state of the corruption checks and of a rollback from another worker's `rulings_so_far`."""
        check_state, search = rulings
        self.check_state = CorruptionCheckState(**check_state)
        self.going_back.search = search and Search(**search)

    def state(self) -> list[Any]:
        """Return the state of the checks, for a new worker to pass to `join`."""
        return [self.rulings_so_far(), self.going_back.digests.as_json()]

    def join(self, state: Sequence[Any], *, is_late: bool) -> None:
        """Adopt the `state` of the corruption checks from another worker, once this worker has got the training state.

        `is_late` says that the others have trained without this worker.
        """
        rulings, digests = state
        self.adopt_rulings(rulings)
        self.going_back.digests = StepDigests(*digests)
        self._note_own_start(is_late=is_late)

    def _note_own_start(self, *, is_late: bool) -> None:
        """Record since which step this worker computes, which bounds the steps that it may have corrupted.

        `is_late` says that the others have trained without it. If checks are on, older checkpoints are kept from here
        on, to roll back to.
        """
        self._is_late = is_late
        self._member.checkpoints.keep_older(is_on=self.share > 0 and self._member.client.fileno() is not None)
        search = self.going_back.search
        self._joined_after = (
            search.joined if search and not is_late else self._member.step
        )  # a worker that a rollback has restarted uses a device that has computed the earlier steps, too

    def compare_sums(self, workers: Workers, own_digests: SumDigests) -> Finding | None:
        """Check by digests that the gradients were summed correctly; return who is suspect, or None. Collective."""
        totals, summaries = exchange(workers.group, own_digests.total, "sums", parts=digest_sums(own_digests.parts))
        suspects = [workers.ids[index] for index in wrong_shares([summaries["parts"]], totals)]
        if not suspects:
            return None
        verdict = judge_unproved(suspects, self.check_state.strikes, len(workers.ids))
        return Finding(verdict=verdict, subject=Subject.SUMS, step=self._member.step + 1)

    # -- an inquiry --------------------------------------------------------------------------------------------

    def hold_inquiry(
        self, workers: Workers, batch: int, evidence: RecomputedBatch | None, *, may_have_other_causes: bool
    ) -> Finding | None:
        """Find out why workers got different gradients for a batch; None if they don't any more. Collective.

        Args:
            evidence: this worker's results from repeating the batch; None if it has no batches.
            may_have_other_causes: a wrong result here needn't be the processor's fault, as on the main worker.
        """
        own_row = None
        if evidence is not None:
            testimony = self._own_testimony(evidence, may_have_other_causes=may_have_other_causes)
            own_row = [evidence.team, asdict(testimony)]
        # A team is the workers that compute one batch together; a testimony is one worker's digests of the batch.
        teams = grouped(
            (team or facts["worker_id"], RecomputeReport(**facts))
            for team, facts in filter(None, workers.gather("testifies", own_row))
        )
        if not teams:
            return None
        reference = reference_of([max(team, key=lambda testimony: testimony.seniority) for team in teams.values()])
        # The team with the most common result is the reference for the others' recorded operations.
        witnesses = next(team for team in teams.values() if reference in team)
        differences = self._compare_operations(workers, evidence, [witness.worker_id for witness in witnesses])
        compared_teams = [
            [replace(testimony, divergence=differences[testimony.worker_id].divergence) for testimony in team]
            for team in teams.values()
        ]
        verdict = judge([*map(speaker_of, compared_teams)], self.check_state.strikes)
        if verdict is None:
            return None
        candidates = [*(differences[suspect] for suspect in verdict.suspects), *differences.values()]
        first = next((difference for difference in candidates if difference.operation), candidates[0])
        return Finding(
            verdict=with_teammates(verdict, compared_teams),
            subject=Subject.GRADIENTS,
            step=self._member.step + 1,
            batch=batch,
            operation=first.operation,
            place=first.place,
        )

    def _compare_operations(
        self, workers: Workers, evidence: RecomputedBatch | None, witnesses: Sequence[str]
    ) -> dict[str, Difference]:
        """Return, by worker id, how each worker's recorded operations differ from the reference. Collective.

        `witnesses` are the ids of the workers whose logs are that reference.
        """
        results = dict[str, str]()
        reference_digest = 0
        for source in map(workers.ids.index, witnesses):
            own_log = [evidence.log.results(), evidence.logged] if evidence and workers.group.rank == source else None
            witness_results, reference_digest = states.broadcast(workers.group, own_log, source)
            results |= witness_results
        own_difference = Difference(Divergence.NONE)
        if evidence is not None:
            own_difference = evidence.log.compare(results, has_same_gradients=evidence.logged == reference_digest)
        rows = workers.gather("compares its operations", own_difference)
        return {
            worker_id: Difference(Divergence(row[0]), *row[1:])
            for worker_id, row in zip(workers.ids, rows, strict=True)
        }

    def _own_testimony(self, evidence: RecomputedBatch, *, may_have_other_causes: bool) -> RecomputeReport:
        """Return what this worker tells the others about a disputed batch: its digests, its machine, and its age."""
        member = self._member
        return RecomputeReport(
            worker_id=member.client.worker_id,
            may_have_other_causes=may_have_other_causes,
            seniority=self._joined_after + 1 if self._is_late else 0,
            is_new=self._is_late and member.step < self._joined_after + NEW_STEPS,
            machine=describe_machine(member.device),
            earlier=evidence.earlier,
            repeated=evidence.repeated,
        )

    # -- rulings: all workers prepare one together, which changes nothing yet ------------------------------------

    def set_inquiry(self, workers: Workers, batch: int | None) -> CorruptionResponse:
        """Return a ruling that makes all workers repeat the disputed `batch`; with None, it ends such an inquiry."""
        return CorruptionResponse(
            epoch=self._member.entered_epoch,
            check_state=replace(self.check_state, inquiry=batch),
            speaker=workers.ids[0],
        )

    def force_checks(self, workers: Workers, step: int) -> CorruptionResponse:
        """Return the decision to recompute `step` with checks: each worker also computes a batch of another one."""
        return replace(self.set_inquiry(workers, None), check_state=self.check_state.forcing(step))

    def rule_on(
        self, workers: Workers, finding: Finding, chance_of_check: float, *, steps_repeat: bool
    ) -> CorruptionResponse:
        """Decide what follows from a wrong result, with a rollback if earlier steps may be corrupted. Collective.

        Nothing changes until `enforce`. The lower the `chance_of_check` of a step, the further the rollback goes.

        `steps_repeat` says that repeated steps would be bitwise identical, as far as this worker knows.
        """
        ruling = self._describe(workers, finding)
        assert ruling.suspect is not None
        cause = finding.verdict.cause
        last = self._member.step
        # Wrong weights are found in the step that made them if every step is checked, so earlier steps are right.
        is_found_at_once = finding.subject is Subject.WEIGHTS and chance_of_check >= 1
        has_spoiled_steps = not is_found_at_once and ruling.suspect.joined < last
        if ruling.ends_job or cause not in LEAVING or not has_spoiled_steps:
            return ruling
        search = Search(joined=ruling.suspect.joined, last=last, origin=last)
        if cause is Cause.NEW_WORKER or not all(workers.gather("may go back", steps_repeat)):
            return replace(ruling, search=search)
        # A strike is an earlier step in which the suspect had a mismatch that didn't repeat.
        first_strike = min(self.check_state.strikes.get(finding.verdict.suspects[0], ()), default=finding.step)
        distance = first_distance(chance_of_check, finding.step - first_strike)
        checkpoint = self._agree_on_checkpoint(workers, ruling.speaker, search, distance)
        return replace(ruling, search=search, checkpoint=checkpoint)

    def _describe(self, workers: Workers, finding: Finding) -> CorruptionResponse:
        """Return what follows from a wrong result, with the user's message, but without a rollback. Collective.

        `finding` says which workers have computed a wrong result, and why. A second faulty processor soon after the
        first ends the job, as software is then the likelier cause.
        """
        verdict = finding.verdict
        rows = workers.gather("has found a wrong result", asdict(self._own_profile()))
        others = {worker_id: WorkerProfile(**row) for worker_id, row in zip(workers.ids, rows, strict=True)}
        suspects = [others.pop(worker_id) for worker_id in verdict.suspects]
        expelled_in = self.check_state.expelled_in
        is_second = verdict.cause is Cause.PROCESSOR and expelled_in > 0 and finding.step < expelled_in + FAULTS_APART
        if is_second:
            message = describe_second_fault(finding, suspects[0], expelled_in)
        else:
            message = describe(finding, suspects, [*others.values()])
        return CorruptionResponse(
            epoch=self._member.entered_epoch,
            check_state=_check_state_after(self.check_state, finding),
            speaker=next(iter(others), workers.ids[0]),
            finding=finding,
            suspect=suspects[0],
            message=message,
            ends_job=is_second or verdict.cause is Cause.UNDECIDED or refuses_script(verdict.cause),
        )

    def rule_on_weights(self, workers: Workers, digest: int) -> CorruptionResponse | None:
        """Record the digest of the weights after the last step; in a rollback, compare it with the earlier one.

        A rollback repeats the steps that a faulty worker may have corrupted; `search` is its state.

        Returns a ruling once a repeated step differs, or all are repeated: to end the search, or go back further.
        """
        step = self._member.step
        search = self.going_back.search
        if search is None:
            self.going_back.record(step, digest)
            return None
        if search.has_other_start:
            return replace(self.set_inquiry(workers, None), search=search)
        first_wrong = step if self.going_back.differs(step, digest) else None
        if step <= search.origin or (first_wrong is None and step < search.last):
            return None
        ruling = self.set_inquiry(workers, None)
        is_over = search.proves_origin(first_wrong)
        checkpoint = "" if is_over else self._agree_on_checkpoint(workers, ruling.speaker, search)
        return replace(ruling, search=search, first_wrong=first_wrong, checkpoint=checkpoint)

    def _agree_on_checkpoint(self, workers: Workers, speaker: str, search: Search, distance: int = 0) -> str:
        """Let the worker `speaker` choose the checkpoint to roll back to, and return its choice on all. Collective.

        See `CorruptionRollback.older_checkpoint`.
        """
        speaks = speaker == self._member.client.worker_id
        own_choice = self.going_back.older_checkpoint(search, distance) if speaks else ""
        return workers.gather("looks for an older checkpoint", own_choice)[workers.ids.index(speaker)]

    def _own_profile(self) -> WorkerProfile:
        """Describe this worker for messages about corrupted results: rank, host, device, and when it has joined."""
        member = self._member
        return WorkerProfile(
            rank=member.rank,
            host=socket.gethostname(),
            device=", ".join(filter(None, (str(member.device), device.serial(member.device)))),
            machine=describe_machine(member.device),
            joined=self._joined_after,
        )

    # -- and enforce it ----------------------------------------------------------------------------------------

    def enforce(self, workers: Workers, ruling: CorruptionResponse) -> None:
        """Carry out the workers' joint decision on a wrong result: tell the user, expel suspects, or roll back.

        If this returns, the training continues here, and the current pass is recomputed. Raises Differs or Faulty in
        workers that leave, and CorruptState if the job can't continue. For a rollback, the process exits.
        """
        member = self._member
        speaks = ruling.speaker == member.client.worker_id
        finding = ruling.finding
        leaving = finding.verdict.suspects if finding and finding.verdict.cause in LEAVING else ()
        self.check_state = ruling.check_state
        if speaks:
            self._record(ruling)
        if finding is not None and refuses_script(finding.verdict.cause):
            raise ConfigError("elasticity.recheck", member.config.elasticity.recheck, ruling.message)
        if ruling.ends_job:
            raise CorruptState(f"{ruling.message}. {member.checkpoints.advice()}")
        if ruling.search is not None and ruling.checkpoint:
            num_staying = len(workers.ids) - len(leaving)
            self.going_back.ask(
                ruling.search, ruling.checkpoint, num_staying, ruling.check_state.expelled_in, speaks=speaks
            )
        elif ruling.search is not None:
            self.going_back.conclude(ruling.search, ruling.first_wrong, speaks=speaks)
        if leaving or ruling.checkpoint:
            self._wait_for_all(workers, ruling)
        if finding is not None and member.client.worker_id in leaving:
            if finding.verdict.cause is Cause.PROCESSOR:
                bar_device(member)
                raise Faulty(f"the worker's processor has computed wrong {finding.subject} in step {finding.step}")
            raise Differs(f"has other {finding.subject} than the others in step {finding.step}")
        if finding is not None and finding.subject is Subject.WEIGHTS and speaks and workers.ids[0] in leaving:
            member.checkpoints.remove_after(finding.step - 1)  # the first worker has written its corrupted weights
        if ruling.checkpoint:
            self.going_back.leave(removes_newer=speaks)

    def _wait_for_all(self, workers: Workers, ruling: CorruptionResponse) -> None:
        """Wait until all workers have acted on a corrupted result (`ruling`) and finished their checkpoint writes.

        No worker may exit before that.
        """
        member = self._member
        member.engine.wait_saved()
        if member.entered_epoch == ruling.epoch:  # otherwise a failure has ended the wait of the others
            with suppress(PeerLost):  # the next wait raises it again
                workers.group.barrier()

    def _record(self, ruling: CorruptionResponse) -> None:
        """Write an event about the corrupted result in `ruling`, if there is one; tell the user unless the job ends."""
        finding = ruling.finding
        if finding is None or ruling.suspect is None:
            return
        cause = finding.verdict.cause
        record = Recorder.emit if ruling.ends_job else tell
        record(
            self._member.recorder,
            Wrong,
            message=ruling.message,
            severity=Severity.ERROR if ruling.ends_job else Severity.WARNING,
            cause=str(Cause.UNDECIDED if ruling.ends_job and cause is Cause.PROCESSOR else cause),
            what=str(finding.subject),
            step=finding.step,
            batch=finding.batch,
            parameter=finding.parameter or None,
            operation=finding.operation or None,
            target_rank=ruling.suspect.rank,
            target_worker_id=finding.verdict.suspects[0],
            host=ruling.suspect.host,
            device=ruling.suspect.device,
        )


def _check_state_after(check_state: CorruptionCheckState, finding: Finding) -> CorruptionCheckState:
    """Return the state of the checks for silent data corruption, updated for a detected mismatch.

    A transient mismatch counts as a strike against its suspect. Suspects that leave lose their strikes, and any other
    cause stops the checks.
    """
    suspect = finding.verdict.suspects[0]
    strikes = {
        worker_id: steps
        for worker_id, steps in check_state.strikes.items()
        if worker_id not in finding.verdict.suspects
    }
    check_state = replace(check_state, inquiry=None)
    match finding.verdict.cause:
        case Cause.ONCE:
            return replace(
                check_state, strikes=strikes | {suspect: [*check_state.strikes.get(suspect, ()), finding.step]}
            )
        case Cause.PROCESSOR:
            return replace(check_state, strikes=strikes, expelled_in=finding.step)
        case Cause.NEW_WORKER:
            return replace(check_state, strikes=strikes)
        case _:
            return replace(check_state, is_stopped=True)
