"""The script's own random generators: found wherever they are kept, and seeded for each batch.

A generator that goes on from batch to batch would give a batch other numbers on each worker, and every worker the same
ones. So within a batch it is seeded by the batch's position and by the path that leads to it. Afterwards it gets its
state back: what the script draws between the steps doesn't depend on the batches that a worker has had.

Generators are found in a transform, a sampler, a closure or a variable. Two generators with the same state draw the
same numbers, as for an image and its mask. Attributes of a module or of the loader's dataset are seeded between steps,
too.

The seeds that the script has given them enter the job's seed, which a resumed run keeps.
"""

import gc
import hashlib
import random
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from inspect import CO_OPTIMIZED
from itertools import islice
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.patches import Patch
from elaswave.base.user_code import is_user_code, module_of
from elaswave.script.data.seeds import SCRIPT_SEED_LIMIT
from elaswave.script.variables.objects import attributes_of, frames_above, is_of_product
from elaswave.state import rng_resharding
from elaswave.state.rng_resharding import GENERATOR_TYPES, GLOBAL_GENERATORS, key_of, restoring, state_text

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

LEAVES = (str, bytes, int, float, type(None), torch.Tensor, np.ndarray, np.generic, CodeType, ModuleType)
ENTRIES_MAX = 256  # a longer container is taken to hold samples, unless one of so many entries leads to a generator
OBJECTS_MAX = 200_000  # at most so many objects are looked into, the nearest first


class OwnGenerators:
    """The generators that some code can reach, each with a key that is the same on all workers.

    Attributes:
        of_attributes: those that a loop seeds with the global ones, also between batches; see `generators_of`.
    """

    def __init__(self) -> None:
        self.keys: dict[Any, int] = {}
        self.of_attributes: list[Any] = []

    def find(self, roots: Mapping[str, Any], seeded_otherwise: Iterable[Any] = ()) -> bool:
        """Search `roots` for random generators, give each a seed key by its path, and return whether any is new."""
        GENERATOR_SEARCH.check()
        left_out = {*GLOBAL_GENERATORS, *seeded_otherwise}
        known_keys = self.keys
        self.keys = {}
        # Those with the same state get the same key: a script may seed two alike, for an image and its mask.
        key_by_state = dict[str, int]()
        for path, generator in reachable(roots):
            if generator not in left_out:
                key = known_keys.get(generator) or _hash_of(path)
                self.keys[generator] = key_by_state.setdefault(state_text(generator), key)
        return bool(self.keys.keys() - known_keys.keys())

    def seed(self, *position: int) -> None:
        for generator, key in self.keys.items():
            rng_resharding.seed(generator, key_of(*position, key))

    @contextmanager
    def seeded(self, *position: int) -> Iterator[None]:
        """Seed the generators by a position within this context, and give them their states back afterwards."""
        with restoring(self.keys):
            self.seed(*position)
            yield


def seeds_in(roots: Mapping[str, Any]) -> list[int]:
    """Return, sorted, a number for each seed that the script has given to a generator that `roots` lead to.

    A generator that the operating system has seeded doesn't count, so that runs stay reproducible. A `random.Random`
    doesn't tell that, and libraries have such ones for their own use: it counts only as a root or a root's attribute.
    """
    attributes = (part for root in roots.values() for part in attributes_of(root).values())
    of_script = {*map(id, roots.values()), *map(id, attributes)}
    seeds = set[int]()
    for _, generator in reachable(roots):
        if generator in GLOBAL_GENERATORS:
            continue
        if isinstance(generator, torch.Generator):
            if generator.initial_seed() < SCRIPT_SEED_LIMIT:
                seeds.add(generator.initial_seed())
        elif id(generator) in of_script if isinstance(generator, random.Random) else _is_seeded(generator):
            seeds.add(_hash_of(state_text(generator)))
    return sorted(seeds)


def _is_seeded(generator: Any) -> bool:
    """Return whether a generator of numpy has a seed of the script; by itself, numpy draws one of 128 bits."""
    bits = generator.bit_generator if isinstance(generator, np.random.Generator) else generator._bit_generator
    entropy = getattr(bits.seed_seq, "entropy", None)
    return not isinstance(entropy, int) or entropy < 1 << 64


def _hash_of(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


# -- finding them ----------------------------------------------------------------------------------------------------


class HeldObject(NamedTuple):
    """An object, with the one that holds it and its name there."""

    thing: Any
    name: str | int
    holder: "HeldObject | None"

    def way_back(self) -> Iterator["HeldObject"]:
        """Yield this object, its holder, that one's holder and so on, up to the root of the search."""
        reached: HeldObject | None = self
        while reached is not None:
            yield reached
            reached = reached.holder


def script_variables() -> dict[str, Any]:
    """Return the variables of the script's running code, from the outermost function inwards."""
    variables = dict[str, Any]()
    for frame in reversed([*frames_above(0)]):
        code = frame.f_code
        if is_user_code(code.co_filename) and not is_of_product(frame.f_globals.get("__name__")):
            frame_variables = dict(_named_by(code, frame.f_globals))
            if code.co_flags & CO_OPTIMIZED:
                frame_variables |= attributes_of(frame)
            variables |= {f"{code.co_qualname}:{name}": value for name, value in frame_variables.items()}
    return variables


def reachable(roots: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield every random generator that can be reached from some objects, with the shortest path to it."""
    queue = deque(HeldObject(thing, name, None) for name, thing in roots.items())
    seen = dict[int, Any]()  # holds the objects, so that no id is used again
    truncated_containers = set[int]()
    while queue and len(seen) < OBJECTS_MAX:
        reached = queue.popleft()
        thing, kind = reached.thing, type(reached.thing)  # `isinstance` would ask proxies for their class
        if id(thing) in seen or issubclass(kind, (*LEAVES, random.SystemRandom)):
            continue
        seen[id(thing)] = thing
        if not issubclass(kind, GENERATOR_TYPES):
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
    if issubclass(kind, dict):
        items = [*islice(dict.items(thing), limit)]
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
        if not issubclass(kind, (dict, list, tuple, deque, set, frozenset)):
            yield from enumerate(gc.get_referents(thing))  # slots, and what methods, partials and iterators hold


def _parts_of_function(function: FunctionType) -> Iterator[tuple[str | int, Any]]:
    """Yield, with names, what may lead from a function to a random generator: its closure, defaults and globals."""
    code = function.__code__
    yield from zip(code.co_freevars, function.__closure__ or (), strict=True)
    yield "defaults", (function.__defaults__, function.__kwdefaults__, vars(function))
    if not is_user_code(code.co_filename) or is_of_product(function.__module__):
        yield from _generators_among(function.__globals__)
    else:
        yield from _named_by(code, function.__globals__)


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


def _named_by(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the global variables that some code names, also in the modules that it names, as in `utils.rng`."""
    names = _names_in(code)
    queue = deque([("", namespace)])
    seen = {id(namespace)}
    while queue:
        prefix, variables = queue.popleft()
        for name in filter(variables.__contains__, names):
            value = variables[name]
            if not issubclass(type(value), ModuleType):
                yield prefix + name, value
            elif id(inner := object.__getattribute__(value, "__dict__")) not in seen:
                seen.add(id(inner))
                queue.append((f"{prefix}{name}.", inner))


def _names_in(code: CodeType) -> list[str]:
    inner = (name for constant in code.co_consts if type(constant) is CodeType for name in _names_in(constant))
    return sorted({*code.co_names, *inner})
