"""Set the variables of this process to the values that a rank has had."""

import array
import json
import random
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.base import heap
from elaswave.errors import ElasWaveError
from elaswave.script.variables import names, objects
from elaswave.script.variables.capture import value_files
from elaswave.script.variables.capture.leaves import Array
from elaswave.script.variables.capture.nodes import BASELINE, MISSING, name_of_class
from elaswave.script.variables.capture.records import PART, RankValues, Record, text_of, value_of
from elaswave.script.variables.capture.watch import Watch, is_of_library, node_type_of
from elaswave.script.variables.library_objects import Verdict, verdict_on
from elaswave.script.variables.objects import FROZEN, MAPPINGS, Roots, base_of
from elaswave.state import rng_resharding, states

IS_IMMUTABLE_TYPE = 1 << 8  # among the flags of a class; Python's own classes in C have it
Address = tuple[Any, ...]  # a root, then names, positions, and tuples with the text of a key


class NotRestorableError(Exception):
    """This process can't make the value of a record."""


class Restoration:
    """Sets this process's variables from a rank's records, in place where that is safe.

    Args:
        watch: this process's watch, right after a scan without limits.
        copies_passing_objects: a chosen path may refer to a passing object whose own path is not chosen. It then gets a
            copy of that, and not what this process has at the other path.
    """

    def __init__(
        self, roots: Roots, watch: Watch, device: torch.device, *, copies_passing_objects: bool = False
    ) -> None:
        """Prepare to set the variables below `roots`, the script's modules and running functions.

        Tensors that were on a device go to `device`. See the class for the other arguments.
        """
        self._roots = roots
        self._watch = watch
        self._device = device
        self._copies_passing_objects = copies_passing_objects
        self._vocabulary = names.Vocabulary(lambda: {node.kind for node in watch.owners.values()})
        self._records = dict[Address, tuple[str, Record]]()
        self._unchosen = dict[Address, tuple[str, Record]]()
        self._steps = defaultdict[Address, dict[Any, None]](dict)  # those that lead to records
        self._results = dict[Address, Any]()
        self._copies = dict[Address, Any]()
        self._claimed = set[int]()  # ids of the objects that a path has taken for its own
        self._done = set[str]()
        self._incomplete = set[str]()  # dicts that lack some keys
        self._attribute_names = dict[Address, list[str]]()  # of the objects of libraries

    def run(self, values: RankValues, paths: Collection[str]) -> list[str]:
        """Set the script's variables at `paths` to another rank's `values`; return the paths that couldn't be set."""
        chosen = {*paths}
        for path, record in values.records.items():
            if path in chosen or self._copies_passing_objects:
                with suppress(ValueError, TypeError, IndexError):
                    address = _address(json.loads(f"[{record.address}]"))
                    if path in chosen:
                        self.add(address, path, record)
                    else:
                        self._unchosen[address] = path, record
        for name in self._roots:
            self._resolve((name,))
        return [path for path in paths if path not in self._done or path in self._incomplete]

    def add(self, address: Address, path: str, record: Record) -> None:
        """Choose a record to be restored at an address, and note the steps that lead there from its root."""
        self._records[address] = path, record
        for length in range(1, len(address)):
            self._steps[address[:length]][address[length]] = None

    def _target(self, address: Address) -> Any:
        """Return the object for a variable that was recorded as a second reference to the object at `address`.

        If that object is short-lived and its own path isn't to be restored, the variable gets a separate copy.
        """
        if address not in self._unchosen or self._unchosen[address][1].is_lasting:
            return self._resolve(address)
        if address not in self._copies:
            copying = Restoration(self._roots, self._watch, self._device)
            for other, (path, record) in self._unchosen.items():
                if other[: len(address)] == address:
                    copying.add(other, path, record)
            self._copies[address] = copying.restore(address, MISSING)
        return self._copies[address]

    def _resolve(self, address: Address) -> Any:
        """Restore the objects along an address, and return the one that it leads to; MISSING if there is none."""
        if address not in self._results:
            if len(address) == 1:
                return self.restore(address, self._roots.get(address[0], MISSING))
            holder = self._resolve(address[:-1])
            if address not in self._results:
                return self.restore(address, _part(holder, address[-1]))
        return self._results[address]

    def restore(self, address: Address, present: Any) -> Any:
        """Rebuild the saved value of the variable at `address` (a tuple of names and keys), with all that it contains.

        `present` is the variable's value in this process. It is reused where possible, and returned if the rebuilding
        fails.
        """
        if address in self._results:
            return self._results[address]
        self._results[address] = present
        path, record = self._records.get(address, (None, None))
        thing = present
        try:
            if record is not None:
                thing = self._results[address] = self._build(address, record, present)
                self._done.add(str(path))
        except Exception:  # the script's classes may raise anything
            self._results[address] = present
            return present
        is_kept = len(address) > 1 and id(thing) in self._watch.kept
        if thing is not MISSING and not is_kept and address in self._steps:
            self._restore_parts(address, thing, has_entries=record is None)
        if address in self._attribute_names and thing is not present:
            thing = self._results[address] = self._new_or_present(address, thing, present)
        return thing

    def _new_or_present(self, address: Address, new: Any, present: Any) -> Any:
        """Choose whether a library's object at an address becomes the `new`, restored one, or stays the `present` one.

        It stays if the new one lacks an attribute, or if both hold the same, as the library may refer to the present
        one.
        """
        path, record = self._records[address]
        if not objects.attributes_of(new).keys() >= {*self._attribute_names[address]}:
            self._done.discard(path)
            return present
        if _has_same_parts(new, present) and self._can_overwrite(present, record):
            self._claimed.add(id(present))
            return present
        return new

    def _restore_parts(self, address: Address, holder: Any, *, has_entries: bool) -> None:
        """Restore and set the attributes of `holder`, the object at `address`, that have records or lead to some.

        With `has_entries`, its entries are set, too; otherwise the container's own record has set them.
        """
        for step in self._steps[address]:
            if type(step) is not str and not has_entries:
                path, record = self._records.get((*address, step), ("", None))
                if record is not None and record.head.startswith('["value"'):  # the container has it, too
                    self._done.add(path)
                continue
            present = _part(holder, step)
            part = self.restore((*address, step), present)
            if part is present:
                continue
            try:
                _set_part(holder, step, part)
            except Exception:
                self._done.discard(self._records[*address, step][0])

    def _build(self, address: Address, record: Record, present: Any) -> Any:
        """Deserialize a variable's saved `record`, in place into its `present` object if that can be reused."""
        kind, *details = json.loads(record.head)
        if kind == "value":
            return value_of(json.dumps(details[0]))
        if kind == "alias":
            if (target := self._target(_address(details[0]))) is MISSING or not names.may_be_moved(target):
                raise NotRestorableError
            return target
        data = record.data
        if kind == "file":
            data = value_files.read(details[0])
            kind, *details = details[1]
        is_reusable = record.is_lasting and self._can_overwrite(present, record)
        is_same_class = [*name_of_class(type(present))] == details[:2]
        match kind:
            case "array":
                thing = _array(details, data, present if is_reusable else None)
            case "tensor":
                thing = _tensor(details, data, present if is_reusable else None, self._device)
            case "generator":
                thing = _generator(
                    details, record.data, present if is_reusable and is_same_class else None, self._device
                )
            case "set":
                thing = _set(details, record.entries, present, is_reused=is_reusable and is_same_class)
            case "object":
                thing = self._object(details[:2], record, present)
                if details[2:]:
                    self._attribute_names[address] = [*map(str, details[2])]
            case _:
                thing = self._container(address, details, record, present, is_reused=is_reusable and is_same_class)
        self._claimed.add(id(thing))
        return thing

    def _can_overwrite(self, present: Any, record: Record) -> bool:
        """Return whether writing a saved value into `present` leaves all other variables and data sets unchanged."""
        if id(present) in self._claimed or self._watch.is_kept(present):
            return False
        node = self._watch.known_node(present)
        if node is not None and node.born == BASELINE:
            return node.address == record.address
        return not _is_view(present)

    def _object(self, details: list[Any], record: Record, present: Any) -> Any:
        """Return the object that gets the recorded attributes: the present one, a shallow copy of it, or a new one.

        `details` are the module and the name of its class.
        """
        if isinstance(present, type):  # a class can't be built from a record, and the replay has defined it
            return present
        if [*name_of_class(type(present))] != details:
            return _new_object(self._allowed(_class(*details)))
        attributes = objects.attributes_of(present)
        is_data = all(map(self._is_copied, attributes.values()))
        if self._can_overwrite(present, record) and (
            record.is_lasting or not is_data or isinstance(present, nn.Module)
        ):
            return present
        thing = _new_object(type(present))  # the present one may be a sample of a data set
        for name, part in attributes.items() if not isinstance(present, nn.Module) else ():
            objects.set_attribute(thing, name, part)
        return thing

    def _allowed(self, kind: type) -> type:
        if not self._vocabulary.allows_objects_of(kind):
            raise NotRestorableError
        return kind

    def _is_copied(self, part: Any) -> bool:
        """Return whether a value is of a kind that captures copy."""
        if is_of_library(type(part)):
            return verdict_on(part, self._watch.kept) is Verdict.PLAIN
        return states.is_immutable(part) or node_type_of(part) is not None

    def _container(self, address: Address, details: list[Any], record: Record, present: Any, *, is_reused: bool) -> Any:
        """Return a container with the recorded entries; a mutable `present` one is filled in place if `is_reused`."""
        kind = _class(details[0], details[1], present)  # the details are module, class name, and `maxlen` or factory
        base: Any = base_of(kind if kind is type(present) else self._allowed(kind))
        is_mutable = base not in FROZEN
        container = present
        if is_mutable:
            container = present if is_reused else _new_container(kind, details[2], present, self._vocabulary)
            self._results[address] = container
            self._claimed.add(id(container))
        else:
            self._results[address] = MISSING  # it exists only after its entries, so none of them can refer to it
        old_entries = objects.entries_of(present)
        old_keys = [*old_entries] if isinstance(old_entries, dict) else []
        entries: Any = {} if base in MAPPINGS else []
        for position, line in enumerate(record.entries):
            key_text, _, text = line.rpartition("\n")
            key = position
            if base in MAPPINGS:
                key = old_keys[position] if key_text == PART else value_of(key_text)
            if text != PART:
                value = value_of(text)
            else:
                step = (json.dumps(json.loads(key_text)),) if key_text else position
                value = self.restore((*address, step), _entry(old_entries, key))
            if value is MISSING:
                if base not in MAPPINGS:
                    raise NotRestorableError
                self._incomplete.add(self._records[address][0])
            elif base in MAPPINGS:
                entries[key] = value
            else:
                entries.append(value)
        if not is_mutable:
            return base.__new__(kind, entries)
        objects.set_entries(container, entries)
        return container


