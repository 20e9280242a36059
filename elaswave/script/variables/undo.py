"""Restore the script's variables, after code that must leave no trace: a batch or a step that runs a second time."""

import random
import types
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from operator import is_not
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from elaswave.base.user_code import module_of
from elaswave.script.variables import objects
from elaswave.script.variables.iterators import is_iterator_type, position_of
from elaswave.script.variables.library_objects import (
    Outline,
    Role,
    Verdict,
    has_variables_of_script,
    role_of,
    verdict_on,
)
from elaswave.script.variables.objects import ARRAYS, CONTAINERS, FROZEN, LONG_CONTAINER, Reached, Roots, is_of_script
from elaswave.state import rng_resharding
from elaswave.state.mapped_tensors import have_same_bytes

ABSENT = sentinel("ABSENT")  # the value of an attribute or entry that doesn't exist
PARTS_MAX = 20_000
COPIED_MAX = 16 << 20  # size of the tensors and arrays that are copied at most
FILLED_BY_SCRIPTS = (*CONTAINERS, nn.Module, Dataset, Sampler, DataLoader, types.SimpleNamespace, Namespace)
"""Types of libraries whose objects a script fills with its own values. For other library objects, see
`library_objects`."""


def belongs_to_script(thing: Any) -> bool:
    """Return whether an object is the script's own, or of a kind that scripts fill, such as a container or module."""
    kind = type(thing)
    if kind is types.FrameType:
        return has_variables_of_script(thing)
    if kind is types.FunctionType or issubclass(kind, type):
        return is_of_script(str(thing.__module__))
    return issubclass(kind, (types.ModuleType, *FILLED_BY_SCRIPTS)) or is_of_script(module_of(kind))


def is_training_state(thing: Any, kept: Collection[int]) -> bool:
    """Return whether a library's object has a `state_dict()`, as a scheduler or a metric has.

    An optimizer counts only if its parameters are plain, and none is among the `kept` ids.
    """
    if not is_stateful(type(thing)):
        return False
    if issubclass(type(thing), Optimizer):  # that of kept parameters gets its state with them
        parameters = [parameter for group in vars(thing).get("param_groups", ()) for parameter in group["params"]]
        return bool(parameters) and all(id(parameter) not in kept and is_plain(parameter) for parameter in parameters)
    return True


@cache
def is_stateful(kind: type) -> bool:
    """Return whether a class has `state_dict` and `load_state_dict`, and is neither iterable nor elaswave's.

    Sources of data read ahead, and a framework that has been made elastic restores itself.
    """
    if issubclass(kind, Iterable) or any(objects.is_of_product(module_of(base)) for base in kind.__mro__):
        return False
    return all(any(name in vars(base) for base in kind.__mro__) for name in ("state_dict", "load_state_dict"))


class Part(NamedTuple):
    """A place that holds a value: an attribute, an entry of a dict, or with no `name` the content of its holder."""

    path: str
    holder: Any
    name: str | objects.Key | None = None

    def read(self) -> Any:
        """Return the value, or `ABSENT`. A content is copied."""
        _, holder, name = self
        if isinstance(name, objects.Key):
            return dict.get(holder, name.key, ABSENT)
        if name is not None:
            return objects.attributes_of(holder).get(name, ABSENT)
        return _copy_of(holder) if isinstance(holder, ARRAYS) else objects.entries_of(holder)

    def holds(self, value: Any) -> bool:
        """Return whether this has the value that `read` has once returned."""
        if self.name is not None:
            return self.read() is value
        return are_equal(self.holder, value) if isinstance(self.holder, ARRAYS) else not differ(value, self.read())

    def write(self, value: Any) -> None:
        """Set this attribute, entry or array content to a value from `read`; `ABSENT` removes an attribute or entry.

        A local variable of a running function can't be removed, and stays.
        """
        _, holder, name = self
        if self.holds(value):
            return
        if isinstance(holder, ARRAYS):
            (holder.data if isinstance(holder, torch.Tensor) else holder)[...] = value
        elif name is None:
            objects.set_entries(holder, value)
        elif value is not ABSENT:
            objects.set_part(holder, name, value)
        elif isinstance(name, objects.Key):
            del holder[name.key]
        elif not isinstance(holder, types.FrameType):
            objects.remove_attribute(holder, name)


