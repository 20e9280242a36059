"""Sum a loss and count its targets, so that a step can divide by all of its targets, on whichever workers they are.

A loss of torch that the script gives with `reduction="sum"` is not divided. A function that returns a mean is
multiplied by its number of targets; `trials` finds that out.

A step without counted targets has loss and gradient 0, but momentum and weight decay still apply. The part of the loss
that `forward_backward` returns is exact only if all samples have equally many targets.

For a NaN loss, the message names the sample and where the value first appeared: inputs, targets, output or loss. For a
NaN gradient with exact numerics, it names the parameter and the samples.
"""

import copy
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional
from torch.utils._pytree import tree_leaves

from elaswave.base.device import CPU
from elaswave.base.device_copies import begin_to_fetch, copy_to_device, fetch
from elaswave.base.user_code import name_of
from elaswave.communicator.group import Group
from elaswave.config import Config
from elaswave.engines.pipeline.layers.spec import LossSum
from elaswave.engines.pipeline.losses.auxiliary import WithAuxiliary
from elaswave.engines.pipeline.losses.next_token import pending_in
from elaswave.errors import ConfigError, NumericsError

IGNORED = -100  # integer targets of this value do not count, unless a loss of torch names another
LEGACY = ("size_average", "reduce")  # deprecated arguments of torch's losses that override `reduction`
BY_CLASS = ("cross_entropy", "nll_loss")
"""Losses whose mean divides by the class weights of all targets that are not ignored."""
BY_ROW = ("multilabel_margin_loss", "multilabel_soft_margin_loss")
"""Losses with one value for each row of targets."""
MODULES: Mapping[type[nn.Module], str] = {
    nn.BCELoss: "binary_cross_entropy",
    nn.BCEWithLogitsLoss: "binary_cross_entropy_with_logits",
    nn.CrossEntropyLoss: "cross_entropy",
    nn.HingeEmbeddingLoss: "hinge_embedding_loss",
    nn.HuberLoss: "huber_loss",
    nn.KLDivLoss: "kl_div",
    nn.L1Loss: "l1_loss",
    nn.MSELoss: "mse_loss",
    nn.MultiLabelMarginLoss: "multilabel_margin_loss",
    nn.MultiLabelSoftMarginLoss: "multilabel_soft_margin_loss",
    nn.MultiMarginLoss: "multi_margin_loss",
    nn.NLLLoss: "nll_loss",
    nn.PoissonNLLLoss: "poisson_nll_loss",
    nn.SmoothL1Loss: "smooth_l1_loss",
    nn.SoftMarginLoss: "soft_margin_loss",
}
TORCH_LOSSES = frozenset({*MODULES.values(), "gaussian_nll_loss"})


class TargetCount(NamedTuple):
    """The targets of a micro-batch that count, and the divisor of their losses: a number, or class weights.

    `auxiliary_sums` has what each auxiliary loss adds for them. It reaches the host before the micro-batch's loss does.
    """

    targets: int
    weight: float
    auxiliary_sums: torch.Tensor | None = None


SumAndCount = Callable[[Any, Any], tuple[torch.Tensor, TargetCount]]
"""Output of the last layer and targets -> the sum of the losses, and the targets that count in it."""


@dataclass(frozen=True, slots=True)
class MicroBatchMean:
    """A loss that averages over a micro-batch. A step's loss is the mean of these means, as in DeepSpeed.

    A call returns the sum over the targets that count, as an evaluation needs it.
    """

    mean: Callable[[Any, Any], torch.Tensor]

    def __call__(self, output: Any, targets: Any) -> torch.Tensor:
        return self.mean(output, targets) * count_elements(targets, IGNORED)


