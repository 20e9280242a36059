"""One step of a framework's ranks. A *round* has one batch of each, and fillers complete the last one."""

import copy
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from types import FrameType
from typing import Any

from elaswave.base.profiler import profiled
from elaswave.communicator.reports import concatenation
from elaswave.integrations.ranks.collectives.batch_collectives import RoundPosition
from elaswave.integrations.ranks.collectives.passes import KnownResults
from elaswave.integrations.ranks.rank_snapshots import Meeting
from elaswave.integrations.ranks.steps.rank_gradients import HeldGradients
from elaswave.integrations.ranks.steps.reduction import RankReduction
from elaswave.integrations.ranks.steps.round_hooks import RoundHooks
from elaswave.integrations.ranks.waiting import WaitingRanks
from elaswave.launch.worker.status import this_worker
from elaswave.run.events import StepPart
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.steps.step import Step
from elaswave.state.numerics.sums import Sums
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

CHECKS_DETERMINISM = (
    "the model is sharded on accelerators, so a few batches are computed twice, to check that steps can be repeated. "
    "What they count is undone, but what they print appears twice; see docs/differences.md"
)


class RankStep(Step):
    """A step whose batches belong to ranks, which may call collectives, and may be waited for."""

    def __init__(
        self, loop: CheckedLoop, ranks: WaitingRanks, number: int, epoch: int, batches: range, *, ends_epoch: bool
    ) -> None:
        """Begin a step without pauses between its rounds, and without batches that are loaded ahead."""
        super().__init__(loop, number, epoch, batches, ends_epoch=ends_epoch)
        self._ranks = ranks
        self._held = HeldGradients(loop, len(batches))
        self._round_hooks: RoundHooks | None = None
        self._count_of: Callable[[Any], Any] | None = None
        self._counts = dict[int, Any]()
        self._loaded = dict[int, Any]()
        ranks.has_round_hooks = False

    # -- for adapters ------------------------------------------------------------------------------------------

    def _pause_between_rounds(self, **options: bool) -> None:
        """Let a framework call hooks between the rounds; the `options` are those of `RoundHooks`."""
        self._round_hooks = RoundHooks(self._loop, self, self._ranks.collectives, **options)
        self._ranks.has_round_hooks = self._round_hooks.has_hooks
        self._pauses = True

    def _count_first(self, count_of: Callable[[Any], Any]) -> Mapping[int, Any]:
        """Let all workers know a JSON value of each batch, such as its tokens, before they compute any.

        Returns the values by number in the step, which are filled in then; not in a replay.
        """
        self._count_of = count_of
        self._counts_first = True
        return self._counts

    def _load_ahead(self) -> Callable[[int], Any]:
        """Load this worker's batches before the pass, and return a function that gives any batch by its number."""
        loop = self._loop
        size = len(self.batches)
        loop.member.liveness.note_loading(self.number - 1)
        loop.assignment.begin(size)
        for number in [*loop.checks.rechecks.batches_in(self.number, size), *loop.assignment.even_share(size)]:
            self._loaded[number] = self._read(number)
        loop.assignment.end()
        loop.member.liveness.note_point(self.number - 1, StepPart.SNAPSHOT)
        return self._any_loaded

    def _any_loaded(self, number: int) -> Any:
        """Return any batch of the step, and disturb neither the batches that are loaded ahead nor the generators."""
        batches = self._loop.data.batches
        if number not in self._loaded:
            with restoring(GLOBAL_GENERATORS):
                if batches.stream is not None:
                    return self._read(min(number, len(self.batches) - 1))
                if number >= len(self.batches):
                    return self._load_filler(number)
                self._loaded[number] = batches.get_without_processes((self.epoch, self.batches[number]))
        return self._loaded[number]

    def _before_backward(self) -> float:
        """Restore the gradients of the rank's earlier micro-batches, and return the factor for this batch's loss.

        The backward pass then adds to them. The factor is 1 unless the batch's rank has several batches in the step. It
        is 0 for a padding batch (filler), whose gradients could reach other ranks through its collectives.
        """
        loop = self._loop
        if self._ranks.collectives.has_called and self._ranks.collectives.is_in_filler:
            return 0.0
        size = loop.ranks.whole
        if not (size and loop.status.is_computing and loop.assignment.counts) or loop.replay.is_on:
            return 1.0
        if loop.assignment.current % size + size >= len(self.batches):  # the rank has only one batch in this step
            return 1.0
        self._held.of_rank.put_back(but_for=self._pass.sparse.indices)  # their rows are noted before they are added
        return self._held.of_rank.factor_for(self._weight)

    # -- a replay ----------------------------------------------------------------------------------------------

    def _journal_entry(self) -> list[int | None]:
        return [*super()._journal_entry(), self._ranks.main_rank, self._ranks.sharded.had_all]

    def _is_replayed(self) -> bool:
        """Join the job if the survivors wait for this replacement within the step's batches; else replay them.

        A framework runs hooks between the start of a step and its batches, so a replacement joins only after these.
        """
        loop = self._loop
        if not (loop.replay.is_on and loop.status.kind.is_of_framework and self._ranks.join_here()):
            return loop.replay.is_on
        if loop.data.batches.stream:
            loop.data.batches.stream.begin_step((self.epoch, self.batches[0]), keeps_last=False)
        return False

    def _replayed_batches(self, caller: FrameType) -> Iterator[Any]:
        """Yield the dummy batches and the pauses of a replayed pass, whose end may be this rank's safe point."""
        yield from super()._replayed_batches(caller)
        yield from self._round_hooks.replayed() if self._round_hooks else ()
        self._ranks.catch_up.pass_meeting(Meeting.REDUCTION)

    def _stand_in(self, first_batch: Any) -> Any:
        """Return the failed rank's last batch if a replacement's replay ends in this step, as hooks will see that."""
        ranks = self._ranks
        batches = self._loop.data.batches
        if batches.stream or not ranks.catch_up.goes_live_in_pass:
            return first_batch
        own_numbers = self.batches[ranks.own :: ranks.size] or self.batches
        return batches.get_without_processes((self.epoch, own_numbers[-1]))

    def _take_journal_results(self, results: Sequence[Any] | None) -> None:
        super()._take_journal_results(results)
        if results is not None and results[5:] == [False]:  # `are_real` after the pass; older journals lack it
            self._ranks.follow_journal(None)

    # -- a pass ------------------------------------------------------------------------------------------------

    def _any_batch(self) -> Iterator[Any]:
        self._ranks.collectives.has_called = False
        return super()._any_batch()

    def _begin_pass(self) -> Sums:
        """Begin a pass without held gradients, and tell an unedited script if it computes a batch twice."""
        sums = super()._begin_pass()
        if this_worker.is_unedited and self._ranks.are_own and self._loop.must_check_determinism:
            self._loop.checks.hints.tell_any_script("determinism check", CHECKS_DETERMINISM)
        self._held.release(sums)
        return sums

    def _compute_pass(self, sums: Sums, caller: FrameType | None) -> Iterator[Any]:
        """Yield the batches of a pass. In steps 1, 2, 4 and so on, find out whether they advance an iterator."""
        loop = self._loop
        is_watched = loop.status.kind.is_of_framework and self._ranks.are_own and self.number.bit_count() == 1
        have_iterators_moved = loop.script.watch_iterators() if is_watched else bool
        try:
            yield from super()._compute_pass(sums, caller)
        finally:
            self._ranks.collectives.end_pass()
        if not loop.status.step_is_abandoned:
            self._ranks.advances_iterators |= have_iterators_moved()

    def _after_batches(self) -> None:
        super()._after_batches()
        if self._loop.status.kind.reads_gradients:
            self._ranks.step_copies.after_backward()

    def _begin_pass_anew(self, sums: Sums, knowledge: Mapping[RoundPosition, KnownResults] | None = None) -> None:
        """Discard the results of the step's batches so far, and what the script has made of guessed collectives.

        `knowledge` has the results of collectives, if a wrong guess is the reason; see `BatchCollectives.begin_anew`.
        """
        ranks = self._ranks
        if ranks.is_pass_void:
            self._loop.assignment.redistribute({})
        ranks.is_pass_void = False
        self._held.release(sums)
        if ranks.collectives.has_guessed:
            self._loop.script.undo_pass(ranks.row_size)
        ranks.collectives.begin_anew(knowledge)
        super()._begin_pass_anew(sums)

    def _reduce(self, sums: Sums) -> bool:
        """Wait for missing ranks, and combine the results of all, unless the job has given one up."""
        self._ranks.wait()
        if self._ranks.is_pass_void:
            self._begin_pass_anew(sums)
            return False
        with profiled(StepPart.REDUCE):
            return RankReduction(
                self._loop, self, self._pass, self._own_collected, self._ranks, self._held, self._begin_pass_anew
            ).run(sums)

    # -- computing ---------------------------------------------------------------------------------------------

    def _compute_batches(self, sums: Sums) -> Iterator[Any]:
        """Yield this worker's remaining batches, fillers and pauses, as long as the pass counts."""
        assignment = self._loop.assignment
        hooks = self._round_hooks
        self._fill_last_round()
        self._exchange_counts()
        if self._ranks.is_pass_void:
            return
        yield from self._compute_batches_of_others()
        if hooks and hooks.needs_stand_in:
            yield from self._compute_dummy_batch()
        for is_last in assignment.own_batches():
            if self._ranks.is_pass_void:
                return
            yield from hooks.before(assignment.current, is_last=is_last) if hooks else ()
            yield from self._compute_own_batch(sums, is_last=is_last, may_repeat=not self._held.of_rank.has_begun)
        if hooks and not self._ranks.is_pass_void:
            yield from hooks.remaining()

    def _exchange_counts(self) -> None:
        """Load this worker's batches, and all-gather a count for each, such as its tokens, if `_count_first` has asked.

        After a failure, each batch was either counted by a survivor, or is now among the batches of one.
        """
        if self._count_of is None:
            return
        loop = self._loop
        own_numbers = loop.assignment.missing()
        for number in [
            *(pending[0] for pending in loop.checks.rechecks.pending),
            *own_numbers,
        ]:  # in the order of loading
            self._loaded[number] = self._load(number)
        self._counts |= {number: self._count_of(self._loaded[number]) for number in own_numbers}
        own_counts = [[number, self._counts[number]] for number in {*own_numbers, *loop.assignment.done}]
        if loop.ranks.are_several:
            self._counts.update(self._ranks.collectives.gather_counts(own_counts))
            return
        activity = f"begins the batches of step {self.number}"
        self._counts.update(loop.workers.exchange(activity, counts=concatenation(own_counts)).summaries["counts"])

    def _fill_last_round(self) -> None:
        """Add padding batches without gradients, so that all ranks have equally many and call the same collectives."""
        loop = self._loop
        size = loop.ranks.size or loop.ranks.sharded.size // loop.assignment.partners
        always_fills = loop.ranks.are_own and size > 1 and not loop.status.kind.is_of_framework
        loop.assignment.fill_last_round(size if always_fills else self._ranks.collectives.round_size)

    def _load_filler(self, number: int) -> Any:
        """Load a batch that pads the ranks to equal lengths. As under torchrun, it is an early batch of the epoch.

        For a stream, it is a copy of the step's last batch.
        """
        batches = self._loop.data.batches
        if batches.stream is None:
            return batches.get_without_processes((self.epoch, (number - len(self.batches)) % self.batches.stop))
        return copy.deepcopy(self._load(len(self.batches) - 1))

    def _compute_dummy_batch(self) -> Iterator[Any]:
        """Yield the step's first batch as a dummy, for framework hooks that need one, and discard its gradients.

        Its changes to the script's variables stay only if this worker has no other batch.
        """
        loop = self._loop
        batch = copy.deepcopy(self._any_loaded(0))
        if loop.assignment.first_left is not None:
            loop.script.snapshot_before_batch()
        yield from self._compute_and_discard(0, batch, is_compared=False)

    @contextmanager
    def _opening(self, number: int) -> Generator[None]:
        """Answer the collectives of a batch in this context, and show it the variables of its own round."""
        collectives = self._ranks.collectives
        with (
            collectives.opening(number),
            collectives.computing(number, is_own=self._loop.assignment.is_own),
            self._round_hooks.computing(number) if self._round_hooks else nullcontext(),
        ):
            yield

    def _accumulate(self, sums: Sums, *, is_last: bool) -> None:
        """Add a batch's gradients to the exact sums, or hold them back if its rank has a further batch in this step.

        A rank's own batches then add up as floats, as with DDP, and only the sum over ranks is exact.
        """
        size = self._ranks.whole
        self._held.of_rank.put_back()
        if self._round_hooks:
            self._round_hooks.add_gradients()
        if size and self._loop.assignment.current + size < len(self.batches):
            self._held.of_rank.set_aside()
        else:
            self._held.add_to_sums(sums, self._weight_of_gradients(), is_last=is_last)

    def _weight_of_gradients(self) -> float:
        """Return the batch's own weight, or that of its rank's first batch if the rank adds up several."""
        return self._held.of_rank.weight or self._weight

    def _load(self, number: int) -> Any:
        return self._load_filler(number) if number >= len(self.batches) else super()._load(number)

    def _fetch(self, number: int) -> Any:
        return self._loaded.pop(number) if number in self._loaded else super()._fetch(number)


def of_ranks(step: Step) -> RankStep:
    """Return a step of a framework's job as what it is."""
    assert isinstance(step, RankStep)
    return step