class Undo:
    """A snapshot of what the script holds, which can be restored. Of a long container, only which objects are in it."""

    def __init__(
        self,
        roots: Roots,
        left_out: Collection[int] = (),
        copied_max: int = COPIED_MAX,
        *,
        has_training_state: bool = False,
    ) -> None:
        """Take the snapshot: note what each object that `roots` lead to holds, and copy arrays and generators' states.

        Args:
            roots: the script's modules and running functions.
            left_out: ids of the objects to skip.
            copied_max: the most bytes of tensors and arrays to copy; further ones can't be restored.
            has_training_state: also include objects of libraries that have a `state_dict()`, such as schedulers.
        """
        self.roots = roots
        self._left_out = left_out
        self._has_training_state = has_training_state
        self._objects: list[Reached] = []
        self._empty_dicts: list[Reached] = []  # every module has a dozen of them
        self._copies: list[tuple[Reached, Any]] = []
        self._versions: list[tuple[Reached, int]] = []  # of tensors that are too large to be copied
        self._iterators: list[tuple[str, Any, Any]] = []  # each with its path and its position
        self._bytes_left = copied_max
        self._library_objects: list[Reached] = []  # the outermost objects of libraries that can be copied
        self._outlines: list[tuple[Reached, Outline]] = []  # to notice changes in those that can't
        self._inner = set[int]()  # ids of the copied objects of libraries, and of the objects in them
        seen = {*left_out}
        while roots:  # the objects of libraries come last, so that they take no room from the script's own
            roots = self._copyable_among(self._snapshot_reachable(roots, seen))
            seen.difference_update(map(id, roots.values()))

    def _snapshot_reachable(self, roots: Roots, seen: set[int]) -> list[Reached]:
        """Add all that `roots` lead to to the snapshot; return the objects of libraries at which the walk has stopped.

        `seen` has the ids to skip, and gets those of the visited objects.
        """
        of_libraries = list[Reached]()

        def note_skipped(reached: Reached) -> None:
            seen.add(id(reached.thing))
            if role_of(type(reached.thing)) is Role.OBJECT:
                of_libraries.append(reached)

        for reached in objects.walk(roots, PARTS_MAX, seen, self._is_entered, on_skipped=note_skipped):
            kind = type(reached.thing)
            seen.add(id(reached.thing))
            if kind in (dict, OrderedDict):  # most are, so they come first
                (self._objects if reached.entries else self._empty_dicts).append(reached)
            elif issubclass(kind, rng_resharding.GENERATOR_TYPES):
                if not issubclass(kind, random.SystemRandom):  # as W&B holds one; it has no state
                    self._copies.append((reached, rng_resharding.state_of(reached.thing)))
            elif issubclass(kind, ARRAYS):
                self._copy(reached)
            elif belongs_to_script(reached.thing) or self._is_state(reached.thing):
                self._objects.append(reached)
            elif role_of(kind) is Role.OBJECT and not is_stateful(kind):
                of_libraries.append(reached)
        return of_libraries

    def _is_state(self, thing: Any) -> bool:
        """Return whether a library's object is restored, as part of a plain object or as training state."""
        if id(thing) in self._inner and not is_stateful(type(thing)):
            return True
        return self._has_training_state and is_training_state(thing, self._left_out)

    def _is_entered(self, reached: Reached) -> bool:
        """Return whether the snapshot includes an object's parts: it is restored itself, and is no long container."""
        is_short = len(reached.entries or ()) <= LONG_CONTAINER
        return is_short and (belongs_to_script(reached.thing) or self._is_state(reached.thing))

    def _copyable_among(self, of_libraries: Iterable[Reached]) -> Roots:
        """Return the objects of libraries that can be copied and restored, as further roots of the snapshot.

        Of the others, an `Outline` is noted to tell later whether they have changed, unless they belong to the process.
        """
        copyable = dict[str, Any]()
        for reached in of_libraries:
            inner = dict[int, Any]()
            verdict = verdict_on(reached.thing, self._left_out, inner)
            if verdict is Verdict.PLAIN:
                copyable[reached.path] = reached.thing
                self._library_objects.append(reached)
                self._inner.update(inner)
            elif verdict is not Verdict.OF_PROCESS:
                self._outlines.append((reached, Outline(reached.thing)))
        return copyable

    def _no_longer_copyable(self, *verdicts: Verdict) -> list[str]:
        """Return the paths of the libraries' objects that the snapshot has copied, and that get these verdicts now.

        An object may have opened its file, for example.
        """
        return [path for path, thing, *_ in self._library_objects if verdict_on(thing, self._left_out) in verdicts]

    def _copy(self, reached: Reached) -> None:
        """Add a copy of a dense tensor or array to the snapshot; beyond the byte limit, only a tensor's version."""
        array = reached.thing
        if not is_plain(array):
            return
        if array.nbytes <= self._bytes_left:
            self._bytes_left -= array.nbytes
            self._copies.append((reached, _copy_of(array)))
        elif isinstance(array, torch.Tensor) and not array.is_inference():
            self._versions.append((reached, array._version))

    def _candidates(self) -> list[Reached]:
        """Return the noted objects that may hold something else by now."""
        return [*self._objects, *(reached for reached in self._empty_dicts if reached.thing)]

    def put_back(self) -> list[str]:
        """Restore the script's objects to their contents at the snapshot, and return the paths that had changed."""
        skipped_prefixes = tuple(f"{path}." for path in self._no_longer_copyable(Verdict.OPAQUE, Verdict.OF_PROCESS))
        candidates = [reached for reached in self._candidates() if not f"{reached.path}.".startswith(skipped_prefixes)]
        changed = [path for reached in candidates for path in _restore_contents(reached)]
        for (path, thing, *_), before in self._copies:
            if path.startswith(skipped_prefixes):
                continue
            if isinstance(thing, rng_resharding.GENERATOR_TYPES):
                now = rng_resharding.state_text(thing)
                rng_resharding.set_state(thing, before)
                if rng_resharding.state_text(thing) != now:
                    changed.append(path)
            elif thing.shape == before.shape and not are_equal(thing, before):
                (thing.data if isinstance(thing, torch.Tensor) else thing)[...] = before
                changed.append(path)
        return [*map(objects.readable, changed)]

    def changed_parts(self) -> Iterator[tuple[Part, Any]]:
        """Yield the parts that have changed since the snapshot, each with its earlier value; no generators."""
        for reached in self._candidates():
            yield from _changed_parts(reached)
        for (path, thing, *_), before in self._copies:
            if isinstance(thing, ARRAYS) and thing.shape == before.shape and not are_equal(thing, before):
                yield Part(objects.readable(path), thing), before

    def other_values(self) -> list[str]:
        """Return the paths of numbers, tensors and containers that have changed; an equal new tensor doesn't count."""
        paths = [path for reached in self._candidates() for path in _parts_with_other_values(reached)]
        paths += [reached.path for reached, before in self._copies if _is_other_value(before, reached.thing)]
        return [*dict.fromkeys(map(objects.readable, paths))]

    def note_iterators(self) -> None:
        """Note the positions of the script's iterators, for `moved_iterators`."""
        self._iterators = [(path, iterator, position_of(iterator)) for path, iterator in self.iterators()]

    def iterators(self) -> list[tuple[str, Any]]:
        """Return the iterators that the script holds, each with its path.

        An iterator whose class is the script's is left out, as it is restored like the script's other objects.
        """
        holders = (reached for reached in self._objects if _is_entered(reached) and _holds_iterator(reached))
        parts = [(path, part) for reached in holders for path, _, part in reached.parts()]
        return [(path, part) for path, part in parts if is_iterator_type(type(part)) and not belongs_to_script(part)]

    def moved_iterators(self) -> dict[int, str]:
        """Return, by id, the paths of the iterators that have advanced, which `put_back` leaves as they are."""
        moved = [(path, iterator) for path, iterator, before in self._iterators if position_of(iterator) != before]
        return {id(iterator): objects.readable(path) for path, iterator in reversed(moved)}

    def changed_library_objects(self) -> list[str]:
        """Return the paths of the objects of libraries that have changed, and that `put_back` leaves as they are."""
        changed = [reached.path for reached, outline in self._outlines if outline.differs_from(reached.thing)]
        return [*changed, *self._no_longer_copyable(Verdict.OPAQUE)]

    def too_large(self) -> list[str]:
        """Return the paths of the changed tensors that were too large to copy, which `put_back` leaves as they are."""
        return [
            objects.readable(reached.path) for reached, version in self._versions if reached.thing._version != version
        ]


