"""A tree that mirrors the script's variables, and finds what has changed without reading what has not."""

import json
import types
import weakref
from argparse import Namespace
from collections import UserDict, UserList, deque
from collections.abc import Collection, Mapping
from enum import Enum
from functools import cache, lru_cache
from itertools import compress, islice
from operator import is_not
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.script.variables import objects
from elaswave.script.variables.objects import CONTAINERS, Roots, is_of_script
from elaswave.script.variables.own_values_records import PART, VALUE_BYTES_MAX, Change, Staged, text_of
from elaswave.script.variables.undo import is_plain
from elaswave.state import rng, states
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.states import is_immutable

DEPTH_MAX = 40
COMPARED_MAX = 1_024  # entries of a container that each scan compares; of a longer one, its end and a moving window
WINDOW = 64
MODULE_TABLES = frozenset(vars(nn.Module())) - {"_modules", "_parameters", "_buffers"}
NAMESPACES = (types.SimpleNamespace, Namespace, UserDict, UserList, nn.Module)
MISSING: Any = object()


class Scan:
    """One look at all variables. `changes`: None for a path that has no value any more."""

    def __init__(self, kept: Collection[int], *, is_baseline: bool) -> None:
        self.kept = kept
        self.is_baseline = is_baseline
        self.changes = dict[str, Change | None]()
        self.nodes = dict[str, Node]()  # of the changes
        self.too_large = dict[str, bool]()  # whether each is lasting
        self.on_device = list[tuple[str, torch.Tensor]]()
        self.seen = dict[int, tuple[Node, Any]]()  # holds the objects, so that no id is used again
        self.new_parts = deque[tuple[Holder, Any, Any, bool]]()

    def finish(self) -> None:
        """New objects come last, so that an object keeps the path by which it is known."""
        while self.new_parts:
            holder, step, thing, is_baseline = self.new_parts.popleft()
            holder.adopt(step, thing, self, is_baseline=is_baseline)


class Node:
    """Watches an object, without keeping it alive."""

    __slots__ = ("address", "depth", "identity", "is_changed", "is_lasting", "kind", "path")

    def __init__(self, path: str, address: str, depth: int, thing: Any, *, is_baseline: bool) -> None:
        self.path = path
        self.address = address
        self.depth = depth
        self.identity = id(thing)
        self.kind = type(thing)
        self.is_lasting = is_baseline
        self.is_changed = not is_baseline

    def watches(self, thing: Any) -> bool:
        return id(thing) == self.identity and type(thing) is self.kind

    def begin(self, thing: Any, scan: Scan) -> None:
        raise NotImplementedError

    def check(self, thing: Any, scan: Scan) -> None:
        raise NotImplementedError

    def forget(self) -> None:
        """What it has reported was not taken, so its next change has to be whole."""

    def drop(self, scan: Scan) -> None:
        scan.changes[self.path] = None

    def report(self, scan: Scan, head: str, *body: Any, data: bytes | Staged = b"") -> None:
        self.is_changed = True
        scan.changes[self.path] = Change(self.address, self.is_lasting, head, *body)._replace(data=data)
        scan.nodes[self.path] = self


class Alias(Node):
    """A second path to an object."""

    __slots__ = ("target",)
    target: Node

    def watches(self, thing: Any) -> bool:
        return False  # it is decided anew after all other paths

    def begin(self, thing: Any, scan: Scan) -> None:
        self.target = scan.seen[id(thing)][0]
        if self.is_changed:
            self.report(scan, f'["alias",[{self.target.address}]]')


class Array(Node):
    __slots__ = ("content", "reference", "version")

    def watches(self, thing: Any) -> bool:
        return self.reference() is thing

    def begin(self, thing: Any, scan: Scan) -> None:
        self.reference = weakref.ref(thing)
        self.version = _version(thing)
        self.content: Any = None
        if self.is_changed:
            self._read(thing, scan)
        elif thing.nbytes <= VALUE_BYTES_MAX and is_readable(thing):
            self.content = _head_of_array(thing), _data_of(thing)

    def check(self, thing: Any, scan: Scan) -> None:
        version = _version(thing)
        if version != self.version:
            self.version = version
            self.is_lasting = True
        elif thing.nbytes > VALUE_BYTES_MAX and self.content is None:
            return
        self._read(thing, scan)

    def _read(self, thing: Any, scan: Scan) -> None:
        if thing.nbytes > VALUE_BYTES_MAX or not is_readable(thing):
            self.content = None
            scan.too_large[self.path] = self.is_lasting
            return
        head = _head_of_array(thing)
        if isinstance(thing, torch.Tensor) and not thing.is_cpu:
            unchanged_data = self.content[1] if self.content and self.content[0] == head else None
            self.report(scan, head, data=Staged(thing.nbytes, unchanged_data))
            scan.on_device.append((self.path, thing))
        elif (content := (head, _data_of(thing))) != self.content:
            self.is_lasting |= self.content is not None
            self.content = content
            self.report(scan, head, data=content[1])


