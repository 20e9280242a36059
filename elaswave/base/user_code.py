"""Tells the user's own code from that of Python, of installed packages, and of this one."""

import glob
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from types import FrameType

PRODUCT = __name__.partition(".")[0]
_INSTALL_FOLDERS = frozenset({"site-packages", "dist-packages"})
_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_LIBRARIES = (sysconfig.get_path("stdlib") + os.sep, _PACKAGE + os.sep, "<frozen")


@lru_cache(maxsize=1 << 14)
def is_user_code(file: str | None) -> bool:
    """Return whether a file is the user's own code, and not that of Python, an installed package or elaswave.

    `file` is the `__file__` of a module, which built-in ones lack, or the `co_filename` of code.

    Packages that are installed in editable mode are the user's, and so is code from `python -c` or a notebook's cell.
    """
    if not file or file.startswith(_LIBRARIES):
        return False
    if not _INSTALL_FOLDERS.isdisjoint(file.split(os.sep)):
        return False
    folders = (os.path.join(entry, "") for entry in sys.path)
    return not any(file.removeprefix(folder) in _installed_in(folder) for folder in folders if file.startswith(folder))


def is_of_product(module: object) -> bool:
    """Return whether a module's name is that of elaswave, or of one of its submodules."""
    return type(module) is str and module.partition(".")[0] == PRODUCT


def module_of(kind: type) -> str:
    """Return the name of a class's module. Its `__module__` may be anything: Cython's functions have a descriptor."""
    module = getattr(kind, "__module__", None)
    if type(module) is str:
        return module
    return type.__repr__(kind).removeprefix("<class '").rpartition(".")[0]  # a type in C has it in its name


def name_of(function: object) -> str:
    """Return the qualified name of a function, or the name of a callable object's class."""
    return getattr(function, "__qualname__", type(function).__name__)


def stack_from(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame, and then its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def behind_relays(frame: FrameType, is_relay: Callable[[FrameType], bool]) -> FrameType:
    """Return the real caller's frame: go up the stack from `frame`, past the wrappers that `is_relay` finds."""
    while frame.f_back is not None and is_relay(frame):
        frame = frame.f_back
    return frame


@cache
def _installed_in(folder: str) -> frozenset[str]:
    """Return the source files that an installer has recorded in a folder, as `pip install --target` does."""
    paths = set[str]()
    for record in glob.glob(os.path.join(glob.escape(folder), "*.dist-info", "RECORD")):
        with suppress(OSError), open(record, encoding="utf-8", errors="replace") as lines:
            paths.update(line.partition(",")[0] for line in lines if ".py," in line)
    return frozenset(paths)