def _has_same_parts(new: Any, present: Any) -> bool:
    """Return whether two objects have the same class, and attributes that are equal values or the same objects."""

    def parts_of(thing: Any) -> dict[str, Any]:
        parts = objects.attributes_of(thing).items()
        return {name: text_of(part) if states.is_immutable(part) else id(part) for name, part in parts}

    return type(new) is type(present) and parts_of(new) == parts_of(present)


def _is_view(thing: Any) -> bool:
    if type(thing) is np.ndarray:
        return thing.base is not None
    return node_type_of(thing) is Array and thing.untyped_storage().nbytes() != thing.nbytes


def _array(details: list[Any], data: bytes, present: Any) -> np.ndarray:
    """Return the recorded numpy array, written into the `present` one if that has the same shape and dtype."""
    descr, shape, is_by_columns = details
    dtype = np.dtype(descr if isinstance(descr, str) else [*map(tuple, descr)])
    restored = np.frombuffer(data, dtype).reshape(shape).copy("F" if is_by_columns else "C")
    if type(present) is not np.ndarray or (present.shape, present.dtype) != (restored.shape, restored.dtype):
        return restored
    present[...] = restored
    return present


def _tensor(details: list[Any], data: bytes, present: Any, device: torch.device) -> torch.Tensor:
    """Return the recorded tensor, written into the `present` one if that is a leaf on the same device."""
    name, shape, was_on_device, is_parameter, is_trained = details
    dtype = getattr(torch, name)
    with torch.inference_mode(mode=False):
        flat = torch.frombuffer(bytearray(data), dtype=dtype).clone() if data else torch.empty(0, dtype=dtype)
        tensor = flat.reshape(shape).to(device if was_on_device else "cpu", copy=True)
    if not isinstance(present, torch.Tensor) or present.grad_fn is not None or present.device != tensor.device:
        return nn.Parameter(tensor, is_trained) if is_parameter else tensor.requires_grad_(is_trained)
    with torch.inference_mode(present.is_inference()):
        if (present.shape, present.dtype) == (tensor.shape, tensor.dtype):
            present.data.copy_(tensor)  # its version stays, as a graph may have saved it
        else:
            present.data = tensor
    return present


