"""Set the variables of this process to the values that a rank has had."""

import json
import random
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.script.variables import objects
from elaswave.script.variables.objects import Roots
from elaswave.script.variables.own_values_records import PART, RankValues, Record, value_of
from elaswave.script.variables.own_values_watch import MISSING, base_of, name_of_class, node_type_of
from elaswave.state import rng, states

Address = tuple[Any, ...]  # a root, then names, positions, and tuples with the text of a key


class NotRestorableError(Exception):
    pass


class Restoration:
    def __init__(self, roots: Roots, kept: Collection[int], device: torch.device) -> None:
        self._roots = roots
        self._kept = kept
        self._device = device
        self._records = dict[Address, tuple[str, Record]]()
        self._steps = defaultdict[Address, dict[Any, None]](dict)  # those that lead to records
        self._results = dict[Address, Any]()
        self._claimed = set[int]()  # ids of the objects that a path has taken for its own
        self._done = set[str]()

    def run(self, values: RankValues, paths: Collection[str]) -> list[str]:
        """Returns the paths that couldn't be set."""
        for path in paths:
            record = values.records[path]
            address = _address(json.loads(f"[{record.address}]"))
            self._records[address] = path, record
            for length in range(1, len(address)):
                self._steps[address[:length]][address[length]] = None
        for name in self._roots:
            self._resolve((name,))
        return [path for path in paths if path not in self._done]

    def _resolve(self, address: Address) -> Any:
        """What an address leads to when it is restored; MISSING if there is nothing."""
        if address not in self._results:
            if len(address) == 1:
                return self._restore(address, self._roots.get(address[0], MISSING))
            holder = self._resolve(address[:-1])
            if address not in self._results:
                return self._restore(address, _part(holder, address[-1]))
        return self._results[address]

    def _restore(self, address: Address, present: Any) -> Any:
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
        if thing is not MISSING and id(thing) not in self._kept and address in self._steps:
            self._restore_parts(address, thing, has_entries=record is None)
        return thing

    def _restore_parts(self, address: Address, holder: Any, *, has_entries: bool) -> None:
        for step in self._steps[address]:
            if type(step) is not str and not has_entries:
                continue
            present = _part(holder, step)
            part = self._restore((*address, step), present)
            if part is present:
                continue
            try:
                _set_part(holder, step, part)
            except Exception:
                self._done.discard(self._records[(*address, step)][0])

    def _build(self, address: Address, record: Record, present: Any) -> Any:
        kind, *details = json.loads(record.head)
        if id(present) in self._kept and kind != "alias":
            raise NotRestorableError
        if kind == "value":
            return value_of(json.dumps(details[0]))
        if kind == "alias":
            if (target := self._resolve(_address(details[0]))) is MISSING:
                raise NotRestorableError
            return target
        is_free = id(present) not in self._claimed
        if kind in ("tensor", "array"):
            thing = self._array(kind, details, record, present if is_free and record.is_lasting else None)
        else:
            is_reused = is_free and [*name_of_class(type(present))] == details[:2]
            if kind == "generator":
                state = states.from_text(details[2])
                thing = present if is_reused else _new_generator(_class(*details[:2]), state)
                rng.set_state(thing, state)
            elif kind == "object":
                is_reused |= isinstance(present, type) and details[:2] == ["builtins", "type"]
                thing = present if is_reused else _new_object(_class(details[0], details[1], present))
            else:
                thing = self._container(address, details, record, present, is_reused=is_reused and record.is_lasting)
        self._claimed.add(id(thing))
        return thing

    def _array(self, kind: str, details: list[Any], record: Record, present: Any) -> Any:
        if kind == "array":
            descr, shape, is_by_columns = details
            dtype = np.dtype(descr if isinstance(descr, str) else [*map(tuple, descr)])
            array = np.frombuffer(record.data, dtype).reshape(shape).copy("F" if is_by_columns else "C")
            if type(present) is np.ndarray and (present.shape, present.dtype) == (array.shape, array.dtype):
                present[...] = array
                return present
            return array
        name, shape, was_on_device, is_parameter = details
        data = torch.from_numpy(np.frombuffer(record.data, np.uint8).copy())
        dtype = getattr(torch, name)
        tensor = data.view(dtype).reshape(shape) if record.data else torch.empty(shape, dtype=dtype)
        tensor = tensor.to(self._device) if was_on_device else tensor
        is_leaf = isinstance(present, torch.Tensor) and present.grad_fn is None
        if is_leaf and (present.shape, present.dtype, present.device) == (tensor.shape, tensor.dtype, tensor.device):
            with torch.inference_mode(present.is_inference()):
                present.data.copy_(tensor)
            return present
        return nn.Parameter(tensor, requires_grad=False) if is_parameter else tensor

    def _container(self, address: Address, details: list[Any], record: Record, present: Any, *, is_reused: bool) -> Any:
        kind = _class(details[0], details[1], present)
        base: Any = base_of(kind)
        is_mutable = base not in (tuple, frozenset)
        container = present
        if is_mutable:
            container = present if is_reused else _new_container(kind, details[2], present)
            self._results[address] = container
            self._claimed.add(id(container))
        old_entries = objects.entries_of(present)
        old_keys = [*old_entries] if isinstance(old_entries, dict) else []
        entries: Any = {} if base is dict else []
        for position, line in enumerate(record.entries):
            key_text, _, text = line.rpartition("\n")
            key = position
            if base is dict:
                key = old_keys[position] if key_text == PART else value_of(key_text)
            if text != PART:
                value = value_of(text)
            else:
                step = (json.dumps(json.loads(key_text)),) if key_text else position
                value = self._restore((*address, step), _entry(old_entries, key))
            if value is MISSING:
                raise NotRestorableError
            if base is dict:
                entries[key] = value
            else:
                entries.append(value)
        if not is_mutable:
            return base.__new__(kind, entries)
        objects.set_entries(container, entries)
        return container


