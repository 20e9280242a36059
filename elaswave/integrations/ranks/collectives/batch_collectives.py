"""The collectives that a framework's script calls in the batches of a step. They return the values of all ranks.

A round has one batch for each rank. While each rank has a worker, these exchange the values as they come. Otherwise a
worker computes the batches of several ranks one after another, and the step takes further `passes`.
A model-parallel group counts as one rank here, and each of its workers gives the same value.
"""

import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from elaswave.errors import PeerLost
from elaswave.integrations.ranks.collectives.passes import (
    CERTAIN,
    Call,
    Combine,
    KnownResults,
    Report,
    Result,
    SpeculativeBatch,
    after_pass,
)
from elaswave.integrations.ranks.collectives.stored_ranks import StoredRanks
from elaswave.integrations.ranks.mapping import RankMap
from elaswave.launch.worker.status import this_worker
from elaswave.script.assigned import assigned
from elaswave.script.loop.core import LoopCore
from elaswave.state import states


class RoundPosition(NamedTuple):
    """The round in which a collective is called, and whether that is before the work of its batch.

    With `precedes_batch` it comes after the backward pass of the batch before, or in a hook that runs once in a step.
    The pauses for hooks between rounds count as the rounds -1, -2 and so on.
    """

    round: int
    precedes_batch: bool = False


COUNTS = RoundPosition(-sys.maxsize)


@dataclass(slots=True)
class OpenBatch:
    """The batch that the script is computing, with the collectives that it has called so far.

    Attributes:
        is_own: the other ranks need this batch's values. Otherwise it repeats a batch, as for a check.
        has_begun: the script has come to the batch's work.
        is_cut_short: the script has left out the batch's backward pass.
        is_between_rounds: only the hooks before the batch run, once on every worker.
    """

    number: int
    is_own: bool
    has_begun: bool = False
    is_cut_short: bool = False
    is_between_rounds: bool = False
    attempts: dict[RoundPosition, SpeculativeBatch] = field(default_factory=dict)


