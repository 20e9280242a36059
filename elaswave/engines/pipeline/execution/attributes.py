"""The plain attributes of a layer's modules, which no checkpoint holds, and which no other worker sees change."""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from elaswave.errors import ConfigError
from elaswave.state.rng_resharding import GENERATOR_TYPES, Streams

OF_EVERY_MODULE = frozenset(vars(nn.Module()))  # the mode, and the tables of weights, submodules and hooks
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
    if tensor.shape != other.shape or tensor.dtype is not other.dtype:
        return False
    if tensor.is_meta:
        return True
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return torch.equal(tensor.to_dense(), other.to_dense())
    wide = tensor.dtype if tensor.itemsize > 2 else torch.float32
    first, second = (x.detach().to_dense().to(wide).nan_to_num(0.0, 0.0, 0.0) for x in (tensor, other))
    return not (first - second).norm() > first.norm() * torch.finfo(tensor.dtype).eps ** ROUNDING


class SavedAttributes:
    """The attributes of a layer as they were when this object was made."""

    def __init__(self, layer: nn.Module) -> None:
        self._values = dict(_values_in("", attributes_of(layer), DEPTH_MAX + 1))
        # With the hooks, as a flag may tell that a layer has registered one.
        tables = [table for module in layer.modules() for table in (vars(module), *vars(module).values())]
        self._tables = [(table, [*table.items()]) for table in tables if type(table) in (dict, OrderedDict)]

    def differing(self, other: SavedAttributes) -> list[str]:
        """Return the paths of the values that `other` has otherwise."""
        return [
            path.removeprefix(".")
            for path in self._values | other._values
            if not _is_same(self._values.get(path, ...), other._values.get(path, ...))
        ]

    def restore(self) -> None:
        """Give the modules the attributes that they had; changes within lists and other objects stay."""
        for table, items in self._tables:
            table.clear()
            table.update(items)


def _values_in(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield copies of the numbers, texts and tensors in a value, each with its path."""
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


class _Copied(NamedTuple):
    """An attribute or a buffer of a script's module, and of its copy."""

    path: str
    key: str
    of_script: Mapping[str, Any]
    of_copy: Mapping[str, Any]
    first_of_copy: Any


class ScriptWatch:
    """Finds attributes and buffers that the script changes in a layer, after the job has made its own copy."""

    def __init__(self, name: str, layer: nn.Module, copied: nn.Module) -> None:
        self._name = name
        self._watched = [
            _Copied(f"{path}.{key}".removeprefix("."), key, of_script, of_copy, value)
            for (path, module), its_copy in zip(layer.named_modules(), copied.modules(), strict=True)
            for of_script, of_copy in ((vars(module), vars(its_copy)), (module._buffers, its_copy._buffers))
            for key, value in of_copy.items()
            if key in of_script and key not in OF_EVERY_MODULE and isinstance(value, (*SIMPLE, torch.Tensor))
        ]
        self._seen = self._marks()

    def _marks(self) -> list[tuple[Any, int]]:
        """Return each of the script's values, with the version if it is a tensor that has one."""
        values = [watched.of_script.get(watched.key) for watched in self._watched]
        return [(x, x._version if isinstance(x, torch.Tensor) and not x.is_inference() else 0) for x in values]

    def check(self) -> None:
        """Raise ConfigError for a changed value, unless the layer's forward sets it, as it does a cache."""
        marks = self._marks()
        for watched, (value, version), (before, old_version) in zip(self._watched, marks, self._seen, strict=True):
            in_use = watched.of_copy.get(watched.key)
            if (value is before and version == old_version) or in_use is not watched.first_of_copy:
                continue
            are_tensors = isinstance(value, torch.Tensor) and isinstance(in_use, torch.Tensor)
            if not _is_same(value.to(in_use) if are_tensors else value, in_use):
                why = f"the script changes its {watched.path} during the training, which a new worker would miss"
                raise ConfigError(
                    "model", f"layer {self._name}", f"{why}; pass it with the inputs, or keep it constant"
                )
        self._seen = marks
