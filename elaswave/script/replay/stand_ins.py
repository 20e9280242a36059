"""Whether a replay must run the script's loop over batches in a step; that takes most of its time.

It need not if the loop only replaces tensors and floats by others: their values would be worthless anyway. It must if
the loop counts, fills a list, or sets a variable that was None, as the code after it may rely on that.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from types import CodeType, FrameType
from typing import Any

from elaswave.script.variables.objects import CONTAINERS, Reached, attributes_of

COUNTED = frozenset({int, bool, str})
PARTS_MAX = 1_000  # of one object


def form_of(value: Any) -> Any:
    """Return a summary of a value that changes if a loop counts or collects in it, but not if it only recomputes it.

    That is the value of an int, bool or str; else the type, and a container's length.
    """
    kind = type(value)
    return value if kind in COUNTED else (kind, len(value)) if kind in CONTAINERS else kind


def forms_in(frame: FrameType | None) -> list[Any]:
    """Return the `form_of` each of a frame's own variables.

    It is quick, so that workers can compare the forms around every loop over batches.
    """
    return [] if frame is None else [*map(form_of, attributes_of(frame).values())]


class CountingProbe:
    """Finds out whether a loop counts in any object that the script fills; that takes too long for every step.

    Args:
        script_objects: yields the objects that the script fills.
    """

    def __init__(self, script_objects: Callable[[], Iterator[Reached]]) -> None:
        self._script_objects = script_objects
        self._is_counting: dict[tuple[int, int], bool | None] = {}  # by loop; None after its first run
        self._codes: dict[int, CodeType] = {}  # by id, as the hash of a code object takes longer the larger it is

    def may_count(self, loop: FrameType) -> bool:
        """Return whether the loop that a frame is running may count; true until the probe has shown otherwise."""
        return self._is_counting.get((id(loop.f_code), loop.f_lasti)) is not False

    def hand_out(self, batches: Iterator[Any], loop: FrameType) -> Iterator[Any]:
        """Yield batches to the script's loop, and detect in its second run whether it updates counters or fills lists.

        A replay must run such a loop. The first run doesn't tell, as it makes the loop's variables.
        """
        self._codes[id(loop.f_code)] = loop.f_code
        loop_key = id(loop.f_code), loop.f_lasti
        before = self._forms() if self._is_counting.get(loop_key, True) is None else None
        yield from batches
        if before is None:
            self._is_counting.setdefault(loop_key, None)
        else:
            self._is_counting[loop_key] = any(before.get(path, form) != form for path, form in self._forms().items())

    def _forms(self) -> dict[str, Any]:
        """Return the lengths of the script's objects and the `form_of` their parts, to compare around a loop."""
        forms = dict[str, Any]()
        for reached in self._script_objects():
            forms |= {f"len({reached.path})": len(reached.entries or ())}
            forms |= {path: form_of(value) for path, _, value in islice(reached.parts(), PARTS_MAX)}
        return forms
