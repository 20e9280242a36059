"""Reads and writes what one object of the script holds, without running its code."""

import array
import ctypes
import gc
import random
import zlib
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain, islice
from operator import is_
from types import FrameType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset
from torch.utils.hooks import RemovableHandle

from elaswave.base.device_copies import begin_to_fetch
from elaswave.base.user_code import PRODUCT, is_of_product, module_of
from elaswave.script.variables import objects
from elaswave.script.variables.iterators import DEPTH_MAX, is_iterator_type, position_of
from elaswave.script.variables.kinds import INERT, has_native_state, is_named_in
from elaswave.script.variables.library_objects import Outline, Role, Verdict, role_of, verdict_on
from elaswave.script.variables.objects import ARRAYS, FROZEN, LONG_CONTAINER, SIMPLE_TYPES, Key, container_length
from elaswave.script.variables.undo import are_equal, belongs_to_script, differ, is_plain, is_stateful
from elaswave.script.variables.values import READ_MAX, digest_of_array, has_state
from elaswave.state import rng_resharding
from elaswave.state.states import IMMUTABLE_TYPES

LONG = 1_024  # entries; of a longer container, a quick scan sees only the length and the last entries
LAST = 8
INNER_MAX = 16 * LONG  # the objects in a container are followed if they have no more entries together
FINGERPRINT_MAX = 1 << 18  # parts at one depth
SMALL_BYTES = 4 << 10  # of a larger array, a quick scan reads only the first bytes
FIRST_BYTES = 256
WARY_SCANS = 256  # an object is compared whole in so many scans after a change that a quick scan has missed
CLASS = "__class__"
UNCHANGEABLE = (*INERT, "torch._", "torch.fx", "matplotlib.", "contextlib.", "fsspec.", "warnings.", "_frozen_import")
"""Name prefixes of the types of libraries whose objects are only referred to."""


class Entries(NamedTuple):
    """The first `length` of some `items`. While a container only grows, its earlier versions share them."""

    items: Any
    length: int

    def copy(self) -> Any:
        items = self.items
        return dict(islice(items.items(), self.length)) if type(items) is dict else items[: self.length]


class Uncopied:
    """Stands for one version of a state that can't be set again."""

    def __init__(self, mark: Any = None) -> None:
        self.mark = mark


class Content(NamedTuple):
    """What an object has held at some time; `is_first`: when it was found."""

    attributes: dict[str, Any]
    entries: Any = None
    is_first: bool = False


UNREAD = Content({})


def is_mark(name: Any, value: Any) -> bool:
    """Return whether the job has put a part into an object of the script, as it does with its hooks."""
    is_hook = type(value) is FunctionType and is_of_product(value.__globals__.get("__name__"))
    return is_hook or (type(name) is str and name.startswith(f"_{PRODUCT}"))


def changed_names(before: Mapping[Any, Any], now: Mapping[Any, Any]) -> Iterator[Any]:
    """Yield the names or keys whose values differ, except for the job's own."""
    for one, other in ((before, now), (now, before)):
        yield from (name for name, part in one.items() if other.get(name, ...) is not part and not is_mark(name, part))


