"""The iterators that only count, and so can be set to where they are in another process."""

import ctypes
import itertools
from collections.abc import Sequence
from typing import Any

RangeIterator: type = type(iter(range(0)))
Position = Sequence[int]  # the next number; of a range, also how many are left


def count_of(counter: Any) -> ctypes.c_ssize_t | None:
    """Return the writable field that holds the count of an `enumerate` or a `count`; None if it isn't found.

    Python has no call that sets these iterators. The count is expected in the object's first field.
    """
    field = ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)
    if type(counter) is itertools.count:
        return field if repr(counter) == f"count({field.value})" else None
    return field if field.value == counter.__reduce__()[1][1] else None  # check it against the pickled count


def is_counter(thing: Any) -> bool:
    """Return whether an object is an iterator that `move` can set: that of a range, an `enumerate` or a `count`."""
    kind = type(thing)
    return kind is RangeIterator or (kind in (enumerate, itertools.count) and count_of(thing) is not None)


def rest_of(counter: Any) -> range | None:
    """Return the numbers that a range's iterator has left, or None for a counter without an end."""
    if type(counter) is not RangeIterator:
        return None
    return counter.__reduce__()[1][0]


def position_of(counter: Any) -> Position:
    """Return where a counting iterator stands, for `move`: its next number, and for a range how many are left."""
    if (rest := rest_of(counter)) is not None:
        return [rest.start, len(rest)]
    count = count_of(counter)
    assert count is not None
    return [count.value]


def move(counter: Any, position: Position, *, by_rest: bool) -> bool:
    """Set a counting iterator to a position, as after skipped steps; return False if it can never have that one.

    `by_rest`: a range is to have as many numbers left as the position says, whichever they are.
    """
    if len(position) != len(position_of(counter)):
        return False
    if (rest := rest_of(counter)) is None:
        count = count_of(counter)
        assert count is not None
        count.value = position[0]
        return True
    distance, remainder = (len(rest) - position[1], 0) if by_rest else divmod(position[0] - rest.start, rest.step)
    return not remainder and distance <= len(rest) and _advance(counter, rest, distance)


def _advance(iterator: Any, rest: range, distance: int) -> bool:
    """Move a range's iterator by `distance` numbers, and return whether that has worked.

    It also moves backward, for an inner loop. An iterator has forgotten the numbers that it has yielded, so its fields
    are written directly.
    """
    fields = (ctypes.c_long * 3).from_address(id(iterator) + object.__basicsize__)
    if fields[:] != [rest.start, rest.step, len(rest)]:
        return False
    fields[:] = rest.start + distance * rest.step, rest.step, len(rest) - distance
    return True
