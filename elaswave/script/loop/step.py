"""One step of a training loop: its batches are handed out to the script, and the results of all workers are reduced."""

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from elaswave.base.device import CPU, finish_reads
from elaswave.core.recheck.referee import Ruling
from elaswave.errors import PeerLost
from elaswave.launch.worker import successor
from elaswave.launch.worker.exit_report import this_worker
from elaswave.links.reports import Reports, concatenation, maxima, sparse_rows
from elaswave.run.event_fields import Error
from elaswave.run.events import StepPart
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.seeds import AFTER_BATCHES
from elaswave.script.loop.batch_collectives import Place, have_all_results
from elaswave.script.loop.buffers import FirstBatch
from elaswave.script.loop.passes import Knowledge
from elaswave.script.loop.rank_gradients import RankGradients
from elaswave.script.loop.repetitions import RESCALED, RETAINED_MAX, RetainedGradients
from elaswave.script.loop.round_hooks import RoundHooks
from elaswave.script.loop.shared_batches import (
    BatchTotals,
    NoCommunication,
    SharedBatches,
    has_process_group,
    pending_logs,
)
from elaswave.script.loop.sparse import SparseGradients
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.stand_ins import forms_in
from elaswave.state import states
from elaswave.state.numerics.audit import SumDigests
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.sums import Sums
from elaswave.state.rng import GLOBAL_GENERATORS, restoring

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

STALE = -1.0  # in place of a divisor: a script has changed gradients after their reduction began
Report = dict[str, Any]  # what a worker tells the others when it has computed its batches
Watcher = AbstractContextManager[Any] | None  # sees the operations of a batch


