"""The checks for wrong results in a loop of the script's own; `core.recheck` has the rules.

A worker computes the batch of another one before its own, and the script sees no trace of that. The digests travel
with the reports of the pass, so nothing of a step counts before they have been compared.

A checked step needs no extra memory. The script sees the extra batch only in `enumerate(step)` and in what it prints or
writes. `step.once` gives that batch the same answers if all hosts share the run folder.

In a checked step each worker computes one more batch. A new worker costs only one: another worker repeats its batch, in
the next step if that worker fails. With FSDP2 in a script's own loop on CPUs, the others send their shards meanwhile.
On GPUs, under frameworks, with tensor parallelism or for several new workers, all workers of a sharded model compute.
On GPUs, the new worker joins at a step that nobody has computed yet, so there is no earlier result to compare with, and
the other GPUs would wait just as long if only one computed.

A standby that repeats the interrupted step of a script's own sharded loop costs no batch, if every worker had finished
a batch of that step. Workers keep a digest of the exact gradient sums of their first batches, and the repeated step
must give the same. Otherwise all compute one more batch, before the optimizer runs. The digest reads a worker's shard
of the sums once in every step. It needs exact numerics, and all trained parameters to be sharded.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

from elaswave.base.device_copies import PendingRead
from elaswave.core.recheck.checker import CorruptionChecker, CorruptionResponse, RecomputedBatch
from elaswave.core.recheck.messages import Finding, Subject
from elaswave.core.recheck.operations import OperationLog
from elaswave.core.recheck.schedule import NO_CHECKS, Checks, chance_of_check, checks_of_newcomers, is_drawn
from elaswave.core.recheck.verdict import Cause, Verdict, count_compared, disputed_batch, unchecked
from elaswave.script.loop.checks.comparison import StateComparison
from elaswave.script.loop.core import LoopCore
from elaswave.script.variables.objects import is_of_script
from elaswave.state.numerics.audit import SumDigests
from elaswave.state.numerics.digests import Digests, combine

UNREPEATED = -1  # in place of two different digests of one worker, of which at least one is wrong


class Recheck(NamedTuple):
    """A computation that doesn't count: the number of its batch, and where to record its operations."""

    number: int
    log: OperationLog | None = None


class _CheckBySums(Enum):
    """The state of a new worker's check by the sums of an interrupted pass; see `Rechecks.rely_on_sums`."""

    UNUSED = auto()
    UNCONFIRMED = auto()
    CONFIRMED = auto()


