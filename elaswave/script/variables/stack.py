"""What the script's loop over the steps holds on the interpreter's stack, where no variable leads to it.

A script may count its steps itself, as in `for step in range(steps): batch = next(batches)`. An inspection then reads
the iterators of all running `for` statements, and a skip sets them. So a replay skips steps within `while`, and within
`for` over `range` or `itertools.count()`, also nested, in `enumerate` or `zip`, or with a progress bar. It runs all
steps:

- within `for` over anything else that advances, such as a list, or over a range that differs between the ranks;
- within a call that loops in C, such as `sum(map(...))`;
- with a changing number in the same expression, as in `total += train(next(batches))`;
- on builds of Python without the GIL.
"""

import dis
import gc
import inspect
import itertools
import sys
from collections.abc import Callable, Collection
from types import CodeType, FrameType, GeneratorType
from typing import Any, NamedTuple

from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch
from elaswave.base.user_code import is_of_product, stack_from
from elaswave.script.variables.counters import is_counter, rest_of
from elaswave.script.variables.iterators import is_iterator_type
from elaswave.script.variables.operands import operands_of

LOOP_INSPECTION = Patch(
    name="loop-inspection",
    reads=("sys:_getframe", "types:FrameType.f_lasti", "gc:get_objects", "gc:get_referents"),
    reason=(
        "Steps can be skipped only if no iterator has advanced in them. This reads the memory of iterators, finds "
        "those around `job.steps`, and sets the count of an `enumerate` after a skip. If the script calls `next`, it "
        "reads the stacks of the running functions, and also sets the iterators of `range` and `itertools.count` there."
    ),
    tested="python",
    switch="Any `elasticity.script_state` but `share`.",
)

WRAPPERS = frozenset({enumerate, zip, map, filter, *filter(inspect.isclass, vars(itertools).values())})
"""Iterators in C that take their items from other ones."""
DEPTH_MAX = 4  # of wrappers around each other
SOURCES_MAX = 8  # of one wrapper
PROGRESS_BARS = ("tqdm.", "rich.")  # their generators pass items on, and only show what they count
CallSite = tuple[tuple[CodeType, int], ...]  # the instructions that ask for a step, the innermost first


def asking_place() -> CallSite:
    """Return the code and offset of the instructions outside of elaswave that are asking for the next step.

    Those in generators such as tqdm's come first, then that in the loop's function. They tell whether the loop is a
    plain `for`.
    """
    LOOP_INSPECTION.check()
    call_site = list[tuple[CodeType, int]]()
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if not is_of_product(module) and module != "contextlib":
            call_site.append((frame.f_code, frame.f_lasti))
            if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                break
        frame = frame.f_back
    return tuple(call_site)


def is_plain_for(place: CallSite) -> bool:
    """Return whether all instructions of a place are `for` or `yield from`, which hold nothing but their iterator.

    A `next()`, in contrast, may stand in a loop over anything.
    """
    return all(dis.opname[code.co_code[offset]] in ("FOR_ITER", "SEND") for code, offset in place)


class Stacks(NamedTuple):
    """What all running functions of the script and its libraries hold beside their variables, the outermost last.

    Attributes:
        layout: the functions' present instructions, and all about their counters but the positions.
        others: the values that are not counters.
    """

    layout: list[Any]
    counters: list[Any]
    others: list[Any]


def read_stacks() -> Stacks | None:
    """Return what the running functions hold on the interpreter's stack, such as the iterators of their loops.

    A replay needs these to skip steps that the script takes with `next`. Return None if one of the stacks can't be
    read.
    """
    LOOP_INSPECTION.check()
    stacks = Stacks([], [], [])
    main = vars(sys.modules["__main__"])
    for callee, frame in itertools.pairwise(stack_from(sys._getframe())):
        if not is_of_product(frame.f_globals.get("__name__")):
            if (operands := operands_of(frame, callee)) is None:
                return None
            stacks.layout.append((frame.f_code, operands.offset))
            for value in operands.values:
                _add_operand(value, stacks, DEPTH_MAX)
        if frame.f_globals is main and not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            break  # what lies above has started the script
    return stacks


def _add_operand(value: Any, stacks: Stacks, depth: int) -> None:
    """Sort one value of the interpreter's stack into `stacks`, so that a replay can fast-forward loop counters.

    A counting iterator, such as that of a `range`, goes to `counters`. The iterators within a wrapper such as `zip` are
    added in turn, up to `depth` levels. All other values go to `others`.
    """
    sources = _sources_of(value) if depth else None
    if sources is None:
        stacks.others.append(value)
        return
    stacks.layout.append(type(value))
    if is_counter(value) and not any(value is counter for counter in stacks.counters):
        stacks.counters.append(value)
        if (rest := rest_of(value)) is not None:
            stacks.layout.append((rest.step, rest.start + len(rest) * rest.step))  # the range's step and end
    for source in sources:
        _add_operand(source, stacks, depth - 1)


def _sources_of(value: Any) -> list[Any] | None:
    """Return the iterators that a counter, a `zip` or a progress bar takes items from; None for other values.

    Such an iterator keeps nothing but its sources and a count.
    """
    kind = type(value)
    if is_counter(value):
        return [value.__reduce__()[1][0]] if kind is enumerate else []  # its constructor's first argument
    if kind is zip:
        return [*value.__reduce__()[1]]
    if kind is GeneratorType and value.gi_suspended:
        is_progress_bar = str(value.gi_frame.f_globals.get("__name__")).startswith(PROGRESS_BARS)
        return [part for part in gc.get_referents(value) if is_iterator_type(type(part))] if is_progress_bar else None
    return None


def running_wrappers(source_kind: type, is_source: Callable[[Any], bool]) -> list[Any]:
    """Return the iterators, such as `enumerate` or `zip`, that are asking a source or a generator for an item.

    A source is an object of `source_kind` for which `is_source` holds. This takes a pass over all objects.
    """

    def is_running(thing: Any, depth: int) -> bool:
        """Return whether an object is a source or a running generator, or wraps one within `depth` levels."""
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
    """Return all live objects of `source_kind` and `wrappers`, as candidates for a running iterator and its wrappers.

    If `is_source` holds for fewer than `num_sources` of them, those that `gc.freeze()` has hidden are searched, too.
    """
    candidates = live_instances(source_kind, *wrappers)
    if sum(map(is_source, candidates)) < num_sources and gc.get_freeze_count():  # which walks all frozen objects
        gc.unfreeze()
        candidates = live_instances(source_kind, *wrappers)
        gc.freeze()
    return candidates