def sum_and_count_of(loss: Callable[..., Any], device: torch.device = CPU) -> tuple[SumAndCount, bool]:
    """Return a function that sums a loss and counts its targets, and whether the loss is one of torch's."""
    name, settings = _torch_loss_of(loss)
    if name not in TORCH_LOSSES:
        if name and settings.get("reduction", "mean") != "sum":  # another loss of torch, such as CTC
            why = "its mean is not one over targets; give a function that returns (sum, count)"
            raise ConfigError("loss", name, why)
        return partial(_sum_and_count_custom, loss, device), False
    summed = loss if settings.get("reduction") == "sum" else _summed(loss, settings)
    count = partial(_count_targets, name, settings)

    def sum_and_count(output: Any, targets: Any) -> tuple[torch.Tensor, TargetCount]:
        wide = _widened(output)  # as under autocast, which refuses some of these losses on GPUs
        return summed(wide, copy_to_device(targets, device)), count(output, targets)

    return sum_and_count, True


def is_summed(loss: Callable[..., Any] | None) -> bool:
    """Return whether a loss is one of torch's, or derived from one, and is set to sum."""
    if isinstance(loss, nn.modules.loss._Loss):
        return loss.reduction == "sum"
    return _torch_loss_of(loss)[1].get("reduction") == "sum"


def _widened(x: torch.Tensor) -> torch.Tensor:
    return x.float() if x.dtype is torch.bfloat16 else x


def _torch_loss_of(loss: Any) -> tuple[str, Mapping[str, Any]]:
    """Return the name of torch's function behind a loss, and its arguments; the name is empty for other losses."""
    if isinstance(loss, nn.Module):
        kind = next((kind for kind in type(loss).__mro__ if kind in MODULES), None)
        if kind is not None and type(loss).forward is kind.forward:  # a subclass with its own forward is custom
            chosen = ("reduction", "weight", "ignore_index")
            return MODULES[kind], {name: getattr(loss, name) for name in chosen if hasattr(loss, name)}
        is_of_torch = type(loss).forward.__module__ == nn.MSELoss.__module__  # another loss of torch.nn
        return (type(loss).__name__, {"reduction": getattr(loss, "reduction", "sum")}) if is_of_torch else ("", {})
    function, settings = (loss.func, loss.keywords) if isinstance(loss, partial) and not loss.args else (loss, {})
    name = getattr(function, "__name__", "")
    if getattr(functional, name, None) is not function:
        return "", {}
    if all(settings.get(key) is None for key in LEGACY):  # no deprecated argument overrides `reduction`
        return name, settings
    sums = settings.get("size_average") is False and settings.get("reduce") is not False
    return name, {**settings, "reduction": "sum" if sums else "legacy"}


def _summed(loss: Any, settings: Mapping[str, Any]) -> Callable[[Any, Any], torch.Tensor]:
    """Return a variant of one of torch's losses with reduction="sum"."""
    if isinstance(loss, nn.Module):
        summed = copy.copy(loss)
        summed.reduction = "sum"  # type: ignore[bad-assignment]  # no tensor
        return summed
    function = loss.func if isinstance(loss, partial) else loss
    others = {name: value for name, value in settings.items() if name not in LEGACY}
    return partial(function, **{**others, "reduction": "sum"})


def _count_targets(name: str, settings: Mapping[str, Any], output: torch.Tensor, targets: torch.Tensor) -> TargetCount:
    """Return the count by which torch's loss `name`, with these `settings`, would divide to get its mean."""
    weight = settings.get("weight")
    if settings.get("reduction") == "batchmean":
        size = len(output)
    elif name == "multi_margin_loss":
        size = targets.numel()
    elif name in BY_ROW:
        size = output.numel() // output.shape[-1]
    elif name not in BY_CLASS:
        size = math.prod(torch.broadcast_shapes(output.shape, targets.shape))
        if weight is not None and name in ("l1_loss", "mse_loss"):  # the others divide by the size, too
            return TargetCount(size, weight.double().sum().item())
    elif targets.is_floating_point():  # class probabilities
        size = output.numel() // output.shape[min(1, output.dim() - 1)]
    else:
        ignored = settings.get("ignore_index", IGNORED)
        size = _count_except(ignored, targets)
        if weight is not None:
            return TargetCount(size, weight[targets[targets != ignored]].double().sum().item())
    return TargetCount(size, float(size))


