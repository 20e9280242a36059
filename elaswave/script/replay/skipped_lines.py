"""Tells in a replay which lines an error has kept the earlier run from, and which variables hang on their comparisons.

A line is known by a digest of its text, as the script is edited before it resumes.
"""

import dis
import linecache
import re
import traceback
import zlib
from collections.abc import Callable, Collection
from sys import monitoring
from types import CodeType

from elaswave.base.user_code import is_user_code
from elaswave.script.variables.new_code import TOOL_IDS
from elaswave.script.variables.objects import frames_above

COMPARES = re.compile(r"[<>]|\b(min|max)(imum)?\(")


def _text_of(code: CodeType, line: int) -> str:
    return linecache.getline(code.co_filename, line).strip()


def _digest_of(code: CodeType, line: int) -> int:
    return zlib.crc32(f"{code.co_name} {_text_of(code, line)}".encode(errors="replace"))


def lines_after(error: BaseException) -> list[int]:
    """Return the digests of the script's line that has raised an error, and of those that follow it and its callers."""
    places = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__) if line]
    places = [place for place in places if is_user_code(place[0].co_filename)]
    rest = set[int]()
    for depth, (code, failed) in enumerate(reversed(places)):
        first = failed + (depth > 0 and not COMPARES.search(_text_of(code, failed)))  # as `if evaluate() < best:`
        lines = {line for *_, line in code.co_lines() if line}
        earlier = {_digest_of(code, line) for line in lines if line < first}
        rest |= {_digest_of(code, line) for line in lines} - earlier
    return sorted(rest)


class SkippedLines:
    """Follows the script's lines until `close`; `on_first` is called before the first of the `lines_after` an error."""

    def __init__(self, rest: Collection[int], on_first: Callable[[], None]) -> None:
        self._rest = {*rest}
        self._on_first = on_first
        self._has_guessed = False
        self._guessed = set[tuple[CodeType, int]]()  # the skipped lines that have run since `note_guess`
        self._tool = next((tool for tool in TOOL_IDS if monitoring.get_tool(tool) is None), None)
        if self._tool is not None:
            monitoring.use_tool_id(self._tool, "elaswave")
            monitoring.register_callback(self._tool, monitoring.events.LINE, self._on_line)
            monitoring.set_events(self._tool, monitoring.events.LINE)

    def _on_line(self, code: CodeType, line: int) -> object:
        if not is_user_code(code.co_filename):
            return monitoring.DISABLE
        if self._rest and _digest_of(code, line) in self._rest:
            self._rest.clear()
            self._on_first()
        if self._has_guessed and not self._rest:
            self._guessed.add((code, line))
        return None

    def note_guess(self) -> None:
        """Note that the script gets a result of the replay's untrained model."""
        self._has_guessed = True
        if not self._rest:
            self._guessed.update((frame.f_code, frame.f_lineno or 0) for frame in frames_above(0))

    def compared_names(self) -> set[str]:
        """Return what lines have compared since a guess, and their functions may set: `name`, `.name` or `[key`."""
        names = set[str]()
        for code, line in self._guessed:
            if is_user_code(code.co_filename) and COMPARES.search(text := _text_of(code, line)):
                words = re.findall(r"\w+", text)
                names.update(name for name in _stored_by(code) if name.lstrip(".[") in words)
        return names

    def close(self) -> None:
        if self._tool is not None:
            monitoring.free_tool_id(self._tool)
            self._tool = None


def _stored_by(code: CodeType) -> set[str]:
    """Return the variables, attributes and constant keys that some code sets."""
    names = set[str]()
    key = None
    for instruction in dis.get_instructions(code):
        name = instruction.argval
        if instruction.opname in ("STORE_SUBSCR", "STORE_ATTR"):
            names.add(f".{name}" if instruction.opname == "STORE_ATTR" else f"[{key}")
        elif instruction.opname.startswith("STORE"):  # one instruction may set a variable, and set or read another
            names.update(map(str, name[: instruction.opname.count("STORE")] if type(name) is tuple else [name]))
        key = name
    return names
