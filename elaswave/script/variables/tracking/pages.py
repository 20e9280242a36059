"""Tells with a few calls in C that none of many objects has changed, such as the modules of a model."""

import gc
from array import array
from collections import OrderedDict
from collections.abc import Sequence
from itertools import chain
from operator import attrgetter, is_
from types import FunctionType
from typing import Any

import torch

from elaswave.script.variables.capture.lists import begins_with_ids
from elaswave.script.variables.objects import CONTAINERS, base_of, vars_of
from elaswave.script.variables.tracking.nodes import Array, Holder, Node, Weight

NODES_MAX = 1_024  # of a page; if one has changed, all are read
FEW_PARTS = 256  # more are compared faster by their memory, which has a higher fixed cost
SEPARATOR = (sentinel("SEPARATOR"),)  # without it, an entry could move unseen from one container to the next
_requires_grad, _hooks = map(attrgetter, Weight.OPTIONS)
_form = attrgetter("_version", "shape")


def _tables_of(thing: Any) -> list[Any]:
    """Return the objects that refer to all parts of an object."""
    kind = type(thing)
    tables = [thing, *(thing.__closure__ or ())] if kind is FunctionType else [thing]
    if issubclass(kind, type):
        return gc.get_referents(type.__getattribute__(thing, "__dict__"))
    if kind not in (*CONTAINERS, OrderedDict) and (table := vars_of(thing)) is not None:
        tables.append(table)
    return tables


class Page:
    """Some nodes, with all that their objects referred to when these were last read.

    The garbage collector lists the references. Those of an unchanged object are the same, and in the same order.
    """

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self.is_data = nodes[0].is_data
        for node in nodes:
            node.page = self
        self.sign()

    def sign(self) -> None:
        """Note the present state of the objects whose nodes are still on this page."""
        self.nodes = [node for node in self.nodes if node.page is self]
        self.polled = [node for node in self.nodes if node.is_polled]
        compared = [node for node in self.nodes if not node.is_polled]
        holders = [node.thing for node in compared if type(node) is Holder]
        tables = [table for thing in holders for table in _tables_of(thing)]
        self._tables = [*(table for table in tables if not gc.get_referents(table)), SEPARATOR]
        self._tables += chain.from_iterable((table, SEPARATOR) for table in tables if gc.get_referents(table))
        self._keys = [dict.keys(thing) for thing in holders if base_of(type(thing)) is dict and dict.__len__(thing)]
        self._arrays = [node for node in compared if type(node) is Array]
        self._weights = [node.thing for node in compared if isinstance(node, Weight) and node.content.attributes]
        self._tensors = [node.thing for node in self._arrays if node.content.attributes]
        self._memory = [node.first_bytes for node in self._arrays]
        self._parts = self._read_parts()  # held, so that no other object gets one of their ids
        self._ids = array("Q", map(id, self._parts))
        self._forms = self._read_forms()
        self._bytes = [*map(bytes, self._memory)]

    def _read_parts(self) -> list[Any]:
        parts = gc.get_referents(*self._tables)
        parts += chain(*self._keys, map(_requires_grad, self._weights), map(_hooks, self._weights))
        return parts

    def _read_forms(self) -> list[Any]:
        return [*map(torch.Tensor.data_ptr, self._tensors), *map(_form, self._tensors)]

    @property
    def is_unchanged(self) -> bool:
        """Whether all objects are as `sign` has found them, except for the `polled` ones."""
        parts = self._read_parts()
        if len(parts) != len(self._ids):
            return False
        if not (
            begins_with_ids(parts, self._ids)
            if len(parts) > FEW_PARTS
            else all(map(is_, parts, self._parts, strict=True))
        ):
            return False
        # The memory is read only if it is still the tensors' own.
        return not self._arrays or (self._read_forms() == self._forms and [*map(bytes, self._memory)] == self._bytes)