class Rechecks:
    """Decides which batches of others this worker computes again, and compares all workers' results.

    Attributes:
        pending: the rechecks that this worker has still to compute before its own batches.
        num_compared: the number of batches of the present step whose results were compared.
        allows_single_checker: returns whether one worker can compute a batch of a sharded model while the others only
            send their shards.
        checker: the index of that worker, if the present pass has such a check.
        is_hurried: the present step is offered again after a failure, as all workers know.
    """

    def __init__(self, loop: LoopCore, comparison: StateComparison) -> None:
        """Set up the detection of silent data corruption: workers recompute each other's batches and compare hashes."""
        self._loop = loop
        self._comparison = comparison
        self.referee = CorruptionChecker(loop.member)
        self.pending: list[Recheck] = []
        self.num_compared = 0
        self.allows_single_checker: Callable[[], bool] = lambda: False
        self.checker: int | None = None
        self.is_hurried = False
        self._checks = NO_CHECKS
        self._by_sums = _CheckBySums.UNUSED
        self._step = 0  # the step of the latest pass
        self._num_batches = 1
        self._results: dict[int, list[Digests]] = {}  # by batch
        self._log = OperationLog()
        self._disputed_results: Sequence[int] = ()  # this worker's digests of the batch that workers disagree on
        self._disputing_ids: tuple[str, ...] = ()  # the workers then: digests of sharded gradients depend on them

    # -- what is checked ---------------------------------------------------------------------------------------

    @property
    def _can_swap_batches(self) -> bool:
        """Whether a worker can compute another one's batch, and get the same gradients.

        It can't if it has only its own part of the data, or if experts mix the gradients of their group's batches.
        """
        stream = self._loop.data.batches.stream
        return (stream is None or stream.is_read_by_all) and self._loop.assignment.batches_at_once == 1

    @property
    def _num_teams(self) -> int:
        """The number of teams. A team computes a batch: it is one worker, or a model-parallel group."""
        return len(self._loop.workers.ids) // self._loop.assignment.partners

    @property
    def reviews_determinism(self) -> bool:
        """Whether all workers recompute a batch that has given two different gradients on one worker, and vote.

        That needs a majority, which could tell a faulty processor from a script whose batches don't repeat.
        """
        loop = self._loop
        has_majority = loop.engine.computes_alone and len(loop.workers.ids) > 2
        return has_majority and loop.member.step > 0 and self.referee.share > 0 and self._can_swap_batches

    def _checks_of(self, step: int, num_batches: int) -> Checks:
        """Return which batches of a step a second worker recomputes, to detect silent data corruption.

        They are those that `referee` has sampled at random, as far as this loop can repeat batches.
        """
        checks = self.referee.checks_of(self._loop.cursor.seed, step, num_batches, self._num_teams)
        ranks = self._loop.ranks
        if checks is NO_CHECKS:
            return checks
        if not (self._can_swap_batches and ranks.may_repeat_batches):
            return replace(checks, batches=())
        if (of_newcomers := self._checks_of_newcomers(step, num_batches)) is not None:
            return of_newcomers
        # Only the first batch of a rank has gradients of its own, and depends on no hook between batches.
        if not (size := ranks.whole or min(self._loop.status.kind.ranks_in_round, self._num_teams)):
            return checks
        return replace(checks, batches=tuple(number and number % size for number in checks.batches))

    def _checks_of_newcomers(self, step: int, num_batches: int) -> Checks | None:
        """Return a reduced plan of recomputed batches for a step that is verified only because workers have joined.

        Only the new workers' batches are then recomputed, to detect faulty hardware. Returns None if the step needs the
        full check, in which all workers recompute a batch.
        """
        loop = self._loop
        check_state = self.referee.check_state
        chance = chance_of_check(self.referee.share, num_batches, self._num_teams)
        has_whole_ranks = loop.ranks.are_real and loop.ranks.whole
        if step in check_state.forced_steps or is_drawn(loop.cursor.seed, step, chance) or has_whole_ranks:
            return None
        if not (loop.engine.computes_alone or self.allows_single_checker()):
            return None
        ids = loop.workers.ids
        first = ids.index(loop.workers.own_id) - loop.assignment.turn
        newcomers = check_state.newcomers_in(step)
        new_worker_indices = {
            (index - first) % len(ids) for index, worker_id in enumerate(ids) if worker_id in newcomers
        }
        num_owners = min(len(ids), num_batches, loop.ranks.whole or loop.status.kind.ranks_in_round or num_batches)
        if new_worker_indices >= {*range(num_owners)} or (
            len(new_worker_indices) > 1 and not loop.engine.computes_alone
        ):
            return None
        return checks_of_newcomers(new_worker_indices, num_owners, len(ids))

    def _chance_of_check(self) -> float:
        """Return the probability that a step of the present size is picked for a random recheck."""
        return chance_of_check(self.referee.share, self._num_batches, self._num_teams)

    def batches_in(self, step: int, num_batches: int) -> Sequence[int]:
        """Return the batches of others that this worker will compute in a step, so that they are loaded in advance."""
        turn = self._loop.assignment.turn
        return [number for number in self._checks_of(step, num_batches).batches[turn : turn + 1] if number is not None]

    def begin_training(self) -> None:
        """Start the detection of silent data corruption, with a hash of the initial weights and seed if unsharded.

        A sharded state would lack shards if fewer workers started the script.
        """
        loop = self._loop

        def digest_state() -> int:
            return combine([loop.engine.digest_weights().total, loop.cursor.seed])

        self.referee.begin_training(digest_state if loop.engine.computes_alone else None)

    def begin_pass(self, step: int, num_batches: int, *, is_first: bool) -> None:
        """Plan which batches are recomputed to detect data corruption, at the start of a pass over a step's batches.

        An unfinished search for a faulty worker (an inquiry) of an abandoned step is dropped. `is_first`: it is the
        step's first pass.
        """
        if is_first:
            self.num_compared = 0
        if self.referee.check_state.inquiry is not None:  # of a step that was abandoned
            self.referee.check_state = replace(self.referee.check_state, inquiry=None)
            self.is_hurried = False
        self.begin_anew(step, num_batches)
        if self.is_hurried:
            self.skip_drawn_checks(step)

    def begin_anew(self, step: int, num_batches: int) -> None:
        """Discard the gradient hashes so far, and plan which batches this worker recomputes to detect corruption.

        After a mismatch, all workers recompute the disputed batch to find the faulty one; that is an inquiry.
        """
        self._results = {}
        self._step = step
        self._num_batches = num_batches
        self._checks = self._checks_of(step, num_batches)
        self.checker = None
        self._by_sums = _CheckBySums.UNUSED
        if (disputed := self.referee.check_state.inquiry) is not None:
            self._checks = NO_CHECKS
            self._log = OperationLog(self.place_in_script)
            # Twice to see whether this worker repeats its own bits, and once more with its operations logged.
            self.pending = [Recheck(disputed), Recheck(disputed), Recheck(disputed, self._log)]
        elif None in self._checks.batches and not self._loop.engine.computes_alone:
            checks = {turn: number for turn, number in enumerate(self._checks.batches) if number is not None}
            self.checker = next(iter(checks), None)
            self.pending = [*map(Recheck, checks.values())]
        else:
            self.pending = [*map(Recheck, self.batches_in(step, num_batches))] if self._checks.batches else []

    def rely_on_sums(self) -> None:
        """Cancel the recomputation that would verify a new worker, as gradient sums from before a failure can do so.

        The step's gradients then count only after `confirm_sums`. All workers call both.
        """
        self._checks = replace(self._checks, batches=())
        self.pending = []
        self.checker = None
        self._by_sums = _CheckBySums.UNCONFIRMED

    def confirm_sums(self) -> None:
        """Record that the gradient sums have confirmed a new worker's results; see `rely_on_sums`."""
        self._by_sums = _CheckBySums.CONFIRMED

    def place_in_script(self) -> str:
        """Return `file:line` of the innermost frame that runs the user's code; empty if none does."""
        for frame in self._loop.script.frames():
            if is_of_script(frame.f_globals.get("__name__", "")):
                return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
        return ""

    def note_noise(self) -> None:
        """Stop the checks for silent data corruption, as kernels are nondeterministic and results would never match.

        If the user has asked for these checks, they go on and report the mismatch.
        """
        if not self.referee.is_asked_for:
            self.referee.check_state = replace(self.referee.check_state, is_stopped=True)

    def skip_drawn_checks(self, step: int) -> None:
        """Cancel this step's recomputations for corruption detection if they were only sampled at random.

        All workers compute the step again after a failure, and a check would delay it further.
        """
        check_state = self.referee.check_state
        if self._chance_of_check() < 1 and check_state.inquiry is None and not check_state.forces(step):
            self._checks = NO_CHECKS
            self.pending = []

    @property
    def is_checked(self) -> bool:
        """Whether any batch of the present pass is computed again, for a check or to settle a disagreement."""
        return bool(self._checks.batches) or self.referee.check_state.inquiry is not None

    @property
    def wants_audit(self) -> bool:
        """Whether the sums of the present pass are checked, as far as this worker knows."""
        return self._checks.audits_sums and self._loop.member.is_exact and len(self._loop.workers.ids) > 1

    def is_compared(self, number: int) -> bool:
        """Return whether another worker computes this batch, too."""
        return number in self._checks.batches

    # -- this worker's results ---------------------------------------------------------------------------------

    def add_result(self, number: int, digests: Digests) -> None:
        self._results.setdefault(number, []).append(digests)

    def pending_reads(self) -> list[PendingRead]:
        return [read for results in self._results.values() for digests in results for read in digests.pending_reads()]

    def report(self) -> dict[str, Any]:
        """Return this worker's gradient hashes by batch, and whether it verifies the all-reduce; mostly empty."""
        if self._checks is NO_CHECKS and not self._results:
            return {}
        totals = {str(number): [digests.total for digests in results] for number, results in self._results.items()}
        return {"results": totals, "audits_sums": self.wants_audit}

    # -- the results of all workers: each method returns a ruling if the pass can't go on as it is ---------------

    def review_weights(self, states: Sequence[Mapping[str, Any]]) -> CorruptionResponse | None:
        """Compare the hashes of all workers' weights, and return the action to take if they show data corruption.

        Returns None otherwise. `states` are the reports of `StateComparison`.
        """
        loop = self._loop
        digests = {state["weights"] for state in states} - {""}
        if len(digests) == 1:
            return self.referee.rule_on_weights(loop.workers, int(digests.pop(), 16))
        if not digests or not self.referee.share or (wrong := self._comparison.find_wrong_update(states)) is None:
            return None
        worker_id, parameter = wrong
        verdict = Verdict(Cause.PROCESSOR, (worker_id,))
        finding = Finding(verdict=verdict, subject=Subject.WEIGHTS, step=loop.member.step, parameter=parameter)
        return self._rule_on(finding, chance=1.0)  # this comparison is no random sample

    def doubts_processor(self, failed_checks: Sequence[int | None]) -> bool:
        """Return whether a failed determinism check points to a faulty processor, rather than to the script.

        All workers then compute that batch in an inquiry, and the script isn't refused.

        `failed_checks` has, for each worker, the number of a batch that has failed the determinism check, or None.
        Only one worker may have one: state that a script carries, or a kernel, would hit several.
        """
        return sum(number is not None for number in failed_checks) == 1 and self.reviews_determinism

    def review_determinism(self, failed_checks: Sequence[int | None]) -> CorruptionResponse | None:
        """Make all workers recompute a batch that has given two different gradients on just one of them.

        Returns that decision, or None unless `doubts_processor` holds, which also explains `failed_checks`.
        """
        if not self.doubts_processor(failed_checks):
            return None
        workers = self._loop.workers
        self._disputed_results = () if failed_checks[workers.group.rank] is None else (UNREPEATED,)
        self._disputing_ids = workers.ids
        # Exactly one entry is not None, and `max` picks it.
        return self.referee.set_inquiry(workers, max(number or 0 for number in failed_checks))

    def review_batches(self, reports: Sequence[Mapping[str, Any]], *, had_results: bool) -> CorruptionResponse | None:
        """Compare the gradient hashes of batches that two workers have computed, to detect silent data corruption.

        Returns the action to take (a ruling), or None if all is well. A mismatch starts an inquiry: all workers
        recompute that batch, and the next call votes on who is faulty.

        `had_results`: the recomputed batches got the true results of their collectives. Guessed results do as well,
        unless the gradients depend on them.
        """
        loop = self._loop
        referee = self.referee
        if self._by_sums is _CheckBySums.UNCONFIRMED:
            return referee.force_checks(loop.workers, self._step)
        if referee.check_state.inquiry is None and (referee.check_state.is_stopped or not any(reports)):
            return None
        partners = loop.assignment.partners
        results = _results_of_teams(reports, partners)
        own_team = loop.workers.group.rank // partners
        if (number := referee.check_state.inquiry) is not None:
            evidence = None if self.pending else self._evidence(results[own_team][str(number)], own_team)
            finding = referee.hold_inquiry(
                loop.workers, number, evidence, may_have_other_causes=loop.is_main or partners > 1
            )
            return (
                referee.set_inquiry(loop.workers, None)
                if finding is None
                else self._rule_on(finding, self._chance_of_check())
            )
        disputed = disputed_batch(results)
        if disputed is None:
            return None
        if self.checker is not None:  # its batch may have lacked something of the others
            return referee.force_checks(loop.workers, self._step)
        if not had_results:
            return referee.set_inquiry(loop.workers, None)
        self._disputed_results = results[own_team].get(str(disputed), ())
        self._disputing_ids = loop.workers.ids
        return referee.set_inquiry(loop.workers, disputed)

    def _evidence(self, digests: Sequence[int], team: int) -> RecomputedBatch:
        """Return this worker's evidence for an inquiry, in which all compute a disputed batch to find the faulty one.

        `digests` are those of its team's computations, the last one with logged operations. A team is one worker, or a
        model-parallel group.
        """
        *repeated, logged = digests
        earlier = self._disputed_results if self._disputing_ids == self._loop.workers.ids else ()
        return RecomputedBatch(earlier=earlier, repeated=repeated, log=self._log, logged=logged, team=str(team))

    def audits_sums(self, reports: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether the reduction of this pass's gradients is checked, which all workers must have asked for."""
        return all(report.get("audits_sums") for report in reports)

    def review_sums(self, own_digests: SumDigests | None) -> CorruptionResponse | None:
        """Verify the gradient all-reduce by comparing hashes among the workers; return the action if it was corrupt.

        `own_digests` is None if this step has no such check.
        """
        if own_digests is None:
            return None
        finding = self.referee.compare_sums(self._loop.workers, own_digests)
        return None if finding is None else self._rule_on(finding, self.referee.share)

    def _rule_on(self, finding: Finding, chance: float) -> CorruptionResponse:
        """Return what the job is to do (the ruling) about a detected wrong result (the finding).

        `chance` is the probability that a step has the check that has led to the finding.
        """
        loop = self._loop
        steps_repeat = loop.member.is_exact and not loop.once.is_used  # past results of `step.once` are deleted
        return self.referee.rule_on(loop.workers, finding, chance, steps_repeat=steps_repeat)

    def note_agreed(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Count the batches that were verified by recomputation, once all workers have accepted the step's gradients.

        A new worker's verification that was missed is postponed.
        """
        self.num_compared += self._by_sums is _CheckBySums.CONFIRMED
        if any(reports):
            self.num_compared += count_compared(_results_of_teams(reports, self._loop.assignment.partners))
            self._postpone_missed_checks(reports)

    def _postpone_missed_checks(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Verify a new worker's gradients in the next step if nobody has recomputed its batch in this one.

        The verifying worker may have failed.
        """
        loop = self._loop
        newcomers = self.referee.check_state.newcomers_in(self._step)
        results = [report.get("results", {}) for report in reports]
        missed = [loop.workers.ids[index] for index in unchecked(results) if loop.workers.ids[index] in newcomers]
        if missed:
            self.referee.note_newcomers(missed, self._step + 1)

    # -- shards of a model that several workers step -------------------------------------------------------------

    @property
    def checks_updates(self) -> bool:
        """Whether an optimizer's step is checked now; before the batches, workers needn't know the same checks."""
        step = self._loop.status.present_step
        return self._checks is not NO_CHECKS and self.referee.share > 0 and step is not None and step.whole

    def refuse_update(self, suspects: tuple[str, ...], step: int) -> None:
        """Roll back an uncommitted step in which the suspects' optimizers gave other weights than the majority's.

        All workers call this. A single suspect is evicted; the others go back to a checkpoint, or raise PeerLost. With
        several suspects there is no majority, and the job ends.
        """
        workers = self._loop.workers
        self._loop.move_to(step - 1)
        verdict = Verdict(Cause.PROCESSOR if len(suspects) == 1 else Cause.UNDECIDED, suspects)
        finding = Finding(verdict=verdict, subject=Subject.WEIGHTS, step=step, parameter="a shard")
        ruling = self._rule_on(finding, self._chance_of_check())
        workers.agree()
        self.referee.enforce(workers, ruling)
        workers.group.barrier()  # until the suspect is gone


def _results_of_teams(reports: Sequence[Mapping[str, Any]], partners: int) -> list[dict[str, list[int]]]:
    """Return the gradient hashes of each model-parallel group, by batch, with one hash for each computation.

    Such a group (a team) is `partners` consecutive workers. Its hash combines the hashes of their own gradients.
    """
    results = [report.get("results", {}) for report in reports]
    teams = [results[first : first + partners] for first in range(0, len(results), partners)]
    return [{number: _joint_digests(team, number) for number in team[0]} for team in teams]


def _joint_digests(team: Sequence[Mapping[str, Sequence[int]]], number: str) -> list[int]:
    """Return one digest for each computation of a batch, combined over the workers of a model-parallel group."""
    return [*map(combine, zip(*(of_partner[number] for of_partner in team), strict=True))]
