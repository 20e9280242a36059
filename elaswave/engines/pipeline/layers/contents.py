"""Snapshots the Python state of a layer's modules and nested objects, to find changes and to undo them.

A *slot* is an attribute or a dict entry, and a *table* the dict that holds it, such as a module's `vars`.
"""

from argparse import Namespace
from collections import deque
from collections.abc import Callable, Container, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from itertools import chain
from operator import is_
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from elaswave.base.user_code import is_of_product, module_of
from elaswave.engines.pipeline.layers.attributes import DEPTH_MAX, HOOKS, MODULE_TABLES, OF_EVERY_MODULE
from elaswave.engines.pipeline.layers.spec import FROZEN
lazy from elaswave.engines.pipeline.layers.code_variables import is_of_user

Path = tuple[str, ...]  # the keys that lead to a value
MISSING = sentinel("MISSING")
ORIGIN = "_elaswave_origin"  # attribute of a module's copy, with the id of the script's module
ENTRIES_MAX = 256  # of a longer container, only the length is noted
COPIED_MAX = 1 << 14  # of a tensor with more bytes, only some are noted
SAMPLES = 512
NOT_ENTERED = OF_EVERY_MODULE - {*HOOKS, *MODULE_TABLES}


class Slot(NamedTuple):
    """A place that holds a value."""

    table: Any
    key: str

    def read(self) -> Any:
        return self.table.get(self.key, MISSING)

    def write(self, value: Any) -> None:
        if value is MISSING:
            self.table.pop(self.key, None)
        else:
            self.table[self.key] = value


def readable(path: Path) -> str:
    """Return a path as a dotted name for messages, without torch's `_modules`, `_parameters` and `_buffers`."""
    return ".".join(key.removeprefix(":") for key in path if key not in MODULE_TABLES)


def is_jobs_own(value: object) -> bool:
    """Return whether a key or a hook is one with which the job marks a module."""
    if type(value) is str:
        return value.startswith("_elaswave")
    return callable(value) and is_of_product(getattr(value, "__module__", None))


def table_of(thing: Any) -> Any:
    """Return the dict to search in an object: itself, or the `vars` of a module, namespace or user object; or None."""
    kind = type(thing)
    if issubclass(kind, dict):
        return thing
    if issubclass(kind, nn.Module | SimpleNamespace | Namespace):
        return vars(thing)
    if issubclass(kind, type | Dataset) or is_of_product(module_of(kind)) or not kind.__dictoffset__:
        return None
    return vars(thing) if is_dataclass(kind) or (module_of(kind) != "builtins" and is_of_user(kind)) else None


class _Container:
    """A dict, list, set or deque, with the entries that it had."""

    def __init__(self, thing: Any) -> None:
        self.thing = thing
        self.length = len(thing)
        self.view = thing.values() if isinstance(thing, Mapping) else thing
        self.is_long = self.length > ENTRIES_MAX
        self.saved: Any = None if self.is_long else dict(thing) if isinstance(thing, Mapping) else [*thing]

    def changed_keys(self) -> list[Any]:
        """Return the keys that have other values by now; None stands for the whole container."""
        if not isinstance(self.saved, dict):
            has_same = self.is_long or all(map(is_, [*self.thing], self.saved, strict=False))
            return [] if has_same and len(self.thing) == self.length else [None]
        pairs = (
            (key, self.saved.get(key, MISSING), self.thing.get(key, MISSING)) for key in {**self.saved, **self.thing}
        )
        return [
            key if type(key) is str else None
            for key, before, now in pairs
            if before is not now and not is_jobs_own(key)
            if type(key) is str or not is_jobs_own(now if before is MISSING else before)
        ]

    def restore(self) -> None:
        """Put the saved entries back. Of a long list only the length was saved, so it is just truncated."""
        if isinstance(self.thing, list):
            self.thing[self.length if self.is_long else 0 :] = self.saved or ()
        elif not self.is_long:
            self.thing.clear()
            if isinstance(self.thing, dict):
                for key, value in self.saved.items():
                    self.thing[key] = value
            else:
                (self.thing.extend if isinstance(self.thing, deque) else self.thing.update)(self.saved)


