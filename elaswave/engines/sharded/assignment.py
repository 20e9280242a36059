"""Assigns the batches of a pass to workers that share a model, and so compute in rounds."""

import math
from collections.abc import Iterator, Mapping
from typing import Any

from elaswave.engines.sharded.grid import Grid
from elaswave.script.loop.steps.assignment import BatchAssignment


class RoundAssignment(BatchAssignment):
    """The assignment of batches in rounds, so that all workers compute equally many.

    A worker that has no batch in the last round repeats one, which counts as nothing.

    A model-parallel group gets consecutive batches, whichever group it is: its experts see their tokens together. Of
    the tensor-parallel workers that compute the same piece of a batch, the first reports it.

    Attributes:
        adds_gradients: the gradients of the current batch count.
        is_recheck: this round is a recheck, so no worker's gradients count.
        is_padding: the pass has no batch for this worker, but its experts must serve the others of its group.
    """

    adds_gradients = True
    is_recheck = False
    is_padding = False
    _is_idle = False
    _num_rounds_done = 0

    def begin_anew(self) -> None:
        super().begin_anew()
        self._num_rounds_done = 0

    def adopt(self, grid: Grid) -> None:
        self.partners = grid.mp_size
        self.pieces = grid.context
        self.batches_at_once = grid.batches

    @property
    def _workers_per_batch(self) -> int:
        """The number of workers that get the same batch."""
        return self.partners // self.batches_at_once

    @property
    def _batches_per_round(self) -> int:
        """The number of different batches that all workers together compute in a round."""
        return len(self._workers.ids) // self._workers_per_batch

    @property
    def num_rounds(self) -> int:
        return math.ceil((len(self.all_batches) + self.num_fillers) / self._batches_per_round)

    def own_batches(self) -> Iterator[bool]:
        """Set `current` to this worker's micro-batch of each remaining round, and yield whether that round is the last.

        In a round, every worker runs one forward and backward pass. A worker without a batch repeats one whose
        gradients are ignored, as the others need it for FSDP2's collectives.
        """
        num_batches = len(self.all_batches)
        # A model-parallel group takes `batches_at_once` consecutive batches; this worker's is at `offset` among them.
        offset = self.turn % self.batches_at_once
        group_starts = range(self.turn - offset, num_batches + self.num_fillers, self._batches_per_round)
        is_reporter = self._own_rank() % (self._workers_per_batch // self.pieces) == 0
        num_rounds = self.num_rounds
        self.is_recheck = False
        for round_index in range(self._num_rounds_done, num_rounds):
            self._is_idle = round_index >= len(group_starts)
            first_batch = max(group_starts, default=0) if self._is_idle else group_starts[round_index]
            self.is_padding = first_batch + offset >= num_batches + self.num_fillers
            self.current = first_batch if self.is_padding else first_batch + offset
            self.adds_gradients = not self._is_idle and first_batch < num_batches
            self.counts = self.adds_gradients and is_reporter and not self.is_padding
            yield round_index + 1 == num_rounds
            self._num_rounds_done += 1

    @property
    def is_own(self) -> bool:
        """Whether the current batch was assigned to this worker, and is not computed as padding or for a check."""
        return not (self._is_idle or self.is_recheck or self.is_padding)

    def repeat(self, number: int) -> None:
        """Make batch `number` the current one, to compute it again for a check; its gradients are not added."""
        super().repeat(number)
        self.adds_gradients = False
        self.is_recheck = True
        self.is_padding = False

    def _own_rank(self) -> int:
        return self._workers.ids.index(self._workers.own_id)

    @property
    def turn(self) -> int:
        """The index of this worker's batch among the batches of a round."""
        return self._own_rank() // self._workers_per_batch

    @property
    def piece(self) -> int:
        """The index of this worker's piece of the sequences, with context parallelism."""
        return self._own_rank() % self._workers_per_batch * self.pieces // self._workers_per_batch

    def even_share(self, batches: int) -> range:
        """Return the indices of the batches that this worker gets if so many `batches` are dealt out in turn."""
        return range(self.turn, batches, self._batches_per_round)

    def redistribute(self, reports: Mapping[str, Any]) -> None:
        self.begin_anew()  # all batches are computed again, as the failed worker's shard of their gradients is lost
