"""One step of a training loop: its batches are handed out to the script, until `reduction` has them all."""

import copy
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import FrameType
from typing import Any

from torch.utils._pytree import tree_leaves

from elaswave.base.profiler import profiled
from elaswave.errors import PeerLost
from elaswave.launch.worker import successor
from elaswave.run.events import StepPart
from elaswave.script.assigned import assigned
from elaswave.script.data.seeds import AFTER_BATCHES
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.steps.pass_state import PassState
from elaswave.script.loop.steps.reduction import Reduction
from elaswave.script.loop.steps.shared_batches import NoCommunication, has_process_group
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.stand_ins import forms_in
from elaswave.state.numerics.sums import Sums

Watcher = AbstractContextManager[Any] | None  # sees the operations of a batch


class Step(StepState):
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

    def __init__(self, loop: CheckedLoop, number: int, epoch: int, batches: range, *, ends_epoch: bool) -> None:
        """Begin one optimizer step, whose micro-batches are those with the indices `batches` in the epoch."""
        super().__init__(loop.assignment, loop.replay, lambda: loop.is_catching_up)
        self._loop = loop
        self.number = number
        self.epoch = epoch
        self.batches = batches
        self.ends_epoch = ends_epoch
        self._pass = PassState(loop.workers, number)
        self._began_s = loop.member.recorder.clock.monotonic()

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

    def _journal_entry(self) -> list[int | None]:
        """Return the values of this step's event in the journal, from which a replay recreates the step."""
        return [self.number, self.epoch, self.batches.start, self.batches.stop, self.ends_epoch, self._loop.member.size]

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
        main_tasks.before_update()
        if self._is_replayed():
            assert caller is not None  # an explicit state has no replay
            with loop.running.replaying_batches():
                yield from self._replayed_batches(caller)
            self._take_journal_results(results := loop.replay.take(ReplayKind.PASS))
            loop.running.take_results((results or [])[6:])
            self.whole = True
            self._after_batches()
            loop.replay.resume()
            return
        loop.replay.pause()
        if loop.status.step_is_abandoned:
            yield from self._any_batch()
            return
        sums = self._begin_pass()
        loop.running.begin(is_of_step=True)
        forms_before = forms_in(caller)
        yield from self._compute_pass(sums, caller)
        if loop.status.step_is_abandoned:
            if not self._pass.has_handed_out:
                yield from self._any_batch()
            loop.engine.after_batches(is_abandoned=True)
            return
        loop.assignment.end()
        self.whole = True
        findings = forms_in(caller) != forms_before, loop.replayed.may_count(caller)
        rest = [*findings, loop.ranks.are_real, *loop.running.results()]
        loop.replay.record(ReplayKind.PASS, lambda: [*self._journal_results(), *rest])
        loop.once.learn(self._pass.once_samples)
        self._after_batches()
        loop.member.reach(StepPart.SNAPSHOT)  # next the script's code runs, which may evaluate for minutes
        loop.replay.resume()

    def _is_replayed(self) -> bool:
        """Return whether the pass that begins is taken from the journal."""
        return self._loop.replay.is_on

    def _replayed_batches(self, caller: FrameType) -> Iterator[Any]:
        return self._loop.replayed.batches(self, caller)

    def _compute_pass(self, sums: Sums, caller: FrameType | None) -> Iterator[Any]:
        with self._loop.status.computing():
            yield from self._loop.replayed.probed(self._compute_and_reduce(sums), caller)

    def _after_batches(self) -> None:
        """Prepare for the script's code after a pass, also after a replayed one."""
        self._loop.seed_generators(self.number, self.passes, AFTER_BATCHES)
        self._loop.engine.after_batches()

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
        loop.script.begin_pass(loop.ranks.row_size)
        loop.assignment.begin(len(self.batches))
        loop.buffers.begin()
        loop.checks.comparison.begin()
        sums.begin(len(self.batches))
        loop.checks.rechecks.begin_pass(self.number, len(self.batches), is_first=self.passes == 1)
        self._pass.begin(sums)
        return sums

    def _begin_pass_anew(self, sums: Sums) -> None:
        """Discard the gradients and results of the step's batches so far, so that all are computed again."""
        loop = self._loop
        sums.begin(len(self.batches))
        loop.buffers.discard_batches()
        loop.assignment.begin_anew()
        loop.script.repeat_pass()
        loop.checks.rechecks.begin_anew(self.number, len(self.batches))

    def _compute_and_reduce(self, sums: Sums) -> Iterator[Any]:
        """Yield batches and reduce their results, until every batch is in the sums once or the step is abandoned."""
        while True:
            try:
                self._loop.engine.before_batches()
                yield from self._compute_batches(sums)
                if self._reduce(sums):
                    return
            except PeerLost:
                if not self._loop.engine.recover_in_step():
                    return
                sums = self._loop.gradients.open()

    def _reduce(self, sums: Sums) -> bool:
        """Combine the results of all workers, and return False if batches are still to be computed."""
        with profiled(StepPart.REDUCE):
            return Reduction(self._loop, self, self._pass, self._own_collected).run(sums)

    # -- computing ---------------------------------------------------------------------------------------------

    def _compute_batches(self, sums: Sums) -> Iterator[Any]:
        """Yield the micro-batches that this worker has still to compute in the pass."""
        yield from self._loop.running.settle(partial(self._compute_for_running_values, sums))
        yield from self._compute_batches_of_others()
        for is_last in self._loop.assignment.own_batches():
            yield from self._compute_own_batch(sums, is_last=is_last)

    def _compute_own_batch(self, sums: Sums, *, is_last: bool, may_repeat: bool = True) -> Iterator[Any]:
        """Yield this worker's current micro-batch, and accumulate its gradients unless it is a padding batch.

        If it `may_repeat`, it comes twice when the determinism check is due. The script's variables are restored after
        a batch that the script should not count.
        """
        loop = self._loop
        number = loop.assignment.current
        sums.prepare_batch()
        batch = self._load(number)
        # A worker of a sharded model repeats its last batch while others compute that of a missing rank.
        is_padding = loop.status.kind.is_of_framework and not loop.assignment.is_own and number in loop.assignment.done
        is_hidden = loop.script.hides(number) or is_padding
        is_computed_twice = loop.must_check_determinism and may_repeat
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
        yield from self._compute(number, batch, is_compared=loop.checks.rechecks.is_compared(number), watcher=watcher)
        loop.buffers.end_batch(number if loop.assignment.counts else None)
        if is_computed_twice:
            loop.gradients.carried_values = loop.script.carried_values()
            loop.gradients.compare_computations(defers=loop.checks.rechecks.reviews_determinism)
            self._pass.repeated_batch = number
        loop.script.put_back()
        if loop.assignment.counts:
            self._accumulate(sums, is_last=is_last)
            loop.assignment.done[number] = self._end_batch()
        else:
            loop.gradients.discard()  # they would become part of the next batch's

    def _accumulate(self, sums: Sums, *, is_last: bool) -> None:
        sums.accumulate(self._weight, is_last=is_last, may_overwrite=True)

    def _weight_of_gradients(self) -> float:
        """Return the weight with which the present gradients enter the sums."""
        return self._weight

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

    def _compute_for_running_values(self, sums: Sums, number: int) -> Iterator[Any]:
        """Yield any worker's batch only for what it does to the script's variables."""
        sums.prepare_batch()
        yield from self._compute_and_discard(number, copy.deepcopy(self._load(number)), is_compared=False)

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
        loop = self._loop
        if loop.status.weight_digests.are_known:
            loop.member.recorder.flush_deferred()
        loop.member.communicator.poll()
        return self._fetch(number)

    def _fetch(self, number: int) -> Any:
        """Return a batch from the loader, as a value that the script may change."""
        loop = self._loop
        loop.member.keep_pace()
        loop.member.liveness.note_loading(self.number - 1)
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
        """Yield a batch to the script, with generators seeded by its `number`.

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
            self._opening(number),
            loop.running.recording(number),
            watcher or nullcontext(),
        ):
            yield batch
        loop.engine.after_batch()
        self._pass.sparse.make_dense()

    def _opening(self, number: int) -> AbstractContextManager[None]:
        """Return the context in which the script computes a batch."""
        return self._loop.opening(number)
