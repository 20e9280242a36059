"""The sums of a worker's gradients: flat buffers, one for each bucket.

After a fault they are kept. Sums of layers that other workers compute from now on are set aside, and added to theirs
when the step is reduced.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead
from elaswave.base.ranges import Range, ranges_of
from elaswave.config import Config, Numerics
from elaswave.engines.pipeline.layers.modules import dense
from elaswave.engines.pipeline.layers.split_backward import GradientSink
from elaswave.engines.pipeline.losses.loss import TargetCount
from elaswave.engines.pipeline.shards.buckets import BucketKey, Buckets, BucketSpan
from elaswave.errors import NumericsError
from elaswave.state.numerics.flat_sums import Accumulator, MagnitudeReader
from elaswave.state.numerics.scales import FIRST, FIRST_COMPACT, Scales
from elaswave.state.zero.parameter_table import ParameterTable

ALIGNED = 16  # float32 elements in the widest vector that a kernel loads


@dataclass(frozen=True, slots=True)
class SumTarget:
    index: int
    layer: int
    name: str
    span: BucketSpan


class NotFinite(NamedTuple):
    """Where a value was not finite; without a `micro_batch`, in the reduced sum. The least of several explains best."""

    place: int
    micro_batch: int | None
    cause: str


IN_LOSS, IN_GRADIENT, IN_SUM = range(3)


class StageGradients:
    """This worker's accumulated gradients by bucket, and what the vote needs to know of the step's micro-batches."""

    def __init__(self, table: ParameterTable, numerics: Numerics) -> None:
        self.device = CPU
        self._numerics = numerics
        self.losses: dict[int, float] = {}  # of micro-batches whose last layer is in the sums; see `Loss.to_nominal`
        self.counts: dict[int, TargetCount] = {}
        self.arriving_losses: dict[int, tuple[torch.Tensor, TargetCount]] = {}  # still on their way from a device
        self.summed_layers: dict[int, set[int]] = {}  # by micro-batch, the layers whose gradients are summed
        self.set_aside: dict[int, torch.Tensor] = {}  # sums of the units of weights that have moved to other workers
        self.exponents: Mapping[int, int] = {}  # each parameter's fixed-point exponent in this step; default 0
        self.largest_magnitudes: dict[int, float] = {}  # each parameter's largest gradient, once read from the device
        self._added_magnitudes: dict[tuple[SumTarget, int], float] = {}  # of a weight in one layer and micro-batch
        self.renormalized_rows: dict[int, torch.Tensor] = {}  # rows of embeddings that were renormalised here
        self.expert_loads: dict[int, torch.Tensor] = {}  # tokens per expert, by index of the router's bias
        self.of_loss: dict[int, dict[torch.Tensor, torch.Tensor]] = {}  # by micro-batch; see `losses.gradients`
        self.needs_true_size = False  # foreign code is in a backward pass; see `backward_watch`
        self.not_finite: NotFinite | None = None  # the least of what has spoiled the sums
        self.are_spent = False  # the sums' memory holds something else than the records say, so it can't be kept
        self.magnitudes = MagnitudeReader(self._note_magnitude)
        self.buckets = Buckets(table, ())
        self.dtype = self._make_accumulator(0).buffer.dtype
        self.sums: dict[BucketKey, Accumulator] = {}

    def _make_accumulator(self, size: int) -> Accumulator:
        return Accumulator(size, numerics=self._numerics, device=self.device)

    def hold(self, buckets: Buckets) -> None:
        """Switch to the buckets of a new plan, and keep the sums so far.

        Those of units (layers or tied weights) that this worker loses are set aside, to be sent to their new owners.
        """
        summed_layers = set().union(*self.summed_layers.values())
        layers_by_unit = self.buckets.parameter_table.layers_by_unit
        staying = dict[int, torch.Tensor]()
        for key in [key for key in self.sums if key not in buckets.keys]:
            units_with_sums = [unit for unit in key if not summed_layers.isdisjoint(layers_by_unit[unit])]
            accumulator = self.sums.pop(key)
            on_host = accumulator.buffer if units_with_sums else torch.empty(0)
            del accumulator  # a device has no room for both the old and the new sums
            for unit in units_with_sums:
                span = self.buckets.of_unit(unit)
                part = on_host[span.start : span.stop]
                if unit in buckets.units:  # it only moves to another bucket of this worker
                    staying[unit] = part
                else:
                    self.set_aside[unit] = self.set_aside[unit] + part if unit in self.set_aside else part.clone()
        self.buckets = buckets
        self.sums = {key: self.sums.get(key) or self._make_accumulator(buckets.size(key)) for key in buckets.keys}
        for unit, part in staying.items():
            span = buckets.of_unit(unit)
            self.sums[span.bucket].overwrite()[span.start : span.stop].copy_(part)

    def lend(self) -> Callable[[int], torch.Tensor | None]:
        """Give up the sums after the vote, and return an allocator of float32 buffers in their memory.

        A failure before the step is decided then repeats all of this worker's micro-batches.
        """
        self.are_spent = True
        free = [accumulator.overwrite().view(torch.float32) for accumulator in self.sums.values()]

        def take(size: int) -> torch.Tensor | None:
            """Cut the next aligned buffer of `size` elements from that memory; None if there is no such space."""
            for number, memory in enumerate(free):
                if size <= len(memory):
                    free[number] = memory[-(-size // ALIGNED) * ALIGNED :]
                    return memory[:size]
            return None

        return take

    def take_back(self, unused: torch.Event) -> None:
        """Reclaim the memory from `lend`: zero it after the event `unused`, which only the first gradient waits for."""
        for accumulator in self.sums.values():
            accumulator.zero_after(unused)

    def begin(self) -> None:
        """Discard all sums and records, for a new step or for one of which nothing is kept."""
        for accumulator in self.sums.values():
            accumulator.zero()
        self.forget_records()

    def forget_records(self) -> None:
        """Forget the step's losses, and which micro-batches were summed, after a commit; `begin` clears the sums."""
        self.losses = {}
        self.counts = {}
        self.of_loss = {}
        self.needs_true_size = False
        self.not_finite = None
        self.are_spent = False
        self.summed_layers = {}
        self.set_aside = {}
        self.largest_magnitudes = {}
        self._added_magnitudes = {}
        self.renormalized_rows = {}
        self.expert_loads = {}
        self.magnitudes.clear()
        self.arriving_losses = {}

    def note_foreign_backward(self) -> None:
        """Note that a script's hook or autograd function will see this step's gradients, which need true scale."""
        self.needs_true_size = True

    def note_not_finite(self, not_finite: NotFinite) -> None:
        """Record a value that is not finite, unless an earlier cause is known: a loss, or a lower micro-batch."""
        if self.not_finite is None or not_finite[:2] < self.not_finite[:2]:
            self.not_finite = not_finite

    def _note_magnitude(self, origin: tuple[SumTarget, int], magnitude: float) -> None:
        """Record the magnitude of a parameter's gradient in a micro-batch, or that it isn't finite."""
        target, micro_batch = origin
        if not math.isfinite(magnitude):
            cause = f"{target.name}: {NumericsError.of_gradient(magnitude, micro_batch)}"
            self.note_not_finite(NotFinite(IN_GRADIENT, micro_batch, cause))
            return
        if self.dtype is torch.int32:
            # Compact sums have room for one gradient of each micro-batch, but every use of a weight may add one.
            table = self.buckets.parameter_table
            self._added_magnitudes[origin] = self._added_magnitudes.get(origin, 0.0) + magnitude
            magnitude = self._added_magnitudes[origin] * len(table.layers_by_unit[table.parameters[target.index].unit])
        self.largest_magnitudes[target.index] = max(magnitude, self.largest_magnitudes.get(target.index, 0.0))

    def pending_reads(self) -> list[PendingRead]:
        """Return the reads of magnitudes, renormalised rows and expert loads that are still on a device."""
        reads = [
            (tensor, partial(by_index.__setitem__, index))
            for by_index in (self.renormalized_rows, self.expert_loads)
            for index, tensor in by_index.items()
        ]
        return [*self.magnitudes.pending_reads(), *reads]

    def note_renormalized(self, index: int, rows: torch.Tensor) -> None:
        """Mark the `rows` (a bool mask) that `max_norm` has renormalised in the embedding `index`, for the vote."""
        before = self.renormalized_rows.get(index)  # on the host, if a vote has read it before a member was lost
        self.renormalized_rows[index] = rows if before is None else before.to(rows.device, non_blocking=True) | rows

    def record(self, micro_batch: int, layers: Iterable[int]) -> None:
        """Record that a micro-batch's gradients of these layers are in the sums, so that they count exactly once."""
        self.summed_layers.setdefault(micro_batch, set()).update(layers)

    def keep_of_loss(
        self, micro_batch: int, gradients: Mapping[torch.Tensor, torch.Tensor], parameters: Iterable[torch.Tensor]
    ) -> None:
        """Keep those of a micro-batch's `gradients` that belong to the loss's own `parameters`, which have no sums."""
        if own := {parameter: gradients[parameter] for parameter in parameters if parameter in gradients}:
            self.of_loss[micro_batch] = own

    def spans(self) -> Mapping[int, tuple[Range, ...]]:
        """Return, by micro-batch, the ranges of layers whose gradients are in the sums."""
        return {micro_batch: ranges_of(layers) for micro_batch, layers in self.summed_layers.items()}


