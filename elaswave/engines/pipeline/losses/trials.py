"""Finds out what kind of loss a script's function is: a sum or a mean, and whether it compares samples.

The function is called with real targets and random outputs. So the answers don't depend on how far the training is, and
a new worker finds what the others have found. A call that fails tells nothing, as a function may need certain shapes
or values.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from elaswave.base.device import is_lack_of_memory
from elaswave.engines.pipeline.losses.loss import IGNORED, count_elements
from elaswave.errors import ConfigError

EXACT = 1e-4  # the relative difference up to which two losses in float32 are equal
ROUNDED = 3e-2  # the same under autocast
SLOW_GROWTH = 1.2  # a sum grows twice as much from 2 to 4 copies as from 1 to 2, and a logarithm just as much
MOSTLY = 4  # a mean beside a sum is taken for a penalty, unless it is so many times as large
NUM_DRAWS = 5  # of a row's output; a loss may be flat or linear around some of them
TRIED_MAX = 64  # of a worker's micro-batches, numbers 1, 2, 4 and so on up to this one are tried
ELEMENTS_MAX = 1 << 22  # of an output in a trial, unless a single row has more
RETURN_SUM = "return the sum and the count, as (sum, count)"
COMPARES = (
    "compares the samples of a batch, as InfoNCE does, but sees one micro-batch at a time; set "
    "training.micro_batch_size to the number of samples that it is to compare, such as training.train_batch_size"
)

Batch = tuple[Any, Any]  # an output, and its targets
Draw = Callable[[torch.Tensor], torch.Tensor]  # a tensor of an output -> one that stands in for it
Call = Callable[[Any, Any, bool], float]  # output, targets, and whether to use autocast -> the loss


class Kind(Enum):
    SUM = auto()
    MEAN = auto()
    MIXED = auto()  # a mean, and a far smaller sum


class Probe(NamedTuple):
    """One way to test the loss: `loss` calls it, and `drawn` returns a batch with new random outputs."""

    loss: Callable[[Batch], float]
    drawn: Callable[[Batch], Batch]
    tolerance: float


def _num_rows(batch: Batch) -> int:
    """Return the length of the first tensor of the targets, or else of the output."""
    return next((len(x) for x in tree_leaves(batch[::-1]) if isinstance(x, torch.Tensor) and x.dim()), 0)


def _has_rows(x: object, num_rows: int) -> bool:
    return isinstance(x, torch.Tensor) and x.dim() > 0 and len(x) == num_rows


def _rows(batch: Batch, rows: slice) -> Batch:
    """Return some rows of a batch; tensors of another length, such as a layer's penalty, stay whole."""
    num_rows = _num_rows(batch)
    return tree_map(lambda x: x[rows] if _has_rows(x, num_rows) else x, batch)


def _joined(batches: Sequence[Batch], *, every: bool = False) -> Batch:
    """Concatenate the rows of batches; with `every`, also tensors of another length, as flattened targets make them."""
    num_rows = _num_rows(batches[0])

    def join(first: Any, *others: Any) -> Any:
        is_joined = _has_rows(first, num_rows) or (every and isinstance(first, torch.Tensor) and first.dim() > 0)
        return torch.cat([first, *others]) if is_joined else first

    return tree_map(join, *batches)


def _without_ignored(targets: torch.Tensor) -> torch.Tensor:
    is_index = targets.dtype.is_signed and not targets.is_floating_point()
    return targets.masked_fill(targets == IGNORED, 0) if is_index else targets


def _kind_of(batch: Batch, every: bool, probe: Probe) -> Kind | None:
    """Tell a sum from a mean by repeating a batch, which doubles a sum and leaves a mean; None if the loss is zero."""

    def loss_of(drawn: Batch, copies: int) -> float:
        return probe.loss(_joined([drawn] * copies, every=every))

    first, second = probe.drawn(batch), probe.drawn(batch)
    once, twice = loss_of(first, 1), loss_of(first, 2)
    growth = twice - once
    if not twice:
        return None
    if math.isclose(twice, 2 * once, rel_tol=probe.tolerance):
        return Kind.SUM
    if math.isclose(twice, once, rel_tol=probe.tolerance) or abs(loss_of(first, 4) - twice) < SLOW_GROWTH * abs(growth):
        return Kind.MEAN
    rest = once - growth  # a constant, such as a penalty on weights, or a mean
    is_constant = abs(2 * loss_of(second, 1) - loss_of(second, 2) - rest) <= probe.tolerance * abs(twice)
    return Kind.SUM if is_constant or abs(rest) < MOSTLY * abs(growth) else Kind.MIXED


