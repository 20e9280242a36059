"""Finds the random generators that objects lead to: in attributes, closures, and variables that their code names."""

import gc
import random
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import CodeType, FunctionType, LazyImportType, ModuleType, NoneType
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.lazy_imports import without_import
from elaswave.base.patches import Patch
from elaswave.base.user_code import is_of_product, is_user_code, module_of
from elaswave.state.rng_resharding import GENERATOR_TYPES

GENERATOR_SEARCH = Patch(
    name="generator-search",
    reads=("gc:get_referents",),
    reason=(
        "Random generators in models, data sets, samplers and the script's variables are seeded for each batch; else "
        "a batch would depend on its worker."
    ),
    tested="python",
    switch=(
        "`elasticity.script_state=explicit` leaves out the script's variables: give their generators to `job.keep`."
    ),
)

LEAVES = (str, bytes, int, float, NoneType, torch.Tensor, np.ndarray, np.generic, CodeType, ModuleType, LazyImportType)
ENTRIES_MAX = 256  # a longer container is taken to hold samples, unless one of so many entries leads to a generator
OBJECTS_MAX = 200_000  # at most so many objects are looked into, the nearest first


class HeldObject(NamedTuple):
    """An object, with the one that holds it and its name there."""

    thing: Any
    name: str | int
    holder: HeldObject | None

    def way_back(self) -> Iterator[HeldObject]:
        """Yield this object, its holder, that one's holder and so on, up to the root of the search."""
        reached: HeldObject | None = self
        while reached is not None:
            yield reached
            reached = reached.holder


def reachable(roots: Mapping[str, Any], kinds: tuple[type, ...] = GENERATOR_TYPES) -> Iterator[tuple[str, Any]]:
    """Yield every random generator, or object of other `kinds`, that some objects lead to, with the shortest path."""
    GENERATOR_SEARCH.check()
    queue = deque(HeldObject(thing, name, None) for name, thing in roots.items())
    seen = dict[int, Any]()  # holds the objects, so that no id is used again
    truncated_containers = set[int]()
    skipped = (*(leaf for leaf in LEAVES if leaf not in kinds), random.SystemRandom)
    while queue and len(seen) < OBJECTS_MAX:
        reached = queue.popleft()
        thing, kind = reached.thing, type(reached.thing)  # `isinstance` would ask proxies for their class
        if id(thing) in seen or issubclass(kind, skipped):
            continue
        seen[id(thing)] = thing
        if not issubclass(kind, kinds):
            entries = _entries(thing, ENTRIES_MAX + 1)
            if len(entries) > ENTRIES_MAX:
                truncated_containers.add(id(thing))
            queue.extend(HeldObject(part, name, reached) for name, part in (*entries, *_parts(thing)))
            continue
        yield "/".join(str(step.name) for step in reached.way_back()), thing
        for holder in reached.way_back():
            if id(holder.thing) in truncated_containers:
                truncated_containers.remove(id(holder.thing))
                queue.extend(HeldObject(part, name, holder) for name, part in _entries(holder.thing, OBJECTS_MAX))


def _entries(thing: Any, limit: int) -> list[tuple[str | int, Any]]:
    """Return the first entries of a container with their keys, without running code of its class."""
    kind = type(thing)
    if issubclass(kind, dict | frozendict):
        items = [*islice((dict if issubclass(kind, dict) else frozendict).items(thing), limit)]
        return [(key if type(key) is str else number, value) for number, (key, value) in enumerate(items)]
    for base in (list, tuple, deque, set, frozenset):
        if issubclass(kind, base):
            return [*enumerate(islice(base.__iter__(thing), limit))]
    return []


def _parts(thing: Any) -> Iterator[tuple[str | int, Any]]:
    """Yield what an object refers to besides its entries: its attributes, its class, and what its code uses."""
    kind = type(thing)
    if kind in (dict, list, tuple) or is_of_product(module_of(kind)):
        return
    if kind is FunctionType:
        yield from _parts_of_function(thing)
    elif issubclass(kind, type):
        yield from _parts_of_class(thing)
    else:
        with suppress(Exception):  # it has no attributes, or is a proxy that asks another object for them
            yield from [*object.__getattribute__(thing, "__dict__").items()]
        yield "class", kind
        if not issubclass(kind, (dict, frozendict, list, tuple, deque, set, frozenset)):
            yield from enumerate(gc.get_referents(thing))  # slots, and what methods, partials and iterators hold


def _parts_of_function(function: FunctionType) -> Iterator[tuple[str | int, Any]]:
    """Yield, with names, what may lead from a function to a random generator: its closure, defaults and globals."""
    code = function.__code__
    yield from zip(code.co_freevars, function.__closure__ or (), strict=True)
    yield "defaults", (function.__defaults__, function.__kwdefaults__, vars(function))
    if not is_user_code(code.co_filename) or is_of_product(function.__module__):
        yield from _generators_among(function.__globals__)
    else:
        yield from named_by(code, function.__globals__)


def _parts_of_class(kind: type) -> Iterator[tuple[str | int, Any]]:
    """Yield, with names, what may lead from a class to a random generator: its attributes and bases.

    Of an installed class, only generators that lie directly in it or in its module are taken.
    """
    name = module_of(kind)
    module = getattr(sys.modules.get(name), "__dict__", {})
    is_installed = name != "__main__" and not is_user_code(module.get("__file__"))
    if not is_installed and not is_of_product(name):
        yield from [*vars(kind).items()]
    else:
        yield from _generators_among(vars(kind))
        yield from _generators_among(module)
    yield "bases", kind.__bases__


def _generators_among(namespace: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the random generators that lie directly in a namespace.

    This is for installed code, which isn't followed further: one function of torch leads to thousands of others.
    """
    return [(name, value) for name, value in [*namespace.items()] if issubclass(type(value), GENERATOR_TYPES)]


def named_by(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the global variables that some code names, also in the modules that it names, as in `utils.rng`."""
    names = _names_in(code)
    queue = deque([("", namespace)])
    seen = {id(namespace)}
    while queue:
        prefix, variables = queue.popleft()
        for name in filter(variables.__contains__, names):
            value = without_import(variables[name])
            if not issubclass(type(value), ModuleType):
                yield prefix + name, value
            elif id(inner := object.__getattribute__(value, "__dict__")) not in seen:
                seen.add(id(inner))
                queue.append((f"{prefix}{name}.", inner))


def _names_in(code: CodeType) -> list[str]:
    inner = (name for constant in code.co_consts if type(constant) is CodeType for name in _names_in(constant))
    return sorted({*code.co_names, *inner})
