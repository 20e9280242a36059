"""Train the layers of a DeepSpeed `PipelineModule`, unchanged, with ElasWave's trainer.

Parameters keep their DeepSpeed names, so each can load the other's checkpoints.

DeepSpeed checks its config for every number of workers.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from elaswave.engines.pipeline.execution.module_copies import copy_of
from elaswave.engines.pipeline.models.transformer import KeyedDropout, LayerSpec, keep_attributes, use_keyed_dropouts
from elaswave.errors import ConfigError

LossOfMean = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Output of the last layer and labels -> the mean loss."""


class Pipeline:
    """The layers of a DeepSpeed `PipelineModule`, as a model for `job.pipeline` or `model.name`.

    Args:
        layers: DeepSpeed's LayerSpecs and TiedLayerSpecs, modules and functions.
        loss_fn: returns the mean loss over the targets of a micro-batch.

    Example:
        from elaswave.integrations.deepspeed.pipeline import Pipeline

        pipeline = job.pipeline(Pipeline([torch.nn.Linear(8, 8), torch.relu, torch.nn.Linear(8, 2)], loss_fn), dataset)
    """

    def __init__(self, layers: Sequence[Any], loss_fn: LossOfMean) -> None:
        self._layers = list(layers)
        self._loss_fn = loss_fn

    def layers(self) -> list[nn.Module | LayerSpec]:
        """Return the layers in order, with dropout keyed by sample.

        Modules stay modules, as each worker has made its own.
        """
        return [
            _build_layer(number, entry) if isinstance(entry, nn.Module) else self._spec(number, entry)
            for number, entry in enumerate(self._layers)
        ]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the sum of the loss over all targets, so that micro-batches can be added."""
        return self._loss_fn(output, targets) * targets.numel()

    def _spec(self, number: int, entry: Any) -> LayerSpec:
        """Return ElasWave's `LayerSpec` for an entry, with the name and the ties that DeepSpeed gives it."""
        key = getattr(entry, "key", None)
        if key is None:
            return LayerSpec(partial(_build_layer, number, entry), name=str(number))
        earlier_keys = [getattr(layer, "key", None) for layer in self._layers[:number]]
        name = f"tied_modules.{key}" + (f"@{number}" if key in earlier_keys else "")
        ties = {attribute: f"{key}.{attribute}" for attribute in entry.tied_weight_attr}
        return LayerSpec(partial(_build_layer, number, entry), ties=ties, name=name)


class WithForward(nn.Module):
    """A module with another forward function, and its parameters under the same names."""

    def __init__(self, inner: nn.Module, forward_fn: Callable[[nn.Module, Any], Any]) -> None:
        """Wrap `inner` to run `forward_fn` instead of its `forward`, without changing the names of its parameters."""
        super().__init__()
        keep_attributes(inner, self)
        self._inner = (inner,)  # a tuple, so that it does not count as a part of this module
        self._forward_fn = forward_fn
        self._parameters = inner._parameters
        self._buffers = inner._buffers
        self._modules = inner._modules

    def forward(self, x: Any) -> Any:
        return self._forward_fn(self._inner[0], x)


def _build_layer(number: int, entry: Any) -> nn.Module:
    """Return the module for entry `number` of a DeepSpeed pipeline, which is a layer spec, a module or a function.

    Its dropout is keyed by sample, so that the masks don't depend on which worker computes it.
    """
    if hasattr(entry, "typename"):
        module = entry.build()
    elif isinstance(entry, nn.Module):
        module = copy_of(entry, lambda parameter: parameter)  # shares parameters, so the script's module is trained
    elif callable(entry):
        module = WithForward(nn.Module(), lambda _, x: entry(x))
    else:
        raise ConfigError("layers", type(entry).__name__, "list LayerSpecs, TiedLayerSpecs or functions")
    if type(module) is nn.Dropout:
        return KeyedDropout.in_place_of(module, layer=number, site=0)
    use_keyed_dropouts(module, number)
    forward_fn = getattr(entry, "forward_fn", None)
    return module if forward_fn is None else WithForward(module, forward_fn)
