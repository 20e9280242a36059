"""A script's `for` loop over a prepared loader, which runs more often than the script expects.

A worker that has the batches of a lost one must run the loop's body for each of them. What the body changes in these
additional runs is restored, but two things lie in the interpreter, and not in variables: the count of an `enumerate`
around the loader, and a `break` or `return` that has ended the loop. `batch_route` decides whether a loop holds
anything else there.

The body also runs again where a sharded model repeats a step. `is_main_process` is false in additional runs. A `break`
or `return` takes effect when the step is complete.

A loop whose iterator can't be set back needs all its ranks; with a sharded model, all workers restart after a failure.
With a larger `ELASWAVE_WORKERS` it is refused in the first step. A run that resumes a checkpoint of ElasWave gets a
warning instead. So does a body that first advances another iterator after step 2.
"""

import dis
import sys
import warnings
from collections.abc import Collection
from functools import cache
from types import CodeType, FrameType
from typing import Any, ClassVar

from elaswave.base.patches import Patch
from elaswave.core.ending import is_left_by_choice
from elaswave.errors import ConfigError
from elaswave.integrations.interface.loops import batch_route
from elaswave.integrations.interface.loops.batch_route import IteratorChain
from elaswave.script.variables.objects import frames_above
from elaswave.script.variables.operands import operation_of
from elaswave.script.variables.stack import CallSite

SCRIPT_LOOP = Patch(
    name="script-loop",
    reads=("sys:settrace", "types:FrameType.f_lineno", "gc:get_objects", "gc:get_referents"),
    reason=(
        "With Accelerate and Fabric, the script's loop runs again for the batches of a failed worker. This finds "
        "the iterators around the loader, sets the count of an `enumerate`, and takes back a `break` by tracing."
    ),
    tested="python",
    switch="`elasticity.script_state=explicit`: such a script is refused, or keeps its processes if it is unedited.",
)

NAME_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")
LOOP_ENDS = ("FOR_ITER", "END_FOR")


class ScriptLoop:
    """The script's `for` loop that takes batches from a loader's generator.

    Args:
        frame: the frame of that generator, while it runs.
        left_loop: the same loop, if the script has left it within a step, and is entering it again.
    """

    # By loop, the types of the iterators that a search of all objects has found.
    _kinds_by_place: ClassVar[dict[CallSite, tuple[type, ...]]] = {}

    def __init__(self, frame: FrameType, left_loop: ScriptLoop | None = None) -> None:
        """Inspect the call stack above the loader's generator to find the script's `for` loop."""
        SCRIPT_LOOP.check()
        self._next_number = 0
        self._last_counts = list[int]()  # the index that each `enumerate` has given to the present batch
        self._left_loop = left_loop
        self._tracers: tuple[Any, Any] | None = None  # of the thread and of the frame, while the exit is trapped
        self._must_reenter = False
        self._refusal: ConfigError | None = None
        self._follow(batch_route.asking_frames(frame))

    def _follow(self, frames: list[FrameType]) -> None:
        """Find the script's loop and the iterators between it and the loader, and note if they can't repeat a batch.

        `frames` are those that ask for a batch. This is called for the first batch, and whenever other frames ask.
        """
        self._askers = batch_route.askers_of(frames)
        self._frame = frames[-1]
        self._line = self._frame.f_lineno
        self.place = batch_route.place_of(self._frame)
        self._offsets = range(0)  # of the loop's instructions, if it is safe
        self._links: IteratorChain | None = None
        self._refusal = self._refusal or batch_route.refusal_of_frames(frames)
        if self._refusal is not None:
            return
        self._offsets = batch_route.loop_offsets(*self._askers.place[-1])
        known_kinds = self._kinds_by_place.get(self._askers.place)
        if known_kinds is None:
            self._inspect()
        elif (links := batch_route.youngest_links(self._askers)) is None:
            pass  # `begin_batch` looks for them when a batch is repeated
        elif links.kinds == known_kinds:
            self._adopt(links)
        else:
            self._inspect()

    def _inspect(self) -> None:
        """Search all objects for the iterators between loader and loop, and remember their types for later loops."""
        links = batch_route.all_links(self._askers)
        self._kinds_by_place[self._askers.place] = links.kinds
        self._adopt(links)

    def _adopt(self, links: IteratorChain) -> None:
        self._links = links
        if links.why_unshrinkable:
            self._refusal = batch_route.refusal_at(self.place, links.why_unshrinkable)

    def begin_batch(self, frame: FrameType, number: int) -> None:
        """Make each `enumerate` around the loader give `number`, plus its `start`, to the next batch.

        A failed worker's batches then don't advance the script's count. `frame` is that of the loader's generator.
        """
        frames = batch_route.asking_frames(frame)
        if batch_route.askers_of(frames) != self._askers:
            self._follow(frames)
        is_in_order = number == self._next_number and self._left_loop is None
        if not is_in_order and self._links is None and self._refusal is None:
            self._inspect()
        counts = [] if self._links is None else self._links.counts
        if self._left_loop is not None and len(self._left_loop._last_counts) == len(counts):
            self._next_number = self._left_loop._next_number
            for count, last in zip(counts, self._left_loop._last_counts, strict=True):
                count.value = last + 1
        for count in counts:
            count.value += number - self._next_number
        self._last_counts = [count.value for count in counts]
        self._left_loop = None
        self._next_number = number + 1

    def refusal(self) -> ConfigError | None:
        """Return the error that says why the loop can't repeat a batch without a trace; None if it can.

        Call this when the script has computed a batch.
        """
        if self._refusal is None and self._links is not None and self._links.is_held:
            is_running = any(frame is self._frame for frame in frames_above(0))
            if not is_running or self._frame.f_lasti not in self._offsets:
                return batch_route.refusal_at(self.place, "computes its batch outside of the `for` that has taken it")
        return self._refusal

    @property
    def feeding_ids(self) -> Collection[int]:
        """The ids of the iterators through which the batches reach the loop."""
        return () if self._links is None else self._links.ids

    def trap_exit(self, refusal: Exception) -> None:
        """Send a script that leaves the loop back to its `for`, as a debugger's `jump` does, until `release_trap`.

        This is for a worker that has a further batch in a step which the script counts as done. `refusal` is raised in
        the script where the jump is impossible: if its function returns in the very line that decides to.
        """
        frame = self._frame
        if not self._offsets:
            return
        self.release_trap()
        # A `break` doesn't close an iterator that the script holds. Then only the offset tells, but not in a handler.
        watches_offset = (self._links is None or self._links.is_held) and frame.f_lasti in self._offsets

        def trace(_frame: FrameType, event: str, _argument: object) -> None:
            """Jump back to the `for` line if the script's frame has left the loop, or is about to return."""
            nonlocal watches_offset
            watches_offset &= event != "exception"
            has_left = event == "line" and watches_offset and frame.f_lasti not in self._offsets
            is_about_to_return = event == "line" and frame.f_lasti in _offsets_that_return(frame.f_code)
            if self._must_reenter or has_left or is_about_to_return:
                self._must_reenter = True
                try:
                    # Python sets the variables that have no value yet to None, and warns of that.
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
        sys.settrace(lambda *_: None)  # Python calls a frame's `f_trace` only while a global trace function is set

    def release_trap(self) -> None:
        """Restore the trace functions that `trap_exit` has replaced, such as a debugger's or that of coverage."""
        if self._tracers is not None:
            tracer, self._frame.f_trace = self._tracers
            self._tracers = None
            self._must_reenter = False
            sys.settrace(tracer)

    @property
    def is_breaking(self) -> bool:
        """Whether the script is leaving the loop by `break` or `return`, and not because a `zip` or the like ended.

        Ask while the generator is being closed.
        """
        return (
            is_left_by_choice(self._frame)
            and dis.opname[self._frame.f_code.co_code[self._frame.f_lasti - 2]] != "END_FOR"
        )

    @property
    def is_over(self) -> bool:
        """Whether the loop is ending without an error. Ask while the generator is being closed.

        Either the script leaves it, or something like a `zip` around the generator has come to its end.
        """
        frame = self._frame
        is_running = any(other is frame for other in frames_above(0))
        return is_running and (is_left_by_choice(frame) or operation_of(frame) in LOOP_ENDS)

    def on_generator_close(self) -> bool:
        """Note that the generator is being closed, and return whether the script will enter the loop again."""
        self._must_reenter = self._tracers is not None and (self._must_reenter or self.is_breaking)
        if not self._must_reenter:
            self.release_trap()
        return self._must_reenter