class Node:
    """An object of the script. This base class is for one that is only referred to, such as a file.

    Attributes:
        paths: those that have led to it at the baseline; other processes find their own object by them.
        names: the attributes that the script has ever changed.
        keys: the same for the entries of a dict.
        is_data: it belongs to the data set.
        is_cache: loading samples has changed its entries.
        is_inner: it is a part of a module or of a library's object, which need all their parts.
        wary_scans: in so many further scans, it is compared whole.
    """

    content = UNREAD
    names: Collection[str] = frozenset()
    keys: Collection[Any] = frozenset()
    page: Any = None
    born = num_holders = wary_scans = 0
    is_data = is_cache = is_inner = has_other_entries = False

    def __init__(self, thing: Any, path: str = "") -> None:
        self.thing = thing
        self.path = path
        self.paths: list[str] = []
        self.children: dict[int, Node] = {}  # by the ids of their objects

    @property
    def is_changed(self) -> bool:
        return bool(self.names) or self.has_other_entries

    @property
    def is_polled(self) -> bool:
        """Whether each scan must read it, as the comparison of its page says nothing about it."""
        return False

    def read(self, *, is_thorough: bool = False) -> Content:
        """Return what the object holds now; that is `content` itself if nothing has changed."""
        before = self.content
        attributes = self.read_attributes()
        entries = self.read_entries(before.entries, is_thorough=is_thorough or self.wary_scans > 0)
        if before is not UNREAD and entries is before.entries and not differ(before.attributes, attributes):
            return before
        return Content(attributes, entries, before is UNREAD)

    def note_change(self, before: Content) -> None:
        """Remember which parts of `content` the script has changed."""
        if names := {*changed_names(before.attributes, self.content.attributes)}.difference(self.names):
            self.names = names.union(self.names)
        self.has_other_entries |= before.entries is not self.content.entries

    def parts(self) -> Iterable[tuple[str | Key, Any]]:
        """Return the parts of `content` that are followed, each with its name."""
        return self.content.attributes.items()

    def read_attributes(self) -> dict[str, Any]:
        return {}

    def read_entries(self, before: Any, *, is_thorough: bool) -> Any:
        """Return the entries, numbers or state of the object; `before` itself if they are the same."""
        return None

    def write_attributes(self, attributes: Mapping[str, Any], names: Iterable[str]) -> None:
        """Give these names their values in `attributes`, or remove them."""

    def write_entries(self, entries: Any, keys: Collection[Any]) -> None:
        """Set what `read_entries` has returned; of a dict, only the order and these keys."""

    @property
    def may_hide_changes(self) -> bool:
        """Whether a thorough scan may find more than a quick one."""
        return False

    def fingerprint(self) -> int:
        """Return a digest of all that a quick scan may miss."""
        return 0


