"""One step of a training loop: its batches are handed out to the script, until `reduction` has them all.

## Limits (frameworks): Batches that a healthy job repeats

While each rank has a worker, an unedited script of the Trainer or Lightning repeats only these batches:

- with a sharded model on GPUs, each worker's first batch in steps 1, 2, 4, 8 and so on;
- one batch of a replacement's first whole step, to find silent data corruption;
- a few more for that purpose, with `elasticity.recheck`, or if the script imports the elastic classes;
- a step whose large gradients don't fit the scales of the exact sums.

A job that shrinks also checks for state that is carried between batches. If it finds any, the job saves and ends.
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from torch.utils._pytree import tree_leaves

from elaswave.base.profiler import profiled
from elaswave.communicator.reports import concatenation
from elaswave.errors import PeerLost
from elaswave.launch.worker import successor
from elaswave.launch.worker.status import this_worker
from elaswave.run.events import StepPart
from elaswave.script.assigned import assigned
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.seeds import AFTER_BATCHES
from elaswave.script.loop.collectives.batch_collectives import RoundPosition
from elaswave.script.loop.collectives.passes import KnownResults
from elaswave.script.loop.steps.pass_state import PassState
from elaswave.script.loop.steps.reduction import Reduction
from elaswave.script.loop.steps.round_hooks import RoundHooks
from elaswave.script.loop.steps.shared_batches import NoCommunication, SharedBatches, has_process_group
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.stand_ins import forms_in
from elaswave.state.numerics.sums import Sums
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

CHECKS_DETERMINISM = (
    "the model is sharded on accelerators, so a few batches are computed twice, to check that steps can be repeated. "
    "What they count is undone, but what they print appears twice; see docs/differences.md"
)
Watcher = AbstractContextManager[Any] | None  # sees the operations of a batch


class Step(SharedBatches):
    """One optimizer step.

    `for batch in step` yields this worker's batches, and after a failure some of the failed worker's. The gradients are
    all-reduced when that loop ends. Another loop over the same step is another pass, as for a second optimizer.

    Attributes:
        number: the step's number, from 1, counted over all loops of the job.
        epoch: the step's epoch, from 0 in each loop.
        ends_epoch: whether it is the last step of its epoch.
        batches: the indices of its batches in the epoch.
        whole: whether all batches of the last pass were computed.
        has_finite_gradients: false if a batch of that pass had an infinite or NaN gradient; fast numerics don't tell.
    """

    def __init__(self, loop: "Loop", number: int, epoch: int, batches: range, *, ends_epoch: bool) -> None:
        """Begin one optimizer step, whose micro-batches are those with the indices `batches` in the epoch."""
        super().__init__(loop.assignment, loop.replay, loop.status)
        self._loop = loop
        self.number = number
        self.epoch = epoch
        self.batches = batches
        self.ends_epoch = ends_epoch
        self.passes = 0
        self.whole = False
        self.has_finite_gradients = True
        self._pass = PassState(loop.member, loop.workers, loop.ranks, number, len(batches))
        self._round_hooks: RoundHooks | None = None
        self._count_of: Callable[[Any], Any] | None = None
        self._counts = dict[int, Any]()
        self._loaded = dict[int, Any]()
        self._began_s = loop.member.recorder.clock.monotonic()

    @property
    def _next_batch(self) -> BatchPosition:
        """The position of the batch that follows this step's last one."""
        return self.epoch, self.batches.stop

    @property
    def batch_number(self) -> int:
        """The index of the current batch in its epoch, as from `enumerate(loader)`, within the loop over batches.

        Example:
            for step in job.steps(loader, batches_per_step=4):
                for x, y in step:
                    (loss_fn(model(x), y) / (1 + step.batch_number)).backward()
                optimizer.step()
        """
        loop = self._loop
        return 0 if loop.replay.is_on else self.batches.start + loop.assignment.current  # a stand-in is the first

    def once(self, work: Callable[[], Any]) -> Any:
        """Call `work` once for the current batch, if its result can't be reproduced, such as the answer of a server.

        A worker that computes the batch again, after a failure or for a check, gets the first result; a replay gets a
        sample. Results are tensors, arrays, numbers, strings, and lists and dicts of them.

        Example:
            for step in job.steps(loader):
                for x, y in step:
                    reward = step.once(lambda: time.time() % 1)
                    (reward * loss_fn(model(x), y)).backward()
                optimizer.step()
        """
        return self._loop.once.for_script(work, next(self._loop.script.frames(), None))

    def _count_first(self, count_of: Callable[[Any], Any]) -> Mapping[int, Any]:
        """Let all workers know a JSON value of each batch, such as its tokens, before they compute any.

        Returns the values by number in the step, which are filled in then; not in a replay.
        """
        self._count_of = count_of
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

    def _journal_entry(self) -> list[int | None]:
        """Return the values of this step's event in the journal, from which a replay recreates the step."""
        loop = self._loop
        position = self.number, self.epoch, self.batches.start, self.batches.stop, self.ends_epoch
        return [*position, loop.member.size, loop.ranks.mode.main_rank, loop.ranks.sharded.had_all]

    def _before_backward(self) -> float:
        """Restore the gradients of the rank's earlier micro-batches, and return the factor for this batch's loss.

        The backward pass then adds to them. The factor is 1 unless the batch's rank has several batches in the step. It
        is 0 for a padding batch (filler), whose gradients could reach other ranks through its collectives.
        """
        loop = self._loop
        if loop.collectives.has_called and loop.collectives.is_in_filler:
            return 0.0
        size = loop.ranks.whole
        if not (size and loop.status.is_computing and loop.assignment.counts) or loop.replay.is_on:
            return 1.0
        if loop.assignment.current % size + size >= len(self.batches):  # the rank has only one batch in this step
            return 1.0
        self._pass.rank_gradients.put_back(
            but_for=self._pass.sparse.indices
        )  # their rows are noted before they are added
        return self._pass.rank_gradients.factor_for(self._weight)

    # -- a pass ------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Any]:
        """Yield this worker's micro-batches of the step, and then all-reduce the gradients; that is one pass.

        A worker that catches up replays the pass from the journal instead.
        """
        loop = self._loop
        caller = next(loop.script.frames(), None)
        if successor.setup.is_running:
            successor.setup.is_running = False
            if loop.replay.has_replayed:
                loop.replay.repeat_code()  # it may have created files until now
        loop.before_update()
        if loop.replay.is_on and not self._join_in_pass():
            assert caller is not None  # an explicit state has no replay
            yield from loop.replayed.batches(self, caller)
            return
        loop.replay.pause()
        if loop.status.step_is_abandoned:
            yield from self._any_batch()
            return
        sums = self._begin_pass()
        forms_before = forms_in(caller)
        is_watched = loop.status.kind.is_of_framework and loop.ranks.are_own and self.number.bit_count() == 1
        have_iterators_moved = loop.script.watch_iterators() if is_watched else bool
        try:
            with loop.status.computing():
                yield from loop.replayed.probed(self._compute_and_reduce(sums), caller)
        finally:
            loop.collectives.end_pass()
        if loop.status.step_is_abandoned:
            if not self._pass.has_handed_out:
                yield from self._any_batch()
            loop.engine.after_batches(is_abandoned=True)
            return
        loop.assignment.end()
        self.whole = True
        loop.ranks.advances_iterators |= have_iterators_moved()
        findings = forms_in(caller) != forms_before, loop.replayed.may_count(caller)
        loop.replay.record(ReplayKind.PASS, lambda: [*self._journal_results(), *findings, loop.ranks.are_real])
        loop.once.learn(self._pass.once_samples)
        loop.seed_generators(self.number, self.passes, AFTER_BATCHES)
        loop.engine.after_batches()
        if loop.status.kind.reads_gradients:
            loop.ranks.step_copies.after_backward()
        loop.member.reach(StepPart.SNAPSHOT)  # next the script's code runs, which may evaluate for minutes
        loop.replay.resume()

    def _join_in_pass(self) -> bool:
        """Join the job if the survivors wait for this replacement within the step's batches; return whether it joined.

        A framework runs hooks between the start of a step and its batches, so a replacement joins only after these.
        """
        loop = self._loop
        if not (loop.status.kind.is_of_framework and loop.ranks.catch_up.join_here()):
            return False
        if loop.data.batches.stream:
            loop.data.batches.stream.begin_step((self.epoch, self.batches[0]), keeps_last=False)
        return True

    def _any_batch(self) -> Iterator[Any]:
        """Yield the first batch, without effect, in a step that will be offered again.

        The script may use variables that it sets in the loop over batches.
        """
        batch = self._loop.data.batches.get((self.epoch, self.batches[0]))
        with self._loop.opening(0):
            yield batch

    def _begin_pass(self) -> Sums:
        """Reset all parts of the loop for a new pass over this step's batches, and return the empty gradient sums."""
        loop = self._loop
        if not self.passes:
            loop.checks.unused_gradients.check(loop.data.epochs.batches_per_step)
            loop.kept.discard_gradients()
        if self.number.bit_count() == 1:  # steps 1, 2, 4, 8...: state carried between batches may show only later
            loop.gradients.is_determinism_checked = False
        sums = loop.gradients.open()
        self.passes += 1
        self.whole = False
        loop.script.begin_pass(loop.row_size)
        if this_worker.is_unedited and loop.ranks.are_own and loop.must_check_determinism:
            loop.checks.hints.tell_any_script("determinism check", CHECKS_DETERMINISM)
        loop.assignment.begin(len(self.batches))
        loop.buffers.begin()
        loop.checks.comparison.begin()
        sums.begin(len(self.batches))
        loop.checks.rechecks.begin_pass(self.number, len(self.batches), is_first=self.passes == 1)
        self._pass.begin(sums)
        return sums

    def _begin_pass_anew(self, sums: Sums, knowledge: Mapping[RoundPosition, KnownResults] | None = None) -> None:
        """Discard the gradients and results of the step's batches so far, so that all are computed again.

        `knowledge` has the results of collectives, if a wrong guess is the reason; see `BatchCollectives.begin_anew`.
        """
        loop = self._loop
        sums.begin(len(self.batches))
        loop.buffers.discard_batches()
        loop.assignment.begin_anew()
        if loop.ranks.is_pass_void:
            loop.assignment.redistribute({})
        loop.ranks.is_pass_void = False
        self._pass.release_gradients(sums)
        if loop.collectives.has_guessed:
            loop.script.undo_pass(loop.row_size)
        loop.script.repeat_pass()
        loop.collectives.begin_anew(knowledge)
        loop.checks.rechecks.begin_anew(self.number, len(self.batches))

    def _compute_and_reduce(self, sums: Sums) -> Iterator[Any]:
        """Yield batches and reduce their results, until every batch is in the sums once or the step is abandoned."""
        while True:
            try:
                self._loop.engine.before_batches()
                self._fill_last_round()
                self._exchange_counts()
                if not self._loop.ranks.is_pass_void:
                    yield from self._compute_batches_of_others()
                    if self._round_hooks and self._round_hooks.needs_stand_in:
                        yield from self._compute_dummy_batch()
                    yield from self._compute_own_batches(sums)
                if self._round_hooks and not self._loop.ranks.is_pass_void:
                    yield from self._round_hooks.remaining()
                self._loop.ranks.wait()
                if self._loop.ranks.is_pass_void:
                    self._begin_pass_anew(sums)
                    continue
                with profiled(StepPart.REDUCE):
                    if Reduction(self._loop, self, self._pass, self._own_collected).run(sums):
                        return
            except PeerLost:
                if not self._loop.engine.recover_in_step():
                    return
                sums = self._loop.gradients.open()

    # -- computing ---------------------------------------------------------------------------------------------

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
            self._counts.update(loop.collectives.gather_counts(own_counts))
            return
        activity = f"begins the batches of step {self.number}"
        self._counts.update(loop.workers.exchange(activity, counts=concatenation(own_counts)).summaries["counts"])

    def _compute_own_batches(self, sums: Sums) -> Iterator[Any]:
        """Yield this worker's remaining micro-batches and padding batches, and accumulate the gradients of the former.

        A batch comes twice if the determinism check is due. The script's variables are restored after a batch that the
        script should not count.
        """
        loop = self._loop
        for is_last in loop.assignment.own_batches():
            if loop.ranks.is_pass_void:
                return
            number = loop.assignment.current
            yield from self._round_hooks.before(number, is_last=is_last) if self._round_hooks else ()
            sums.prepare_batch()
            batch = self._load(number)
            # A worker of a sharded model repeats its last batch while others compute that of a missing rank.
            is_padding = (
                loop.status.kind.is_of_framework and not loop.assignment.is_own and number in loop.assignment.done
            )
            is_hidden = loop.script.hides(number) or is_padding
            is_computed_twice = loop.must_check_determinism and not self._pass.rank_gradients.has_begun
            # The script has seen such a batch as a real rank.
            hides_both = is_computed_twice and is_hidden and bool(loop.ranks.size)
            if hides_both:
                loop.script.snapshot_before_batch()
            if is_computed_twice:
                yield from self._compute_for_determinism_check(number, copy.deepcopy(batch))
            if (is_computed_twice or is_hidden) and not hides_both:
                loop.script.snapshot_before_batch()
            self._begin_batch()
            # A rank with a filler may wait in a collective for this one, and reduces nothing until then.
            if is_last and loop.engine.computes_alone and not loop.assignment.num_fillers:
                sums.overlap_last_batch(self._pass.gradient_group(sums), self._weight_of_gradients)
            watcher = loop.gradients.record_flow(loop.checks.rechecks.place_in_script) if is_computed_twice else None
            yield from self._compute(
                number, batch, is_compared=loop.checks.rechecks.is_compared(number), watcher=watcher
            )
            loop.buffers.end_batch(number if loop.assignment.counts else None)
            if is_computed_twice:
                loop.gradients.carried_values = loop.script.carried_values()
                loop.gradients.compare_computations(defers=loop.checks.rechecks.reviews_determinism)
                self._pass.repeated_batch = number
                loop.checks.hints.tell_of_counters(loop.gradients.carried_values)
            loop.script.put_back()
            if loop.assignment.counts:
                self._accumulate(sums, number, is_last=is_last)
                loop.assignment.done[number] = self._end_batch()
            else:
                loop.gradients.discard()  # they would become part of the next batch's

    def _accumulate(self, sums: Sums, number: int, *, is_last: bool) -> None:
        """Add a batch's gradients to the exact sums, or hold them back if its rank has a further batch in this step.

        A rank's own batches then add up as floats, as with DDP, and only the sum over ranks is exact.
        """
        ranks = self._loop.ranks
        rank_gradients = self._pass.rank_gradients
        rank_gradients.put_back()
        if self._round_hooks:
            self._round_hooks.add_gradients()
        if ranks.whole and number + ranks.whole < len(self.batches):
            rank_gradients.set_aside()
            return
        self._pass.add_to_sums(sums, self._weight_of_gradients(), is_last=is_last)

    def _weight_of_gradients(self) -> float:
        """Return the weight with which the present gradients enter the sums.

        It is the batch's own, or that of its rank's first batch if the rank adds up several.
        """
        return self._pass.rank_gradients.weight or self._weight

    def _fill_last_round(self) -> None:
        """Add padding batches without gradients, so that all ranks have equally many and call the same collectives."""
        loop = self._loop
        size = loop.ranks.size or loop.ranks.sharded.size // loop.assignment.partners
        always_fills = loop.ranks.are_own and size > 1 and not loop.status.kind.is_of_framework
        loop.assignment.fill_last_round(size if always_fills else loop.collectives.round_size)

    def _load_filler(self, number: int) -> Any:
        """Load a batch that pads the ranks to equal lengths. As under torchrun, it is an early batch of the epoch.

        For a stream, it is a copy of the step's last batch.
        """
        batches = self._loop.data.batches
        if batches.stream is None:
            return batches.get_without_processes((self.epoch, (number - len(self.batches)) % self.batches.stop))
        return copy.deepcopy(self._load(len(self.batches) - 1))

    def _compute_batches_of_others(self) -> Iterator[Any]:
        """Yield other workers' batches to be recomputed, and keep only gradient hashes, to detect data corruption.

        They come first, while the sums are empty and take no memory.
        """
        loop = self._loop
        while loop.checks.rechecks.pending and (loop.assignment.missing() or not loop.engine.computes_alone):
            number, log = loop.checks.rechecks.pending[0]
            batch = self._load(number)
            watcher = log.recording() if log else self._guard_of_first_batch()
            loop.script.snapshot_before_batch(is_first_batch=not self._pass.has_handed_out)
            yield from self._compute_and_discard(number, batch, is_compared=True, watcher=watcher)
            del loop.checks.rechecks.pending[0]

    def _compute_dummy_batch(self) -> Iterator[Any]:
        """Yield the step's first batch as a dummy, for framework hooks that need one, and discard its gradients.

        Its changes to the script's variables stay only if this worker has no other batch.
        """
        loop = self._loop
        batch = copy.deepcopy(self._any_loaded(0))
        if loop.assignment.first_left is not None:
            loop.script.snapshot_before_batch()
        yield from self._compute_and_discard(0, batch, is_compared=False)

    def _compute_and_discard(
        self, number: int, batch: Any, *, is_compared: bool, watcher: Watcher = None
    ) -> Iterator[Any]:
        """Yield another worker's batch, and discard its gradients and what it does to buffers and noted variables."""
        loop = self._loop
        loop.assignment.repeat(number)
        self._begin_batch()
        try:
            yield from self._compute(number, batch, is_compared=is_compared, watcher=watcher)
        except PeerLost:
            loop.script.put_back()
            raise
        loop.gradients.discard()
        loop.buffers.end_batch(None)
        loop.script.put_back()

    def _compute(self, number: int, batch: Any, *, is_compared: bool, watcher: Watcher = None) -> Iterator[Any]:
        """Let the script compute a batch, and keep the digests of its gradients if it `is_compared` in a check."""
        loop = self._loop
        loop.gradients.begin_batch(is_compared=is_compared)
        yield from self._hand_out(number, batch, watcher)
        if (digests := loop.gradients.end_batch(self._weight)) is not None:
            loop.checks.rechecks.add_result(number, digests)

    def _load(self, number: int) -> Any:
        """Return a batch of the step by its number.

        Before that, write the events that a device has finished, and poll for failed members.
        """
        if number >= len(self.batches):
            return self._load_filler(number)
        loop = self._loop
        member = loop.member
        if loop.status.weight_digests.are_known:
            member.recorder.flush_deferred()
        member.communicator.poll()
        if number in self._loaded:
            return self._loaded.pop(number)
        member.keep_pace()
        member.liveness.note_loading(self.number - 1)
        batch = self._read(number)
        is_kept = loop.data.batches.stream is not None  # a stream caches its batches, which the script may modify
        return copy.deepcopy(batch) if is_kept and loop.checks.rechecks.is_checked else batch

    def _read(self, number: int) -> Any:
        return self._loop.data.batches.get((self.epoch, self.batches[number]))

    def _compute_for_determinism_check(self, number: int, batch: Any) -> Iterator[Any]:
        """Yield a batch for the first of the determinism check's two computations.

        Only the digests of its gradients stay.
        """
        loop = self._loop
        watcher = loop.gradients.record_flow(loop.checks.rechecks.place_in_script) or self._guard_of_first_batch()
        self._begin_batch()  # or it would log into the results of the batch before
        with assigned(loop.gradients, is_first_of_two=True):
            yield from self._hand_out(number, batch, watcher)
        loop.gradients.remember_first_computation()
        loop.buffers.end_batch(None)

    def _guard_of_first_batch(self) -> Watcher:
        """Return a context that refuses torch's collectives in a batch; None if it isn't needed.

        Until a batch has passed the determinism check, the script may yet wait for other workers in it.
        """
        loop = self._loop
        return (
            NoCommunication()
            if loop.must_check_determinism and loop.engine.computes_alone and has_process_group()
            else None
        )

    def _hand_out(self, number: int, batch: Any, watcher: Watcher) -> Iterator[Any]:
        """Yield a batch to the script, with generators seeded by its `number`, and its collectives answered.

        `watcher` is a context that sees the batch's operations, if any.
        """
        loop = self._loop
        seed_index = min(number, len(self.batches) - 1)  # a filler gets the random numbers of the last batch
        loop.seed_generators(self.number, self.passes, seed_index)
        loop.member.liveness.note_batch_shape(tuple(getattr(leaf, "shape", ()) for leaf in tree_leaves(batch)))
        self._pass.has_handed_out = True
        with (
            loop.member.part(StepPart.FORWARD, micro_batch=seed_index),
            loop.generators.seeded(loop.cursor.seed, self.number, self.passes, seed_index),
            loop.once.computing(self.number, self.passes, number, batch),
            loop.opening(number),
            loop.collectives.computing(number, is_own=loop.assignment.is_own),
            self._round_hooks.computing(number) if self._round_hooks else nullcontext(),
            watcher or nullcontext(),
        ):
            yield batch
        loop.engine.after_batch()
        self._pass.sparse.make_dense()