class BatchCollectives:
    """Answers the collectives in a step's batches, and decides whether wrong guesses need a further pass.

    Attributes:
        round_size: the number of ranks in these collectives, once all workers know that batches call any; 0 before.
            The calls say it, not `LoopKind`, as a loop over `job.steps` may call a framework's collectives, too.
        has_called: the present batch has called a collective.
        has_guessed: a batch of the present pass has got a guess.
    """

    def __init__(self, loop: LoopCore, ranks: RankMap) -> None:
        """Prepare to serve the collectives that a script calls inside a batch, even with fewer workers than ranks.

        A worker then computes several ranks' batches in turn. It guesses the values that aren't computed yet, and the
        step is computed again if a guess was wrong.
        """
        self._loop = loop
        self._ranks = ranks
        self.round_size = 0
        self.has_called = False
        self.has_guessed = False
        self._are_of_script = False  # the script's own code calls collectives, and may keep their results
        self._own_round_size = 0  # like `round_size`, but as seen by this worker alone
        self._has_script_called = False  # like `_are_of_script`, but as seen by this worker alone
        self._stored_ranks = StoredRanks(loop.kept, loop.status)
        self._batch: OpenBatch | None = None
        self._knowledge = dict[RoundPosition, KnownResults]()
        self._reports = dict[int, Report]()  # of this worker's own batches, by number
        self._has_guessed_wrong = False  # in any pass
        self._is_repeated = False
        self._has_results = False  # `_knowledge` has the results of all rounds of this step
        self._num_pauses = 0  # how often the present pass has paused between rounds to run hooks
        self._pauses_before_work: int | None = None  # that number when the pass's latest batch began its work
        self._has_passed = False  # at least one pass has ended
        self._failed_at = -1  # `workers.agreements` at the last failure; equal to it until that pass ends

    # -- the course of a pass ----------------------------------------------------------------------------------

    @property
    def are_called(self) -> bool:
        """Whether all workers know that batches call collectives."""
        return self.round_size > 0

    @property
    def row_size(self) -> int:
        """The number of consecutive batches that give the script the same results of collectives.

        It is `round_size` if the script's own code calls collectives in batches, and otherwise 1.
        """
        return self.round_size if self._are_of_script else 1

    def opening(self, number: int) -> AbstractContextManager[None]:
        """Return the loop's context for the work on a batch, which has called no collective yet."""
        self.has_called = False
        return self._loop.opening(number)

    @contextmanager
    def computing(self, number: int, *, is_own: bool) -> Generator[None]:
        """Track the collectives that the script calls while it computes a micro-batch in this context.

        If the batch `is_own`, and no mere repetition, its calls are kept so that `review` can check guessed results.
        """
        self._batch = batch = OpenBatch(number, is_own)
        try:
            yield
        finally:
            self._batch = None
        if is_own:
            of_work = (attempt for place, attempt in batch.attempts.items() if not place.precedes_batch)
            self._reports[number] = Report(
                [call for attempt in of_work for call in attempt.calls], not batch.is_cut_short
            )

    @contextmanager
    def between_rounds(self, number: int) -> Generator[None]:
        """Track the collectives of the framework hooks that run between two gradient accumulation substeps.

        `number` is a batch of the substep (round) that follows.
        """
        self._num_pauses += 1
        with assigned(self, _batch=OpenBatch(number, is_own=False, is_between_rounds=True)):
            yield

    def begin_work(self) -> None:
        """Record that the script begins the batch's own computation, as opposed to the hooks before it.

        If collectives may return guessed results, the script's variables are saved before the pass's first batch, so
        that the effects of a wrong guess can be undone.
        """
        if self._batch is None:
            return
        self._batch.has_begun = True
        may_guess = self._are_of_script or not self._has_passed
        if may_guess and self._pauses_before_work is None and not (self._ranks.are_real and self._ranks.whole):
            self._loop.script.snapshot_before_pass()
        self._pauses_before_work = self._num_pauses

    @property
    def only_gathers_values(self) -> bool:
        """Whether the batches now run only to learn the inputs of their collectives, and so may skip backward.

        With fewer workers than ranks, the results of collectives are first guessed. If guesses were wrong before, the
        batches will probably be recomputed. All workers find the same answer, as those of a sharded model need each
        other for backward.
        """
        loop = self._loop
        is_first = not self._is_repeated and self._failed_at != loop.workers.agreements
        lacks_workers = len(loop.workers.ids) != self.round_size * loop.assignment.partners
        return (
            self._has_guessed_wrong
            and self._batch is not None
            and is_first
            and lacks_workers
            and not loop.must_check_determinism
        )

    def cut_short(self) -> bool:
        """Return whether the present batch may leave out its backward pass, and record that it does.

        It may only if it has called a collective.
        """
        assert self._batch is not None
        self._batch.is_cut_short = self.has_called
        return self.has_called

    def begin_anew(self, knowledge: Mapping[RoundPosition, KnownResults] | None = None) -> None:
        """Forget the recorded collective calls, as the step's batches are computed again.

        `knowledge` is what `review` has returned, if a wrong guess is the reason.
        """
        self._forget_calls()
        self._is_repeated = True
        if knowledge is None:
            self._doubt_results()
        else:
            self._knowledge |= knowledge

    def end_pass(self) -> None:
        """Reset the tracking of collectives after a pass over a step's batches, and keep their results as guesses.

        A guess is returned from a later collective for which the other ranks' values aren't known yet.
        """
        self._forget_calls()
        self._doubt_results()
        self._is_repeated = False
        self._has_results = False
        self._pauses_before_work = None
        self._num_pauses = 0
        self._has_passed = True
        self._loop.script.forget_pass()

    def _forget_calls(self) -> None:
        self._reports = {}
        self.has_guessed = False
        this_worker.guessed_call = ""

    def _doubt_results(self) -> None:
        """Mark all known results of collectives as uncertain, so that they serve only as guesses to be checked."""
        self._knowledge = {place: KnownResults(known.results) for place, known in self._knowledge.items()}

    # -- a call ------------------------------------------------------------------------------------------------

    @property
    def is_between_batches(self) -> bool:
        """Whether the script has ended the work of a batch, and not begun that of the next."""
        return self._batch is None or not self._batch.has_begun

    def note_script_call(self, call: str) -> None:
        """Record that the script's own code has called a collective in a batch, and so may keep its result."""
        self._has_script_called = True
        if "gather" in call.partition(" ")[0]:
            self._stored_ranks.note_gather()

    def gather(self, call: str, value: Any, size: int, combine: Combine | None = None) -> list[Any] | None:
        """All-gather a value for a collective that the script calls in a micro-batch, or guess the other ranks' values.

        A guess is needed if a worker computes the batches of several ranks in turn. `review` checks it afterwards.
        `call` begins with the collective's name, and `value` is this rank's part. Returns None if the call is no part
        of a batch's work, and the others can't answer it. With `combine`, exchanged values are replaced by its result.
        """
        batch = self._batch
        if batch is None:
            return None
        name = call.partition(" ")[0]
        round_number = -self._num_pauses if batch.is_between_rounds else batch.number // size
        place = RoundPosition(round_number, precedes_batch=not batch.has_begun)
        attempt = batch.attempts.setdefault(place, SpeculativeBatch(batch.number % size, size, KnownResults()))
        self._own_round_size = size
        self.has_called |= batch.has_begun
        while len(attempt.calls) == self._known(place).num_certain and self._can_exchange(batch, size):
            if (values := self._exchange(name, value)) is not None:
                result = Result(name, values if combine is None else [combine(values)])
                self._knowledge[place] = self._known(place).with_result(result)
        known = self._known(place)
        is_repetition = self._has_results and batch.has_begun and not batch.is_own
        attempt.knowledge = known._replace(num_certain=len(known.results)) if is_repetition else known
        if len(attempt.calls) >= attempt.knowledge.num_certain:
            if not batch.has_begun:
                return None
            self.has_guessed |= batch.is_own
            this_worker.guessed_call = call
        return attempt.gather(name, value)

    def gather_counts(self, own_counts: list[Any]) -> list[Any]:
        """All-gather the ranks' counts, such as tokens per batch; return none if the job goes on without a rank.

        They are logged like a collective's result, for a replacement that joins later in the step.
        """
        while self._ranks.are_several and not self._known(COUNTS).num_certain:
            if (values := self._exchange("counts", own_counts)) is not None:
                self._knowledge[COUNTS] = KnownResults().with_result(Result("counts", values))
        known = self._known(COUNTS)
        return [count for result in known.results[: known.num_certain] for part in result.values for count in part]

    def meet(self, size: int) -> bool:
        """Run a barrier within a micro-batch if each of the `size` ranks has a worker; return whether it has run.

        Nothing is recorded, so a batch that is computed again needn't make this call.
        """
        batch = self._batch
        if batch is None or batch.number in self._reports:  # only this worker may have a determinism check
            return False
        return self._can_exchange(batch, size) and self._exchange("barrier", None) is not None

    @property
    def is_in_filler(self) -> bool:
        """Whether the present batch is no part of the step, and only fills its last round."""
        return self._batch is not None and self._batch.number not in self._loop.assignment.all_batches

    def _known(self, place: RoundPosition) -> KnownResults:
        return self._knowledge.get(place, KnownResults())

    def _can_exchange(self, batch: OpenBatch, size: int) -> bool:
        """Return whether a collective in this micro-batch can really communicate now, so that no result is guessed.

        For that, each of the `size` ranks needs a worker that reaches the same call. While each worker is exactly one
        rank, the survivors wait for a failed one. A round is one micro-batch of each rank.
        """
        loop = self._loop
        assignment = loop.assignment
        if batch.has_begun and not batch.is_own:
            return False
        if self._ranks.are_several and self._ranks.whole:
            return batch.has_begun or not loop.script.will_put_back
        has_all = len(loop.workers.ids) == size * assignment.partners and not self._ranks.is_pass_void
        if not (self._ranks.are_several or (has_all and self._failed_at != loop.workers.agreements)):
            return False
        if batch.is_between_rounds:
            return True
        num_batches = len(assignment.all_batches)
        if num_batches % size and not assignment.num_fillers:
            return batch.has_begun and batch.number // size < num_batches // size
        if batch.has_begun:
            return True
        has_worked_in_round = self._pauses_before_work == self._num_pauses
        is_shown = not loop.script.will_put_back if loop.script.is_batchwise else not has_worked_in_round
        return is_shown and not (self._is_repeated or self._ranks.whole)

    def _exchange(self, name: str, value: Any) -> list[Any] | None:
        """All-gather a collective's values from all ranks, and return them; None if a rank has failed.

        No barrier confirms this: a rank that is interrupted, or joins later, gets the result from another one.
        """
        loop = self._loop
        if self._ranks.missing:
            self._ranks.wait()
            return None
        try:
            with loop.replay.unrecorded():
                pairs = self._ranks.gather_by_rank(f"calls {name}", loop.assignment.turn, value)
        except PeerLost:
            if self._ranks.are_several:
                loop.workers.recover()
            else:
                self._failed_at = loop.workers.agreements  # the job recovers after the batch
                loop.engine.note_loss()
            return None
        return [part for _, part in pairs[:: loop.assignment.partners]]

    # -- when all batches are computed -------------------------------------------------------------------------

    def report(self) -> list[Any] | None:
        """Return this worker's summary of the collectives in its batches, for `review`; None if it knows of none."""
        has_guesses = any(call.answer != CERTAIN for report in self._reports.values() for call in report.calls)
        size = self.round_size or self._own_round_size
        if not size:
            return None
        stored_ranks = self._stored_ranks.report(self._loop.assignment)
        return [size, self._has_script_called, has_guesses, stored_ranks, self._has_results]

    def review(self, reports: Sequence[Any]) -> dict[RoundPosition, KnownResults] | None:
        """Check the guessed results of the batches' collectives against the true values, given each worker's `report`.

        Results are guessed while there are fewer workers than ranks. Returns the results known so far if the batches
        must be computed again; otherwise None. Collective; raises PeerLost.
        """
        if not any(reports):
            return None
        sizes, of_script, guessed, stored_ranks, _ = zip(*filter(None, reports), strict=True)
        self._stored_ranks.review(stored_ranks, self._ranks)
        script_saw_guesses = any(of_script) and any(guessed) and not self._are_of_script
        self._learn(max(sizes), any(of_script))
        knowledge = self._gather_round_results() if any(guessed) else {}
        self._has_results = True
        is_wrong = not all(known.is_final for known in knowledge.values())
        self._has_guessed_wrong |= is_wrong
        if is_wrong or script_saw_guesses:
            return knowledge
        self._knowledge |= {place: KnownResults(known.results) for place, known in knowledge.items()}
        return None

    def _learn(self, size: int, are_of_script: bool) -> None:
        self.round_size = max(self.round_size, size)
        self._are_of_script |= are_of_script

    def _gather_round_results(self) -> dict[RoundPosition, KnownResults]:
        """All-gather the collective calls of all batches, and return their results by gradient accumulation substep.

        Each substep (round) also says how many of its results are certain. Collective.
        """
        loop = self._loop
        own_calls = {
            number: [[[*call] for call in calls], finished] for number, (calls, finished, _) in self._reports.items()
        }
        reports = {
            number: Report([*map(Call._make, calls)], finished)
            for of_worker in states.all_gather(loop.workers.group, own_calls, loop.member.device)
            for number, (calls, finished) in of_worker.items()
        }
        knowledge = dict[RoundPosition, KnownResults]()
        for first in loop.assignment.all_batches[:: self.round_size]:
            of_round = [reports.get(number, Report((), False)) for number in range(first, first + self.round_size)]
            knowledge[RoundPosition(first // self.round_size)] = after_pass(of_round)
        return knowledge

    # -- members come and go -----------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        """Return what new members, and the other members in a recovery, must know about these collectives."""
        return [self.round_size, self._are_of_script, self._has_guessed_wrong, self._failed_at]

    def load(self, state: Sequence[Any]) -> None:
        self.round_size, self._are_of_script, self._has_guessed_wrong, self._failed_at = state

    def recover(self, of_members: Sequence[Sequence[Any]]) -> None:
        """Merge what all workers know about the batches' collectives (their `state`) after a failure.

        Unless the survivors wait for a replacement, they may be at any batches and know different results. These are
        then only used as guesses.
        """
        for size, are_of_script, has_guessed_wrong, _ in of_members:
            self._learn(size, are_of_script)
            self._has_guessed_wrong |= has_guessed_wrong
        self._failed_at = self._loop.workers.agreements
        if not self._ranks.are_several:
            self._doubt_results()

    def log(self) -> list[Any]:
        """Return the certain results of the present pass, for a real rank that lacks some."""
        certain = ((place, known.results[: known.num_certain]) for place, known in self._knowledge.items())
        return [[*place, *result] for place, results in certain for result in results]

    def adopt_log(self, log: Sequence[Any]) -> None:
        """Replace the known results of this pass's collectives by those of another worker's `log`."""
        self._knowledge = {}
        for number, precedes_batch, name, values in log:
            place = RoundPosition(number, precedes_batch)
            self._knowledge[place] = self._known(place).with_result(Result(name, values))


def have_all_results(reports: Sequence[Any]) -> bool:
    """Return whether batches that were repeated for a check had the true values of other ranks, if they needed any.

    `reports` has each worker's `BatchCollectives.report`.
    """
    return all(report[-1] for report in reports if report)  # the last field is `_has_results`
