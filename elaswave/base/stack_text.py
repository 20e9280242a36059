"""Turns the dumps of `stacks` into the line at which a process is, and into text for the run folder (pure)."""

import os
import re
from pathlib import Path

from elaswave.base.user_code import is_user_code

FOLDER = "stacks"  # in the run folder
_WRITER = str(Path(__file__).with_name("stacks.py"))
_FRAME = re.compile(r'^  File "(?P<path>.*)", line (?P<line>\d+) in (?P<function>.*)$', re.MULTILINE)


def of_main_thread(stacks: str) -> str:
    """Return the main thread's stack, which is the last one in a dump."""
    return stacks.rstrip().rpartition("\n\n")[2]


def line_of(stacks: str) -> str:
    """Return the line at which the main thread is, such as `train.py:41 in evaluate`.

    It is a line of the user's own code, if that is on the stack.
    """
    frames = list(_FRAME.finditer(of_main_thread(stacks)))
    if not frames:
        return ""
    frame = next((frame for frame in frames if not _is_library(frame["path"])), frames[0])
    return f"{os.path.basename(frame['path'])}:{frame['line']} in {frame['function']}"


def _is_library(path: str) -> bool:
    return path.startswith("<") or not is_user_code(path)  # generated code has no line that one could look up


def section(title: str, stacks: str) -> str:
    """Format the stacks of one process as a section of a file in the run folder.

    The main thread comes first, and the thread that has written the stacks is left out.
    """
    *others, main = stacks.rstrip().split("\n\n")
    threads = [_from_script_on(main), *(thread for thread in others if _WRITER not in thread)]
    return f"== {title}\n" + "".join(f"{thread}\n\n" for thread in threads)


def _from_script_on(main: str) -> str:
    """Format `main`, the dump of the main thread's stack, without the launcher's calls that have led to the script."""
    frames = [frame for frame in _FRAME.finditer(main) if frame["path"] != _WRITER]
    if not frames:
        return "Its stacks could not be read."
    outermost = max(
        (index for index, frame in enumerate(frames) if not _is_library(frame["path"])), default=len(frames)
    )
    return "\n".join(["Main thread (most recent call first):", *(frame[0] for frame in frames[: outermost + 1])])
