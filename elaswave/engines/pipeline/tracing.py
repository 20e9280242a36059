"""Count what layers save for their backward pass, by running them on tensors without memory."""

import logging
from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch
from torch import nn
from torch._subclasses import FakeTensorMode
from torch.autograd.graph import saved_tensors_hooks
from torch.func import functional_call

from elaswave.config import Config, Precision
from elaswave.engines.pipeline.layers.modules import tensors_in
from elaswave.engines.pipeline.planner.memory import LayerMemory


def traced_layers(config: Config, layers: Sequence[nn.Module]) -> list[LayerMemory]:
    """Return the memory that each layer needs for a micro-batch of tokens.

    Activations are left out if the layers take other inputs, or read values.
    """
    dtype = getattr(torch, config.training.precision.dtype_name)
    is_split = not config.training.compile and config.training.precision is not Precision.FP8
    without_activations = [_sized_by_weights(layer, dtype, is_split=is_split) for layer in layers]
    traced = []
    results = dict[str, tuple[Any, int]]()  # by the shapes of a layer and its input, as most blocks are alike
    log = logging.getLogger(FakeTensorMode.__module__)
    log.addFilter(silence := lambda _: False)  # it prints the error of a layer that takes no tokens
    try:
        with FakeTensorMode(allow_non_fake_inputs=True):
            x = torch.zeros(config.training.micro_batch_size, config.model.sequence_length, dtype=torch.int64)
            for layer, memory in zip(layers, without_activations, strict=True):
                key = repr(
                    [[*map(type, layer.modules())], [part.shape for part in (*layer.parameters(), *tensors_in(x))]]
                )
                x, saved = results[key] = results.get(key) or _forward(layer, x, dtype)
                traced.append(memory._replace(saved=saved, output=sum(part.nbytes for part in tensors_in(x))))
    except Exception:  # a user's layer may raise anything
        return without_activations
    finally:
        log.removeFilter(silence)
    return traced


def _sized_by_weights(layer: nn.Module, dtype: torch.dtype, *, is_split: bool) -> LayerMemory:
    """Return the part of a layer's memory that follows from its shapes alone: buffers and unsummed gradients."""
    linear = {module.weight for module in layer.modules() if is_split and type(module) is nn.Linear}
    trained = {parameter for parameter in layer.parameters() if parameter.requires_grad}
    return LayerMemory(
        buffers=sum(buffer.numel() * _dtype_of(buffer, dtype).itemsize for buffer in layer.buffers()),
        gradients=sum(parameter.numel() for parameter in trained - linear) * dtype.itemsize,
        scratch=max((parameter.numel() for parameter in trained & linear), default=0) * dtype.itemsize,
    )


def _dtype_of(tensor: torch.Tensor, dtype: torch.dtype) -> torch.dtype:
    return dtype if tensor.is_floating_point() else tensor.dtype


def _forward(layer: nn.Module, x: Any, dtype: torch.dtype) -> tuple[Any, int]:
    """Return a layer's output, and the bytes that autograd has saved beside its weights."""
    weights = {
        name: torch.empty(tensor.shape, dtype=_dtype_of(tensor, dtype), requires_grad=tensor.requires_grad)
        for name, tensor in chain(layer.named_parameters(), layer.named_buffers())
    }
    saved = set[torch.UntypedStorage]()

    def note(tensor: torch.Tensor) -> torch.Tensor:
        saved.add(tensor.untyped_storage())
        return tensor

    with saved_tensors_hooks(note, lambda tensor: tensor):
        output = functional_call(layer.train(), weights, (x,))
    saved -= {tensor.untyped_storage() for tensor in weights.values()}
    return output, sum(storage.nbytes() for storage in saved)
