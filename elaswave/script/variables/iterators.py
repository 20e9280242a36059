"""Reads where an iterator of the script stands. It can't be rewound, so code that runs twice must not advance it."""

import ctypes
import gc
from functools import cache
from io import IOBase
from types import GeneratorType, WrapperDescriptorType
from typing import Any

from elaswave.script.variables import objects
from elaswave.script.variables.objects import CONTAINERS, LONG_CONTAINER, SIMPLE_TYPES
from elaswave.script.variables.operands import indices_in

DEPTH_MAX = 8  # of iterators that take their items from each other


@cache
def is_iterator_type(kind: type) -> bool:
    """Return whether a class defines `__next__`. Files don't count, as a script writes to them, too."""
    return any("__next__" in vars(base) for base in kind.__mro__) and not issubclass(kind, IOBase)


def is_native_iterator_type(kind: type) -> bool:
    """Return whether a class defines `__next__` in C, so that no frame shows it running."""
    return type(vars(kind).get("__next__")) is WrapperDescriptorType


def position_of(thing: Any, depth: int = DEPTH_MAX) -> Any:
    """Return a value that changes when an iterator advances, without running code of the iterator.

    It serves only for comparison with an earlier position of the same object.
    """
    kind = type(thing)
    if kind in SIMPLE_TYPES:
        return hash(thing)
    if depth and kind is tuple:  # `zip` has its sources in one
        return [position_of(part, depth - 1) for part in thing[:LONG_CONTAINER]]
    if kind in CONTAINERS:
        return id(thing), len(thing)
    if not depth or not is_iterator_type(kind):
        return id(thing)
    if kind is GeneratorType:
        local_state = thing.gi_frame and thing.gi_frame.f_lasti, thing.gi_suspended and indices_in(thing)
        parts = gc.get_referents(thing) if thing.gi_suspended else []
    elif any(map(is_native_iterator_type, kind.__mro__)):
        local_state = ctypes.string_at(id(thing) + object.__basicsize__, kind.__basicsize__ - object.__basicsize__)
        parts = gc.get_referents(thing)
    else:
        local_state = None
        parts = [*objects.attributes_of(thing).values()]
    return local_state, [position_of(part, depth - 1) for part in parts]