def _spliced(batch: Batch, first: Batch, second: Batch, dim: int) -> Any:
    """Return an output that has the first half of `first` along `dim`, and the second half of `second`."""
    num_rows = _num_rows(batch)

    def splice(real: Any, one: Any, other: Any) -> Any:
        if not _has_rows(real, num_rows) or real.dim() <= dim:
            return real
        return torch.cat([one.tensor_split(2, dim)[0], other.tensor_split(2, dim)[1]], dim)

    return tree_map(splice, batch[0], first[0], second[0])


def _outputs_interact(batch: Batch, dim: int, probe: Probe) -> bool | None:
    """Return whether the effect of one half of the output on the loss depends on the other; None if it has none.

    In sums and means over samples it doesn't, whatever weights, masks and constants they have.
    """
    draws = [probe.drawn(batch) for _ in range(2)]
    losses = [probe.loss((_spliced(batch, one, other, dim), batch[1])) for one in draws for other in draws]
    if len(set(losses)) == 1:
        return None
    return abs(losses[0] - losses[1] - losses[2] + losses[3]) > probe.tolerance * max(map(abs, losses))


def _targets_interact(batch: Batch, probe: Probe) -> bool:
    """Return whether the effects of the first row's output depend on other rows' targets, beyond a common divisor."""
    first, second = _rows(batch, slice(1)), _rows(batch, slice(1, 2))
    draws = [probe.drawn(first) for _ in range(NUM_DRAWS)]
    losses = [[probe.loss(_joined([row, other, second])) for row in draws] for other in (first, second)]
    table = torch.tensor(losses, dtype=torch.float64)  # if only a divisor differs, the centered rows have rank 1
    effects = table - table.mean(1, keepdim=True)
    return bool(torch.linalg.svdvals(effects)[1] > probe.tolerance * table.abs().max())


def _compares_samples(batch: Batch, probe: Probe) -> bool | None:
    """Return whether a loss couples a batch's rows, as a contrastive one does; None if the probe can't tell."""
    interact = _outputs_interact(batch, 0, probe)
    if interact is False:
        interact = _targets_interact(batch, probe)
    tensors = [x for x in tree_leaves(batch[0]) if _has_rows(x, _num_rows(batch))]
    if interact and any(x.dim() > 1 and x.shape[1] % 2 == 0 for x in tensors):  # samples may lie along dimension 1
        return _outputs_interact(batch, 1, probe) is not False
    return interact


def _has_other_count(parts: Sequence[Batch], probe: Probe) -> bool:
    """Return whether the mean of joined batches differs from that of their means, weighted by their targets."""
    parts = [probe.drawn(part) for part in parts]
    counts = [count_elements(targets, IGNORED) for _, targets in parts]
    total = sum(probe.loss(part) * count for part, count in zip(parts, counts, strict=True) if count)
    return not math.isclose(total, probe.loss(_joined(parts)) * sum(counts), rel_tol=probe.tolerance)


