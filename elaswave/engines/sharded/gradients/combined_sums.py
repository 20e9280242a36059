"""Gradient sums of a model that has both replicated and sharded parameters."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from elaswave.base.device_copies import PendingRead
from elaswave.engines.sharded.gradients.sharded_sums import ShardedSums
from elaswave.state.numerics.audit import SumDigests
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.digests import combine
from elaswave.state.numerics.sums import Sums


class CombinedSums:
    """The sums of replicated parameters, followed by those of sharded ones; with the same methods as `Sums`."""

    def __init__(self, replicated: Sums, sharded: ShardedSums) -> None:
        """Join the gradient accumulators of the replicated and of the sharded parameters, in that order."""
        self._replicated_and_sharded = (replicated, sharded)
        self.is_reduced = not replicated.parameters  # backward reduces the sharded gradients itself
        self._num_replicated = len(replicated.parameters)  # the index of the first sharded parameter
        self.sharded_sums = sharded
        self.parameters = [*replicated.parameters, *sharded.parameters]
        self.device = replicated.device
        self._retained = list[tuple[list[torch.Tensor | None], float, bool]]()  # unsharded gradients, by batch

    exponents = property(lambda self: self._concatenated("exponents"))
    largest = property(lambda self: self._concatenated("largest"))
    touched = property(lambda self: self._concatenated("touched"))

    def _concatenated(self, name: str) -> list[Any]:
        """Return the per-parameter list `name` of the unsharded sums, followed by that of the sharded ones."""
        return [value for sums in self._replicated_and_sharded for value in getattr(sums, name)]

    def _split_by_sums(self, values: Sequence[Any]) -> Iterable[tuple[Any, Sequence[Any]]]:
        """Pair the unsharded and the sharded sums, each with its part of `values`, which has one per parameter."""
        return zip(
            self._replicated_and_sharded, (values[: self._num_replicated], values[self._num_replicated :]), strict=True
        )

    def begin(self, batches: int = 1) -> None:
        self._retained = []
        for sums in self._replicated_and_sharded:
            sums.begin(batches)

    def accumulate(self, weight: float, *, is_last: bool = False, may_overwrite: bool = True) -> None:
        """End a batch in both sums, as `Sums.accumulate` does; if gradients are retained, keep the unsharded ones."""
        replicated, sharded = self._replicated_and_sharded
        if sharded.retains:
            self._retained.append(([parameter.grad for parameter in replicated.parameters], weight, is_last))
        replicated.accumulate(weight, is_last=is_last, may_overwrite=not sharded.retains)
        sharded.accumulate(weight)

    def sum_again(self, batches: int) -> None:
        """Sum the retained gradients of all batches again with the current scales; see `ShardedSums.retains`."""
        replicated, sharded = self._replicated_and_sharded
        replicated.begin(batches)
        for gradients, weight, is_last in self._retained:
            replicated.prepare_batch()
            for parameter, gradient in zip(replicated.parameters, gradients, strict=True):
                parameter.grad = gradient
            replicated.accumulate(weight, is_last=is_last, may_overwrite=False)
        sharded.sum_again()

    def prepare_batch(self) -> None:
        """Prepare the sums of the unsharded parameters for a batch; the sharded ones need nothing."""
        self._replicated_and_sharded[0].prepare_batch()

    def pending_reads(self) -> list[PendingRead]:
        """Return the reads from the device that the unsharded and the sharded sums still need."""
        return [*self._replicated_and_sharded[0].pending_reads(), *self.sharded_sums.pending_reads()]

    def needs_rescaling(self, largest: Sequence[float]) -> bool:
        return any(sums.needs_rescaling(magnitudes) for sums, magnitudes in self._split_by_sums(largest))

    def rescale(self, largest: Sequence[float]) -> None:
        for sums, magnitudes in self._split_by_sums(largest):
            sums.rescale(magnitudes)

    def reduce(self, workers: CollectiveGroup, weight: float) -> None:
        for sums in self._replicated_and_sharded:
            if sums.parameters:
                sums.reduce(workers, weight)

    def reduce_audited(self, workers: CollectiveGroup, weight: float) -> SumDigests | None:
        """Reduce both sums, and return their combined digests, by which an audit finds a worker that adds wrongly.

        Return None if neither was audited.
        """
        results = [sums.reduce_audited(workers, weight) for sums in self._replicated_and_sharded if sums.parameters]
        audits = [digests for digests in results if digests is not None]
        if not audits:
            return None
        sent_digests, result_digests = zip(*audits, strict=True)
        return SumDigests([*map(combine, zip(*sent_digests, strict=True))], combine(result_digests))

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set `.grad` of the replicated and the sharded parameters to the step's mean gradient.

        By parameter, over all workers: `touched` tells if it had a gradient, and `largest` is its largest magnitude.
        """
        self._retained = []
        for (sums, is_touched), (_, magnitudes) in zip(
            self._split_by_sums(touched), self._split_by_sums(largest), strict=True
        ):
            sums.set_gradients(is_touched, magnitudes)
