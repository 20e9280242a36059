"""What the script's loop over the steps holds on the interpreter's stack, where no variable leads to it."""

import ctypes
import dis
import gc
import inspect
import itertools
import sys
from collections.abc import Callable, Collection
from types import CodeType, FrameType, GeneratorType
from typing import Any

from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch
from elaswave.script.variables.objects import is_of_product

LOOP_INSPECTION = Patch(
    name="loop-inspection",
    reads=("types:FrameType.f_lasti", "gc:get_objects", "gc:get_referents"),
    reason=(
        "Steps can be skipped only if no iterator has advanced in them. This reads the memory of iterators, finds "
        "those around `job.steps`, and sets the count of an `enumerate` after a skip."
    ),
    tested="python",
    switch="Any `elasticity.script_state` but `share`.",
)

WRAPPERS = frozenset({enumerate, zip, map, filter, *filter(inspect.isclass, vars(itertools).values())})
"""Iterators in C that take their items from other ones."""
DEPTH_MAX = 4  # of wrappers around each other
SOURCES_MAX = 8  # of one wrapper
Place = tuple[tuple[CodeType, int], ...]  # the instructions that are asking for a step, the innermost first


def asking_place() -> Place:
    """Generators such as tqdm's, and then the function with the loop."""
    LOOP_INSPECTION.check()
    place = list[tuple[CodeType, int]]()
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if not is_of_product(module) and module != "contextlib":
            place.append((frame.f_code, instruction_of(frame)))
            if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                break
        frame = frame.f_back
    return tuple(place)


def instruction_of(frame: FrameType) -> int:
    """Once Python 3.12 has specialized a loop over a generator, its frame points into the caches of the instruction."""
    offset = frame.f_lasti
    while dis.opname[frame.f_code.co_code[offset]] == "CACHE":
        offset -= 2
    return offset


def is_plain_for(place: Place) -> bool:
    """`for` and `yield from` hold nothing but their iterator. A `next()` may stand in a loop over anything."""
    return all(dis.opname[code.co_code[offset]] in ("FOR_ITER", "SEND") for code, offset in place)


def running_wrappers(source_kind: type, is_source: Callable[[Any], bool]) -> list[Any]:
    """The `WRAPPERS` that are asking a source or a generator for an item. It takes a pass over all objects."""

    def is_running(thing: Any, depth: int) -> bool:
        if type(thing) is GeneratorType:
            return thing.gi_running
        if depth and (type(thing) in WRAPPERS or type(thing) is tuple):
            return any(is_running(part, depth - 1) for part in gc.get_referents(thing)[:SOURCES_MAX])
        return is_source(thing)

    candidates = objects_around(source_kind, is_source)
    return [thing for thing in candidates if type(thing) in WRAPPERS and is_running(thing, DEPTH_MAX)]


def objects_around(
    source_kind: type, is_source: Callable[[Any], bool], wrappers: Collection[type] = WRAPPERS, num_sources: int = 1
) -> list[Any]:
    """Objects among which are a running iterator and all that wraps it, also if `gc.freeze()` has hidden these."""
    candidates = live_instances(source_kind, *wrappers)
    if gc.get_freeze_count() and sum(map(is_source, candidates)) < num_sources:
        gc.unfreeze()
        candidates = live_instances(source_kind, *wrappers)
        gc.freeze()
    return candidates


def count_of(counter: Any) -> ctypes.c_ssize_t | None:
    """Python has no call that sets the count of an `enumerate`. It is the object's first field; None if it isn't."""
    field = ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)
    return field if field.value == counter.__reduce__()[1][1] else None
