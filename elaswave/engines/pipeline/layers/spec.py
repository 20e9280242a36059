"""What a model tells a pipeline: its layers, and marks on their weights."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn

from elaswave.errors import ConfigError

NEEDS_VALUES: ContextVar[bool] = ContextVar("needs_values", default=True)
"""False while a layer is built whose parameters will be overwritten, so that no file need be read for them."""
FROZEN = "_elaswave_frozen"
"""Name of a module's attribute with the names of its buffers that were parameters."""
FLOAT32 = "_elaswave_float32"
"""Name of a module's attribute with the names of its weights that are not rounded to `training.precision`."""

EAGER = "force_eager"  # compiling blocks for the probe would take long, and for another device and mode

MODEL_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors that models raise at a config or an input they don't support."""

LossSum = Callable[[Any, Any], Any]
"""Output of the last layer and targets -> the sum over all targets except -100, or (sum, number that count)."""


@dataclass(frozen=True, slots=True)
class LayerSpec:
    """A layer of a pipeline that is built only on the workers that compute it, also after a failure.

    Args:
        build: returns a new layer at each call. It may draw initial values from torch's global generator, which is
            seeded per layer, so that they are the same on every worker.
        ties: parameter name inside the layer -> key of a weight that several layers share. The first layer that names
            a key gives the initial value.
        name: the prefix of the names of the layer's parameters; by default the layer's number.
        cost: the cost of a forward pass, in multiplications per input row; in any unit if every layer has one. By
            default it is estimated.

    Raises:
        ConfigError: the cost is not positive, or `build` is a layer instead of a function.

    Example:
        layers = [ew.LayerSpec(lambda: torch.nn.Linear(8, 8)), ew.LayerSpec(lambda: torch.nn.Linear(8, 2))]
        pipeline = job.pipeline(layers, dataset, loss=loss_fn)
    """

    build: Callable[[], nn.Module]
    ties: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    name: str = field(default="", kw_only=True)
    cost: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if isinstance(self.build, nn.Module):
            raise ConfigError("LayerSpec.build", type(self.build).__name__, "give what makes the layer: lambda: layer")
        if self.cost is not None and not (math.isfinite(self.cost) and self.cost > 0):
            raise ConfigError("LayerSpec.cost", self.cost, "use a positive number, or None to have it estimated")


class LayeredModel(Protocol):
    """A model that is computed layer by layer."""

    def layers(self) -> Sequence[nn.Module | LayerSpec]:
        """Return the layers; each takes the output of the one before."""
        ...

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor, /) -> torch.Tensor:
        """Return the loss summed over all targets, not their mean."""
        ...


class ScriptLayer(NamedTuple):
    """A layer that was cut from a model of the script. It shares parameters, buffers and hooks with its `originals`.

    Attributes:
        whole: the script's model, if `module` is a copy of a part of it.
        cut_again: makes such a copy of the model as it is by now.
    """

    module: nn.Module
    name: str
    originals: Sequence[nn.Module]
    whole: nn.Module | None = None
    cut_again: Callable[[], nn.Module] | None = None

    def present(self) -> nn.Module:
        return self.module if self.cut_again is None else self.cut_again()


def model_error(model: object, why: str) -> ConfigError:
    return ConfigError("model", type(model).__name__, why)


class ModelWithTies(ABC):
    """A model whose tied weights are those of the training that it resumes."""

    @abstractmethod
    def adopt_ties(self, names: Collection[str]) -> str:
        """Have the weights that a checkpoint has under `names`, before the layers are listed; return any warning."""


def marked(module: nn.Module, mark: str) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers in a module that have the mark `FROZEN` or `FLOAT32`, by their paths."""
    return {
        f"{path}.{name}".removeprefix("."): getattr(part, name)
        for path, part in module.named_modules()
        for name in sorted(vars(part).get(mark, ()))
    }


def frozen_to_buffers(module: nn.Module, excepted: Container[nn.Parameter] = frozenset()) -> None:
    """Turn frozen parameters into buffers, so that the optimizer keeps no state for them."""
    for part in module.modules():
        for name, parameter in list(part.named_parameters(recurse=False)):
            if not parameter.requires_grad and parameter not in excepted:
                delattr(part, name)
                part.register_buffer(name, parameter.detach())
                vars(part).setdefault(FROZEN, set()).add(name)


def keep_attributes(module: nn.Module, replacement: nn.Module) -> None:
    """Give a replacement the module's plain attributes, which its parent may read; no weights, and no methods."""
    for name, value in vars(module).items():
        if not (callable(value) or isinstance(value, torch.Tensor) or name.startswith("_")):
            vars(replacement).setdefault(name, value)
