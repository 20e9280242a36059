"""The route of a batch from a prepared loader to the script's loop, and whether a repeated batch leaves a trace on it.

A job can shrink only if its batches reach the loop by a *safe* route, each part of which is one of these. Anything else
may count the batches where they can't be restored.

- At its end, a `for` statement.
- Generators that pass batches on with `yield from`, or with a simple `for`.
- `map` over one source, and `itertools.chain`: they keep nothing of a batch.
- `enumerate`, if its count can be set.

So progress bars such as tqdm and generator expressions are safe. A generator's `for` must neither end early nor carry a
variable between batches. `enumerate` is not safe if a variable holds the iterator within it. `next`, `zip`, `islice`
and `cycle` are not safe.
"""

import ctypes
import dis
import inspect
import itertools
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache, partial
from gc import get_referents
from types import CodeType, FrameType, GeneratorType, MethodWrapperType
from typing import Any

from elaswave.base.grouping import grouped
from elaswave.base.heap import live_instances, with_subclasses
from elaswave.base.user_code import is_of_product
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface.loops.generator_loops import why_it_counts
from elaswave.script.variables.counters import count_of
from elaswave.script.variables.iterators import is_native_iterator_type
from elaswave.script.variables.operands import operation_of
from elaswave.script.variables.stack import SOURCES_MAX, CallSite, objects_around

REPEATS_BATCHES = "but an elastic job repeats some batches, and that would be counted"
REMEDY = (
    "Write `for batch in loader:` within a loop over epochs, count the steps in a variable, and `break` after the last "
    "one"
)
TAKEN_BY_CALL = "takes its batches by a call such as `next()`"
_COLLECTS = ("LIST_APPEND", "SET_ADD", "MAP_ADD")  # the last instruction of a comprehension's body
_HOLDERS = (tuple, partial, MethodWrapperType, itertools._tee_dataobject)  # type: ignore[attr-defined]
"""The types through which an iterator that is implemented in C refers to its sources."""
_HOLDERS_DEPTH = 2
_SOLE_REFERENCES = 3  # the one owner, the list of links, and the argument of `sys.getrefcount`


@dataclass(frozen=True, slots=True)
class ConsumerFrames:
    """The frames that are asking for a batch, the innermost first: generators, and then the function with the loop.

    Only their ids are kept, as a frame would keep its variables alive.
    """

    generator_ids: tuple[int, ...]
    caller_id: int
    place: CallSite  # without the loader's own generator


@dataclass(frozen=True, slots=True, kw_only=True)
class IteratorChain:
    """The iterators between a loader and the script's loop.

    No reference to them is kept, as that would keep `break` from closing the generators.

    Attributes:
        counts: the writable counter of each `enumerate`; valid while the loader's generator runs.
        is_held: whether the script holds one of the iterators, which then outlives a loop.
        why_unshrinkable: why the route is unsafe, so that the loop can't shrink; empty if it is safe.
    """

    ids: frozenset[int]
    kinds: tuple[type, ...]
    counts: list[ctypes.c_ssize_t]
    is_held: bool
    why_unshrinkable: str


def asking_frames(frame: FrameType) -> list[FrameType]:
    """Return the frames from that of the loader's generator up to that of the function with the loop."""
    frames = [frame]
    while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:
        frame = frame.f_back
        frames.append(frame)
    return frames


def askers_of(frames: list[FrameType]) -> ConsumerFrames:
    """Return an identity of the frames that ask for a batch, by which a loop notices when other frames ask."""
    *generators, caller = frames
    place = tuple((frame.f_code, frame.f_lasti) for frame in frames[1:])
    return ConsumerFrames(tuple(map(id, generators)), id(caller), place)


def place_of(frame: FrameType) -> str:
    return f"at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def refusal_at(place: str, reason: str) -> NotElastic:
    """Return the error for a training loop that can't repeat a batch; `place` is its line, and `reason` says why."""
    return NotElastic("the training loop", place, f"{reason}, {REPEATS_BATCHES}", REMEDY)


def refusal_of_frames(frames: list[FrameType]) -> ConfigError | None:
    """Return the error that says why the script's loop would notice a batch that is repeated after a failure, or None.

    `frames` are those of `asking_frames`: the generators that pass the batch on, and then the function with the loop.
    """
    *generators, caller = frames
    if operation_of(caller) != "FOR_ITER":
        return refusal_at(place_of(caller), TAKEN_BY_CALL)
    if _is_comprehension(caller.f_code, caller.f_lasti):
        return refusal_at(place_of(caller), "is a comprehension")
    for frame in generators[1:]:  # the first is the loader's own generator
        operation = operation_of(frame)
        if operation == "SEND" or is_of_product(frame.f_globals.get("__name__")):
            continue
        why = why_it_counts(frame.f_code, frame.f_lineno) if operation == "FOR_ITER" else f"it {TAKEN_BY_CALL}"
        if why:
            return refusal_at(place_of(frame), f"gets its batches through {frame.f_code.co_qualname}(), and {why}")
    return None


