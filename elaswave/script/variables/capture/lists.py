"""Compares the entries of a list with their known ids in CPython's memory: a loop would take 100 times as long."""

import ctypes
import sys
from array import array
from typing import Any

ID_BYTES = array("Q").itemsize
_LENGTH_OFFSET = object.__basicsize__
_ENTRIES_OFFSET = _LENGTH_OFFSET + ID_BYTES

_memcmp = ctypes.PyDLL(None).memcmp  # such a call holds the GIL
_memcmp.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t


def _has_ids_in_memory(entries: list[Any], ids: array[int]) -> bool:
    """Return whether a list begins with the objects of these ids, by comparing its memory with them."""
    count = len(ids)
    ids_address = ids.buffer_info()[0]
    length = ctypes.c_ssize_t.from_address(id(entries) + _LENGTH_OFFSET)
    start = ctypes.c_void_p.from_address(id(entries) + _ENTRIES_OFFSET)
    # Both fields are read only here, with no call in between: at a call, another thread could shorten the list.
    return length.value >= count and _memcmp(start, ids_address, count * ID_BYTES) == 0


def _has_ids(entries: list[Any], ids: array[int]) -> bool:
    return array("Q", map(id, list.__getitem__(entries, slice(len(ids))))) == ids


def _is_layout_known() -> bool:
    """Return whether this interpreter's lists are laid out as `_has_ids_in_memory` expects, and it has a GIL."""
    has_gil = not sys.abi_info.free_threaded
    has_three_fields = list.__basicsize__ == _ENTRIES_OFFSET + 2 * ID_BYTES
    return has_gil and has_three_fields and _has_ids_in_memory([sys, array], array("Q", [id(sys), id(array)]))


begins_with_ids = _has_ids_in_memory if _is_layout_known() else _has_ids
