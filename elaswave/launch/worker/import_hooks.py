"""Change modules: as soon as a script has imported them, and wherever they know a function by name."""

import contextlib
import ctypes
import importlib.abc
import importlib.util
import sys
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from elaswave.base.kernels import library

_SEARCH = ctypes.PYFUNCTYPE(None, ctypes.py_object, ctypes.c_void_p, ctypes.c_int64, ctypes.py_object)


class AfterImport(importlib.abc.MetaPathFinder):
    """Calls `on_import` once with the name of each of these modules, in their order, when it has been imported.

    The modules import each other, so calls wait until none of them is half done.
    """

    def __init__(self, names: Sequence[str], on_import: Callable[[str], object]) -> None:
        """Prepare an import hook that calls `on_import` once for each of the named modules, after its import."""
        self._waiting = list(dict.fromkeys(names))
        self._on_import = on_import
        self._being_found: set[str] = set()  # the other finders are looking for these
        self._busy_count = 0  # imports and calls that are under way

    def begin(self) -> None:
        """Install this import hook, and call `on_import` at once for the modules that are imported already."""
        sys.meta_path.insert(0, self)
        self._call_for_imported()  # perhaps by the fork server

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find an awaited module with the other finders, and make its loader call `on_import` after running it."""
        if fullname not in self._waiting or fullname in self._being_found:
            return None
        self._being_found.add(fullname)
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._being_found.discard(fullname)
        loader: Any = spec and spec.loader
        if loader is None:
            return spec
        plain_exec_module = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            with self._busy():
                plain_exec_module(module)
            self._call_for_imported()

        loader.exec_module = exec_module
        return spec

    @contextlib.contextmanager
    def _busy(self) -> Generator[None]:
        """Mark an import or a callback as under way, so that further callbacks wait and see no half-imported module."""
        self._busy_count += 1
        try:
            yield
        finally:
            self._busy_count -= 1

    def _call_for_imported(self) -> None:
        """Call `on_import` for each awaited module that is imported by now, unless an import or a call is under way."""
        while not self._busy_count and (imported := [name for name in self._waiting if name in sys.modules]):
            self._waiting.remove(imported[0])
            with self._busy():
                self._on_import(imported[0])


def modules_that_may_hold(ids: Collection[int]) -> list[tuple[str, Any]]:
    """Return the entries of `sys.modules`, without modules that are known to have no object with one of these ids.

    A forked worker that looked at every value in Python would copy much of its memory.
    """
    compiled = library.load(library.MODULE_SEARCH)
    names = list[str]()
    _SEARCH(("elaswave_search_modules", compiled))(sys.modules, (ctypes.c_void_p * len(ids))(*ids), len(ids), names)
    return [(name, sys.modules.get(name)) for name in names]


def replace_everywhere(replacements: Mapping[int, object]) -> None:
    """Replace the objects with these ids in all modules; Python's own imports keep the originals."""
    for name, module in modules_that_may_hold(replacements):
        if issubclass(type(module), ModuleType) and name not in ("posix", "_io"):
            names = object.__getattribute__(module, "__dict__")  # a lazy module would load itself
            if not replacements.keys().isdisjoint(map(id, names.values())):
                names.update(
                    {key: replacements[id(value)] for key, value in names.items() if id(value) in replacements}
                )