@lru_cache(maxsize=256)
def loop_offsets(code: CodeType, offset: int) -> range:
    """Return the bytecode offsets of the loop whose `FOR_ITER` is at this offset.

    The loop's exception handlers lie outside of that range.
    """
    start = offset
    while dis.opname[code.co_code[start - 2]] == "EXTENDED_ARG":  # an instruction has two bytes
        start -= 2
    return range(
        start, next(instruction.argval for instruction in dis.get_instructions(code) if instruction.offset == offset)
    )


@lru_cache(maxsize=256)
def _is_comprehension(code: CodeType, offset: int) -> bool:
    """Return whether the loop whose `FOR_ITER` is at this bytecode offset is a list, set or dict comprehension."""
    offsets = loop_offsets(code, offset)
    names = [instruction.opname for instruction in dis.get_instructions(code) if instruction.offset in offsets]
    *_, last, jump = (name for name in names if name != "EXTENDED_ARG")
    return last in _COLLECTS and jump == "JUMP_BACKWARD"


def youngest_links(askers: ConsumerFrames) -> IteratorChain | None:
    """Find the iterators between the loader and the script's loop among the garbage collector's youngest objects.

    That is faster than `all_links`, and works as a wrapper is mostly younger than its generator. Returns None if the
    collector has run since one of the generators was created.
    """
    candidates = live_instances(*_native_iterator_types(), generation=0)
    is_young = sum(map(partial(_is_asking, askers), candidates)) == len(askers.generator_ids)
    return _wrapping_iterators_among(candidates, askers) if is_young else None


def all_links(askers: ConsumerFrames) -> IteratorChain:
    """Find the iterators between the loader and the script's loop among all objects, in tens of milliseconds."""
    _native_iterator_types.cache_clear()  # an extension may have brought further ones
    is_asking = partial(_is_asking, askers)
    candidates = objects_around(GeneratorType, is_asking, _native_iterator_types(), len(askers.generator_ids))
    return _wrapping_iterators_among(candidates, askers)


@lru_cache(maxsize=1)
def _native_iterator_types() -> frozenset[type]:
    """Return the iterator types implemented in C, except that of tuples, which doesn't advance its items."""
    return frozenset(filter(is_native_iterator_type, with_subclasses([object]))) - {type(iter(()))}


def _is_asking(askers: ConsumerFrames, thing: Any) -> bool:
    """Return whether an object is one of the running generators that are asking for the batch."""
    return type(thing) is GeneratorType and thing.gi_running and id(thing.gi_frame) in askers.generator_ids


def _wrapping_iterators_among(candidates: list[Any], askers: ConsumerFrames) -> IteratorChain:
    """Pick the iterators that wrap the loader in the script's loop, and check that each can repeat a batch.

    All other objects are removed from `candidates`, as the references to the iterators are counted.
    """
    candidates[:] = _route_among(candidates, askers)
    counts = list[ctypes.c_ssize_t]()
    reasons = list[str]()
    is_held = False
    for index in range(len(candidates)):  # by index, as a loop variable would add a reference
        kind = type(candidates[index])
        if kind is enumerate:
            # It lives as long as the loader's generator does, unless something else holds a link between them.
            if not is_held and (count := count_of(candidates[index])) is not None:
                counts.append(count)
            else:
                reasons.append("has `enumerate` around an iterator that is held elsewhere, too")
        elif not _keeps_nothing(candidates[index]):
            reasons.append(f"gets its batches through `{kind.__name__}`")
        is_held |= sys.getrefcount(candidates[index]) != _SOLE_REFERENCES
    return IteratorChain(
        ids=frozenset(map(id, candidates)),
        kinds=tuple(map(type, candidates)),
        counts=counts,
        is_held=is_held,
        why_unshrinkable=reasons[0] if reasons else "",
    )


def _route_among(candidates: list[Any], askers: ConsumerFrames) -> list[Any]:
    """Return the chain of iterators from the loader to the script's `for`, picked from the objects in `candidates`.

    It contains the generators that are fetching the batch, the innermost first, each followed by the C iterators that
    wrap it, such as `enumerate`.
    """
    generators = {id(iterator.gi_frame): iterator for iterator in candidates if _is_asking(askers, iterator)}
    natives = [iterator for iterator in candidates if type(iterator) is not GeneratorType]
    wrappers = grouped(
        [(source_id, iterator) for iterator in natives for source_id in {*map(id, _sources_of(iterator))}]
    )
    route = list[Any]()
    for frame_id in askers.generator_ids:
        pending = [generators[frame_id]]
        while pending:
            route.append(pending.pop())
            pending += wrappers.pop(id(route[-1]), [])
    return route


def _sources_of(holder: Any, depth: int = _HOLDERS_DEPTH) -> Iterable[Any]:
    """Yield the objects that a C iterator refers to, also through tuples and other `_HOLDERS`."""
    for part in holder[:SOURCES_MAX] if type(holder) is tuple else get_referents(holder):
        yield part
        if depth and type(part) in _HOLDERS:
            yield from _sources_of(part, depth - 1)


def _keeps_nothing(link: Any) -> bool:
    """Return whether an iterator is of a kind that keeps nothing of the batches that pass through it."""
    if type(link) is map:  # its function runs within the script's loop, so what that changes is restored
        return any(type(part) is tuple and len(part) == 1 for part in get_referents(link))
    return type(link) in (GeneratorType, itertools.chain)