def is_readable(array: Any) -> bool:
    return is_plain(array.detach() if isinstance(array, torch.Tensor) and array.grad_fn is not None else array)


def _version(array: Any) -> int:
    return array._version if isinstance(array, torch.Tensor) and not array.is_inference() else 0


def _head_of_array(array: Any) -> str:
    if isinstance(array, torch.Tensor):
        is_parameter = isinstance(array, nn.Parameter)
        return _head_of_tensor(array.dtype, array.shape, not array.is_cpu, is_parameter)
    return json.dumps(["array", np.lib.format.dtype_to_descr(array.dtype), array.shape, array.flags.fnc])


@lru_cache(maxsize=256)
def _head_of_tensor(dtype: torch.dtype, *form: Any) -> str:
    return json.dumps(["tensor", str(dtype).removeprefix("torch."), *form])


def _data_of(array: Any) -> bytes:
    if isinstance(array, np.ndarray):
        return array.tobytes()
    try:
        return array.numpy(force=True).tobytes()
    except TypeError:  # numpy lacks the type
        return bytes_of(array.detach().cpu()).numpy().tobytes()


class Generator(Node):
    __slots__ = ("state",)

    def begin(self, thing: Any, scan: Scan) -> None:
        self.state = None if self.is_changed else rng.state_text(thing)
        self.check(thing, scan)

    def check(self, thing: Any, scan: Scan) -> None:
        if (state := rng.state_text(thing)) != self.state:
            self.state = state
            text = states.as_text(rng.state_of(thing), VALUE_BYTES_MAX)
            self.report(scan, json.dumps(["generator", *name_of_class(self.kind), text]))


