"""Describe how tensors are nested in the value that a layer returns, as JSON, and build such a value again.

A value may nest tensors, None, numbers and strings in tuples, lists, dicts, named tuples and dataclasses. A description
names classes, but never causes an import: a worker finds them among those that its own script has defined.
"""

import dataclasses
from collections import OrderedDict
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch

from elaswave.base.heap import with_subclasses
from elaswave.errors import ConfigError

Nesting = Any
"""The index of a tensor, a list of `SCALAR` and a value, or a list of a container's name and its parts."""
SCALAR = "="
SCALARS = (type(None), bool, int, float, str)
BUILT_IN = (tuple, list, dict, frozendict, OrderedDict, SimpleNamespace, torch.Size)

_classes_by_name: dict[str, type] = {kind.__name__: kind for kind in BUILT_IN}


class Unsendable(Exception):
    """A value can't be sent to another worker. The text names it, and the remedy."""


def describe(value: Any, indices: dict[torch.Tensor, int]) -> Nesting:
    """Return how a value is nested, and number its tensors in `indices`; raise Unsendable for other objects."""
    kind = type(value)
    if kind is torch.Tensor or kind is torch.nn.Parameter:
        return indices.setdefault(value, len(indices))
    if kind in SCALARS:
        return [SCALAR, value]
    if not _is_container(kind):
        remedy = "pass plain tensors, None, numbers and strings, in tuples, lists, dicts, named tuples or dataclasses"
        raise Unsendable(f"a value of type {kind.__name__}; {remedy}, and make the object in the layers that need it")
    name = _name_of(kind)
    _classes_by_name[name] = kind
    parts = value if isinstance(value, tuple | list) else [part for item in _items_of(value) for part in item]
    return [name, *(describe(part, indices) for part in parts)]


def build(nesting: Nesting, tensors: Sequence[torch.Tensor]) -> Any:
    """Return the value that `nesting` describes, with these tensors in new containers."""
    if type(nesting) is int:
        return tensors[nesting]
    name, *parts = nesting
    if name == SCALAR:
        return parts[0]
    kind = _classes_by_name.get(name) or _find_class(name)
    parts = [build(part, tensors) for part in parts]
    if issubclass(kind, tuple | list):
        return tuple.__new__(kind, parts) if hasattr(kind, "_fields") else kind(parts)  # type: ignore[bad-argument-type]
    items = dict(zip(parts[::2], parts[1::2], strict=True))
    if issubclass(kind, dict | frozendict):
        return kind(**items) if dataclasses.is_dataclass(kind) else kind(items)  # transformers' outputs are both
    value = kind.__new__(kind)  # type: ignore[no-matching-overload]  # `__post_init__` has run already
    for key, part in items.items():
        object.__setattr__(value, key, part)
    return value


def _items_of(container: Any) -> list[tuple[Any, Any]]:
    """Return the (key, value) pairs of a dict, or the attributes of a dataclass or namespace."""
    if isinstance(container, dict | frozendict):
        return [*container.items()]
    fields = dataclasses.fields(container) if dataclasses.is_dataclass(container) else ()
    in_slots = {field.name: getattr(container, field.name) for field in fields if hasattr(container, field.name)}
    return [*(in_slots | getattr(container, "__dict__", {})).items()]


def _is_container(kind: type) -> bool:
    # `n_fields` marks the results of torch's functions, such as `topk`.
    is_named_tuple = issubclass(kind, tuple) and (hasattr(kind, "_fields") or hasattr(kind, "n_fields"))
    return kind in BUILT_IN or is_named_tuple or dataclasses.is_dataclass(kind)


def _name_of(kind: type) -> str:
    """Return the name by which another worker finds a container class: its module, name and any tuple fields."""
    if kind in BUILT_IN:
        return kind.__name__
    return ":".join((kind.__module__, kind.__qualname__, *getattr(kind, "_fields", ())))


def _find_class(name: str) -> type:
    """Return the container class of this name, from all classes that exist in this process."""
    qualified_name = name.split(":")[1:2]
    # The newest first: `dataclass(slots=True)` leaves an older class of the same name behind.
    for kind in reversed([*with_subclasses([object])]):
        if [kind.__qualname__] == qualified_name and _is_container(kind) and _name_of(kind) == name:
            return _classes_by_name.setdefault(name, kind)
    raise ConfigError("model", name, "the next stage doesn't know this class; define it outside of forward")