def _generator(details: list[Any], data: bytes, present: Any, device: torch.device) -> Any:
    """Return a random generator with the recorded state: the `present` one, or a new one if that is None.

    `details` are its class's module and name, and what `data` lacks of the state.
    """
    module, name, option = details
    kind = _class(module, name, present)
    if issubclass(kind, random.Random):
        state = option[0], tuple(array.array("I", data)), option[1]  # version, Mersenne state, cached Gaussian
        generator = present or random.Random.__new__(kind)
    elif kind is torch.Generator:
        state = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        generator = present or torch.Generator(device if option else "cpu")
    elif kind in (np.random.Generator, np.random.RandomState):
        state = option
        bits = vars(np.random)[state["bit_generator"]]
        if not issubclass(bits, np.random.BitGenerator):
            raise NotRestorableError
        generator = present or kind(bits())
    else:
        raise NotRestorableError
    rng_resharding.set_state(generator, state)
    return generator


def _set(details: list[Any], entries: list[str], present: Any, *, is_reused: bool) -> Any:
    """Return a set with the recorded members, filling the `present` one if `is_reused`; `details` name its class."""
    kind = _class(details[0], details[1], present)
    members = [*map(value_of, entries)]
    if issubclass(kind, frozenset):
        return frozenset.__new__(kind, members)
    container = present if is_reused else set.__new__(kind)
    objects.set_entries(container, members)
    return container


