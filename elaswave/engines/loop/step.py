"""One step of a training loop: its batches are handed out to the script, and the results of all workers are reduced."""

import copy
import math
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from torch.utils._pytree import tree_leaves

from elaswave.base.device import finish_reads
from elaswave.errors import PeerLost
from elaswave.run.events import StepPart
from elaswave.script.data.batches import Alone, Shared, connected, owed, together
from elaswave.script.data.epochs import BEHIND
from elaswave.script.replay.replay import Kind
from elaswave.script.replay.stand_ins import forms_in
from elaswave.script.sparse import SparseGradients
from elaswave.script.variables import openings
from elaswave.state import states
from elaswave.state.numerics.collectives import Collectives
from elaswave.state.numerics.sums import Sums, largest_of_workers, magnitudes_as_json

if TYPE_CHECKING:
    from elaswave.engines.loop.loop import Loop

CHANGED = -1.0  # in place of a divisor: a script has changed gradients after their reduction began


class Step(Shared):
    """A step of a training loop.

    `for batch in step` gives this worker's batches of the step, and takes over those of lost workers. After that loop
    every parameter has the gradient of the whole step, on every worker. Each further loop over the same step is another
    pass, for instance for a second optimizer.

    Attributes:
        number: of the step, from 1; counted over all loops of a job.
        epoch: of the data, from 0 in each loop.
        ends_epoch: it is the last step of its epoch.
        batches: numbers of its batches in the epoch.
        whole: all batches of the last pass have been computed.
        has_finite_gradients: no batch of that pass had a gradient that is infinite or nan; fast sums don't tell.
    """

    def __init__(self, loop: "Loop", number: int, epoch: int, batches: range, *, ends_epoch: bool) -> None:
        super().__init__(loop)
        self.number = number
        self.epoch = epoch
        self.batches = batches
        self.ends_epoch = ends_epoch
        self.passes = 0
        self.whole = False
        self._handed_out = False
        self.has_finite_gradients = True

    @property
    def batch_number(self) -> int:
        """In the loop over the batches: the number of the current one in its epoch, from 0."""
        return 0 if self._loop.replay.is_on else self.batches[self._loop.shares.current]  # a stand-in is the first

    def _place(self) -> list[int]:
        """For the journal."""
        return [self.number, self.epoch, self.batches.start, self.batches.stop, self.ends_epoch, self._loop.member.size]

    def __iter__(self) -> Iterator[Any]:
        loop = self._loop
        caller = sys._getframe(1)
        openings.note_until_batches(is_on=False)
        if loop.replay.is_on:
            yield from loop.replayed.batches(self, caller)
            return
        loop.replay.pause()
        if loop.gives_up:
            yield self._any_batch()
            return
        if not self.passes:
            loop.unused_gradients.check()
            loop.kept.discard_gradients()
        if self.number.bit_count() == 1:  # what is carried from batch to batch may show only later, or in a later pass
            loop.gradients.proven = False
        sums = loop.gradients.open()
        buffers = loop.buffers
        self.passes = self.passes + 1
        self.whole = False
        self._handed_out = False
        loop.script.begin_pass()
        loop.shares.begin(len(self.batches))
        buffers.begin()
        loop.alike.begin()
        sums.begin(len(self.batches))
        self._sparse = SparseGradients(sums.parameters)
        forms = forms_in(caller)
        loop.computing = True
        try:
            while True:
                try:
                    yield from self._compute(sums)
                    if self._close(sums):
                        break
                except PeerLost:
                    if not loop.stay_in_step():
                        break
                    sums = loop.gradients.open()
        finally:
            loop.computing = False
        if loop.gives_up:
            if not self._handed_out:
                yield self._any_batch()
            loop.leave_batches(is_lost=True)
            return
        loop.shares.end()
        self.whole = True
        loop.replay.tell(Kind.PASS, lambda: [*self._results(), forms_in(caller) != forms])
        loop.draw_for(self.number, self.passes, BEHIND)
        loop.leave_batches()
        loop.member.reach(StepPart.SNAPSHOT)  # next the script's code runs, which may evaluate for minutes
        loop.replay.resume()

    def _any_batch(self) -> Any:
        """For a step that will be offered again: the script may use variables that it sets in the loop over batches."""
        return self._loop.batches.get((self.epoch, self.batches[0]))

    def _compute(self, sums: Sums) -> Iterator[Any]:
        loop = self._loop
        for more in loop.shares.turns():
            number = loop.shares.current
            sums.prepare_batch()
            if loop.weighed.are_known:
                loop.member.recorder.flush_deferred()
            loop.member.mesh.poll()
            loop.member.keep_pace()
            loop.member.liveness.loads(self.number - 1)
            batch = loop.batches.get((self.epoch, self.batches[number]))
            is_hidden = loop.script.hides(number)
            if is_proof := loop.must_prove:
                yield from self._hand_out(number, copy.deepcopy(batch), watched=loop.computes_alone and connected())
                loop.gradients.remember()
                loop.buffers.fold(-1)
                loop.script.note()
            elif is_hidden:
                loop.script.note()
            self._begin_batch()
            if not more and loop.computes_alone:
                sums.overlap_last_batch(self._via(sums), lambda: self._weight)
            yield from self._hand_out(number, batch)
            loop.buffers.fold(number if loop.shares.counts else -1)
            if is_proof:
                loop.gradients.carried = loop.script.carried()
                loop.gradients.prove()
                loop.hints.counted_in_batches(loop.gradients.carried)
            loop.script.put_back()
            if loop.shares.counts:
                sums.accumulate(self._weight, is_last=not more)
                loop.shares.done[number] = self._end_batch()

    def _via(self, sums: Sums) -> Collectives | None:
        """What transports gradients of this step, as far as that is known; None if there is only one worker."""
        crew = self._loop.crew
        return self._loop.member.carrier.present(crew.group, sums.device) if len(crew.worker_ids) > 1 else None

    def _hand_out(self, number: int, batch: Any, *, watched: bool = False) -> Iterator[Any]:
        """Let the script compute a batch; if `watched`, it may not communicate."""
        loop = self._loop
        loop.draw_for(self.number, self.passes, number)
        loop.member.liveness.begins(tuple(getattr(leaf, "shape", ()) for leaf in tree_leaves(batch)))
        self._handed_out = True
        with (
            loop.member.part(StepPart.FORWARD, micro_batch=number),
            loop.generators.seeded(loop.seed, self.number, self.passes, number),
            Alone() if watched else nullcontext(),
        ):
            yield batch
        loop.check_members()
        self._sparse.make_dense()

    def _close(self, sums: Sums) -> bool:
        """Reduce the results of all workers; false when something is left to compute."""
        loop = self._loop
        crew = self._loop.crew
        behind = sums.overlap_remaining(self._via(sums)) if loop.computes_alone else None
        parts = (
            owed(loop.shares.done),
            sums.pending_reads(),
            loop.buffers.pending_reads(),
            loop.gradients.pending_reads(),
            loop.alike.pending_reads(),
        )
        finish_reads([one for part in parts for one in part], loop.member.mesh.read)
        loop.gradients.check()
        row = {
            "done": {str(number): result for number, result in loop.shares.done.items()},
            "largest": magnitudes_as_json(sums.largest),
            "behind": CHANGED if loop.computes_alone and sums.has_stale_overlap else behind,
            "touched": [int(one) for one in sums.touched],
            "sparse": self._sparse.report(),
            "moved": loop.buffers.moved,
            "first": sorted(loop.buffers.first),
            "alike": loop.alike.row(),
            "stream": loop.batches.stream and loop.batches.stream.report(first=crew.is_first),
            "trackers": loop.trackers.report() if loop.is_main else None,
            "saved": loop.checkpoints.progress(),
            "collects": bool(self._mine),
        }
        loop.member.reach(StepPart.REDUCE)
        rows = crew.gather(f"has computed its batches of step {self.number} (pass {self.passes})", row)
        is_alike = loop.alike.check([one["alike"] for one in rows])
        loop.trackers.learn([one["trackers"] for one in rows])
        loop.checkpoints.newest = max(one["saved"] for one in rows)
        if loop.batches.stream:
            loop.batches.stream.learn([one["stream"] for one in rows])
        if not is_alike:
            loop.alike.level()
            self._begin_anew(sums)
            return False
        largest = largest_of_workers([one["largest"] for one in rows])
        is_changed = any(one["behind"] == CHANGED for one in rows)
        if is_changed or sums.needs_rescaling(largest):
            if crew.agree():
                if not is_changed:
                    sums.rescale(largest)
                self._begin_anew(sums)
            return False
        if len({one["behind"] for one in rows}) > 1:
            sums.discard_overlapped()
        touched = [any(column) for column in zip(*(one["touched"] for one in rows), strict=True)]
        done = together(rows)
        weight = sum(batch["weight"] for batch in done.values()) or 1.0
        loop.member.carrier.carry(
            crew.group, [crew.group], sums.device, lambda via: sums.reduce(via(crew.group), weight)
        )
        sparse_rows = self._sparse.exchange(crew.group, [one["sparse"] for one in rows])
        total = None
        if any(one["moved"] for one in rows):
            total = loop.buffers.part()
            crew.group.all_reduce(total)
        sources = {index: member for member, one in enumerate(rows) for index in one["first"]}
        first = loop.buffers.first
        for member in set(sources.values()):  # at most one: that with the first batch
            first = states.broadcast(crew.group, loop.buffers.first, member)
        collected = self._exchange() if any(one["collects"] for one in rows) else []
        loop.reports.ballot(self, sorted(loop.shares.done))
        if not crew.agree():
            return False
        sums.set_gradients(touched, largest)
        self._sparse.make_sparse(sparse_rows)
        self.has_finite_gradients = math.inf not in largest
        sums.rescale(largest)
        loop.buffers.commit(total, len(done), first)
        self._average(done)
        self.collected = collected
        return True

    def _begin_anew(self, sums: Sums) -> None:
        """Forget all batches that were computed."""
        sums.begin(len(self.batches))
        self._loop.buffers.forget()
        self._loop.shares.done = {}
        self._loop.script.repeat_pass()
