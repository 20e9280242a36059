"""Gradient sums for parameters that are not float32, and the choice among all kinds of sums."""

from collections.abc import Sequence

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.config import Numerics
from elaswave.state.numerics.collectives import CollectiveGroup, equal_shares
from elaswave.state.numerics.overlapped_reduction import on_stream
from elaswave.state.numerics.sums import FlatGradients, Sums

HALF_DTYPES = (torch.float16, torch.bfloat16)
WORKERS_TO_OVERLAP_ALL = 4  # from so many on, a worker's share of all sums fits beside the gradients of its last batch
FLOAT64_BITS = 44  # fractional bits of a scaled float64 in the first of its two integers; the second has as many again
FLOAT64_SMALLEST = 2.0**-900  # smaller gradients get no scale of their own, as its inverse would be infinite


class HalfPrecisionSums(Sums):
    """Sums for 16-bit parameters on an accelerator: the bits of `Sums`, without float32 means of the whole model.

    While backward runs, each worker only gets its share of the sums. Once the weight of the step is known and the last
    gradients are freed, it rounds its share of the means to the parameters' dtype, and the workers exchange these.
    """

    def _add(self, gradients: FlatGradients, *, defers: bool) -> None:
        """Add a batch's gradients to the total at once, even those of the last batch, so that they can be freed."""
        self._add_to_total(gradients)

    def _num_buckets_in_backward(self, num_workers: int) -> int:
        """Return how many buckets are reduced during backward: fewer with few workers, whose shards are large."""
        return len(self._buckets) * min(num_workers, WORKERS_TO_OVERLAP_ALL) // WORKERS_TO_OVERLAP_ALL

    def _reduce_bucket(
        self, workers: CollectiveGroup, weight: float, bucket: range, gradients: FlatGradients
    ) -> list[torch.Tensor]:
        """Return only this worker's share of a bucket's sums; `_complete_overlapped` turns the shares into means."""
        packed = self._pack_bucket(bucket, gradients, workers.size)
        with on_stream(self._stream, packed):
            return [self._sum_own_share(workers, packed)]

    def _complete_overlapped(
        self, workers: CollectiveGroup, weight: float, divisor: float, results: dict[range, list[torch.Tensor]]
    ) -> list[torch.Tensor]:
        """Turn this worker's shares of the sums, the `results` by bucket, into the means of all parameters."""
        means = list[torch.Tensor]()
        for bucket in reversed(self._buckets):
            (own_sums,) = results.pop(bucket)
            means += self._all_gather_means(workers, weight, bucket, len(own_sums) * workers.size, own_sums)
        return means

    def _reduce_all(self, workers: CollectiveGroup, weight: float) -> list[torch.Tensor]:
        """Reduce all parameters without overlap, and return their means; bucket by bucket, which takes less memory."""
        total = self._complete_total()
        means = list[torch.Tensor]()
        for bucket in reversed(self._buckets):
            sums = total[self._bounds[bucket[0]][0] : self._bounds[bucket[-1]][1]]
            means += self._reduce_packed(workers, weight, bucket, sums)
        return means

    def _all_gather_means(
        self, workers: CollectiveGroup, weight: float, bucket: range, size: int, own_sums: torch.Tensor
    ) -> list[torch.Tensor]:
        """Return the means of a bucket, each in memory of its own, as the bits of a norm depend on the alignment."""
        means = super()._all_gather_means(workers, weight, bucket, size, own_sums)
        return [mean.to(self._dtype_of_mean(index), copy=True) for index, mean in zip(bucket, means, strict=True)]

    def _empty_means(self) -> list[torch.Tensor]:
        """Allocate a flat tensor for the mean gradient of each parameter, in 16 bits where the parameter has them."""
        return [
            torch.empty(high - low, dtype=self._dtype_of_mean(index), device=self.device)
            for index, (low, high) in enumerate(self._bounds)
        ]

    def _dtype_of_means(self, bucket: range) -> torch.dtype:
        dtypes = {*map(self._dtype_of_mean, bucket)}
        return dtypes.pop() if len(dtypes) == 1 else torch.float32

    def _dtype_of_mean(self, index: int) -> torch.dtype:
        dtype = self.parameters[index].dtype
        return dtype if dtype in HALF_DTYPES else torch.float32


class Float64Sums(Sums):
    """Sums for float64 parameters: two int64 per element, on the host, rounded once. They are always exact."""

    dtype = torch.float64

    def __init__(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> None:
        super().__init__(Numerics.EXACT, parameters, exponents)
        self._pairs = torch.zeros(self._size, 2, dtype=torch.int64)

    def _new_overlapped(self, workers: CollectiveGroup | None) -> None:
        """Return None: these sums are reduced only after the last batch."""

    def _add(self, gradients: FlatGradients, *, defers: bool) -> None:
        """Add float64 gradients to the sums, each element as a high and a low fixed-point integer."""
        for index, values in gradients.items():
            magnitude = float(values.abs().max()) if len(values) else 0.0
            self._note_magnitude(index, 0.0 if magnitude <= FLOAT64_SMALLEST else magnitude)
            scaled = values * 2.0 ** (self.exponents[index] + FLOAT64_BITS)
            high = scaled.round()
            low = ((scaled - high) * 2.0**FLOAT64_BITS).round()
            pairs = torch.stack([high, low], 1).long()
            total = self._pairs[slice(*self._bounds[index])]
            total.copy_(total + pairs if self.touched[index] else pairs)

    def reduce_audited(self, workers: CollectiveGroup, weight: float) -> None:
        """Reduce without an audit, which float64 sums don't have."""
        self.reduce(workers, weight)

    def reduce(self, workers: CollectiveGroup, weight: float) -> None:
        """Sum the integer pairs over all workers, and keep their float64 means for `set_gradients`.

        `weight`: the total weight of the step's batches.
        """
        for (start, stop), touched in zip(self._bounds, self.touched, strict=True):
            if not touched:
                self._pairs[start:stop] = 0
        shares = equal_shares(self._size, workers)
        start, stop = shares[workers.rank]
        own_pairs = self._pairs
        if workers.size > 1:
            own_pairs = torch.empty(stop - start, 2, dtype=torch.int64)
            spans_of_pairs = [[(2 * low, 2 * high)] for low, high in shares]
            workers.reduce_scatter(self._pairs.view(-1), own_pairs.view(-1), spans_of_pairs)
        high, low = own_pairs.double().unbind(1)
        means = torch.empty(self._size, dtype=self.dtype)
        torch.div(high + low * 2.0**-FLOAT64_BITS, weight, out=means[start:stop])
        if workers.size > 1:
            workers.all_gather(means[start:stop], means, [[share] for share in shares])
        scales = [2.0 ** (-exponent - FLOAT64_BITS) for exponent in self.exponents]
        self._means = [means[slice(*bound)] * scale for bound, scale in zip(self._bounds, scales, strict=True)]


def make_sums(numerics: Numerics, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
    """Return the gradient sums that suit these parameters; the host sums if they are on several devices."""
    if any(parameter.dtype in (torch.float64, torch.complex128) for parameter in parameters):
        return Float64Sums(parameters, exponents)
    devices = {parameter.device for parameter in parameters}
    device = devices.pop() if len(devices) == 1 else CPU
    is_half_precision = device != CPU and any(parameter.dtype in HALF_DTYPES for parameter in parameters)
    return (HalfPrecisionSums if is_half_precision else Sums)(numerics, parameters, exponents, device)