def _address(steps: list[Any]) -> Address:
    return tuple((json.dumps(step[0]),) if type(step) is list else step for step in steps)


def _key(holder: Any, step: Any) -> Any:
    if type(step) is tuple:
        return value_of(step[0])
    return [*holder][step] if isinstance(holder, dict) else step


def _entry(entries: Any, key: Any) -> Any:
    if isinstance(entries, dict):
        return dict.get(entries, key, MISSING)
    return entries[key] if entries is not None and type(key) is int and key < len(entries) else MISSING


def _part(holder: Any, step: Any) -> Any:
    if holder is MISSING:
        return MISSING
    if type(step) is str:
        return objects.attributes_of(holder).get(step, MISSING)
    if base_of(type(holder)) not in (dict, list, tuple, deque) or (type(step) is int and step >= len(holder)):
        return MISSING
    return _entry(holder, _key(holder, step))


def _set_part(holder: Any, step: Any, value: Any) -> None:
    if type(step) is str:
        objects.set_attribute(holder, step, value)
    else:
        base: Any = OrderedDict if isinstance(holder, OrderedDict) else base_of(type(holder))
        base.__setitem__(holder, _key(holder, step), value)


def _class(module: str, name: str, present: Any = None) -> Any:
    """A class that this process knows: nothing is imported."""
    if name_of_class(type(present)) == (module, name):
        return type(present)
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = vars(kind).get(part) if hasattr(kind, "__dict__") else None
    if not isinstance(kind, type):
        raise NotRestorableError
    return kind


def _new_object(kind: Any) -> Any:
    base = next(base for base in kind.__mro__ if "__new__" in vars(base) and not base.__flags__ & (1 << 9))
    thing = base.__new__(kind)
    if node_type_of(thing) is None:
        raise NotRestorableError
    if isinstance(thing, nn.Module):
        nn.Module.__init__(thing)
    return thing


def _new_container(kind: Any, option: Any, present: Any) -> Any:
    container = _new_object(kind)
    if isinstance(container, deque):
        deque.__init__(container, (), option)
    elif isinstance(container, defaultdict) and option != ["", ""]:
        factory = present.default_factory if isinstance(present, defaultdict) else None
        container.default_factory = factory if [*name_of_class(factory)] == option else _class(*option)
    return container


def _new_generator(kind: Any, state: Any) -> Any:
    if kind is np.random.Generator:
        return kind(_class("numpy.random", state["bit_generator"])())
    if kind not in (torch.Generator, random.Random, np.random.RandomState):
        raise NotRestorableError
    return kind()