class Holder(Node):
    """An object with attributes or entries, or a running function."""

    num_growths = 0
    is_cleared = False  # it is a long cache, and the script has emptied it
    follows_all = False  # an object in this container has changed while it wasn't followed
    inner: tuple[Any, int] | None = None  # the entries at the last thorough scan, with their fingerprint

    @property
    def is_polled(self) -> bool:
        return type(self.thing) is FrameType or container_length(self.thing) > LONG

    def read_attributes(self) -> dict[str, Any]:
        attributes = objects.attributes_of(self.thing)
        if issubclass(type(self.thing), nn.Module) or objects.is_of_script(module_of(type(self.thing))):
            attributes[CLASS] = type(self.thing)
        return attributes

    def read_entries(self, before: Entries | None, *, is_thorough: bool) -> Entries | None:
        """Return a copy of a container's entries. A long cache counts as empty: all that a script does is clear it."""
        length = container_length(self.thing)
        if before is not None and self.is_cache and max(length, before.length) > LONG:
            return before if length and not before.items else Entries([], length)
        is_quick = before is not None and min(length, before.length) > LONG and not is_thorough
        if is_quick and before is not None and (grown := self._grown(before, length)) is not None:
            return grown
        if (entries := objects.entries_of(self.thing)) is None:
            return None
        is_same = before is not None and before.length == len(entries) and not differ(before.copy(), entries)
        return before if is_same else Entries(entries, len(entries))

    def _grown(self, before: Entries, length: int) -> Entries | None:
        """Return the entries of a long container whose earlier last ones are in their places; otherwise None."""
        added = length - before.length
        base = objects.base_of(type(self.thing))
        if base not in (list, dict) or added < 0 or before.length != len(before.items):
            return before if base is not deque and not added else None  # a full deque shifts its entries
        last = _last_of(self.thing, LAST + added)
        pairs = _last_of(before.items, LAST), last[:LAST]
        if not all(map(is_, *(map(chain.from_iterable, pairs) if base is dict else pairs), strict=True)):
            return None
        (before.items.update if base is dict else before.items.extend)(last[LAST:])
        return Entries(before.items, length) if added else before

    def note_change(self, before: Content) -> None:
        had_other_entries = self.has_other_entries
        super().note_change(before)
        old, new = before.entries, self.content.entries
        if old is new or old is None:
            return
        self.is_cleared |= self.is_cache and old.length > LONG and not new.length
        if type(new.items) is list:
            self.num_growths += new.length > old.length
            return
        if new.items is old.items:
            keys = {key for key, _ in _last_of(new.items, new.length - old.length)}
        else:
            keys = {*changed_names(old.copy() or {}, new.items)}
            self.has_other_entries = had_other_entries or bool(keys) or old.length == new.length
        self.add_keys(keys)

    def add_keys(self, keys: set[Any]) -> None:
        if type(self.keys) is set:
            self.keys.update(keys)
        else:
            self.keys = keys

    @property
    def _has_unfollowed(self) -> bool:
        """Whether only the last objects in a container are followed, as it holds samples or a history."""
        if self.content.entries is None:
            return False
        items, length = self.content.entries
        if length <= LONG_CONTAINER or (self.follows_all and length <= INNER_MAX):
            return False
        values = items.values() if type(items) is dict else items
        if issubclass(type(next(iter(values), None)), nn.Module):
            return False
        if self.is_data or self.num_growths > LAST or length > LONG:
            return True
        return not SIMPLE_TYPES.issuperset(map(type, values)) and sum(map(container_length, values)) > INNER_MAX

    def parts(self) -> Iterable[tuple[str | Key, Any]]:
        attributes = self.content.attributes.items()
        items = self.content.entries and self.content.entries.items
        if not items or issubclass(type(self.thing), set | frozenset):  # whose order differs between processes
            return attributes
        count = LAST if self._has_unfollowed else len(items)
        last = _last_of(items, count)
        entries = last if type(items) is dict else enumerate(last, len(items) - count)
        return chain(attributes, ((Key(key), part) for key, part in entries if type(part) not in IMMUTABLE_TYPES))

    def write_attributes(self, attributes: Mapping[str, Any], names: Iterable[str]) -> None:
        """Give these names their values, or remove them. New variables stay, as an import binds its name only once."""
        thing = self.thing
        present = self.read_attributes()
        for name in names:
            if name not in attributes:
                if name in present and not issubclass(type(thing), FrameType | ModuleType):
                    objects.remove_attribute(thing, name)
            elif present.get(name, ...) is not attributes[name]:
                (object.__setattr__ if name == CLASS else objects.set_attribute)(thing, name, attributes[name])

    def write_entries(self, entries: Entries, keys: Collection[Any]) -> None:
        wanted = entries.copy()
        present: Any = objects.entries_of(self.thing)
        if type(wanted) is dict:
            kept = {key: part for key, part in present.items() if key not in keys}
            wanted = {key: part for key, part in wanted.items() if key in keys or key in kept} | kept
        if not issubclass(type(self.thing), FROZEN) and differ(wanted, present):
            objects.set_entries(self.thing, wanted or {})

    @property
    def may_hide_changes(self) -> bool:
        return container_length(self.thing) > LONG_CONTAINER and not self.is_cache

    def has_inner_change(self) -> bool:
        """Return whether the objects that aren't followed may have changed since the last call."""
        earlier = self.inner
        self.inner = (self.content.entries, self.fingerprint()) if self._has_unfollowed else None
        if earlier is None or self.inner is None or earlier[1] == self.inner[1]:
            return False
        self.follows_all |= earlier[0] is self.inner[0]
        return True

    def fingerprint(self) -> int:
        """Return a digest of a container's entries, and of three levels of their parts, as far as these are few."""
        level = [self.thing]
        digest = 0
        for _ in range(4):
            holders = [part for part in level if _is_record(type(part))]
            if digest and sum(map(container_length, holders)) > FINGERPRINT_MAX:
                break
            level = gc.get_referents(*holders)
            digest = hash((digest, *map(id, level)))
            del level[FINGERPRINT_MAX:]
            digest = hash((digest, *map(_value_of, level)))
        return digest


def _last_of(container: Any, count: int) -> list[Any]:
    """Return the last entries of a list, or the last items of a dict."""
    is_dict = issubclass(type(container), dict)
    return [*islice(reversed(objects.items_of(container)) if is_dict else list.__reversed__(container), count)][::-1]


def _is_record(kind: type) -> bool:
    return kind not in SIMPLE_TYPES and (objects.base_of(kind) is not None or objects.is_of_script(module_of(kind)))


def _value_of(part: Any) -> Any:
    """Return what tells an object from an earlier one at the same address."""
    if type(part) is torch.Tensor:
        return part.is_inference() or part._version
    return part if type(part) in SIMPLE_TYPES else None


