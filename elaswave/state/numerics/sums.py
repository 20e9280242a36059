"""The gradient sums of a training loop: a worker adds up its batches, and all workers get the mean over the step.

Exact sums have the same bits, whichever worker computes which batch; see `numerics.flat_sums`.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import accumulate, pairwise

import torch
from torch import nn

from elaswave.base.allocation import allocate, scratch
from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead
from elaswave.base.kernels import loops
from elaswave.config import Numerics
from elaswave.state.numerics.audit import SumAudit, SumDigests
from elaswave.state.numerics.collectives import CollectiveGroup, can_overlap, equal_shares, share_of
from elaswave.state.numerics.digests import flat
from elaswave.state.numerics.flat_sums import (
    MagnitudeReader,
    Magnitudes,
    add_exactly,
    add_fast,
    divisor_on,
    dtype_of_sums,
    to_float,
)
from elaswave.state.numerics.in_place_means import BLOCK, InPlaceMeans, Piece, pieces_in
from elaswave.state.numerics.overlapped_reduction import NUM_BUCKETS, OverlappedReduction, buckets_of, on_stream
from elaswave.state.numerics.scales import FixedPointScales

ALIGNED = 16  # float32 elements in the widest vector that a kernel loads

FlatGradients = Mapping[int, torch.Tensor]  # by index of the parameter
Scale = tuple[int, int, int]  # start and stop of some elements, and their exponent


class Sums(FixedPointScales):
    """Gradient sums of this worker's batches.

    In a step: `begin`; for each batch `prepare_batch` and `accumulate`; then `reduce` and `set_gradients`. The
    gradients of a worker's last batch stay where backward has put them, until they are reduced. So only a worker with
    several batches adds any up. On a CPU, one with two batches only copies the first, which takes half the memory of
    fixed-point sums: after a failure, all workers wait while a survivor gets these pages.

    Attributes:
        touched: per parameter, whether it had a gradient in some batch of this worker.
    """

    dtype = torch.float32
    is_reduced = False  # `reduce` needs no other worker

    def __init__(
        self,
        numerics: Numerics,
        parameters: Sequence[nn.Parameter],
        exponents: Sequence[int],
        device: torch.device = CPU,
    ) -> None:
        """Lay the parameters' gradients out in one flat accumulator, and group them into buckets for the all-reduce.

        `exponents`: per parameter, the power of two that scales its gradients before they are rounded to fixed point.
        """
        self.parameters = list(parameters)
        self.exponents = list(exponents)
        self.device = device
        # A complex number counts as two elements.
        sizes = [parameter.numel() * (1 + parameter.is_complex()) for parameter in parameters]
        self._bounds = [*pairwise(accumulate(sizes, initial=0))]  # of each parameter, in the order of all elements
        self._buckets = buckets_of(self._bounds)
        self._size = sum(sizes)
        self._indices = range(len(parameters))
        self._is_exact = numerics is not Numerics.FAST
        self._is_compact = numerics is Numerics.COMPACT
        self._sum_dtype = dtype_of_sums(numerics, device)
        self._in_place_means = InPlaceMeans(self._bounds)
        # For a copy of the first batch's gradients. It takes no memory until it is written; None once `_total` is used.
        self._first_batch_buffer = allocate(self._size, torch.float32) if device == CPU and self._is_exact else None
        self._magnitudes = MagnitudeReader(self._note_magnitude)
        self._overlapped: OverlappedReduction | None = None
        # What the last step was like, and the next one probably is:
        self._expected_gradients = {*self._indices}
        self._overlaps_backward = True  # until the script changes gradients after backward
        self._has_unit_weights = False
        self._last_weight = 1.0  # of the batch whose gradients are not in the total yet
        self.begin()

    @cached_property
    def _total(self) -> torch.Tensor:
        """The sums over all batches but the last. A worker with one batch in each step never needs this memory."""
        if self.device == CPU:
            return allocate(self._size, self._sum_dtype)
        return torch.empty(self._size, dtype=self._sum_dtype, device=self.device)

    @cached_property
    def _stream(self) -> torch.Stream | None:
        return None if self.device == CPU else torch.Stream(self.device)

    # -- this worker's batches -------------------------------------------------------------------------------------

    def begin(self, batches: int = 1) -> None:
        """Start a step that has so many `batches` on all workers together: discard all sums, and all gradients.

        The gradients are cleared here, as the script may call `zero_grad()` at any place.
        """
        self.discard_overlapped()
        self.largest = [0.0] * len(self.parameters)
        self.touched = [False] * len(self.parameters)
        self._num_batches = batches
        self._set_limits(batches)
        self._is_in_total = [False] * len(self.parameters)
        self._first_gradients: FlatGradients = {}  # float copies of the first batch, used in place of the total
        self._last_gradients: FlatGradients = {}
        self._magnitudes.clear()
        self._means: list[torch.Tensor] = []
        for parameter in self.parameters:
            parameter.grad = None

    def prepare_batch(self) -> None:
        """Prepare for another batch: if the previous one was kept apart as the last, add it to the total now.

        That happens if a failure gives this worker further batches.
        """
        self.discard_overlapped()
        self._add_last_to_total()

    def accumulate(self, weight: float, *, is_last: bool = False, may_overwrite: bool = True) -> None:
        """Add the parameters' gradients of one batch, times its weight, to the sums, and remove them.

        `is_last`: no batch follows on this worker. `may_overwrite`: the gradients may be weighted in place.
        """
        self._last_weight = weight
        gradients = dict[int, torch.Tensor]()
        in_reduction = self._overlapped.end_batch(weight) if self._overlapped else {}
        for index, parameter in enumerate(self.parameters):
            gradient = parameter.grad
            parameter.grad = None
            if gradient is None:
                continue
            if index in in_reduction:
                gradients[index] = in_reduction[index]
            else:
                gradients[index] = self._weighted(gradient, weight, in_place=may_overwrite)
        self._add(gradients, defers=is_last and (self.device == CPU or self._overlapped is not None))
        self._expected_gradients = {*gradients}
        for index in gradients:
            self.touched[index] = True

    def pending_reads(self) -> list[PendingRead]:
        """Return the reads from a device that `largest` and `has_stale_overlap` still need."""
        overlapped_reads = self._overlapped.pending_reads() if self._overlapped else []
        return [*self._magnitudes.pending_reads(), *overlapped_reads]

    def _weighted(self, gradient: torch.Tensor, weight: float, *, in_place: bool = False) -> torch.Tensor:
        """Return a gradient as a flat tensor; on the host it is also converted to `dtype`, and weighted.

        On a device, a gradient is widened and weighted only as it is added: copies of all would fill its memory.
        """
        if self.device != CPU:
            return flat(gradient)
        values = flat(gradient).to(CPU, self.dtype)
        if weight == 1.0:
            return values
        return values.mul_(weight) if in_place else values * weight

    def _addends(self, gradients: FlatGradients) -> Iterator[FlatGradients]:
        """Yield flat gradients as the kernels need them: times their batch's weight, and in groups of one dtype.

        On the host, `_weighted` has done that already. A device makes weighted copies bucket by bucket, to save memory.
        """
        if self.device == CPU:
            yield gradients
        elif self._last_weight == 1.0:
            for dtype in dict.fromkeys(gradient.dtype for gradient in gradients.values()):
                yield {index: gradient for index, gradient in gradients.items() if gradient.dtype is dtype}
        else:
            for bucket in self._buckets:
                if indices := [index for index in bucket if index in gradients]:
                    yield {
                        index: gradients[index].to(self.dtype, copy=True).mul_(self._last_weight) for index in indices
                    }

    def _add(self, gradients: FlatGradients, *, defers: bool) -> None:
        """Add a batch's gradients to the total; if it `defers`, hold them as they are, to reduce them from there."""
        if not defers:
            self._add_to_total(gradients)
            return
        self._last_gradients = gradients
        if self.device == CPU and self._is_exact:
            self._magnitudes.add([*gradients], loops.largest([*gradients.values()]))

    def _add_last_to_total(self) -> None:
        gradients = self._last_gradients
        self._last_gradients = {}
        self._add_to_total(gradients)

    def _add_to_total(self, gradients: FlatGradients) -> None:
        """Add gradients to this worker's total, and note their largest magnitudes for the check of the scales."""
        if not gradients:
            return
        if self._first_batch_buffer is not None and not self._first_gradients:
            self._copy_first(gradients, self._first_batch_buffer)
            return
        self._move_first_to_total()
        for addends in self._addends(gradients):
            self._magnitudes.add(*self._write_sums(addends, self._total, 0))
        for index in gradients:
            self._is_in_total[index] = True

    def _copy_first(self, gradients: FlatGradients, buffer: torch.Tensor) -> None:
        """Keep the first batch's gradients as floats. They are copied, as the script may use their memory again."""
        copies = {index: buffer[slice(*self._bounds[index])].copy_(gradient) for index, gradient in gradients.items()}
        self._magnitudes.add([*copies], loops.largest([*copies.values()]))
        self._first_gradients = copies

    def _move_first_to_total(self) -> None:
        """Move the copy of the first batch, if any, to the total, and use only the total from now on."""
        gradients = self._first_gradients
        self._first_gradients = {}
        self._first_batch_buffer = None
        self._add_to_total(gradients)

    def _write_sums(self, gradients: FlatGradients, out: torch.Tensor, start: int) -> tuple[list[int], Magnitudes]:
        """Write the accumulated total plus `gradients` to `out`; return their indices and largest magnitudes.

        `out` is a flat buffer that begins at element `start` of all parameters. Fast sums need no magnitudes.
        """
        bounds = [self._bounds[index] for index in gradients]
        targets = [out[low - start : high - start] for low, high in bounds]
        totals = [self._total_of(index) for index in gradients]
        if not self._is_exact:
            add_fast([*gradients.values()], totals, targets)
            return [], []
        exponents = [self._kernel_exponent(index) for index in gradients]
        return [*gradients], add_exactly([*gradients.values()], totals, targets, exponents)

    def _total_of(self, index: int) -> torch.Tensor | None:
        return self._total[slice(*self._bounds[index])] if self._is_in_total[index] else None

    # -- while the last batch is computed, see `numerics.overlapped_reduction` --------------------------------------

    def overlap_last_batch(self, workers: CollectiveGroup | None, weight: Callable[[], float]) -> None:
        """Arrange to reduce each gradient of this worker's last batch as soon as backward has made it, if possible.

        Call this before that batch. `workers` is None if there are no others; `weight` returns the batch's weight.
        """

        def note_weight() -> float:
            self._last_weight = weight()
            return self._last_weight

        self._overlapped = self._new_overlapped(workers)
        if workers is not None and self._overlapped is not None and self._overlaps_backward:
            num_buckets = self._num_buckets_in_backward(workers.size)
            self._overlapped.hook_into_backward(self.parameters, self._expected_gradients, note_weight, num_buckets)

    def _num_buckets_in_backward(self, num_workers: int) -> int:
        return len(self._buckets)

    def overlap_remaining(self, workers: CollectiveGroup | None) -> float | None:
        """Start to reduce the remaining gradients, after this worker's last batch and while the workers vote.

        Returns the divisor of the results; None if there are none, or a gradient has changed since it was reduced.
        """
        if self._overlapped is None or self._overlapped.has_other_members:
            self._overlapped = self._new_overlapped(workers)
        overlapped = self._overlapped
        if overlapped is not None:
            overlapped.start_remaining(self._last_gradients)
            self._overlaps_backward &= overlapped.is_valid  # a script that changed them will do so again
        if overlapped is None or not overlapped.is_valid:
            if self.device != CPU:
                self._add_last_to_total()  # this also finds their largest magnitudes
            return None
        if self.device != CPU:
            for indices, magnitudes in self._overlapped_magnitudes:
                self._magnitudes.add(indices, magnitudes)
        return overlapped.divisor

    @property
    def has_begun_overlap(self) -> bool:
        return self._overlapped is not None and self._overlapped.has_begun

    @property
    def has_stale_overlap(self) -> bool:
        """Whether the script has changed gradients unseen after their reduction began: the step must be repeated."""
        is_stale = self._overlapped is not None and bool(self._overlapped.has_unseen_change)
        self._overlaps_backward &= not is_stale  # stop overlapping, as it would happen in every step
        return is_stale

    def discard_overlapped(self) -> None:
        """Discard the all-reduce that overlaps with backward, if one has begun."""
        overlapped = self._overlapped
        self._overlapped = None
        if overlapped is not None:
            overlapped.close()

    def _new_overlapped(self, workers: CollectiveGroup | None) -> OverlappedReduction | None:
        """Return a new all-reduce that overlaps with backward; None if these workers can't run one in the background.

        The answer is the same on all workers.
        """
        if workers is None:
            return None
        reducing_group = workers
        if not can_overlap(workers, self.device):
            reducing_group = self._in_place_means.collectives_for_thread(workers)
        if reducing_group is None:
            return None
        self._overlapped_magnitudes = list[tuple[list[int], Magnitudes]]()
        # The step's total weight isn't known yet: guess it if the last step's batches had weight 1, or divide later.
        divisor = float(self._num_batches) if self._has_unit_weights else 1.0
        reduce_bucket = partial(self._reduce_bucket, reducing_group, divisor)
        return OverlappedReduction(workers, self._buckets, divisor, self._weighted, reduce_bucket, self._stream)

    # -- the means of all workers ----------------------------------------------------------------------------------

    def reduce(self, workers: CollectiveGroup, weight: float) -> None:
        """Sum the gradients over all workers, and divide them by `weight`, the total weight of the step's batches.

        The overlapped reduction's results are used if they are of these workers and have a fitting divisor. After
        PeerLost, this worker's sums are unchanged.
        """
        overlapped = self._overlapped
        self._overlapped = None
        self._means = []  # frees those of an interrupted attempt
        results = overlapped.results() if overlapped is not None else {}
        if overlapped is not None and overlapped.workers is workers and overlapped.divisor in (1.0, weight):
            self._means = self._complete_overlapped(workers, weight, overlapped.divisor, results)
        else:
            results.clear()
            self._means = self._reduce_all(workers, weight)
        self._has_unit_weights = weight == self._num_batches

    def _complete_overlapped(
        self, workers: CollectiveGroup, weight: float, divisor: float, results: dict[range, list[torch.Tensor]]
    ) -> list[torch.Tensor]:
        """Return the means of all parameters, from the `results` of the reduction that overlapped with backward.

        That has divided by `divisor`: the step's total `weight` if it was guessed, and otherwise 1.
        """
        means = [mean for bucket in reversed(self._buckets) for mean in results[bucket]]
        if divisor != weight:
            torch.foreach.div_(means, divisor_on(self.device, weight))
        return means

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set the mean over the step as every parameter's gradient; None unless some worker's batch has `touched` it.

        A parameter whose `largest` gradient on all workers is infinite gets NaN.
        """
        self._last_gradients = {}
        for index, parameter in enumerate(self.parameters):
            if not touched[index]:
                parameter.grad = None
                continue
            mean = self._means[index]
            if math.isinf(largest[index]):
                mean.fill_(math.nan)  # as in a plain sum; a GradScaler skips such a step
            parameter.grad = _as_gradient_of(parameter, mean)

    def _reduce_all(self, workers: CollectiveGroup, weight: float) -> list[torch.Tensor]:
        """Reduce all parameters without overlap, and return their sums over all workers, divided by `weight`."""
        means = self._reduce_in_place(workers, weight, self._indices, self._last_gradients)
        if means is not None:
            return means
        return self._reduce_packed(workers, weight, self._indices, self._complete_total())

    def _complete_total(self) -> torch.Tensor:
        """Return this worker's sums of all its batches, with zeros for the parameters that had no gradient."""
        self._move_first_to_total()
        self._add_last_to_total()
        for index in self._indices:
            if not self._is_in_total[index]:
                self._total[slice(*self._bounds[index])].zero_()
        return self._total

    def _reduce_bucket(
        self, workers: CollectiveGroup, weight: float, bucket: range, gradients: FlatGradients
    ) -> list[torch.Tensor]:
        """Reduce a bucket of neighbouring parameters over all workers, and return their means.

        The total stays as it is. `gradients`: those of the last batch.
        """
        means = self._reduce_in_place(workers, weight, bucket, gradients)
        if means is not None:
            return means
        packed = self._pack_bucket(bucket, gradients, workers.size)
        with on_stream(self._stream, packed):
            return self._reduce_packed(workers, weight, bucket, packed)

    def _reduce_in_place(
        self, workers: CollectiveGroup, weight: float, bucket: range, gradients: FlatGradients
    ) -> list[torch.Tensor] | None:
        """Return a bucket's means, computed straight from the other workers' memory; None where that can't be read."""
        if self.device != CPU:
            return None
        totals = [self._first_gradients.get(index, self._total_of(index)) for index in bucket]
        exponents = [self._kernel_exponent(index) for index in bucket] if self._is_exact else None
        return self._in_place_means.compute(workers, bucket, totals, [*map(gradients.get, bucket)], exponents, weight)

    def _pack_bucket(self, bucket: range, gradients: FlatGradients, num_workers: int) -> torch.Tensor:
        """Return this worker's sums of a bucket as one tensor, padded to equal shares for the workers."""
        self._move_first_to_total()
        first = self._bounds[bucket.start][0]
        size = self._bounds[bucket.stop - 1][1] - first
        packed = torch.empty(size + -size % num_workers, dtype=self._sum_dtype, device=self.device)
        if len(packed) > size:
            packed[size:].zero_()
        self._overlapped_magnitudes += [
            self._write_sums(addends, packed, first) for addends in self._addends(gradients)
        ]
        for index in set(bucket) - gradients.keys():
            start, stop = self._bounds[index]
            packed[start - first : stop - first] = self._total[start:stop] if self._is_in_total[index] else 0
        return packed

    def _reduce_packed(
        self, workers: CollectiveGroup, weight: float, bucket: range, packed: torch.Tensor
    ) -> list[torch.Tensor]:
        """Reduce a bucket's packed sums over all workers, and return the mean of each parameter.

        Each worker gets the sums of its share, turns them into means, and gives these to the others.
        """
        return self._all_gather_means(workers, weight, bucket, len(packed), self._sum_own_share(workers, packed))

    def _sum_own_share(self, workers: CollectiveGroup, packed: torch.Tensor) -> torch.Tensor:
        """Reduce-scatter the packed sums, and return this worker's share of their sum over all workers."""
        if workers.size == 1:
            return packed
        start, stop = share_of(workers.rank, len(packed), workers)
        packed = packed.int() if self._is_compact else packed
        own_sums = packed.new_empty(stop - start)
        workers.reduce_scatter(packed, own_sums)
        return own_sums

    def _all_gather_means(
        self, workers: CollectiveGroup, weight: float, bucket: range, size: int, own_sums: torch.Tensor
    ) -> list[torch.Tensor]:
        """Turn this worker's share of a bucket's sums into means, gather all shares, and return them by parameter.

        `weight` is the divisor. `size`: the number of elements of all shares, with padding.
        """
        first = self._bounds[bucket.start][0] if bucket else 0
        bounds = [(low - first, high - first) for low, high in self._bounds[bucket.start : bucket.stop]]
        # Align the means alike for any bucket: kernels such as the norm's add in an order that depends on the address.
        offset = first % ALIGNED
        means = torch.empty(offset + size, dtype=self._dtype_of_means(bucket), device=self.device)[offset:]
        scales = [(*bound, self._kernel_exponent(index)) for bound, index in zip(bounds, bucket, strict=True)]
        padding = (bounds[-1][1] if bounds else 0, size, 0)
        self._gather_means(workers, weight, own_sums, [*scales, padding], means)
        if self.device == CPU:  # separate memory for each, as in `InPlaceMeans`
            return [scratch(high - low).copy_(means[low:high]) for low, high in bounds]
        return [means[low:high] for low, high in bounds]

    def _dtype_of_means(self, bucket: range) -> torch.dtype:
        return torch.float32

    def _gather_means(
        self,
        workers: CollectiveGroup,
        weight: float,
        own_sums: torch.Tensor,
        scales: Sequence[Scale],
        out: torch.Tensor,
    ) -> None:
        """Turn this worker's share of the sums into means, and get those of the others."""
        start, stop = share_of(workers.rank, len(out), workers)
        own_means = out[start:stop]
        in_float32 = own_means if out.dtype is torch.float32 else torch.empty_like(own_means, dtype=torch.float32)
        if self._is_exact:
            own_scales = [(low - start, high - start, exponent) for low, high, exponent in scales]
            to_float(own_sums, [(0, stop - start)], in_float32, own_scales)
        else:
            in_float32.copy_(own_sums)
        if weight != 1.0:
            in_float32.div_(divisor_on(self.device, weight))
        if in_float32 is not own_means:
            own_means.copy_(in_float32)
        if workers.size > 1:
            workers.all_gather(own_means, out)

    # -- the same means, with an audit -----------------------------------------------------------------------------

    def reduce_audited(self, workers: CollectiveGroup, weight: float) -> SumDigests | None:
        """Compute the means as `reduce` does, and return digests for an audit; for exact sums of several workers.

        It works in blocks, so that it needs no more memory than `reduce`.
        """
        self.discard_overlapped()
        self._means = []
        block_size = BLOCK * workers.size
        means = self._empty_means()
        if self.device != CPU:
            block_size = max(block_size, self._size // (2 * NUM_BUCKETS) // block_size * block_size)
        # All blocks use the same memory: many allocations would fragment the heap, which then grows for good.
        addends = torch.empty(min(block_size, self._size), dtype=torch.int64, device=self.device)
        sums = torch.empty_like(addends[: -(-len(addends) // workers.size)])
        block_means = torch.empty_like(addends, dtype=torch.float32)
        audit = SumAudit(workers.size)
        for start in range(0, self._size, block_size):
            size = min(block_size, self._size - start)
            pieces = pieces_in(self._bounds, start, start + size)
            self._pack_pieces(pieces, addends[:size])
            own_sums = _sum_audited(workers, addends[:size], sums, audit)
            scales = [(span.start, span.stop, self._kernel_exponent(index)) for index, _, span in pieces]
            self._gather_means(workers, weight, own_sums, scales, block_means[:size])
            for index, in_parameter, in_block in pieces:
                means[index][in_parameter] = block_means[in_block]
        self._means = means
        self._has_unit_weights = weight == self._num_batches
        return audit.digests()

    def _empty_means(self) -> list[torch.Tensor]:
        """Allocate a flat float32 tensor for the mean gradient of each parameter."""
        if self.device == CPU:
            return [scratch(high - low) for low, high in self._bounds]
        all_means = torch.empty(self._size, dtype=torch.float32, device=self.device)
        return [all_means[low:high] for low, high in self._bounds]

    def _pack_pieces(self, pieces: Sequence[Piece], out: torch.Tensor) -> None:
        """Write to `out` this worker's fixed-point sums, over all its batches, of some pieces of parameters."""
        for index, in_parameter, in_block in pieces:
            total = self._total_of(index)
            out[in_block] = 0 if total is None else total[in_parameter]
        in_blocks = {index: in_block for index, _, in_block in pieces}
        for batch in (self._first_gradients, self._last_gradients):
            for addends in self._addends({index: batch[index][span] for index, span, _ in pieces if index in batch}):
                targets = [out[in_blocks[index]] for index in addends]
                add_exactly([*addends.values()], targets, targets, [*map(self._kernel_exponent, addends)])


def _sum_audited(
    workers: CollectiveGroup, addends: torch.Tensor, buffer: torch.Tensor, audit: SumAudit
) -> torch.Tensor:
    """Reduce-scatter `addends`, and record checksums of inputs and result in `audit`; return this rank's chunk.

    The result lies at the start of `buffer`.
    """
    shares = equal_shares(len(addends), workers)
    for receiver, (start, stop) in enumerate(shares):
        audit.add_part(receiver, [(start, stop)], addends[start:stop])
    start, stop = shares[workers.rank]
    own_sums = buffer[: stop - start]
    workers.reduce_scatter(addends, own_sums)
    audit.add_total([(start, stop)], own_sums)
    return own_sums


def _as_gradient_of(parameter: nn.Parameter, mean: torch.Tensor) -> torch.Tensor:
    """Return a flat mean as a gradient with the parameter's layout: fused optimizers walk over the memory of both."""
    if parameter.is_complex():
        mean = torch.view_as_complex(mean.view(-1, 2))
    mean = mean.to(parameter.device, parameter.dtype)
    if parameter.is_contiguous():
        return mean.as_strided(parameter.shape, parameter.stride())
    return torch.empty_like(parameter, requires_grad=False).copy_(mean.view(parameter.shape))
