"""The plain attributes of a layer's modules, and how their values are compared."""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.state.rng_resharding import GENERATOR_TYPES, Streams

OF_EVERY_MODULE = frozenset(vars(nn.Module()))  # the mode, and the tables of weights, submodules and hooks
MODULE_TABLES = ("_modules", "_parameters", "_buffers")
HOOKS = (
    "_forward_pre_hooks", "_forward_pre_hooks_with_kwargs",
    "_forward_hooks", "_forward_hooks_with_kwargs", "_forward_hooks_always_called",
    "_backward_pre_hooks", "_backward_hooks",
)  # fmt: skip
SIMPLE = (bool, int, float, complex, str, type(None), np.generic)
CONSTANT = (*SIMPLE, tuple)
DEPTH_MAX = 3  # of containers and objects within an attribute
ROUNDING = 0.75  # the share of a dtype's digits that two computations of one value have in common


def attributes_of(layer: nn.Module) -> dict[str, Any]:
    """Return the attributes of all modules of a layer, by their paths."""
    return {
        f"{path}.{name}" if path else name: value
        for path, module in layer.named_modules()
        for name, value in vars(module).items()
        if name not in OF_EVERY_MODULE
    }


def shared_attributes(layers: Sequence[nn.Module]) -> list[list[str]]:
    """Return, for each layer, the paths of the attributes whose objects another layer holds, too."""
    by_layer = {layer: attributes_of(layer) for layer in layers}
    holders = Counter(key for values in by_layer.values() for key in {*map(id, values.values())})
    return [
        [path for path, x in by_layer[layer].items() if holders[id(x)] > 1 and not isinstance(x, CONSTANT)]
        for layer in layers
    ]


def agree(tensors: Sequence[torch.Tensor], others: Sequence[torch.Tensor]) -> bool:
    """Return whether tensors are the same but for rounding, in which kernels that aren't deterministic may differ."""
    return len(tensors) == len(others) and all(map(_agree, tensors, others, strict=True))


def _agree(tensor: torch.Tensor, other: torch.Tensor) -> bool:
    """Return whether two tensors match: integers exactly, floats by their relative error, with NaN and inf as 0."""
    if tensor.shape != other.shape or tensor.dtype is not other.dtype:
        return False
    if tensor.is_meta:
        return True
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return torch.equal(tensor.to_dense(), other.to_dense())
    wide = tensor.dtype if tensor.itemsize > 2 else torch.float32
    first, second = (x.detach().to_dense().to(wide).nan_to_num(0.0, 0.0, 0.0) for x in (tensor, other))
    return not (first - second).norm() > first.norm() * torch.finfo(tensor.dtype).eps ** ROUNDING


def values_in(value: Any) -> dict[str, Any]:
    """Return copies of the numbers, texts and tensors in a value, by their paths."""
    return dict(_values_in("", value, DEPTH_MAX))


def are_same(values: dict[str, Any], others: dict[str, Any]) -> bool:
    """Return whether two results of `values_in` are the same but for rounding."""
    return values.keys() == others.keys() and all(_is_same(value, others[path]) for path, value in values.items())


def _values_in(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield (path, comparable copy) for the data in a value, `depth` levels deep; not for parameters or modules."""
    if isinstance(value, torch.Tensor):
        if not isinstance(value, nn.Parameter):
            yield path, value.detach().clone()
    elif isinstance(value, np.ndarray):
        yield path, value.tobytes()
    elif isinstance(value, SIMPLE):
        yield path, repr(value)
    elif isinstance(value, set):
        yield path, value.copy()
    elif depth and not isinstance(value, (type, ModuleType, nn.Module, Streams, *GENERATOR_TYPES)):
        if isinstance(value, list | tuple | deque):
            value = dict(enumerate(value))
        for name, part in [*(value if isinstance(value, dict) else getattr(value, "__dict__", {})).items()]:
            yield from _values_in(f"{path}.{name}", part, depth - 1)


def _is_same(value: Any, other: Any) -> bool:
    if isinstance(value, torch.Tensor) and isinstance(other, torch.Tensor):
        return value.device == other.device and _agree(value, other)
    return type(value) is type(other) and value == other
