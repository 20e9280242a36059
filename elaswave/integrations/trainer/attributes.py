"""Replaces attributes of a trainer for a while, and restores what a repeated batch has counted there."""

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

MARKED_MAX = 1024  # the most entries or elements to snapshot; a larger dict or tensor is taken for data, not a counter
MARKED_DEPTH = 4


class _Override(partial):
    """A function in place of one object's method. A pickled or deeply copied object gets its class's method back."""

    place: tuple[Any, str]

    def __reduce__(self) -> Any:
        return getattr, self.place  # as for a bound method; the new object has no attributes of its own by then


class Proxy:
    """Stands for an object, but has some attributes of its own. Code that holds the object doesn't see these."""

    def __init__(self, viewed: Any, **own: Any) -> None:
        vars(self).update(own, viewed=viewed)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.viewed, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an overridden attribute on this object, and any other attribute on the wrapped object."""
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.viewed, name, value)


def in_place_of(owner: Any, name: str, function: Callable[..., Any]) -> Any:
    """Return a function to assign in place of a method, so that the script can still pickle and copy the object."""
    override = _Override(function)
    override.place = owner, name
    return override


@contextmanager
def shadowed(owner: Any, **attributes: Any) -> Generator[None]:
    """Put these attributes into an object's own dict in this context, and restore its entries afterwards.

    They shadow the methods of its class. Unlike with `assigned`, they need not exist, and no `__setattr__` sees them.
    Give a method as a `partial`, so that the object can still be pickled and copied; see `in_place_of`.
    """
    before = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    for name, value in attributes.items():
        is_method = type(value) is partial and hasattr(type(owner), name)
        vars(owner)[name] = in_place_of(owner, name, value) if is_method else value
    try:
        yield
    finally:
        for name in attributes:
            vars(owner).pop(name, None)
        vars(owner).update(before)


def overrides(trainer: Any, *names: str) -> bool:
    """Return whether a trainer has code for one of these methods that is neither transformers' nor elaswave's."""
    owners = trainer, *type(trainer).__mro__[:-1]  # without `object`
    methods = (vars(owner)[name] for owner in owners for name in names if name in vars(owner))
    modules = (getattr(method, "__globals__", {}).get("__name__", "") for method in methods)
    return any(module.partition(".")[0] not in ("transformers", "elaswave") for module in modules)


def mark_attributes(*owners: Any) -> Callable[[], None]:
    """Snapshot the attributes of objects, and return a function that restores them, as for a repeated batch.

    It undoes assignments to the attributes and to their dicts, appends to lists, and changes to small tensors.
    """
    undos = [undo for owner in owners for undo in _undos_for(vars(owner), MARKED_DEPTH)]

    def undo_all() -> None:
        for undo in undos:
            undo()

    return undo_all


def _undos_for(value: Any, depth: int) -> Iterator[Callable[[], Any]]:
    """Yield functions that restore a list's length, or the content of a dict, deque or small tensor.

    Dicts are followed `depth` levels down.
    """
    if isinstance(value, list) or (isinstance(value, deque) and value.maxlen is None):
        yield partial(_shorten, value, len(value))
    elif isinstance(value, deque):
        yield partial(_refill, value, value.extend, [*value])
    elif isinstance(value, dict) and depth and len(value) <= MARKED_MAX:
        yield partial(_refill, value, value.update, dict(value))
        for item in value.values():
            yield from _undos_for(item, depth - 1)
    elif type(value) is torch.Tensor and value.numel() <= MARKED_MAX and not value.is_inference():
        yield partial(_put_back, value, value.detach().clone(), value._version)


def _shorten(items: Any, length: int) -> None:
    while len(items) > length:
        items.pop()


def _refill(container: Any, fill: Callable[[Any], None], content: Any) -> None:
    """Give a dict or deque its earlier `content` back, through `fill`, its `update` or `extend` method."""
    is_same = isinstance(content, dict) and container.keys() == content.keys()
    if not (is_same and all(container[key] is item for key, item in content.items())):  # some dicts are read-only
        container.clear()
        fill(content)


def _put_back(tensor: torch.Tensor, content: torch.Tensor, version: int) -> None:
    """Restore a tensor's `content`, if it was written to since it had this `version`."""
    if tensor._version != version:
        tensor.detach().copy_(content)