class Weight(Node):
    """A tensor whose values are not the script's affair, as the job trains them."""

    OPTIONS = ("requires_grad", "_backward_hooks")

    def read_attributes(self) -> dict[str, Any]:
        return {name: getattr(self.thing, name) for name in self.OPTIONS if isinstance(self.thing, torch.Tensor)}

    def write_attributes(self, attributes: Mapping[str, Any], names: Iterable[str]) -> None:
        for name in {*names}.intersection(self.OPTIONS):
            setattr(self.thing, name, attributes[name])


class Array(Weight):
    """A tensor or an array. A large one is copied only once it is known to change.

    Attributes:
        first_bytes: its memory or the beginning of that, which shows writes that pass by the version counter.
        is_alias: it shows the memory of weights that the job trains.
    """

    is_copied = is_alias = False
    first_bytes: Any = b""
    _mark: Any = None

    @property
    def is_polled(self) -> bool:
        return self.wary_scans > 0 or (isinstance(self.thing, torch.Tensor) and self.thing.is_inference())

    @property
    def is_on_device(self) -> bool:
        return isinstance(self.thing, torch.Tensor) and not self.thing.is_cpu

    def _read_mark(self) -> Any:
        thing = self.thing
        is_tensor = isinstance(thing, torch.Tensor)
        address = thing.data_ptr() if is_tensor else thing.ctypes.data
        size = thing.nbytes if thing.nbytes <= SMALL_BYTES else FIRST_BYTES
        if not (thing.is_contiguous() if is_tensor else thing.flags.forc):
            size = min(size, thing.itemsize)
        self.first_bytes = (ctypes.c_char * size).from_address(address) if address and not self.is_on_device else b""
        return _value_of(thing.detach()) if is_tensor else 0, address, thing.shape, bytes(self.first_bytes)

    def copy(self) -> Any:
        """Return the present values, on the host. A device is not waited for."""
        if isinstance(self.thing, np.ndarray):
            return self.thing.copy(order="K")
        return begin_to_fetch(self.thing.detach()) if self.is_on_device else self.thing.detach().clone()

    def read_entries(self, before: Any, *, is_thorough: bool) -> Any:
        earlier, self._mark = self._mark, self._read_mark()
        if before is not None and (self.is_alias or (earlier == self._mark and not is_thorough)):
            return before
        is_unseen = self.wary_scans > 0 and self.is_on_device  # a comparison would wait for it
        if earlier == self._mark and not is_unseen and self._holds(before):
            return before
        self.is_copied = (self.is_copied or before is not None) and not self.is_cache
        return self.copy() if self.is_copied and is_plain(self.thing) else Uncopied()

    def _holds(self, before: Any) -> bool:
        if type(before) is not Uncopied:
            return are_equal(self.thing.cpu() if self.is_on_device else self.thing, before)
        earlier, before.mark = before.mark, self.fingerprint()
        return earlier in (None, before.mark)

    def write_entries(self, entries: Any, keys: Collection[Any]) -> None:
        thing = self.thing
        if self.is_alias:
            return
        if isinstance(thing, np.ndarray):
            thing[...] = entries
        elif (thing.shape, thing.dtype) != (entries.shape, entries.dtype):
            thing.data = entries.to(thing.device, copy=True)
        else:
            with torch.inference_mode(thing.is_inference()):
                thing.detach().copy_(entries)

    @property
    def may_hide_changes(self) -> bool:
        return len(self.first_bytes) < self.thing.nbytes and not (self.is_cache or self.is_alias)

    def fingerprint(self) -> int:
        return digest_of_array(self.thing, READ_MAX) if is_plain(self.thing) else 0


