"""The parts and parameters of some models, without walking them in every step.

A script may add, replace or rename any of them at any time. That shows in the tables of a module that is known, and
comparing these takes a fraction of torch's walk.
"""

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter, is_, methodcaller
from typing import Any

import torch
from torch import nn


class _Entries:
    """The entries of one table, such as `_parameters`, of each of some modules."""

    def __init__(self, modules: Sequence[nn.Module], table_name: str) -> None:
        """Snapshot one dict, such as `_parameters`, of each module, to detect later changes of the model cheaply."""
        tables: list[Any] = [*map(attrgetter(table_name), modules)]
        self.sizes = [*map(len, tables)]
        self.names = [*chain.from_iterable(map(methodcaller("keys"), tables))]
        self.values = [*chain.from_iterable(map(methodcaller("values"), tables))]

    def are(self, other: _Entries) -> bool:
        """Return whether the other entries have the same names and the very same objects."""
        has_same_names = (self.sizes, self.names) == (other.sizes, other.names)
        return has_same_names and all(map(is_, self.values, other.values, strict=True))


class ModuleTree:
    """A cache of the submodules and parameters of some models, which follows changes to them.

    Names begin with the number of their model; `models` may grow.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        """Start an empty cache of the models' submodules and parameters, which saves walking them in every step."""
        self._models = models
        self._num_models = 0
        self._paths = list[str]()
        self._modules = list[nn.Module]()
        self._children = _Entries((), "_modules")
        self._parameters = dict[str, nn.Parameter]()
        self._parameter_entries: _Entries | None = None

    def _follow_modules(self) -> None:
        """Walk the models again if one was added, or if any submodule was added, removed, replaced or renamed."""
        if self._num_models == len(self._models) and self._children.are(_Entries(self._modules, "_modules")):
            return
        named = [pair for number, model in enumerate(self._models) for pair in model.named_modules(prefix=str(number))]
        self._num_models = len(self._models)
        self._paths = [path for path, _ in named]
        self._modules = [module for _, module in named]
        self._children = _Entries(self._modules, "_modules")
        self._parameter_entries = None

    def named_modules(self) -> list[tuple[str, nn.Module]]:
        self._follow_modules()
        return [*zip(self._paths, self._modules, strict=True)]

    def tensors(self) -> list[torch.Tensor]:
        """Return all parameters and buffers. One that several modules share comes several times."""
        self._follow_modules()
        tables = (_Entries(self._modules, name) for name in ("_parameters", "_buffers"))
        return [tensor for table in tables for tensor in table.values if tensor is not None]

    def named_parameters(self) -> dict[str, nn.Parameter]:
        """Return all models' parameters by `<model index>.<name>`, from a cache that follows changes to the models."""
        self._follow_modules()
        entries = _Entries(self._modules, "_parameters")
        if self._parameter_entries is None or not self._parameter_entries.are(entries):
            self._parameter_entries = entries
            self._parameters = {
                f"{number}.{name}": parameter
                for number, model in enumerate(self._models)
                for name, parameter in model.named_parameters()
            }
        return dict(self._parameters)