def objects_of_script(roots: Roots, left_out: Collection[int]) -> Iterator[Reached]:
    """Return an iterator over the reachable objects that belong to the script, without tensors and generators."""
    reached = objects.walk(roots, PARTS_MAX, left_out, is_entered=_is_entered)
    return (candidate for candidate in reached if belongs_to_script(candidate.thing))


def is_plain(array: Any) -> bool:
    """Return whether a tensor or array is dense, has all its numbers here, and isn't part of a batch's graph."""
    if isinstance(array, np.ndarray):
        return not array.dtype.hasobject
    is_dense = type(array) in (torch.Tensor, nn.Parameter) and array.layout is torch.strided
    if not is_dense or array.is_meta or array.is_nested or array.is_quantized or array.grad_fn is not None:
        return False
    return array.untyped_storage().nbytes() > 0 or array.numel() == 0  # libraries free the memory of gathered weights


def _is_entered(reached: Reached) -> bool:
    """Return whether a walk goes on into an object's parts: it belongs to the script, and is no long container."""
    return len(reached.entries or ()) <= LONG_CONTAINER and belongs_to_script(reached.thing)


def _holds_iterator(reached: Reached) -> bool:
    entries = reached.entries.values() if isinstance(reached.entries, dict) else reached.entries or ()
    return any(map(is_iterator_type, {*map(type, entries), *map(type, reached.attributes.values())}))


def _copy_of(array: Any) -> Any:
    return array.detach().clone() if isinstance(array, torch.Tensor) else array.copy()