class SummingSink(GradientSink):
    """Adds the gradients of a micro-batch to the sums, one by one, so that their grouping doesn't matter."""

    def __init__(self, gradients: StageGradients, targets: Mapping[torch.Tensor, SumTarget], micro_batch: int) -> None:
        self._gradients = gradients
        self._targets = targets
        self._micro_batch = micro_batch

    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Add a parameter's gradient to its sum, and track its magnitude; ignore parameters that need no sum."""
        target = self._targets.get(parameter)
        if target is None:
            return
        span = target.span
        exponent = self._gradients.exponents.get(target.index, 0)
        magnitudes = self._gradients.sums[span.bucket].add(dense(gradient).reshape(-1), span.start, exponent)
        self._gradients.magnitudes.add([(target, self._micro_batch)], magnitudes)

    def add_load(self, bias: torch.Tensor, load: torch.Tensor) -> None:
        """Add a micro-batch's tokens per expert (`load`) to the step's counts for the router with this `bias`.

        It is done together with the layer's gradients, so that the tokens also count exactly once.
        """
        if (target := self._targets.get(bias)) is not None:
            loads = self._gradients.expert_loads
            before = loads.get(target.index)  # on the host, if a vote has read it before a failure
            loads[target.index] = load if before is None else before.to(load.device, non_blocking=True) + load

    def add_product(self, parameter: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> None:
        """Add a linear layer's weight gradient, `rows.T @ columns`; skip the product if it needs no sum."""
        target = self._targets.get(parameter)
        if target is None:
            return
        if self._gradients.sums[target.span.bucket].add_in_product(rows.t(), columns, target.span.start):
            self._gradients.magnitudes.add([(target, self._micro_batch)], [0.0])  # as for any float sum
        else:
            super().add_product(parameter, rows, columns)


class SquaringSink(GradientSink):
    """Collects the gradients of one micro-batch, and adds their squares to the sums in `close`."""

    def __init__(self, sums: SummingSink, scale: float) -> None:
        self._sums = sums
        self._scale = scale
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}

    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        before = self._gradients.get(parameter)
        wide = dense(gradient).float()
        self._gradients[parameter] = wide if before is None else before + wide

    def close(self) -> None:
        for parameter, gradient in self._gradients.items():
            self._sums.add(parameter, (gradient * self._scale).square())


def first_scales(config: Config) -> Scales:
    return FIRST_COMPACT if config.training.numerics is Numerics.COMPACT else FIRST
