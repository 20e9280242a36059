"""The places in which a loop over batches may keep a running value: its variables, and what these lead to."""

import sys
from argparse import Namespace as Arguments
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime
from functools import cache
from inspect import CO_GENERATOR
from operator import is_not
from types import FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset, Sampler

from elaswave.base.clock import READERS
from elaswave.base.user_code import is_of_product, module_of
from elaswave.script.loop.running.liveness import Body, Variable, body_at, sets_globals
from elaswave.script.loop.running.tracing import copy_of, is_traceable
from elaswave.script.variables import objects
from elaswave.script.variables.objects import ARRAYS, is_of_script
from elaswave.script.variables.undo import ABSENT, COPIED_MAX
from elaswave.state.generator_search import named_by
from elaswave.state.states import is_immutable

Path = tuple[Any, ...]
"""A module's name, or "" for the loop's function; then names, and keys in tuples of one. All workers share it."""

QUICK_DEPTH = 5  # the length of a holder's path, as of `self.meters["loss"]`
QUICK_COPY_MAX = 1 << 16  # bytes
LONG = 1 << 12  # entries; of a longer list, only the length is watched
HOLDERS_MAX = 2_000
OF_TORCH = frozenset(vars(nn.Module())) - {"_modules"}  # a module's weights, buffers and hooks
CLOCKS = (*READERS, datetime)


class Namespace(NamedTuple):
    """Some variables of a running function, or of a module's `dict`."""

    scope: FrameType | dict[str, Any]
    names: Collection[str] = ()

    @property
    def variables(self) -> Any:
        return self.scope.f_locals if isinstance(self.scope, FrameType) else self.scope


class Place(NamedTuple):
    """A variable, an attribute or an entry; the end of its `path` says which."""

    path: Path
    holder: Any

    def read(self) -> Any:
        """Return the value, or `ABSENT`."""
        name = self.path[-1]
        if type(self.holder) is Namespace:
            return self.holder.variables.get(name, ABSENT)
        if type(name) is str:
            return objects.attributes_of(self.holder).get(name, ABSENT)
        if isinstance(self.holder, dict):
            return dict.get(self.holder, name[0], ABSENT)
        is_within = isinstance(self.holder, list | tuple | deque) and name[0] < len(self.holder)
        return self.holder[name[0]] if is_within else ABSENT

    def write(self, value: Any) -> None:
        """Set the value; `ABSENT` removes an attribute or a dict's entry."""
        name = self.path[-1]
        if type(self.holder) is Namespace and isinstance(self.holder.scope, FrameType):
            objects.set_attribute(self.holder.scope, name, value)
        elif type(self.holder) is Namespace or (type(name) is tuple and isinstance(self.holder, dict)):
            holder: Any = self.holder
            entries, key = (holder.scope, name) if type(name) is str else (holder, name[0])
            entries[key] = value
            if value is ABSENT:
                del entries[key]
        elif type(name) is tuple:
            self.holder[name[0]] = value
        elif value is ABSENT:
            objects.remove_attribute(self.holder, name)
        else:
            objects.set_attribute(self.holder, name, value)


class Seen(NamedTuple):
    """A holder, with what it has held before a batch; see `contents_of`."""

    path: Path
    thing: Any
    contents: Any

    @property
    def is_inert(self) -> bool:
        """Whether it is a root, or a function that has no values of its own and sets no global variable."""
        if type(self.thing) is FunctionType:
            return not (self.contents or self.thing.__closure__ or sets_globals(self.thing.__code__))
        return type(self.thing) is Namespace

    def has_changed(self) -> bool:
        now = contents_of(self.thing)
        before = self.contents
        if type(before) is int or type(now) is int:
            return before != now
        if type(now) is dict:
            before, now = before.values(), now.values()
        return len(before) != len(now) or any(map(is_not, before, now, strict=True))