def _address(steps: list[Any]) -> Address:
    """Turn an address that was parsed from JSON into a hashable one; a dict's key becomes a tuple with its text."""
    return tuple((json.dumps(step[0]),) if type(step) is list else step for step in steps)


def _key(holder: Any, step: Any) -> Any:
    """Return the key or index in a container for one step of an address, which is a key's text or a position."""
    if type(step) is tuple:
        return value_of(step[0])
    return [*objects.items_of(holder)][step][0] if issubclass(type(holder), MAPPINGS) else step


def _entry(entries: Any, key: Any) -> Any:
    """Return a container's entry at a key or index, without running code of its class; MISSING if there is none."""
    base: Any = base_of(type(entries))
    if base in MAPPINGS:
        return base.get(entries, key, MISSING)
    is_there = base in (list, tuple, deque) and type(key) is int and key < base.__len__(entries)
    return base.__getitem__(entries, key) if is_there else MISSING


def _part(holder: Any, step: Any) -> Any:
    """Return the attribute or entry of `holder` that one step of an address names; MISSING if there is none."""
    if holder is MISSING:
        return MISSING
    if type(step) is str:
        part = objects.attributes_of(holder).get(step, MISSING)
    else:
        try:
            part = _entry(holder, _key(holder, step))
        except IndexError, ValueError, ElasWaveError:  # such as a key of an enumeration that this process lacks
            return MISSING
    return MISSING if issubclass(type(part), ModuleType) else part  # the script's are roots; others lead to any code


def _set_part(holder: Any, step: Any, value: Any) -> None:
    """Set the attribute or entry of `holder` that one step of an address names, without running its class's code."""
    if type(step) is str:
        objects.set_attribute(holder, step, value)
    else:
        base: Any = OrderedDict if isinstance(holder, OrderedDict) else base_of(type(holder))
        base.__setitem__(holder, _key(holder, step), value)


def _class(module: str, name: str, present: Any = None) -> Any:
    """Return the class of a module and a name, which may be defined in a function. Raises NotRestorableError."""
    if name_of_class(type(present)) == (module, name):
        return type(present)
    if not isinstance(kind := _named(module, name), type):
        raise NotRestorableError
    return kind


def _named(module: str, name: str) -> Any:
    is_local = "<locals>" in name and objects.is_of_script(module)
    return _local_class(module, name) if is_local else names.look_up(module, name)


@lru_cache(maxsize=16)
def _local_class(module: str, name: str) -> type:
    """Find a class that is defined in a function, by searching all subclasses of `object`."""
    for kind in reversed([*heap.with_subclasses([object])]):  # the newest of that name first
        if name_of_class(kind) == (module, name):
            return kind
    raise NotRestorableError


def _new_object(kind: Any) -> Any:
    """Make an empty object of a class, without running the class's own `__new__` or `__init__`."""
    base = next(base for base in kind.__mro__ if "__new__" in vars(base) and base.__flags__ & IS_IMMUTABLE_TYPE)
    thing = base.__new__(kind)
    if node_type_of(thing) is None:
        raise NotRestorableError
    if isinstance(thing, nn.Module):
        nn.Module.__init__(thing)
    return thing


def _new_container(kind: Any, option: Any, present: Any, vocabulary: names.Vocabulary) -> Any:
    """Make an empty container of a class; `option` is a deque's `maxlen`, or the name of a defaultdict's factory.

    The factory of the `present` container is reused if it has that name.
    """
    container = _new_object(kind)
    if isinstance(container, deque):
        deque.__init__(container, (), option)
    elif isinstance(container, defaultdict) and option != ["", ""]:  # that name means no factory
        factory = present.default_factory if isinstance(present, defaultdict) else None
        if [*name_of_class(factory)] != option:
            factory = _named(*option)
            if not (vocabulary.allows(factory) or vocabulary.allows_objects_of(factory)):  # it gets no arguments
                raise NotRestorableError
        container.default_factory = factory
    return container