class SideReport(NamedTuple):
    """Something that travels with the reports of a pass, and has nothing to do with its gradients."""

    make: Callable[[], Any]
    learn: Callable[[list[Any]], None]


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
        super().__init__(loop)
        self.number = number
        self.epoch = epoch
        self.batches = batches
        self.ends_epoch = ends_epoch
        self.passes = 0
        self.whole = False
        self.has_finite_gradients = True
        self._has_handed_out = False
        self._rank_gradients = RankGradients(())
        self._retained = RetainedGradients()
        self._retains_batches = False
        self._round_hooks: RoundHooks | None = None
        self._summed_rounds = 1  # the gradient is the sum over so many rounds of batches, and not their mean
        self._proved_batch = 0
        self._once_samples = dict[str, Any]()
        self._count_of: Callable[[Any], Any] | None = None
        self._counts = dict[int, Any]()
        self._loaded = dict[int, Any]()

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
        for number in [*loop.rechecks.batches_in(self.number, size), *loop.assignment.even_share(size)]:
            self._loaded[number] = self._read(number)
        loop.assignment.end()
        loop.member.liveness.note_point(self.number - 1, StepPart.SNAPSHOT)
        return self._any_loaded

    def _any_loaded(self, number: int) -> Any:
        """Return any batch of the step, and disturb neither the batches that are loaded ahead nor the generators."""
        batches = self._loop.batches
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
        """Put back the gradients of the rank's earlier batches, and return the factor for this batch's loss.

        The backward pass then adds to them. The factor is 1 unless the batch's rank has several batches in the step.
        It is 0 for a filler, whose gradients could reach other ranks through its collectives.
        """
        loop = self._loop
        if loop.collectives.has_called and loop.collectives.is_in_filler:
            return 0.0
        size = loop.ranks.size
        if not (size and loop.status.is_computing and loop.assignment.counts) or loop.replay.is_on:
            return 1.0
        if loop.assignment.current % size + size >= len(self.batches):
            return 1.0
        self._rank_gradients.put_back(but_for=self._sparse.indices)  # their rows are noted before they are added
        return self._rank_gradients.factor_for(self._weight)

    # -- a pass ------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Any]:
        """Run one pass: yield this worker's batches, and then reduce the gradients of all workers."""
        loop = self._loop
        caller = next(loop.script.frames(), None)
        if successor.setup.is_running:
            successor.setup.is_running = False
            if loop.replay.has_replayed:
                loop.replay.repeat_code()  # it may have created files until now
        loop.before_update()
        if loop.replay.is_on:
            assert caller is not None  # an explicit state has no replay
            yield from loop.replayed.batches(self, caller)
            return
        loop.replay.pause()
        if loop.status.step_is_abandoned:
            yield from self._any_batch()
            return
        sums = self._begin_pass()
        forms_before = forms_in(caller)
        try:
            with loop.status.computing():
                yield from loop.replayed.probed(self._compute_and_reduce(sums), caller)
        finally:
            loop.collectives.end_pass()
        if loop.status.step_is_abandoned:
            if not self._has_handed_out:
                yield from self._any_batch()
            loop.engine.after_batches(is_abandoned=True)
            return
        loop.assignment.end()
        self.whole = True
        findings = forms_in(caller) != forms_before, loop.replayed.may_count(caller)
        loop.replay.record(ReplayKind.PASS, lambda: [*self._journal_results(), *findings, loop.ranks.are_real])
        loop.once.learn(self._once_samples)
        loop.seed_generators(self.number, self.passes, AFTER_BATCHES)
        loop.engine.after_batches()
        loop.member.reach(StepPart.SNAPSHOT)  # next the script's code runs, which may evaluate for minutes
        loop.replay.resume()

    def _any_batch(self) -> Iterator[Any]:
        """Yield the first batch, without effect, in a step that will be offered again.

        The script may use variables that it sets in the loop over batches.
        """
        batch = self._loop.batches.get((self.epoch, self.batches[0]))
        with self._loop.opening(0):
            yield batch

    def _begin_pass(self) -> Sums:
        """Reset all parts of the loop for a new pass over this step's batches, and return the empty gradient sums."""
        loop = self._loop
        if not self.passes:
            loop.unused_gradients.check(loop.epochs.batches_per_step)
            loop.kept.discard_gradients()
        if self.number.bit_count() == 1:  # what is carried from batch to batch may show only later, or in a later pass
            loop.gradients.is_proven = False
        sums = loop.gradients.open()
        self.passes += 1
        self.whole = False
        self._has_handed_out = False
        loop.script.begin_pass(loop.collectives.row_size)
        loop.ranks.batch_changes.begin_pass()
        loop.ranks.repetitions.begin_pass(self.number)
        loop.assignment.begin(len(self.batches))
        loop.buffers.begin()
        loop.comparison.begin()
        sums.begin(len(self.batches))
        loop.rechecks.begin_pass(self.number, len(self.batches), is_first=self.passes == 1)
        self._sparse = SparseGradients(sums.parameters)
        self._rank_gradients = RankGradients(sums.parameters)
        self._retained = RetainedGradients()
        self._retains_batches = self._may_retain(sums)
        return sums

    def _may_retain(self, sums: Sums) -> bool:
        """Return whether to keep the gradients of each batch until the scales fit; sharded sums keep their own."""
        loop = self._loop
        if not (loop.ranks.repetitions.are_avoided and loop.engine.computes_alone and loop.member.is_exact):
            return False
        num_rounds = math.ceil(len(self.batches) / len(loop.workers.ids))
        return num_rounds * sum(parameter.numel() for parameter in sums.parameters) <= RETAINED_MAX

    def _compute_and_reduce(self, sums: Sums) -> Iterator[Any]:
        """Yield batches and reduce their results, until every batch is in the sums once or the step is abandoned."""
        while True:
            try:
                self._loop.engine.before_batches()
                self._fill_last_round()
                self._exchange_counts()
                yield from self._compute_batches_of_others()
                if self._round_hooks and self._round_hooks.needs_stand_in:
                    yield from self._compute_stand_in()
                yield from self._compute_own_batches(sums)
                yield from self._round_hooks.remaining() if self._round_hooks else ()
                self._loop.ranks.wait()
                if self._loop.ranks.is_pass_void:
                    self._begin_anew(sums)
                elif self._finish_batches(sums):
                    return
            except PeerLost:
                if not self._loop.engine.recover_in_step():
                    return
                sums = self._loop.gradients.open()

    def _begin_anew(self, sums: Sums, knowledge: Mapping[Place, Knowledge] | None = None) -> None:
        """Forget all batches that were computed in this pass, so that they are computed again.

        `knowledge` has the results of collectives, if a wrong guess is the reason; see `BatchCollectives.begin_anew`.
        """
        loop = self._loop
        sums.begin(len(self.batches))
        loop.buffers.discard_batches()
        loop.assignment.begin_anew()
        if loop.ranks.is_pass_void:
            loop.assignment.redistribute({})
        loop.ranks.is_pass_void = False
        self._rank_gradients = RankGradients(sums.parameters)
        self._retained = RetainedGradients()
        self._retains_batches = False
        loop.ranks.repetitions.ask_for_proof()
        if loop.collectives.has_guessed:
            loop.script.undo_pass(loop.collectives.row_size)
        loop.script.repeat_pass()
        loop.collectives.begin_anew(knowledge)
        loop.rechecks.begin_anew(self.number, len(self.batches))

    # -- computing ---------------------------------------------------------------------------------------------

    def _exchange_counts(self) -> None:
        """Load this worker's batches, and exchange the values that `_count_first` has asked for, if it has.

        After a failure, each batch was either counted by a survivor, or is now among the batches of one.
        """
        if self._count_of is None:
            return
        loop = self._loop
        own_numbers = loop.assignment.missing()
        for number in [*(pending[0] for pending in loop.rechecks.pending), *own_numbers]:  # in the order of loading
            self._loaded[number] = self._load(number)
        self._counts |= {number: self._count_of(self._loaded[number]) for number in own_numbers}
        own_counts = [[number, self._counts[number]] for number in {*own_numbers, *loop.assignment.done}]
        activity = f"begins the batches of step {self.number}"
        self._counts.update(loop.workers.exchange(activity, counts=concatenation(own_counts)).summaries["counts"])

    def _compute_own_batches(self, sums: Sums) -> Iterator[Any]:
        """Yield this worker's remaining batches and fillers, and accumulate the gradients of those that count.

        A batch comes twice if the determinism check is due.
        """
        loop = self._loop
        for is_last in loop.assignment.own_batches():
            if loop.ranks.is_pass_void:
                return
            number = loop.assignment.current
            yield from self._round_hooks.before(number, is_last=is_last) if self._round_hooks else ()
            loop.ranks.batch_changes.before_batch()
            sums.prepare_batch()
            batch = self._load(number)
            is_hidden = loop.script.hides(number) or loop.ranks.takeover.is_batch_counted_already
            is_proof = loop.must_prove and not self._rank_gradients.has_begun
            hides_proof = is_proof and is_hidden and bool(loop.ranks.size)  # the script has seen it as a real rank
            if hides_proof:
                loop.script.snapshot_before_batch()
            if is_proof:
                yield from self._compute_for_proof(number, copy.deepcopy(batch))
            if (is_proof or is_hidden) and not hides_proof:
                loop.script.snapshot_before_batch()
            self._begin_batch()
            # A rank with a filler may wait in a collective for this one, and reduces nothing until then.
            if is_last and loop.engine.computes_alone and not loop.assignment.num_fillers:
                sums.overlap_last_batch(self._collectives(sums), self._weight_of_gradients)
            watcher = loop.gradients.record_flow(loop.rechecks.place_in_script) if is_proof else None
            yield from self._compute(number, batch, is_compared=loop.rechecks.is_compared(number), watcher=watcher)
            loop.buffers.end_batch(number if loop.assignment.counts else None)
            if is_proof:
                loop.gradients.carried_values = loop.script.carried_values()
                loop.gradients.prove(defers=loop.rechecks.reviews_proofs)
                self._proved_batch = number
                loop.hints.tell_of_counters(loop.gradients.carried_values)
            loop.script.put_back()
            if loop.assignment.counts:
                self._accumulate(sums, number, is_last=is_last)
                loop.assignment.done[number] = self._end_batch()
            else:
                loop.gradients.discard()  # they would become part of the next batch's

    def _accumulate(self, sums: Sums, number: int, *, is_last: bool) -> None:
        """Add a batch's gradients to the sums, or set them aside if its rank has a further batch in this step.

        Only the sum over ranks is exact. A real rank keeps its floats until the scales are known to fit.
        """
        ranks = self._loop.ranks
        of_rank = self._rank_gradients
        of_rank.put_back()
        if self._round_hooks:
            self._round_hooks.add_gradients()
        if ranks.size and number + ranks.size < len(self.batches):
            of_rank.set_aside()
            return
        weight = self._weight_of_gradients()
        self._rank_gradients = RankGradients(sums.parameters)
        if is_retained := ranks.are_real or self._retains_batches:
            self._retained.add(sums, weight)
        sums.accumulate(weight, is_last=is_last, may_overwrite=not is_retained)

    def _weight_of_gradients(self) -> float:
        """Return the weight with which the present gradients enter the sums.

        It is the batch's own, or that of its rank's first batch if the rank adds up several.
        """
        return self._rank_gradients.weight or self._weight

    def _fill_last_round(self) -> None:
        """Add filler batches, which count as nothing, so that every rank comes to the collectives of the last round."""
        loop = self._loop
        size = loop.ranks.size or loop.ranks.sharded.size // loop.assignment.partners
        loop.assignment.fill_last_round(size if loop.ranks.are_own and size > 1 else loop.collectives.size)

    def _load_filler(self, number: int) -> Any:
        """Load a batch that only fills the last round. As under torchrun, it is an early batch of the epoch.

        For a stream, it is a copy of the step's last batch.
        """
        batches = self._loop.batches
        if batches.stream is None:
            return batches.get_without_processes((self.epoch, (number - len(self.batches)) % self.batches.stop))
        return copy.deepcopy(self._load(len(self.batches) - 1))

    def _compute_batches_of_others(self) -> Iterator[Any]:
        """Yield the batches that this worker computes only for a check, and keep just the digests of their gradients.

        They come first, while the sums are empty and take no memory.
        """
        loop = self._loop
        while loop.rechecks.pending and (loop.assignment.missing() or not loop.engine.computes_alone):
            number, log = loop.rechecks.pending[0]
            batch = self._load(number)
            watcher = log.recording() if log else self._guard_of_first_batch()
            loop.script.snapshot_before_batch(is_first_batch=not self._has_handed_out)
            yield from self._compute_in_vain(number, batch, is_compared=True, watcher=watcher)
            del loop.rechecks.pending[0]

    def _compute_stand_in(self) -> Iterator[Any]:
        """Yield the step's first batch without effect. The script counts it only if this worker has no other."""
        loop = self._loop
        batch = copy.deepcopy(self._any_loaded(0))
        if loop.assignment.first_left is not None:
            loop.script.snapshot_before_batch()
        yield from self._compute_in_vain(0, batch, is_compared=False)

    def _compute_in_vain(self, number: int, batch: Any, *, is_compared: bool, watcher: Watcher = None) -> Iterator[Any]:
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
            loop.rechecks.add_result(number, digests)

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
        member.mesh.poll()
        if number in self._loaded:
            return self._loaded.pop(number)
        member.keep_pace()
        member.liveness.note_loading(self.number - 1)
        batch = self._read(number)
        is_kept = loop.batches.stream is not None  # and the script may change it in place
        return copy.deepcopy(batch) if is_kept and loop.rechecks.is_checked else batch

    def _read(self, number: int) -> Any:
        return self._loop.batches.get((self.epoch, self.batches[number]))

    def _compute_for_proof(self, number: int, batch: Any) -> Iterator[Any]:
        """Yield a batch for the first of the determinism check's two computations.

        Only the digests of its gradients stay.
        """
        loop = self._loop
        watcher = loop.gradients.record_flow(loop.rechecks.place_in_script) or self._guard_of_first_batch()
        loop.gradients.is_first_of_proof = True
        self._begin_batch()  # or it would log into the results of the batch before
        try:
            yield from self._hand_out(number, batch, watcher)
        finally:
            loop.gradients.is_first_of_proof = False
        loop.gradients.remember_first_computation()
        loop.buffers.end_batch(None)

    def _guard_of_first_batch(self) -> Watcher:
        """Return a context that refuses torch's collectives in a batch; None if it isn't needed.

        Until a batch has passed the determinism check, the script may yet wait for other workers in it.
        """
        loop = self._loop
        return NoCommunication() if loop.must_prove and loop.engine.computes_alone and has_process_group() else None

    def _hand_out(self, number: int, batch: Any, watcher: Watcher) -> Iterator[Any]:
        """Yield a batch to the script, with generators seeded by its `number`, and its collectives answered.

        `watcher` is a context that sees the batch's operations, if any.
        """
        loop = self._loop
        drawn_as = min(number, len(self.batches) - 1)  # a filler draws what the last batch does
        loop.seed_generators(self.number, self.passes, drawn_as)
        loop.member.liveness.note_batch_shape(tuple(getattr(leaf, "shape", ()) for leaf in tree_leaves(batch)))
        self._has_handed_out = True
        with (
            loop.member.part(StepPart.FORWARD, micro_batch=drawn_as),
            loop.generators.seeded(loop.cursor.seed, self.number, self.passes, drawn_as),
            loop.once.computing(self.number, self.passes, number, batch),
            loop.opening(number),
            loop.collectives.computing(number, is_own=loop.assignment.is_own),
            self._round_hooks.computing(number) if self._round_hooks else nullcontext(),
            watcher or nullcontext(),
        ):
            yield batch
        loop.engine.after_batch()
        self._sparse.make_dense()

    def _collectives(self, sums: Sums) -> CollectiveGroup | None:
        """Return the group that transports this step's gradients, as far as that is known.

        Returns None if there is only one worker.
        """
        workers = self._loop.workers
        return workers.carrier.present(workers.group, sums.device) if len(workers.ids) > 1 else None

    # -- reducing ----------------------------------------------------------------------------------------------

    def _finish_batches(self, sums: Sums) -> bool:
        """Exchange and reduce the results of all workers, and set the gradients and buffers of the step.

        Returns False if batches are still to be computed, here or elsewhere.
        """
        loop = self._loop
        reports, summaries = self._exchange_reports(sums)
        largest = summaries["largest"]
        rechecks = summaries["rechecks"]
        if self._must_recompute(sums, reports, rechecks, largest):
            return False
        self._rank_gradients = RankGradients(sums.parameters)  # frees their memory
        self._retained = RetainedGradients()
        self._retains_batches = False
        of_batches: BatchTotals = summaries["batches"]
        of_batches.check(len(self.batches))
        is_audited = loop.rechecks.audits_sums(rechecks)
        divisor = (of_batches.weight or 1.0) / self._summed_rounds
        sum_digests = self._reduce_gradients(sums, reports, divisor, is_audited=is_audited)
        if self._is_overruled(sums, loop.rechecks.review_sums(sum_digests)):
            return False
        used_rows = self._sparse.exchange(loop.workers.group, [report["sparse"] for report in reports])
        statistics, of_first_batch = self._reduce_buffers(reports)
        collected = self._exchange_collected() if any(report["collects"] for report in reports) else []
        self._once_samples = loop.once.exchange([report["once"] for report in reports])
        loop.reports.record_ballot(self, [] if loop.assignment.piece else sorted(loop.assignment.done))
        if not loop.engine.agree():  # a worker was lost meanwhile: its batches come to the others
            return False

        loop.ranks.commit_reduction(self.number)
        sums.set_gradients(summaries["touched"], largest)
        self._sparse.make_sparse(used_rows)
        self.has_finite_gradients = math.inf not in largest
        sums.rescale(largest)
        loop.buffers.commit(statistics, len(self.batches) * loop.assignment.pieces, of_first_batch)
        loop.rechecks.note_agreed(rechecks)
        self._adopt_totals(of_batches)
        self.collected = collected
        return True

    def _exchange_reports(self, sums: Sums) -> Reports:
        """Exchange which batches each worker has, how large their gradients are, and what else has changed."""
        loop = self._loop
        overlaps = loop.engine.computes_alone
        overlapped_divisor = sums.overlap_remaining(self._collectives(sums)) if overlaps else None
        capture = loop.ranks.capture_for_reduction()
        pending_reads = [
            *(capture.pending_reads() if capture else ()),
            *pending_logs(loop.assignment.done),
            *sums.pending_reads(),
            *loop.buffers.pending_reads(),
            *loop.gradients.pending_reads(),
            *loop.comparison.pending_reads(),
            *loop.rechecks.pending_reads(),
            *loop.engine.pending_reads(),
        ]
        finish_reads(pending_reads, loop.member.mesh.read)  # the step's one wait for the device
        loop.engine.confirm_results()
        side_reports = _side_reports(loop)
        own_report = {
            "overlapped_divisor": STALE if overlaps and sums.has_stale_overlap else overlapped_divisor,
            "sparse": self._sparse.report(),
            "statistics_moved": loop.buffers.has_moved,
            "of_first_batch": bool(loop.buffers.of_first_batch.buffers),
            "state": loop.comparison.report(),
            "failed_proof": self._proved_batch if loop.gradients.has_failed_proof else None,
            "is_noisy": loop.gradients.is_noisy,
            "collects": bool(self._own_collected),
            "once": loop.once.report(),
            "collectives": loop.collectives.report(),
            "variables": capture and loop.ranks.offer_in_reduction(capture),
            "side": [side_report.make() for side_report in side_reports],
        }
        loop.member.reach(StepPart.REDUCE)
        activity = f"has computed its batches of step {self.number} (pass {self.passes})"
        reports, summaries = loop.workers.exchange(
            activity,
            own_report,
            batches=self._batch_totals(len(self.batches)),
            largest=maxima(sums.largest),
            touched=maxima(sums.touched, bool),
            rechecks=sparse_rows(loop.workers.group, loop.rechecks.report()),
        )
        if capture is not None:
            loop.ranks.snapshots.receive([report["variables"] for report in reports])
        if not loop.rechecks.doubts_processor([report["failed_proof"] for report in reports]):
            is_known = any(report["is_noisy"] for report in reports)
            if loop.member.device != CPU and (
                is_known or any(report["failed_proof"] is not None for report in reports)
            ):
                self._tolerate_noise(is_news=not is_known)
            loop.gradients.check_proof()  # only now, as an exchange that has failed leaves worthless gradients
        for index, side_report in enumerate(side_reports):
            side_report.learn([report["side"][index] for report in reports])
        return Reports(reports, summaries)

    def _tolerate_noise(self, *, is_news: bool) -> None:
        """Go on although a batch doesn't repeat its gradients, and report that if it `is_news`.

        On a device, kernels that add atomically are common, and torch's strict mode doesn't see those of other
        libraries.
        """
        loop = self._loop
        if is_news and loop.workers.is_first:
            loop.member.recorder.emit(Error, message=loop.gradients.describe_noise(self.number))
        if is_news:
            loop.gradients.is_proven = False  # the next proof is recorded, and tells noise from carried state
        loop.rechecks.note_noise()
        loop.gradients.tolerate_noise()

    def _must_recompute(
        self, sums: Sums, reports: Sequence[Report], rechecks: Sequence[Report], largest: Sequence[float]
    ) -> bool:
        """Return whether the pass must start over, after mending the cause.

        It must if results or buffers differed, a collective's guess was wrong, scales did not fit, or the script
        changed gradients unseen.
        """
        loop = self._loop
        states_of_workers = [report["state"] for report in reports]
        if self._is_overruled(sums, loop.rechecks.review_weights(states_of_workers)):
            return True
        if not loop.comparison.check(states_of_workers):
            loop.comparison.equalize_buffers()
            if not (loop.ranks.are_own and loop.ranks.obstacle):  # such a loop can't repeat its batches
                self._begin_anew(sums)
            return True
        if self._is_overruled(sums, loop.rechecks.review_proofs([report["failed_proof"] for report in reports])):
            return True
        of_collectives = [report["collectives"] for report in reports]
        if (knowledge := loop.collectives.review(of_collectives)) is not None:
            if loop.workers.agree():
                self._begin_anew(sums, knowledge)
            return True
        ruling = loop.rechecks.review_batches(rechecks, had_results=have_all_results(of_collectives))
        if self._is_overruled(sums, ruling):
            return True
        is_stale = any(report["overlapped_divisor"] == STALE for report in reports)
        if not (is_stale or sums.needs_rescaling(largest)):
            return False
        if loop.workers.agree():
            if not is_stale:
                sums.rescale(largest)
            are_retained = loop.ranks.are_real or (self._retains_batches and loop.ranks.repetitions.are_avoided)
            if are_retained and not is_stale:
                self._retained.sum_again(sums, len(self.batches))
            elif not loop.gradients.sum_again():
                if loop.ranks.sharded.are_complete or (loop.ranks.repetitions.are_avoided and not is_stale):
                    loop.hints.tell_any_script("rescaled", RESCALED.format(step=self.number))
                self._begin_anew(sums)
        return True

    def _is_overruled(self, sums: Sums, ruling: Ruling | None) -> bool:
        """Enforce a ruling of the checks for wrong results and begin the pass anew; return False if there is none.

        If a member fails before all know the ruling, the others come to it again, or to another one.
        """
        if ruling is None:
            return False
        loop = self._loop
        if loop.workers.agree():
            loop.rechecks.referee.enforce(loop.workers, ruling)
            loop.gradients.forget_proof()
            self._begin_anew(sums)
        return True

    def _reduce_gradients(
        self, sums: Sums, reports: Sequence[Report], total_weight: float, *, is_audited: bool
    ) -> SumDigests | None:
        """Reduce the gradient sums of all workers, and return their digests if they are checked in this step."""
        if len({report["overlapped_divisor"] for report in reports}) > 1:
            sums.discard_overlapped()  # workers have divided by different weights
        workers = self._loop.workers
        group = workers.group
        reduce = sums.reduce_audited if is_audited else sums.reduce
        if sums.is_reduced:
            return reduce(group, total_weight)
        return workers.carrier.carry(group, [group], sums.device, lambda via: reduce(via(group), total_weight))

    def _reduce_buffers(self, reports: Sequence[Report]) -> tuple[torch.Tensor | None, FirstBatch]:
        """Return the sum of all workers' statistics, and the other buffers after the step's first batch. Collective.

        The sum is None if no statistics have moved.
        """
        buffers = self._loop.buffers
        group = self._loop.workers.group
        statistics = None
        if any(report["statistics_moved"] for report in reports):
            statistics = buffers.own_sums()
            group.all_reduce(statistics)
        source = next((member for member, report in enumerate(reports) if report["of_first_batch"]), None)
        if source is None:
            return statistics, buffers.of_first_batch
        sent = states.broadcast(group, [*buffers.of_first_batch], source, self._loop.member.device)
        return statistics, FirstBatch(*sent)


def _side_reports(loop: "Loop") -> list[SideReport]:
    """Return the reports that other parts of the loop add to the exchange at the end of a pass."""
    side_reports = [
        SideReport(lambda: loop.trackers.report() if loop.is_main else None, loop.trackers.learn),
        SideReport(loop.saver.report, lambda reports: loop.saver.learn(reports, informs_user=loop.workers.is_first)),
        *loop.engine.side_reports(),
    ]
    if this_worker.is_unedited:
        side_reports.append(SideReport(loop.kernels.report, loop.kernels.learn))
    if loop.ranks.takeover.is_on:
        side_reports.append(SideReport(loop.ranks.batch_changes.report, loop.ranks.batch_changes.learn))
        side_reports.append(SideReport(loop.ranks.repetitions.report, loop.ranks.repetitions.learn))
    if loop.ranks.size > 1:
        side_reports.append(SideReport(lambda: loop.ranks.step_copies.are_wanted, loop.ranks.step_copies.learn))
    if stream := loop.batches.stream:
        side_reports.append(SideReport(lambda: stream.report(is_first=loop.workers.is_first), stream.learn))
    return side_reports