def _changed_parts(before: Reached) -> Iterator[tuple[Part, Any]]:
    """Yield the parts of an object that have changed since it was reached, each with its earlier value."""
    path, thing, entries, attributes = before
    now = Reached(path, thing, objects.entries_of(thing), objects.attributes_of(thing))
    has_other_entries = entries is not None and differ(entries, now.entries)
    if isinstance(entries, list):
        before, now = before._replace(entries=None), now._replace(entries=None)
        if has_other_entries:
            yield Part(objects.readable(path), thing), entries
    if has_other_entries or differ(attributes, now.attributes):
        earlier, later = ({name: value for _, name, value in reached.parts()} for reached in (before, now))
        for name, part_path in {name: part_path for part_path, name, _ in (*before.parts(), *now.parts())}.items():
            if earlier.get(name, ABSENT) is not later.get(name, ABSENT):
                yield Part(objects.readable(part_path), thing, name), earlier.get(name, ABSENT)


def are_equal(now: Any, before: Any) -> bool:
    """Return whether two tensors, or two arrays, have the same content; their bytes are compared where possible."""
    if not isinstance(now, torch.Tensor):
        return now.tobytes() == before.tobytes()
    if _is_one_block(now) and _is_one_block(before) and (now.dtype, now.shape) == (before.dtype, before.shape):
        return have_same_bytes(now, before)
    return torch.equal(now, before)


def _is_one_block(tensor: torch.Tensor) -> bool:
    """Return whether a plain tensor's values are the bytes at its address."""
    has_memory = tensor.untyped_storage().nbytes() >= tensor.nbytes > 0
    return has_memory and tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def _is_other_value(before: Any, now: Any) -> bool:
    """Return whether a number, tensor or array has another value than `before`; false for other kinds of values."""
    if type(before) in (int, float):
        return type(now) is not type(before) or (now != before and now == now)  # `now == now` is false for NaN
    if issubclass(type(before), np.number):
        return _is_other_value(before.item(), now.item() if issubclass(type(now), np.number) else now)
    if type(before) is not type(now) or type(now) not in ARRAYS or before is now:
        return False
    if isinstance(now, torch.Tensor):
        before = before.detach()
        now = now.detach()
    return is_plain(before) and is_plain(now) and not are_equal(now, before)


def _parts_with_other_values(reached: Reached) -> list[str]:
    """Return the paths of an object's numbers and arrays that have other values than when it was `reached`.

    If its length has changed, or an entry of a list was replaced, return only the object's own path.
    """
    now = Reached(reached.path, reached.thing, objects.entries_of(reached.thing), objects.attributes_of(reached.thing))
    is_list = isinstance(reached.entries, list) and not issubclass(type(reached.thing), FROZEN)
    if len(reached.entries or ()) != len(now.entries or ()) or (is_list and differ(reached.entries, now.entries)):
        return [reached.path]
    values = {path: value for path, _, value in now.parts()}
    return [path for path, _, value in reached.parts() if _is_other_value(value, values.get(path, value))]


def _restore_contents(reached: Reached) -> list[str]:
    """Restore an object's entries and attributes from their snapshot `reached`; return the paths that had changed."""
    changed = list[str]()
    thing = reached.thing
    before = reached.entries
    if before is not None and not isinstance(thing, FROZEN) and differ(before, objects.entries_of(thing)):
        objects.set_entries(thing, before)
        changed.append(reached.path)
    now = objects.attributes_of(thing)
    if differ(reached.attributes, now):
        changed += _remove_new_attributes(reached, now)
        for path, name, value in reached._replace(entries=None).parts():
            if name not in now or now[name] is not value:
                objects.set_attribute(thing, name, value)
                is_same = (
                    type(value) in objects.SIMPLE_TYPES
                    and type(now.get(name)) is type(value)
                    and now.get(name) == value
                )
                if not is_same:
                    changed.append(path)
    return changed


def _remove_new_attributes(reached: Reached, now: dict[str, Any]) -> list[str]:
    """Remove the attributes that an object has got since the snapshot, and return their paths.

    A new attribute hides that of the class, as in `self.steps += 1`, or the default of a `getattr`.

    New variables of modules and running functions stay: an import binds its name only once.
    """
    if issubclass(type(reached.thing), (types.ModuleType, types.FrameType)):
        return []
    added = {name: value for name, value in now.items() if name not in reached.attributes}
    for name in added:
        objects.remove_attribute(reached.thing, name)
    return [path for path, _, _ in reached._replace(entries=None, attributes=added).parts()]


def differ(before: Any, now: Any) -> bool:
    """Return whether two lists or dicts differ in their length, or in the identity of a key or an entry."""
    if len(before) != len(now) or any(map(is_not, before, now, strict=True)):
        return True
    return isinstance(before, dict) and any(map(is_not, before.values(), now.values(), strict=True))