class LossTrials:
    """Tries a script's function in the first micro-batches that a worker computes.

    Attributes:
        kind: what it returns; None until a trial has told.
    """

    def __init__(self, name: str, call: Call) -> None:
        self._name = name
        self._call = call
        self.kind: Kind | None = None
        self._compares: bool | None = None
        self._num_micro_batches = 0
        self._earlier_targets: Any = None

    def is_due(self) -> bool:
        """Count a micro-batch, and return whether to test on it: numbers 1, 2, 4, ... until the loss is a known sum."""
        self._num_micro_batches += 1
        is_settled = self.kind is Kind.SUM and self._compares is not None
        return not is_settled and self._num_micro_batches.bit_count() == 1 and self._num_micro_batches <= TRIED_MAX

    @torch.no_grad()
    def run(self, batch: Batch, num_samples: int, *, is_whole: bool, is_size_chosen: bool) -> None:
        """Classify the loss on a micro-batch; raise ConfigError if micro-batches can't add up to the step's loss.

        `is_whole` tells that it is the whole step, `is_size_chosen` that the user has set `micro_batch_size` knowingly.
        """
        if self.kind is None:
            few = _rows((batch[0], tree_map_only(torch.Tensor, _without_ignored, batch[1])), slice(2))
            self.kind = self._first_answer(*(partial(_kind_of, *case) for case in product((few, batch), (False, True))))
        is_mean = self.kind is Kind.MEAN
        may_compare = num_samples > 1 and _num_rows(batch) == num_samples
        if is_whole or not may_compare or (is_size_chosen and not is_mean):
            self._compares = False
        elif self._compares is None:
            twice = _joined([_rows(batch, slice(2))] * 2)  # so that each sample has another one of its class
            self._compares = self._first_answer(partial(_compares_samples, twice), partial(_compares_samples, batch))
        if self._compares and not is_size_chosen:
            raise ConfigError("loss", self._name, COMPARES)
        if is_mean and not (is_whole or self._compares):
            self._check_count(batch)

    def _check_count(self, batch: Batch) -> None:
        """Refuse a mean that isn't over all targets but the ignored ones, as its micro-batches have unknown weights."""
        num_rows = _num_rows(batch)
        elements = max(1, count_elements(batch[0]))
        size = max(1, min(num_rows // 2, ELEMENTS_MAX * num_rows // elements))
        first = _rows(batch, slice(size))
        cases = [[first, _rows(batch, slice(num_rows - size, None))]]
        cases += [] if self._earlier_targets is None else [[first, (first[0], self._earlier_targets)]]
        self._earlier_targets = first[1]
        if any(self._first_answer(partial(_has_other_count, parts)) for parts in cases):
            why = "is a mean, but not over all targets except -100, as with class weights or a mask"
            raise ConfigError("loss", self._name, f"{why}; {RETURN_SUM}")

    def _first_answer[T](self, *trials: Callable[[Probe], T | None]) -> T | None:
        """Return the first answer that any of the trials gives with any probe."""
        for trial, probe in product(trials, self._probes()):
            try:
                if (answer := trial(probe)) is not None:
                    return answer
            except Exception as error:
                if is_lack_of_memory(error):  # free memory differs between workers, and must not decide the answer
                    raise
        return None

    def _probes(self) -> Iterator[Probe]:
        """Yield ways to call the loss, the most telling ones first."""
        generator = torch.Generator().manual_seed(0)

        def normal(x: torch.Tensor) -> torch.Tensor:
            scale = 0.5 + 2 * torch.rand((), generator=generator)  # so that batches differ in their means
            return (torch.randn(x.shape, generator=generator) * scale).to(x.device)

        def uniform(x: torch.Tensor) -> torch.Tensor:
            return normal(x).sigmoid()

        for uses_autocast, draw in product((False, True), (normal, uniform, torch.Tensor.float)):
            loss = partial(self._loss_of, uses_autocast)
            yield Probe(loss, partial(_with_drawn_output, draw), ROUNDED if uses_autocast else EXACT)

    def _loss_of(self, uses_autocast: bool, batch: Batch) -> float:
        """Call the loss on a copy of a batch, which it may change; a result that isn't finite counts as a failure."""
        output, targets = tree_map_only(torch.Tensor, torch.clone, batch)
        loss = self._call(output, targets, uses_autocast)
        if not math.isfinite(loss):
            raise ArithmeticError(loss)
        return loss


def _with_drawn_output(draw: Draw, batch: Batch) -> Batch:
    """Return a batch with the same targets, and with `draw(x)` for each float tensor of its output but scalars."""
    return (
        tree_map_only(torch.Tensor, lambda x: draw(x) if x.is_floating_point() and x.dim() else x, batch[0]),
        batch[1],
    )