class Holder(Node):
    """Watches a container, an object, a module or a running function. A step is a name, or the position of an entry."""

    __slots__ = (
        "base",
        "children",
        "cursor",
        "identities",
        "is_recorded",
        "keys",
        "kinds",
        "names",
        "reported",
        "slots",
        "values",
    )

    def begin(self, thing: Any, scan: Scan) -> None:
        self.base = base_of(self.kind)
        self.children = dict[Any, Node]()
        self.reported = dict[str, str]()  # by name, the paths of attributes with simple values that have changed
        self.names = list[str]()
        self.slots = list[Any]()
        self.identities = list[int]()
        self.kinds = list[type]()
        self.keys = list[Any]()
        self.values = list[Any]()  # of entries: the value if it can't change, else MISSING
        self.is_recorded = False
        self.cursor = 0
        is_baseline = not self.is_changed
        if not is_baseline and self.base is None and self.depth:
            self.report(scan, json.dumps(["object", *name_of_class(self.kind)]))
        if self.kind not in CONTAINERS:
            self._check_attributes(thing, scan, is_baseline=is_baseline, is_first=True)
        if self.base is not None:
            self._check_entries(thing, scan, is_baseline=is_baseline, is_first=True)

    def check(self, thing: Any, scan: Scan) -> None:
        if self.kind not in CONTAINERS:
            self._check_attributes(thing, scan)
        if self.base is not None:
            self._check_entries(thing, scan)

    def forget(self) -> None:
        self.is_recorded = False

    def drop(self, scan: Scan) -> None:
        super().drop(scan)
        scan.changes.update(dict.fromkeys(self.reported.values()))
        for child in self.children.values():
            child.drop(scan)

    def _check_attributes(self, thing: Any, scan: Scan, *, is_baseline: bool = False, is_first: bool = False) -> None:
        attributes = watched_attributes(thing)
        names = [*attributes]
        values = [*attributes.values()]
        identities = [*map(id, values)]
        kinds = [*map(type, values)]
        if names != self.names or identities != self.identities or kinds != self.kinds:
            self.is_lasting |= not is_first
            before = dict(zip(self.names, zip(self.identities, self.kinds, self.slots, strict=True), strict=True))
            slots = list[Any]()
            for name, value in attributes.items():
                identity, kind, slot = before.pop(name, (0, None, None))
                if identity != id(value) or kind is not type(value):
                    slot = self._set_attribute(name, value, slot, scan, is_baseline=is_baseline)
                slots.append(slot)
            for name in before:
                self._drop_part(name, scan)
            self.names, self.identities, self.kinds, self.slots = names, identities, kinds, slots
        for step, child in self.children.items():
            if type(step) is str:
                self._visit(step, child, attributes[step], scan)

    def _set_attribute(self, name: str, value: Any, before: Any, scan: Scan, *, is_baseline: bool) -> Any:
        """Returns what is kept alive of the value."""
        if not is_immutable(value):
            if name not in self.children:
                self._drop_part(name, scan)
                scan.new_parts.append((self, name, value, is_baseline))
            return MISSING
        if not is_baseline:
            self._drop_part(name, scan)
            path, address = self._locate(name)
            self.reported[name] = path
            if type(value) in (str, bytes) and len(value) > VALUE_BYTES_MAX:
                scan.too_large[path] = False
            else:
                scan.changes[path] = Change(address, False, f'["value",{text_of(value)}]')
        return value

    def _visit(self, step: Any, child: Node, thing: Any, scan: Scan) -> None:
        if child.watches(thing) and id(thing) not in scan.seen:
            scan.seen[id(thing)] = child, thing
            child.check(thing, scan)
        else:
            scan.new_parts.append((self, step, thing, False))

    def _drop_part(self, step: Any, scan: Scan) -> None:
        if (child := self.children.pop(step, None)) is not None:
            child.drop(scan)
        elif (path := self.reported.pop(step, None)) is not None:
            scan.changes[path] = None

    def _check_entries(self, thing: Any, scan: Scan, *, is_baseline: bool = False, is_first: bool = False) -> None:
        base: Any = self.base
        length = base.__len__(thing)
        known = len(self.values)
        start = 0
        if known > COMPARED_MAX and length >= known and base not in (set, frozenset):
            start = known - WINDOW
        keys, values = _entries_from(base, thing, start)
        changed = self._differing(start, keys, values)
        if start and changed and changed[0] < known:
            start = 0
            keys, values = _entries_from(base, thing, 0)
            changed = self._differing(0, keys, values)
        length = start + len(values)
        for position in range(length, known):
            self._drop_part(position, scan)
        del self.values[length:], self.keys[length:]
        for position in changed:
            value = values[position - start]
            slot = value if is_immutable(value) else MISSING
            self._drop_part(position, scan)
            self.values[position : position + 1] = [slot]
            if base is dict:
                self.keys[position : position + 1] = [keys[position - start]]
        fresh = {*changed}
        for position, value in enumerate(values, start):
            if self.values[position] is MISSING:
                if position in self.children:
                    self._visit(position, self.children[position], value, scan)
                elif not (is_baseline and length > COMPARED_MAX) and (position in fresh or known <= COMPARED_MAX):
                    scan.new_parts.append((self, position, value, is_baseline))
        if not is_baseline and (changed or length != known or is_first):
            self.is_lasting |= not is_first
            positions = changed if self.is_recorded else range(length)
            self.is_recorded = True
            self.report(scan, _head_of_container(thing), length, {index: self._text(index) for index in positions})

    def _differing(self, start: int, keys: list[Any], values: list[Any]) -> list[int]:
        """Positions with another key or simple value, and new ones."""
        positions = range(start, start + len(values))
        changed = [
            position
            for position in compress(positions, map(is_not, values, self.values[start:]))
            if self.values[position] is not MISSING or is_immutable(values[position - start])
        ]
        if keys:
            changed = sorted({*changed, *compress(positions, map(is_not, keys, self.keys[start:]))})
        return [*changed, *positions[len(self.values) - start :]]

    def _text(self, position: int) -> str:
        value = self.values[position]
        text = PART if value is MISSING else text_of(value)
        if self.base is not dict:
            return text
        key = self.keys[position]
        return f"{text_of(key) if is_immutable(key) else PART}\n{text}"

    def _locate(self, step: Any) -> tuple[str, str]:
        """Path and address of a part."""
        if type(step) is str:
            separator = "" if self.path[-1:] in ("", ":") else "."
            return f"{self.path}{separator}{step}", f"{self.address},{json.dumps(step)}"
        if self.base is not dict:
            return f"{self.path}[{step}]", f"{self.address},{step}"
        if is_immutable(key := self.keys[step]):
            return f"{self.path}[{key!r}]", f"{self.address},[{text_of(key)}]"
        return f"{self.path}[#{step}]", f"{self.address},{step}"

    def adopt(self, step: Any, thing: Any, scan: Scan, *, is_baseline: bool) -> None:
        """Begin to watch a part."""
        child = self.children.get(step)
        owner = scan.seen.get(id(thing))
        if isinstance(child, Alias) and owner and child.target is owner[0]:
            return
        self._drop_part(step, scan)
        node_type = Alias if owner else node_type_of(thing)
        if node_type is None or id(thing) in scan.kept or self.depth >= DEPTH_MAX or self.base in (set, frozenset):
            return
        child = self.children[step] = node_type(*self._locate(step), self.depth + 1, thing, is_baseline=is_baseline)
        scan.seen.setdefault(id(thing), (child, thing))
        child.begin(thing, scan)