class Generator(Node):
    """A random number generator."""

    _comparable: Any = None
    _source: Any = None  # numpy's generator of bits, held for as long as its memory is read
    _memory: Sequence[Any] = ()
    _mark: Any = None

    @property
    def is_polled(self) -> bool:
        return True

    def read_entries(self, before: Any, *, is_thorough: bool) -> Any:
        if self._memory and before is not None and self._read_mark() == self._mark:
            return before
        self._find_memory()
        self._mark = self._read_mark()
        state = rng_resharding.state_of(self.thing)
        earlier, self._comparable = self._comparable, _comparable(state)
        return before if earlier == self._comparable else state

    def _find_memory(self) -> None:
        """Find the bytes that hold the state, if they are known: reading them is far faster than asking for it."""
        thing = self.thing
        if type(thing) is random.Random:
            self._memory = [_fields_of(thing)]
        elif type(thing) in (np.random.RandomState, np.random.Generator):
            self._source = thing._bit_generator
            self._memory = [*map(_fields_of, (thing, self._source))] * _has_state_in_fields(type(self._source))

    def _read_mark(self) -> list[Any]:
        return [*map(bytes, self._memory), getattr(self.thing, "gauss_next", None)]

    def write_entries(self, entries: Any, keys: Collection[Any]) -> None:
        rng_resharding.set_state(self.thing, entries)


def _fields_of(thing: Any) -> Any:
    """Return a view of an object's fields in C, without its reference count."""
    size = type(thing).__basicsize__ - object.__basicsize__
    return (ctypes.c_char * size).from_address(id(thing) + object.__basicsize__)


@cache
def _has_state_in_fields(kind: Any) -> bool:
    """Return whether a class is one of numpy's generators of bits, and a draw changes the object's own memory."""
    if not module_of(kind).startswith("numpy.random."):
        return False
    before = bytes(_fields_of(source := kind(0)))
    source.random_raw()
    return bytes(_fields_of(source)) != before


def _comparable(state: Any) -> Any:
    if type(state) is dict:
        return [*map(_comparable, state.values())]
    if type(state) is torch.Tensor:
        return ctypes.string_at(state.data_ptr(), state.nbytes)
    return state.tobytes() if type(state) is np.ndarray else state


class Opaque(Node):
    """An object whose changes are seen, but can't be made again: an iterator, or a library's with state in C."""

    @property
    def is_polled(self) -> bool:
        return True

    def read_entries(self, before: Uncopied | None, *, is_thorough: bool) -> Uncopied:
        thing = self.thing
        if is_iterator_type(type(thing)) or type(thing) in (bytearray, array.array):
            mark = position_of(thing) if is_iterator_type(type(thing)) else zlib.crc32(thing)
            return before if before and before.mark == mark else Uncopied(mark)
        return before if before and not before.mark.differs_from(thing) else Uncopied(Outline(thing))


def _is_running(iterator: Any, depth: int = DEPTH_MAX) -> bool:
    """Return whether an iterator is waiting for the job's next attempt, or is the job's."""
    if type(iterator) is GeneratorType:
        return iterator.gi_running or is_of_product(iterator.gi_frame and iterator.gi_frame.f_globals.get("__name__"))
    parts = (
        gc.get_referents(iterator) if depth and (is_iterator_type(type(iterator)) or type(iterator) is tuple) else ()
    )
    return any(_is_running(part, depth - 1) for part in parts[:LAST])


def node_type_of(thing: Any, *, is_inner: bool) -> type[Node]:
    """Return the class of the node that follows an object."""
    kind = type(thing)
    if issubclass(kind, ARRAYS):
        return Array if is_plain(thing) else Node
    if issubclass(kind, rng_resharding.GENERATOR_TYPES):
        return Generator if has_state(thing) else Node
    if issubclass(kind, ModuleType):
        return Node  # those of the script are roots
    if belongs_to_script(thing) or kind is RemovableHandle:
        return Holder if objects.can_be_reached(kind) else Node
    if kind is MethodType:
        return Holder
    if not objects.can_be_reached(kind) or issubclass(kind, type) or is_named_in(UNCHANGEABLE, kind):
        return Node
    if is_iterator_type(kind) or kind in (bytearray, array.array):
        return Node if _is_running(thing) else Opaque
    verdict = verdict_on(thing, ())
    if role_of(kind) is Role.RESOURCE or verdict is Verdict.OF_PROCESS or has_native_state(kind):
        return Node
    return Holder if verdict is Verdict.PLAIN or is_inner or is_stateful(kind) else Opaque


def has_inner_parts(holder: Node) -> bool:
    """Return whether the parts of an object are `is_inner`."""
    kind = type(holder.thing)
    if issubclass(kind, nn.Module | Dataset) or not belongs_to_script(holder.thing):
        return True
    return holder.is_inner and not issubclass(kind, FunctionType | type)
