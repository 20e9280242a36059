"""A script's `for` loop over a prepared loader, which runs more often than the script expects.

A worker that has the batches of a lost one must run the loop's body for each of them. What the body changes in these
additional runs is put back, but two things lie in the interpreter, and not in variables: the count of an `enumerate`
around the loader, and a `break` or `return` that has ended the loop.
"""

import ctypes
import dis
import inspect
import sys
import warnings
from collections.abc import Container
from functools import cache
from itertools import islice
from types import CodeType, FrameType, GeneratorType
from typing import Any

from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch
from elaswave.core.ending import is_left_by_choice
from elaswave.script.variables.stack import count_of, objects_around

SCRIPT_LOOP = Patch(
    name="script-loop",
    reads=("sys:settrace", "types:FrameType.f_lineno", "gc:get_objects"),
    reason=(
        "With Accelerate and Fabric, the script's loop runs again for the batches of a failed worker. This sets the "
        "count of its `enumerate`, and takes back a `break` by tracing."
    ),
    tested="python",
    switch="`elasticity.script_state=explicit`: such a script is refused, or keeps its processes if it is unedited.",
)


class ScriptLoop:
    """The loop that takes batches from a generator; `frame` is that of the generator, while it runs."""

    def __init__(self, frame: FrameType | None) -> None:
        SCRIPT_LOOP.check()
        self._generator_frame_ids: set[int] = set()  # ids of the frames between the loop and the loader, such as tqdm's
        while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
            self._generator_frame_ids.add(id(frame))
            frame = frame.f_back
        is_for = frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] == "FOR_ITER"
        self._frame = frame if is_for else None
        self._line = frame.f_lineno if frame is not None else 0
        self._next_count = 0
        self._tracers: tuple[Any, Any] | None = None  # of the thread and of the frame, while the exit is trapped
        self._must_reenter = False
        self._counts = self._counts_among_youngest()

    def _counts_among_youngest(self) -> list[ctypes.c_ssize_t] | None:
        """An `enumerate` is younger than its generator; None if the garbage collector has run since that was made."""
        candidates = live_instances(GeneratorType, enumerate, generation=0)
        is_young = sum(map(self._is_own_generator, candidates)) == len(self._generator_frame_ids)
        return self._counts_among(candidates) if is_young else None

    def _counts_among(self, candidates: list[Any]) -> list[ctypes.c_ssize_t]:
        """The count of each `enumerate` around the loader. Only these stay in the list, as references are counted."""
        candidates[:] = [candidate for candidate in candidates if type(candidate) is enumerate]
        counts = [count_of(counter) for counter in candidates if _is_sole_owner(counter, self._generator_frame_ids)]
        return [count for count in counts if count is not None]

    def _is_own_generator(self, thing: Any) -> bool:
        return type(thing) is GeneratorType and thing.gi_running and id(thing.gi_frame) in self._generator_frame_ids

    def set_count(self, number: int) -> None:
        """The generator is about to yield a batch: let `enumerate` give it this number, plus its `start`."""
        if number != self._next_count:
            if self._counts is None:  # a pass over all objects takes tens of milliseconds
                self._counts = self._counts_among(objects_around(GeneratorType, self._is_own_generator))
            for count in self._counts:
                count.value += number - self._next_count
        self._next_count = number + 1

    def trap_exit(self, refusal: Exception) -> None:
        """Until `release_trap`, a script that leaves the loop goes on at its `for`, as after a debugger's `jump`.

        `refusal` is raised in the script where that can't be: if its function returns in the very line that decides to.
        """
        frame = self._frame
        if frame is None:
            return

        def trace(_frame: FrameType, event: str, _argument: object) -> None:
            is_about_to_return = event == "line" and frame.f_lasti in _offsets_that_return(frame.f_code)
            if self._must_reenter or is_about_to_return:
                self._must_reenter = True
                try:
                    # From 3.12 on, Python sets the variables that have no value yet to None, and warns of that.
                    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
                        frame.f_lineno = self._line  # type: ignore[misc]
                except ValueError:
                    raise refusal from None
                finally:
                    self.release_trap()
            elif event == "return":
                self.release_trap()

        self._tracers = sys.gettrace(), frame.f_trace
        frame.f_trace = trace
        sys.settrace(lambda *_: None)

    def release_trap(self) -> None:
        """Put back the trace functions that `trap_exit` has replaced, such as a debugger's or that of coverage."""
        if self._frame is not None and self._tracers is not None:
            tracer, self._frame.f_trace = self._tracers
            self._tracers = None
            self._must_reenter = False
            sys.settrace(tracer)

    def on_generator_close(self) -> bool:
        """The generator is being closed; returns whether the script will enter the loop again."""
        self._must_reenter = self._tracers is not None and (self._must_reenter or _is_breaking(self._frame))
        if not self._must_reenter:
            self.release_trap()
        return self._must_reenter


@cache
def formats_result(code: CodeType, offset: int) -> bool:
    """Whether the result of the call at this offset goes straight into an f-string."""
    later = (instruction.opname for instruction in dis.get_instructions(code) if instruction.offset >= offset)
    call, *following = islice(later, 3)
    return following[call == "PRECALL"].startswith("FORMAT_")  # Python 3.11 may call in either of two instructions


def _is_breaking(frame: FrameType | None) -> bool:
    """Whether a loop is being left by the script, and has not come to the end of something like a `zip`."""
    return (
        frame is not None
        and is_left_by_choice(frame)
        and dis.opname[frame.f_code.co_code[frame.f_lasti - 2]] != "END_FOR"
    )


@cache
def _offsets_that_return(code: CodeType) -> frozenset[int]:
    """Offsets of the instructions from which a function returns within the same line, whatever happens."""
    offsets = set[int]()
    returning_line = None
    for instruction in reversed(list(dis.get_instructions(code))):
        line = instruction.positions and instruction.positions.lineno
        if instruction.opname in ("RETURN_VALUE", "RETURN_CONST"):
            returning_line = line
        elif line != returning_line or instruction.opcode in dis.hasjrel:
            returning_line = None
        if returning_line is not None:
            offsets.add(instruction.offset)
    return frozenset(offsets)


def _is_sole_owner(counter: Any, frames: Container[int]) -> bool:
    """Whether an `enumerate` alone refers to the generator of one of these frames: then it lives while that runs.

    A reference to it would make sure of that, too, but would keep `break` from closing the generators.
    """
    iterator, references = _source_of(counter)
    is_on_the_way = isinstance(iterator, GeneratorType) and id(iterator.gi_frame) in frames
    return is_on_the_way and references == _source_of(enumerate(item for item in ()))[1]


def _source_of(counter: Any) -> tuple[object, int]:
    """What an `enumerate` takes its items from, and the reference count of that."""
    iterator = counter.__reduce__()[1][0]
    return iterator, sys.getrefcount(iterator)