class _Array:
    """A tensor or an array, with its values, or with some of them and its version."""

    def __init__(self, thing: Any, *, is_exact: bool) -> None:
        """Save all bytes if `is_exact` or the array is small, and else about `SAMPLES` evenly spaced elements."""
        self.thing = thing
        self._is_whole = is_exact or thing.nbytes <= COPIED_MAX
        if isinstance(thing, np.ndarray):
            is_flat = thing.flags.c_contiguous and thing.flags.writeable and not thing.dtype.hasobject
            values = torch.from_numpy(thing.reshape(-1).view(np.uint8)) if is_flat else None
        else:  # reading a device's memory would make the host wait
            is_read = (thing.is_cpu or is_exact) and not (thing.is_meta or thing.is_conj() or thing.is_neg())
            values = thing.data.as_strided((thing.numel(),), (1,)) if is_read and thing.is_contiguous() else None
        self._is_whole &= values is not None
        if values is not None and not self._is_whole:
            values = values[:: len(values) // SAMPLES + 1, None]
        self._bytes = torch.empty(0) if values is None else values.view(torch.uint8)
        self._saved = self._bytes.clone()
        self._saved_address_and_version = self._address_and_version()

    def _address_and_version(self) -> tuple[int, int] | None:
        """Return a tensor's address, and its version if only a sample of its bytes is saved; None for an array."""
        if isinstance(self.thing, np.ndarray):
            return None
        return self.thing.data_ptr(), 0 if self._is_whole else self.thing._version

    def has_changed(self) -> bool:
        return self._saved_address_and_version != self._address_and_version() or not torch.equal(
            self._bytes, self._saved
        )

    def restore(self) -> None:
        if self._is_whole:
            self._bytes.copy_(self._saved)


@dataclass(slots=True)
class _Reached:
    """An object with the `paths` of the slots that hold it, and with its state if it can change."""

    path: Path
    paths: list[Path]
    state: _Container | _Array | None = None


class Contents:
    """The contents of some objects, as they were when this was made. Parameters and frozen weights are left out.

    Attributes:
        things: all objects that were reached.
        modules: by the id of a script's module: it or its copy, and the path to that.
    """

    def __init__(self, roots: Mapping[str, Any], *, skipped: Container[int] = (), is_exact: bool = False) -> None:
        """Snapshot what `roots` reach, except `skipped` ids; with `is_exact`, large and device tensors in full, too."""
        self._skipped = skipped
        self._is_exact = is_exact
        self.things: dict[int, Any] = {}
        self.modules: dict[int, tuple[nn.Module, Path]] = {}
        self.module_at: dict[Path, nn.Module] = {}
        self._reached: dict[int, _Reached] = {}
        self._tables: dict[Path, Any] = {}
        self._containers: list[tuple[_Reached, _Container]] = []
        self._arrays: list[tuple[_Reached, _Array]] = []
        self.add(roots)

    def add(self, roots: Mapping[str, Any], table_of: Callable[[Any], Any] = table_of) -> None:
        """Extend the snapshot by what further `roots` reach; `table_of` gives the entries of the roots themselves."""
        queue = deque[tuple[Path, Path, Any, int]](
            ((name,), (name,), root, DEPTH_MAX + 1) for name, root in roots.items()
        )
        while queue:
            path, slot, thing, depth = queue.popleft()
            if (known := self._reached.get(id(thing))) is not None:
                known.paths.append(slot)
            elif id(thing) not in self._skipped:
                queue += self._record(path, slot, thing, depth, table_of if len(path) == 1 else None)
        states = [state for _, state in self._containers]  # flattened below, for the fast path of `changes`
        self._views = [state.view for state in states]
        self._lengths = [state.length for state in states]
        self._filled = [state.view for state in states if state.saved]
        saved = (state.saved for state in states if state.saved)
        self._values = [*chain.from_iterable(x.values() if isinstance(x, dict) else x for x in saved)]

    def _record(
        self, path: Path, slot: Path, thing: Any, depth: int, own_table_of: Any
    ) -> Iterator[tuple[Path, Path, Any, int]]:
        """Snapshot one object, and yield (path, path of its slot, child, remaining depth) for each child to visit."""
        self.things[id(thing)] = thing
        reached = self._reached[id(thing)] = _Reached(path, [slot])
        kind = type(thing)
        is_plain = kind is torch.Tensor and thing.layout is torch.strided and not thing.is_inference()
        if kind is np.ndarray or (is_plain and not thing.requires_grad):
            self._arrays.append((reached, _Array(thing, is_exact=self._is_exact)))
            return
        if issubclass(kind, nn.Module):
            self.modules[vars(thing).get(ORIGIN, id(thing))] = thing, path
            self.module_at[path] = thing
            depth = DEPTH_MAX + 1
            for name in vars(thing).get(FROZEN, ()):
                self._reached[id(thing._buffers.get(name))] = _Reached(path, [])
        table = (own_table_of or table_of)(thing)
        if not depth or (table is None and not issubclass(kind, list | tuple | deque | set)):
            return
        entries = thing if table is None else table
        if table is not None:
            self._tables[path] = table
        if not isinstance(entries, tuple):
            self._containers.append((reached, _Container(entries)))
        if len(entries) > ENTRIES_MAX and path[-1] != "_modules":
            return
        for key, part in [*(enumerate(entries) if table is None else table.items())]:
            if (
                type(part) not in (int, float, bool, str, type(None))
                and key not in NOT_ENTERED
                and not is_jobs_own(key)
            ):
                part_path = (*path, str(key))
                yield part_path, part_path if type(key) is str else slot, part, depth - 1

    def slot(self, path: Path) -> Slot | None:
        """Return the attribute or dict entry at `path`; None if its holder is no table of this snapshot."""
        table = self._tables.get(path[:-1])
        return None if table is None else Slot(table, path[-1])

    def changes(self) -> dict[Path, Any]:
        """Return the slots whose values were replaced or written into, each with the object that it held."""
        changes = {path: x.thing for reached, x in self._arrays if x.has_changed() for path in reached.paths}
        has_lengths = [*map(len, self._views)] == self._lengths
        if has_lengths and all(map(is_, [*chain.from_iterable(self._filled)], self._values, strict=False)):
            return changes
        for reached, state in self._containers:
            for key in state.changed_keys() if state.length or state.thing else ():
                if key is None:
                    changes |= dict.fromkeys(reached.paths, state.thing)
                else:
                    changes[*reached.path, key] = state.saved.get(key, MISSING)
        return changes

    def restore(self, paths: Container[Path] | None = None) -> None:
        """Undo the changes, or those in some slots; not those in large tensors, unless all values were noted."""
        for reached, array in self._arrays:
            if paths is None or any(path in paths for path in reached.paths):
                array.restore()
        for reached, state in self._containers:
            for key in {*state.changed_keys()} if state.length or state.thing else ():
                if paths is None or any(x in paths for x in (reached.paths if key is None else [(*reached.path, key)])):
                    state.restore() if key is None else Slot(state.thing, key).write(state.saved.get(key, MISSING))


@contextmanager
def restoring_contents(*contents: Contents) -> Generator[None]:
    try:
        yield
    finally:
        for each in contents:
            each.restore()