def _count_except(ignored: int, targets: torch.Tensor) -> int:
    """Count the targets that don't equal the index `ignored`."""
    size = targets.numel()
    if not size or (ignored < 0 and int(targets.min()) > ignored):
        return size  # the usual case, in one cheap pass
    return size - int((targets == ignored).sum())


def _sum_and_count_custom(
    loss: Callable[..., Any], device: torch.device, output: Any, targets: Any
) -> tuple[torch.Tensor, TargetCount]:
    """Call a user's loss, and return its sum and target count; the targets are counted here if it gives no count."""
    result = loss(output, copy_to_device(targets, device))
    total, weight = result if isinstance(result, tuple) and len(result) == 2 else (result, None)
    if not isinstance(total, torch.Tensor) or total.numel() != 1:
        given = f"a tensor of shape {tuple(total.shape)}" if isinstance(total, torch.Tensor) else type(total).__name__
        raise ConfigError("loss", name_of(loss), f"gives {given}; return the sum as one number, or (sum, count)")
    if weight is not None:
        weight = float(weight)
        if not 0 <= weight < math.inf:
            raise ConfigError("loss", name_of(loss), f"gives {weight} as the count; return how many targets count")
        return total, TargetCount(round(weight), weight)
    size = count_elements(targets, IGNORED)
    return total, TargetCount(size, float(size))


def count_elements(targets: Any, ignored: int | None = None) -> int:
    """Return the number of elements in all tensors of `targets`, without integers that equal `ignored`."""
    parts = (targets,) if isinstance(targets, torch.Tensor) else tree_leaves(targets)
    tensors = [part for part in parts if isinstance(part, torch.Tensor)]
    return sum(
        x.numel() if ignored is None or x.is_floating_point() or x.dtype is torch.bool else _count_except(ignored, x)
        for x in tensors
    )


NAMED_MAX = 8


def explain_not_finite(ids: Sequence[int], inputs: Any, targets: Any, output: Any) -> str:
    """Find out where a loss that is not finite comes from, and name a remedy."""
    for is_bad in (torch.isnan, torch.isinf):  # infinite inputs may be intended, as in masks
        for name, values in (("inputs", inputs), ("targets", targets)):
            if culprits := _bad_samples(is_bad, values, ids):
                samples, kind = culprits
                return f"{name} of {samples} are {kind}; correct such samples in the data set, or leave them out"
    if output is None:
        text = f"inputs and targets of {_describe_samples(ids)} are finite; lower optimizer.lr"
        return f"{text}, or check where the model or the loss divides or takes a root or logarithm"
    for is_bad in (torch.isnan, torch.isinf):
        if culprits := _bad_samples(is_bad, output, ids):
            samples, kind = culprits
            text = f"inputs and targets are finite, but the model gives {kind} values for {samples}"
            return f"{text}; lower optimizer.lr, or check where the model divides or takes a root or logarithm"
    return f"inputs, targets and the model's output of {_describe_samples(ids)} are finite; check the loss function"


def describe_micro_batch(ids: Sequence[int]) -> str:
    return f"The micro-batch has {_describe_samples(ids)}."


def _bad_samples(is_bad: Any, values: Any, ids: Sequence[int]) -> tuple[str, str] | None:
    """Return (a phrase naming the samples with values for which `is_bad` holds, "nan" or "infinite"), or None."""
    bad = set[int]()
    for part in tree_leaves(values):
        if not isinstance(part, torch.Tensor) or not part.is_floating_point():
            continue
        bad_values = is_bad(part)
        if part.dim() > 0 and len(part) == len(ids) and part.numel():
            bad |= {ids[row] for row in bad_values.reshape(len(ids), -1).any(1).nonzero()[:, 0]}
        elif bad_values.any():  # the tensor has no row for each sample, so all are suspect
            bad |= set(ids)
    return (_describe_samples(sorted(bad)), "nan" if is_bad is torch.isnan else "infinite") if bad else None


