"""Finds where a script trains, and which of its lines follow, for a trial of `elaswave doctor SCRIPT`."""

import ast
import linecache
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from types import CodeType, FrameType

from elaswave.base.patches import Patch
from elaswave.base.user_code import is_user_code, stack_from
from elaswave.integrations import catalogue
from elaswave.launch.worker.successor import package_of

TRIAL_PLACE = Patch(
    name="trial-place",
    reads=("sys:_getframe",),
    reason=(
        "In a trial of a script, the call stack of an update shows the training loop and the lines after it. The "
        "frames of the first update get a trace function that does nothing, by which they are recognized later."
    ),
    tested="python",
    switch="Only with `elaswave doctor SCRIPT`.",
)

LIBRARIES = frozenset({*catalogue.PACKAGES, "torch", "deepspeed", *sys.stdlib_module_names})
SCOPES = (ast.Module, ast.FunctionDef, ast.AsyncFunctionDef)


@dataclass(frozen=True, slots=True)
class Loop:
    code: CodeType
    lines: range

    def is_running(self) -> bool:
        """Tell whether the calling thread is within this loop."""
        frames = (frame for frame in _stack() if frame.f_code is self.code)
        return any(frame.f_lineno is None or frame.f_lineno in self.lines for frame in frames)


def mark_calls() -> None:
    """Mark the calls that are running, so that `lines_ahead` recognizes them later.

    The mark is a trace function that does nothing, as references to the frames would keep a step's tensors alive.
    """
    TRIAL_PLACE.check()
    for frame in _stack():
        frame.f_trace = _mark


def outermost_loop() -> Loop | None:
    """Return the outermost `for` or `while` that the call stack is in, taken for the training loop; else None."""
    for frame in _stack():
        if lines := loop_around(_tree_of(frame.f_code.co_filename), frame.f_lineno):
            return Loop(frame.f_code, lines)
    return None


def lines_ahead() -> list[str]:
    """List the script's lines that follow its training, which a trial doesn't reach, as `file:first-last`.

    They are those of the calls that `mark_calls` has marked, innermost first.

    An installed package counts as the script if it is the last one in the stack that is no framework.
    """
    running = [*takewhile(lambda frame: frame.f_trace is _mark, _stack())]
    script_frames = [frame for frame in running if package_of(frame) not in LIBRARIES]
    line_ranges = []
    for frame in reversed(script_frames):
        file = frame.f_code.co_filename
        if package_of(frame) in ("__main__", package_of(script_frames[-1])) or is_user_code(file):
            lines = lines_after(_tree_of(file), frame.f_lineno, has_looped=frame is running[-1])
            if lines:
                line_ranges.append(f"{file}:{lines[0]}" + (f"-{lines[-1]}" if len(lines) > 1 else ""))
    return line_ranges


def loop_around(tree: ast.Module, line: int) -> range:
    """Return the lines of the outermost loop around a line, within its function; none if there is no such loop."""
    loops = (node for node, _ in _statements_around(tree, line) if isinstance(node, ast.For | ast.While))
    return next((_lines_of([loop, *loop.body]) for loop in loops), range(0))


def lines_after(tree: ast.Module, line: int, *, has_looped: bool) -> range:
    """Return the lines that follow a line in its function. `has_looped`: the loops around it have run their bodies."""
    ahead: list[ast.stmt] = []
    for node, following in _statements_around(tree, line):
        ahead = [*following, *ahead]
        if has_looped and isinstance(node, ast.For | ast.While):
            ahead = [*node.orelse, *ahead]
            break
    return _lines_of(ahead)


def _statements_around(tree: ast.Module, line: int) -> list[tuple[ast.stmt, Sequence[ast.stmt]]]:
    """List the statements of a function that contain a line, outermost first, each with those that run after it."""
    enclosing: list[tuple[ast.stmt, Sequence[ast.stmt]]] = []
    for parent in ast.walk(tree):
        for block, then in _blocks_of(parent):
            for index, node in enumerate(block):
                if line in _lines_of([node]):
                    enclosing = [
                        *([] if isinstance(parent, SCOPES) else enclosing),
                        (node, [*block[index + 1 :], *then]),
                    ]
    return enclosing


def _blocks_of(node: ast.AST) -> Iterator[tuple[list[ast.stmt], list[ast.stmt]]]:
    """Yield each block of statements of a node, with those that follow it there: a `try`'s `else` and `finally`."""
    for name in ("body", "orelse", "finalbody"):
        if isinstance(block := getattr(node, name, None), list):
            yield block, [*node.orelse, *node.finalbody] if isinstance(node, ast.Try) and name == "body" else []


def _lines_of(nodes: Sequence[ast.stmt]) -> range:
    return range(nodes[0].lineno, (nodes[-1].end_lineno or 0) + 1) if nodes else range(0)


@cache
def _tree_of(file: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError, RecursionError:
        return ast.parse("")


def _stack() -> list[FrameType]:
    """List the frames from the script's first one inwards. A forked worker has its agent's frames above that."""
    frames = []
    for frame in stack_from(sys._getframe(2)):  # skips this function and its caller
        frames.append(frame)
        if frame.f_code.co_name == "<module>" and package_of(frame) == "__main__":
            break
    return frames[::-1]


def _mark(*_: object) -> None:
    """Do nothing: as a frame's `f_trace`, this function only tags the frame. Python calls it only under a debugger."""