class Array(NamedTuple):
    """A tensor or an array before a batch, with its version, and a copy unless it is too large."""

    path: Path
    thing: Any
    version: int
    copy: Any

    def has_changed(self) -> bool:
        if isinstance(self.thing, torch.Tensor) and not self.thing.is_inference():
            return self.thing._version != self.version
        if isinstance(self.copy, torch.Tensor):
            return not torch.equal(self.copy.nan_to_num(), self.thing.nan_to_num())
        return self.copy is not None and self.copy.tobytes() != self.thing.tobytes()


def contents_of(thing: Any) -> Any:
    """Return a holder's parts by name, or a container's entries; of a long list its length, of a tensor its version."""
    if type(thing) is Namespace:
        variables = thing.variables
        return {name: variables[name] for name in thing.names if name in variables}
    if isinstance(thing, ARRAYS):
        return 0 if isinstance(thing, np.ndarray) or thing.is_inference() else thing._version
    if isinstance(thing, list) and len(thing) > LONG:
        return len(thing)
    if objects.base_of(type(thing)):
        return objects.entries_of(thing)
    attributes = objects.attributes_of(thing)
    if isinstance(thing, nn.Module):
        return {name: part for name, part in attributes.items() if name not in OF_TORCH}
    return attributes


def parts_of(thing: Any, contents: Any) -> dict[Any, Any]:
    """Return the `contents_of` a holder by the ends of their paths. Those of a set or a deque have none."""
    if isinstance(thing, dict):
        return {(key,): part for key, part in contents.items() if is_immutable(key)}
    if type(contents) is list and isinstance(thing, list | tuple):
        return {(index,): part for index, part in enumerate(contents)}
    return contents if type(contents) is dict else {}


class Site:
    """A `for` statement over batches that a frame of the script is running."""

    def __init__(self, frame: FrameType) -> None:
        self.frame = frame
        self.body: Body = body_at(frame.f_code, frame.f_lasti)
        self.module: str = frame.f_globals.get("__name__", "")

    def kinds(self, roots: Iterable[tuple[str, Collection[str]]]) -> list[Any]:
        """Return the types of some variables of each root; of a function, its code."""
        kinds = list[Any]()
        for root, names in roots:
            values = map(self._root(root).variables.get, names)
            kinds += [value.__code__ if type(value) is FunctionType else type(value) for value in values]
        return kinds

    def place_of(self, variable: Variable) -> Place:
        root = "" if variable.is_local else self.module
        return Place((root, variable.name), self._root(root))

    def _root(self, name: str, names: Collection[str] = ()) -> Namespace:
        if name in ("", self.module):
            return Namespace(self.frame.f_globals if name else self.frame, names)
        return Namespace(vars(sys.modules[name]) if name in sys.modules and is_of_script(name) else {}, names)

    def place_at(self, path: Path) -> Place:
        """Return the place that a path leads to here. Raises LookupError if this worker lacks its holder."""
        holder = self._root(path[0]) if len(path) == 2 else self.place_at(path[:-1]).read()
        if type(holder) is not Namespace and not _is_holder(holder):
            raise LookupError(path)
        return Place(path, holder)

    def holders(self, wanted: Collection[Path], ignored: Collection[Path], *, is_thorough: bool) -> Iterator[Any]:
        """Yield a `Seen` or an `Array` for all that the loop's live variables lead to, the nearest first.

        Layers and far objects count only if it `is_thorough`, or if their paths are `wanted`. It doesn't go through the
        `ignored` places.
        """
        temporaries = {variable.name for variable in self.body.stored - self.body.live if not variable.is_local}
        names = {
            root: [name for name, is_local in sorted(self.body.live) if is_local == (not root)]
            for root in ("", self.module)
        }
        queue = deque[tuple[Path, Any]](((root,), self._root(root, its_names)) for root, its_names in names.items())
        seen = set[Any]()
        bytes_left = COPIED_MAX if is_thorough else QUICK_COPY_MAX
        while queue and len(seen) < HOLDERS_MAX:
            path, thing = queue.popleft()
            contents = contents_of(thing)
            if isinstance(thing, ARRAYS):
                is_copied = thing.nbytes <= bytes_left
                bytes_left -= thing.nbytes * is_copied
                yield Array(path, thing, contents, copy_of(thing) if is_copied else None)
                continue
            yield Seen(path, thing, contents)
            parts = contents.values() if type(contents) is dict else contents if type(contents) is list else ()
            if {*map(type, parts)} <= objects.SIMPLE_TYPES or (len(parts) > objects.LONG_CONTAINER and len(path) > 1):
                parts = {}
            else:
                parts = parts_of(thing, contents)
            for name, part in parts.items():
                inner = (*path, name)
                is_near = len(inner) <= QUICK_DEPTH and not issubclass(type(part), nn.Module)
                if id(part) in seen or inner in ignored or not _is_holder(part):
                    continue
                if is_thorough or is_near or inner in wanted:
                    seen.add(id(part))
                    queue.append((inner, part))
            for module, named in _globals_of(thing.__func__ if type(thing) is MethodType else thing):
                left_out = {*names.setdefault(module, []), *(temporaries if module == self.module else ())}
                if new_names := [name for name in named if name not in left_out]:
                    names[module] = [*names[module], *new_names]
                    queue.append(((module,), self._root(module, new_names)))

    def reads_clock(self, holders: Collection[Seen]) -> bool:
        """Return whether the loop's function, or code of the script that its variables lead to, names a clock."""
        functions = [function for seen in holders for function in _functions_of(seen.thing)]
        codes = [(self.frame.f_code, self.frame.f_globals), *((f.__code__, f.__globals__) for f in functions)]
        return any(value is clock for code in codes for _, value in named_by(*code) for clock in CLOCKS)


