"""Find and load the C libraries that were compiled when the package was installed."""

import ctypes
import importlib.machinery
import importlib.util
import site
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from elaswave.errors import ElasWaveError

REINSTALL = "with a C compiler on the machine, run `pip install .` in ElasWave's clone again"

_POINTER = ctypes.c_void_p
_SIZE = ctypes.c_int64
_FLAG = ctypes.c_int32


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Library:
    """The description of a C library, compiled as a module beside this one.

    That module is never imported, as it has no Python interface. `version` is that of arguments and results, which
    `version_function` returns; a library of another version is refused.
    """

    name: str
    version: int
    version_function: str
    signatures: Mapping[str, tuple[Any, list[Any]]]


LOOPS = Library(
    name="elaswave.base.kernels._loops",
    version=8,
    version_function="elaswave_version",
    signatures={
        "elaswave_add_fixed": (ctypes.c_uint32, [_POINTER, _POINTER, _SIZE, ctypes.c_double]),
        "elaswave_begin_fixed": (ctypes.c_uint32, [_POINTER, _POINTER, _SIZE, ctypes.c_double]),
        "elaswave_largest": (None, [_POINTER, _POINTER, _SIZE, _POINTER]),
        "elaswave_mean": (None, [_POINTER, _SIZE, _SIZE, ctypes.c_float]),
        "elaswave_to_float": (None, [_POINTER, _POINTER, _SIZE, ctypes.c_double]),
        "elaswave_square_sums": (None, [_POINTER, _FLAG, _SIZE, _POINTER, _SIZE, _POINTER]),
        "elaswave_weigh": (_FLAG, [_POINTER, _SIZE, _POINTER, _SIZE, _POINTER, _SIZE, _POINTER]),
        "elaswave_adamw": (_FLAG, [_POINTER, _POINTER, _FLAG, _SIZE, _POINTER, _SIZE, _POINTER]),
    },
)

SCHEDULING = Library(
    name="elaswave.base.kernels._scheduling",
    version=2,
    version_function="elaswave_scheduling_version",
    signatures={"elaswave_simulate": (_SIZE, [_SIZE, _SIZE, *7 * [_POINTER], _FLAG, _FLAG, _POINTER, _POINTER])},
)

SEAL = Library(
    name="elaswave.base.kernels._seal",
    version=1,
    version_function="elaswave_seal_version",
    signatures={
        "elaswave_seal": (None, [ctypes.c_char_p]),
        "elaswave_seal_exempt": (None, [_FLAG]),
        "elaswave_seal_route": (ctypes.c_char_p, [ctypes.c_char_p]),
    },
)

FILE_HISTORY = Library(
    name=SEAL.name,
    version=3,
    version_function="elaswave_history_version",
    signatures={
        "elaswave_history": (None, [ctypes.c_char_p, ctypes.c_char_p, *5 * [_FLAG], ctypes.c_double]),
        "elaswave_history_has_read": (_FLAG, [ctypes.c_char_p]),
        "elaswave_history_filter": (_POINTER, []),
        "elaswave_history_looks": (_POINTER, []),
    },
)

BACKSTOP = Library(
    name="elaswave.base.kernels._backstop",
    version=1,
    version_function="elaswave_backstop_version",
    signatures={"elaswave_backstop_watch": (None, [_POINTER, _POINTER, _FLAG, _FLAG, _FLAG, _POINTER, _POINTER])},
)

CRASHES = Library(
    name="elaswave.base.kernels._crashes",
    version=1,
    version_function="elaswave_crashes_version",
    signatures={"elaswave_crashes_watch": (None, 3 * [ctypes.c_char_p])},
)

MODULE_SEARCH = Library(
    name="elaswave.base.kernels._module_search",
    version=1,
    version_function="elaswave_module_search_version",
    signatures={},  # its function must keep Python's lock
)


def path(library: Library) -> Path:
    """Return the file of a compiled library. Raises ElasWaveError if the package wasn't installed."""
    spec = importlib.util.find_spec(library.name) or _installed_spec(library)
    if spec is None:
        raise ElasWaveError(f"{library.name} is not compiled; {REINSTALL}")
    return Path(str(spec.origin))


def _installed_spec(library: Library) -> importlib.machinery.ModuleSpec | None:
    """Look for a compiled library in the site-packages folders.

    In the clone that was installed, `python -m` imports the clone's sources, beside which nothing is compiled.
    """
    *package, _ = library.name.split(".")
    folders = [str(Path(folder, *package)) for folder in (*site.getsitepackages(), site.getusersitepackages())]
    return importlib.machinery.PathFinder.find_spec(library.name, folders)


@cache
def load(library: Library) -> ctypes.CDLL:
    """Load a library and declare its functions. Raises ElasWaveError if it is missing, or of another version."""
    loaded = ctypes.CDLL(str(path(library)))
    if getattr(loaded, library.version_function)() != library.version:
        raise ElasWaveError(f"{library.name} was compiled from other sources; {REINSTALL}")
    for name, (result, arguments) in library.signatures.items():
        function = getattr(loaded, name)
        function.restype = result
        function.argtypes = arguments
    return loaded


Columns = tuple[Sequence[int], Sequence[tuple[int, int, int]], Sequence[bool], Sequence[int], Sequence[int]]


def simulate(
    columns: Columns,
    num_members: int,
    caps: tuple[Sequence[int] | None, Sequence[int] | None],
    split: bool,
    in_order: bool,
) -> tuple[int, list[int]]:
    """Simulate a pipeline's step in C, and return the end in ticks and the operations in order of their start.

    This is the planner's `timetable.simulate`, given its arguments' attributes. A leg is one member's part of one
    micro-batch's way through the layers.

    Args:
        columns: one sequence for each attribute of the legs: member, times, is_first, forward, backward.
        caps: for each member, the most legs that may be waiting, and the most that may be held.
    """
    member, times, is_first, forward, backward = columns
    rows = [array("q", member), array("q", chain.from_iterable(times)), array("B", is_first)]
    rows += [array("q", forward), array("q", backward), *(None if cap is None else array("q", cap) for cap in caps)]
    addresses = [None if row is None else row.buffer_info()[0] for row in rows]
    start_order = array("q", bytes(24 * len(member)))  # up to three operations for each leg, of 8 bytes each
    num_started = ctypes.c_int64()
    outputs = start_order.buffer_info()[0], ctypes.byref(num_started)
    end = load(SCHEDULING).elaswave_simulate(len(member), num_members, *addresses, split, in_order, *outputs)
    if end < 0:
        raise MemoryError
    return end, start_order[: num_started.value].tolist()