def _entries_from(base: Any, container: Any, start: int) -> tuple[list[Any], list[Any]]:
    """Keys and values; of a long container, reading its end takes no longer than that of a short one."""
    if not start:
        entries = objects.entries_of(container)
        if isinstance(entries, dict):
            return [*entries], [*entries.values()]
        assert entries is not None
        return [], sorted(entries, key=repr) if base in (set, frozenset) else entries
    count = base.__len__(container) - start
    if base is dict:
        items = [*islice(reversed(dict.items(container)), count)][::-1]
        return [key for key, _ in items], [value for _, value in items]
    return [], [*islice(reversed(container), count)][::-1]


def _head_of_container(container: Any) -> str:
    option = container.maxlen if isinstance(container, deque) else None
    if isinstance(container, dict) and (factory := getattr(type(container), "default_factory", None)):
        option = name_of_class(factory.__get__(container))
    return json.dumps(["container", *name_of_class(type(container)), option])


def name_of_class(kind: Any) -> tuple[str, str]:
    return str(getattr(kind, "__module__", "")), str(getattr(kind, "__qualname__", ""))


@cache
def base_of(kind: type) -> type | None:
    return next((base for base in CONTAINERS if issubclass(kind, base)), None)


def watched_attributes(thing: Any) -> Mapping[str, Any]:
    attributes = objects.attributes_of(thing)
    if isinstance(thing, nn.Module):
        return {name: value for name, value in attributes.items() if name not in MODULE_TABLES}
    return attributes


def node_type_of(thing: Any) -> type[Node] | None:
    """None for what isn't watched."""
    kind = type(thing)
    if issubclass(kind, type):
        return Holder if is_of_script(str(thing.__module__)) and not issubclass(thing, Enum) else None
    if issubclass(kind, objects.ARRAYS):
        return Array if kind in (torch.Tensor, nn.Parameter, np.ndarray) and is_readable(thing) else None
    if issubclass(kind, rng.GENERATOR_TYPES):
        is_own = kind.__name__ != "SystemRandom" and not any(thing is other for other in rng.GLOBAL_GENERATORS)
        return Generator if is_own else None
    return Holder if _is_holder_type(kind) else None


@cache
def _is_holder_type(kind: type) -> bool:
    if issubclass(kind, torch.optim.Optimizer) or objects.is_elaswave_class(kind):
        return False
    return issubclass(kind, (*CONTAINERS, *NAMESPACES)) or is_of_script(kind.__module__)


def is_watched_root(root: Any) -> bool:
    return type(root) is not types.FrameType or is_of_script(root.f_globals.get("__name__", ""))


class Watch:
    def __init__(self) -> None:
        self.roots = dict[str, Holder]()

    def scan(self, roots: Roots, kept: Collection[int], *, is_baseline: bool = False) -> Scan:
        scan = Scan(kept, is_baseline=is_baseline)
        for name in [name for name, node in self.roots.items() if not node.watches(roots.get(name, MISSING))]:
            self.roots.pop(name).drop(scan)
        for name, root in roots.items():
            if (node := self.roots.get(name)) is not None:
                scan.seen[id(root)] = node, root
                node.check(root, scan)
        for name, root in roots.items():
            if name not in self.roots and id(root) not in scan.seen:
                is_old = is_baseline or isinstance(root, types.ModuleType)
                node = self.roots[name] = Holder(name, json.dumps(name), 0, root, is_baseline=is_old)
                node.is_lasting = True
                scan.seen[id(root)] = node, root
                node.begin(root, scan)
        scan.finish()
        return scan