@cache
def formats_result(code: CodeType, offset: int) -> bool:
    """Return whether the result of the call at this offset goes straight into an f-string."""
    later = (instruction.opname for instruction in dis.get_instructions(code) if instruction.offset > offset)
    return next(later).startswith("FORMAT_")


def takes_one_batch(frame: FrameType) -> bool:
    """Return whether the script is at `next(iter(...))`, which drops the iterator after one batch.

    `frame` is that of a loader's generator.
    """
    asker = batch_route.asking_frames(frame)[-1]
    are_builtins = all(asker.f_globals.get(function.__name__, function) is function for function in (next, iter))
    return are_builtins and _is_next_of_iter(asker.f_code, asker.f_lasti)


@cache
def _is_next_of_iter(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at this offset is the outer call of `next(iter(...))`.

    This goes by positions in the source.
    """
    earlier = (instruction for instruction in dis.get_instructions(code) if instruction.offset <= offset)
    spans = [(instruction, span) for instruction in earlier if (span := _span_of(instruction))]
    if not spans or "CALL" not in spans[-1][0].opname:
        return False
    call = spans[-1][1]
    within = [(instruction, span) for instruction, span in spans if span != call and call[0] <= span[0] < call[1]]
    loads = [(instruction, span) for instruction, span in within if instruction.opname != "PUSH_NULL"][:2]
    if [instruction.argval for instruction, _ in loads if instruction.opname in NAME_LOADS] != ["next", "iter"]:
        return False
    argument, span = within[-1]
    # The argument is a call that starts at the name `iter`.
    return "CALL" in argument.opname and span[0] == loads[1][1][0]


def _span_of(instruction: dis.Instruction) -> tuple[tuple[Any, Any], tuple[Any, Any]] | None:
    """Return the line and column at which an instruction's source begins, and those at which it ends, or None."""
    if instruction.positions is None or None in instruction.positions:
        return None
    line, end_line, column, end_column = instruction.positions
    return (line, column), (end_line, end_column)


@cache
def _offsets_that_return(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions from which a function certainly returns within the same line."""
    offsets = set[int]()
    returning_line = None
    for instruction in reversed(list(dis.get_instructions(code))):
        line = instruction.positions and instruction.positions.lineno
        if instruction.opname == "RETURN_VALUE":
            returning_line = line
        elif line != returning_line or instruction.opcode in dis.hasjump:
            returning_line = None
        if returning_line is not None:
            offsets.add(instruction.offset)
    return frozenset(offsets)