def _describe_samples(ids: Sequence[int]) -> str:
    more = f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else ""
    return f"sample{'s' if len(ids) > 1 else ''} {', '.join(map(str, ids[:NAMED_MAX]))}{more}"


OwnGradients = Mapping[int, Mapping[torch.Tensor, torch.Tensor]]  # by micro-batch and parameter


class Loss:
    """The loss of a step, micro-batch by micro-batch.

    The loss of each micro-batch is divided by the nominal `targets_per_step`, the same on every worker. When the
    workers vote to commit the step, they add up the targets that really count, and so get a correcting factor.

    Attributes:
        has_single_samples: every micro-batch is one sample, and is divided by the number of its own targets that count,
            as squared gradients can't be corrected later.
        auxiliary: the losses that `part` adds to the main one, by name.
        count: the targets of the last micro-batch.
        factor: `Scales.loss`, a loss scale. Unless it is 0, targets are counted first, and `part` needs `step_weight`.
    """

    is_built_in = True

    def __init__(
        self, loss_sum: LossSum, targets_per_step: int = 1, *, is_sum: bool = False, dtype: torch.dtype = torch.float32
    ) -> None:
        """Wrap a loss function, so that each micro-batch's sum is normalized by the targets of the whole step.

        With `is_sum`, nothing is divided: the whole step counts as one target. `dtype` is that of the layers.
        """
        self.auxiliary = loss_sum.auxiliary if isinstance(loss_sum, WithAuxiliary) else {}
        self._loss_sum = loss_sum.main if isinstance(loss_sum, WithAuxiliary) else loss_sum
        self.is_sum = is_sum
        self._dtype = dtype
        self.targets_per_step = 1 if is_sum else targets_per_step
        self._sum_and_count, self._is_of_torch = sum_and_count_of(self._loss_sum)
        self._needs_autocast = dtype is not torch.float32 and not self._is_of_torch
        self._device = CPU
        self.samples_per_step = 1
        self.micro_batches_per_step = 1
        self.has_single_samples = False
        self.factor = 0.0
        self.count = TargetCount(0, 0.0)
        self._divisor = float(self.targets_per_step)
        self._output: Any = None

    def set_device(self, device: torch.device) -> None:
        """Set the device of outputs, and read the loss's settings anew; targets are on the host."""
        self._device = device
        self._sum_and_count, _ = sum_and_count_of(self._loss_sum, device)

    def set_batch(self, samples: int, micro_batches: int, targets_per_sample: int) -> None:
        """Set the size of the step that is computed next, by which its losses and gradients are divided."""
        self.samples_per_step = samples
        self.micro_batches_per_step = micro_batches
        self.targets_per_step = 1 if self.is_sum else samples * targets_per_sample

    def _calling(self) -> AbstractContextManager[object]:
        """Return the context for calling the loss function: autocast for a custom one, if layers aren't float32."""
        if self._needs_autocast and torch.amp.is_autocast_available(self._device.type):  # not on the meta device
            return torch.autocast(self._device.type, self._dtype)
        return nullcontext()

    def sum_and_count(self, output: Any, targets: Any) -> tuple[torch.Tensor, TargetCount]:
        """Return the sum of the main loss, and the targets that count in it."""
        with self._calling():
            total, count = self._sum_and_count(output, targets)
        return _widened(total), count

    def step_weight(self, all_targets: Iterable[Any]) -> float:
        """Return a step's true divisor, the count or class weight of all its targets; the nominal one if that is 0."""
        if self.is_sum or isinstance(self._loss_sum, MicroBatchMean):
            return self.targets_per_step
        name, settings = _torch_loss_of(self._loss_sum)
        if name in TORCH_LOSSES:
            weights = (_count_targets(name, settings, targets, targets).weight for targets in all_targets)
        else:
            weights = (count_elements(targets, IGNORED) for targets in all_targets)
        return math.fsum(weights) or self.targets_per_step

    def part(self, output: Any, targets: Any, step_weight: float = 0.0) -> torch.Tensor:
        """Return a micro-batch's part of the step's loss: its sum divided by the nominal number of targets.

        Given a `step_weight`, the divisor is `step_weight / factor`, so no count needs correcting afterwards. With
        `has_single_samples`, the divisor is the sample's own count times `samples_per_step`.
        """
        nominal_targets = self.targets_per_step / self.micro_batches_per_step  # of one micro-batch
        if isinstance(self._loss_sum, MicroBatchMean):  # each micro-batch has the same weight, whatever its targets
            with self._calling():
                total = _widened(self._loss_sum.mean(output, copy_to_device(targets, self._device))) * nominal_targets
            self.count = TargetCount(count_elements(targets, IGNORED), nominal_targets)
        else:
            total, self.count = self.sum_and_count(output, targets)
        if self.auxiliary:
            sums = [loss(output, targets) for loss in self.auxiliary.values()]
            total = sum(sums, total)
            self.count = self.count._replace(auxiliary_sums=begin_to_fetch(torch.stack(sums).detach().double()))
        self._output = output  # kept to explain a loss that isn't finite
        self._divisor = self.targets_per_step
        factor = 1.0
        if self.has_single_samples and self.count.weight > 0:
            self._divisor = (1 if self.is_sum else self.count.weight) * self.samples_per_step
        elif step_weight:
            step_weight /= self.factor
            self.count = self.count._replace(weight=self.count.weight * self.targets_per_step / step_weight)
            factor = self.targets_per_step / step_weight
            total = total * factor
        if pending := pending_in(output):
            pending.expect_factor(factor / self._divisor)
            self._output = pending.normalizers  # they are finite if the logits are
        if self.is_sum:  # all micro-batches together count as one target
            self.count = self.count._replace(weight=nominal_targets)
        return total / self._divisor

    def to_nominal[Number: (float, torch.Tensor)](self, part: Number) -> Number:
        """Rescale the result of the last `part` to the divisor that all micro-batches share, `targets_per_step`.

        The step's reported loss is added up from these values. Only `has_single_samples` makes a difference.
        """
        self._output = None
        return part * (self._divisor / self.targets_per_step)

    def not_finite_error(
        self, part: float, micro_batch: int, ids: Sequence[int], batch: tuple[Any, Any]
    ) -> NumericsError:
        why = explain_not_finite(ids, *batch, fetch(self._output))
        return NumericsError(f"micro-batch {micro_batch} has a loss of {part}: {why}")

    # -- no-ops that `ScriptLoss` overrides ---------------------------------------------------------------------

    def layer_for(self, optimizers: Iterable[torch.optim.Optimizer], batch: tuple[Any, Any] | None) -> nn.Module | None:
        """Return a further layer with the loss's parameters that the job is to train, if there are any."""

    def begin_step(self, step: int, config: Config) -> None:
        """Do what is due before each attempt at a step."""

    def watching(self, note_foreign_backward: Callable[[], None]) -> AbstractContextManager[object]:
        """Return the context of a forward pass, which reports if foreign code will run in its backward pass."""
        return nullcontext()

    def own_parameters(self) -> list[torch.Tensor]:
        """Return the parameters that need a gradient, but that the job doesn't train."""
        return []

    def reduce_gradients(self, group: Group, by_micro_batch: OwnGradients, addends: int, scale: float) -> None:
        """Sum the gradients of `own_parameters` over all members, and multiply them by `scale`. Collective."""

    def give_gradients(self, step: int) -> None:
        """Put these sums into `.grad` after a committed step, also when the script repeats that step's code."""

    def state(self) -> list[Any]:
        """Return what a new worker or a resumed run must `load`, to have these gradients."""
        return []

    def load(self, state: Sequence[Any]) -> None: ...
