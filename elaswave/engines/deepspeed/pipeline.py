"""Train the layers of a DeepSpeed `PipelineModule`, unchanged, with ElasWave's trainer.

Parameters keep their DeepSpeed names, so each can load the other's checkpoints.
"""

import copy
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Self

import torch
from torch import nn

from elaswave.engines.pipeline.layers.copying import copy_of
from elaswave.engines.pipeline.layers.dropout import KeyedDropout, use_keyed_dropouts
from elaswave.engines.pipeline.layers.spec import LayerSpec, PipelineModel, keep_attributes
from elaswave.engines.pipeline.losses.loss import MicroBatchMean
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import migrate

LossOfMean = Callable[[Any, Any], torch.Tensor]
"""Output of the last layer and labels -> the mean loss."""


class Pipeline(PipelineModel):
    """The layers of a DeepSpeed `PipelineModule`, as a model for `job.pipeline` or `model.name`.

    Args:
        layers: DeepSpeed's LayerSpecs and TiedLayerSpecs, modules and functions.
        loss_fn: returns the mean loss over the targets of a micro-batch.

    Example:
        from elaswave.integrations.deepspeed.pipeline import Pipeline

        pipeline = job.pipeline(Pipeline([torch.nn.Linear(8, 8), torch.relu, torch.nn.Linear(8, 2)], loss_fn), dataset)
    """

    can_adopt_ties = True

    def __init__(self, layers: Sequence[Any], loss_fn: LossOfMean) -> None:
        self._layers = list(layers)
        self._keys = [getattr(entry, "key", None) for entry in self._layers]
        self._shares_whole_modules = True
        self.loss_sum = MicroBatchMean(partial(_mean_loss, loss_fn))

    def layers(self) -> list[nn.Module | LayerSpec]:
        """Return the layers in order, with dropout keyed by sample.

        Modules stay modules, as each worker has made its own. All are in training mode, as with DeepSpeed.
        """
        return [
            _build_layer(number, entry) if isinstance(entry, nn.Module) else self._spec(number, entry)
            for number, entry in enumerate(self._layers)
        ]

    def adopt_ties(self, names: Collection[str]) -> str:
        self._shares_whole_modules = not migrate.shares_only_tied_attributes(names)
        return ""

    def _name_of(self, number: int) -> str:
        """Return DeepSpeed's name of a layer. Later uses of a tied module have none there, and get their number."""
        key = self._keys[number]
        if key is None:
            return str(number)
        return f"tied_modules.{key}" + (f"@{number}" if key in self._keys[:number] else "")

    def _spec(self, number: int, entry: Any) -> LayerSpec:
        """Return ElasWave's `LayerSpec` for an entry, with the name and the ties that DeepSpeed gives it."""
        key = self._keys[number]
        if key is None:
            return LayerSpec(partial(_build_layer, number, entry), name=self._name_of(number))
        if self._shares_whole_modules:
            forward_fn = entry.forward_fn
            entry = copy.copy(self._layers[self._keys.index(key)])  # the first entry of a key makes the module
            entry.forward_fn = forward_fn
        tied_names = _parameter_names(entry) if self._shares_whole_modules else entry.tied_weight_attr
        ties = {name: f"{key}.{name}" for name in tied_names}
        return LayerSpec(partial(_build_layer, number, entry), ties=ties, name=self._name_of(number))


def _mean_loss(loss_fn: LossOfMean, output: Any, labels: Any) -> torch.Tensor:
    """Call the loss as DeepSpeed does, which turns the list that a tuple of labels is collated into back."""
    return loss_fn(output, tuple(labels) if isinstance(labels, list) else labels)


def _parameter_names(spec: Any) -> list[str]:
    """Return the names of the parameters that a layer spec makes, if possible without allocating them."""
    with torch.random.fork_rng(devices=[]):
        try:
            with torch.device("meta"):
                module = spec.build()
        except Exception:  # some layers can't be built without values
            module = spec.build()
    return [name for name, _ in module.named_parameters()]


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

    def train(self, mode: bool = True) -> Self:
        self._inner[0].training = mode
        return super().train(mode)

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
    module.train()
    if type(module) is nn.Dropout:
        return KeyedDropout.in_place_of(module, layer=number, site=0)
    use_keyed_dropouts(module, number)
    forward_fn = getattr(entry, "forward_fn", None)
    return module if forward_fn is None else WithForward(module, forward_fn)