def site_of(frames: Iterable[FrameType]) -> Site | None:
    """Return the loop that is asking for an item, behind the job's frames and generators that pass items on."""
    for frame in frames:
        if not (frame.f_code.co_flags & CO_GENERATOR or is_of_product(frame.f_globals.get("__name__"))):
            return Site(frame)
    return None


def _is_holder(thing: Any) -> bool:
    """Return whether a script may keep running values in an object."""
    kind = type(thing)
    if kind in ARRAYS:
        return is_traceable(thing) and not getattr(thing, "requires_grad", False)
    if kind is FunctionType or issubclass(kind, type):
        return is_of_script(str(thing.__module__))
    return _holds_values(kind)


@cache
def _holds_values(kind: type) -> bool:
    if issubclass(kind, (Dataset, Sampler, ModuleType, *ARRAYS)) or objects.is_elaswave_class(kind):
        return False
    plain_kinds = (*objects.CONTAINERS, nn.Module, SimpleNamespace, Arguments, MethodType)
    return issubclass(kind, plain_kinds) or bool(_script_classes(kind))


@cache
def _script_classes(kind: type) -> list[type]:
    return [base for base in kind.__mro__ if is_of_script(module_of(base))]


def _functions_of(thing: Any) -> list[FunctionType]:
    """Return the script's code that may run when a function is called, or an object is used."""
    if type(thing) is FunctionType:
        return [thing] if is_of_script(thing.__module__ or "") else []
    return _methods_of(type(thing))


@cache
def _methods_of(kind: type) -> list[FunctionType]:
    members = (member for base in _script_classes(kind) for name, member in vars(base).items() if name != "__init__")
    return [member for member in members if type(member) is FunctionType]


def _globals_of(thing: Any) -> list[tuple[str, tuple[str, ...]]]:
    """Return the modules of an object's `_functions_of`, each with the names that such a function uses."""
    return [(function.__globals__.get("__name__", ""), function.__code__.co_names) for function in _functions_of(thing)]


def readable(path: Path) -> str:
    """Return a path as the script would write it."""
    steps = (f".{name}" if type(name) is str else f"[{name[0]!r}]" for name in path[1:])
    return objects.readable("".join(steps))[1:]
