"""The tree that mirrors the script's variables: which objects are in it, and by which path."""

import json
import random
import weakref
from argparse import Namespace
from collections import UserDict, UserList, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum
from functools import cache
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from elaswave.base.user_code import module_of
from elaswave.script.variables import objects
from elaswave.script.variables.capture.holders import ENTRIES_MAX, WORK_MAX, ContainerNode
from elaswave.script.variables.capture.leaves import Array, Generator, Members, Uncopied, is_readable
from elaswave.script.variables.capture.nodes import (
    BASELINE,
    MISSING,
    NO_PATHS,
    Alias,
    NewPart,
    Node,
    PathKinds,
    Scan,
    TreePosition,
    Work,
)
from elaswave.script.variables.capture.records import Record
from elaswave.script.variables.library_objects import (
    Role,
    Verdict,
    has_variables_of_script,
    role_of,
    runs_method_of,
    verdict_on,
)
from elaswave.script.variables.objects import CONTAINERS, Roots, base_of, is_of_script
from elaswave.state import rng_resharding

DEPTH_MAX = 64
WORK_PER_NODE = 16
BASELINE_NODES_MAX = 50_000  # the nearest ones
NAMESPACES = (SimpleNamespace, Namespace, UserDict, UserList, nn.Module, LRScheduler)
NODE_TYPES = {Verdict.PLAIN: ContainerNode, Verdict.LARGE: Uncopied, Verdict.OPAQUE: Uncopied, Verdict.OF_PROCESS: None}


def variables_among(roots: Roots) -> dict[str, Any]:
    """Return the roots whose variables are watched: the script's modules and running functions."""
    return {
        name: root for name, root in roots.items() if issubclass(type(root), ModuleType) or _is_frame_of_script(root)
    }


def _is_frame_of_script(root: Any) -> bool:
    return type(root) is FrameType and has_variables_of_script(root)


class Watch:
    """A tree of nodes that mirrors the script's variables, and finds their changes in scans.

    Its first scan is the baseline, which has no changes.

    Args:
        is_selective: the caller takes only some changes. Each value in a short dict then has a record of its own, too,
            and no path refers to a passing object that an earlier scan has reported.
        unique: see `Scan`.

    Attributes:
        kept: ids of the objects whose contents new workers get with the state.
    """

    def __init__(self, *, is_selective: bool = False, unique: PathKinds = NO_PATHS) -> None:
        """Start an empty mirror of the objects that the script can reach, with which later scans find changes."""
        self.kept: Collection[int] = ()
        self._is_selective = is_selective
        self._unique = unique
        self._scans = 0
        self._roots: dict[str, ContainerNode] = {}
        self._root_things: Roots = {}  # during a scan
        self.owners: dict[int, Node] = {}  # by id, the node of an object's first path
        self._beyond_limits: dict[str, None] = {}  # variables of which some parts have no nodes
        self._kept_memory = weakref.WeakValueDictionary[int, torch.Tensor]()
        self._library_modules = weakref.WeakValueDictionary[int, nn.Module]()  # those without values to watch

    @property
    def has_baseline(self) -> bool:
        return self._scans > BASELINE

    def scan(self, roots: Roots, *, is_limited: bool = True, old_roots: Collection[str] = ()) -> Scan:
        """Find which of the script's variables have changed since the last call, and return a `Scan` with the changes.

        A tree with one node for each watched object remembers the last values. Without `is_limited`, large objects are
        compared in full, too. `old_roots` names new roots whose present values don't count as changes.
        """
        scan = Scan(self._scans, self.owners, self.kept, is_limited=is_limited, splits_dicts=self._is_selective)
        scan.unique = self._unique
        self._scans += 1
        self._root_things = roots
        for name in [name for name, node in self._roots.items() if not node.watches(roots.get(name, MISSING))]:
            self._roots.pop(name).drop(scan)
        for name, node in self._roots.items():
            node.check(roots[name], scan)
        for name, root in roots.items():
            if name not in self._roots and self.owner_of(root, scan) is None:
                is_old = name in old_roots or issubclass(type(root), ModuleType)  # an import does the same everywhere
                born = BASELINE if is_old else scan.number
                node = ContainerNode(TreePosition(None, name, name, json.dumps(name)), root, born)
                node.is_lasting = True
                self._roots[name] = self.owners[id(root)] = node
                node.begin(root, scan)
        self._create_new_nodes(scan)
        self._root_things = {}
        scan.root_variables.clear()
        return scan

    def owner_of(self, thing: Any, scan: Scan) -> Node | None:
        """Return the node of the first path to an object, if that path still leads to it. For use during a scan."""
        owner = self.owners.get(id(thing))
        return owner if owner is not None and self._object_of_node(owner, scan) is thing else None

    def known_node(self, thing: Any) -> Node | None:
        """Return the node of the first path to an object, or None. For use right after a scan."""
        owner = self.owners.get(id(thing))
        return owner if owner is not None and owner.watches(thing) else None

    def compared_in_part(self) -> list[str]:
        """Return the outermost paths within which a limited scan may miss a change.

        Those of `arrays_compared_in_part` and `library_objects_compared_in_part` are left to these methods.
        """
        nodes = _outermost(self._roots.values(), lambda node: _is_made_by_library(node) or node.is_compared_in_part)
        return [*(node.path for node in nodes if not _is_made_by_library(node)), *self._beyond_limits]

    def arrays_compared_in_part(self) -> list[str]:
        """Return the paths of the arrays in which a change without a new version may be found late, or never."""
        return [node.path for node in self.owners.values() if isinstance(node, Array) and node.may_hide_changes]

    def library_objects_compared_in_part(self) -> list[str]:
        """Return the paths of the objects of libraries in which a limited scan may miss a change.

        Most such objects are only read, so they are worth a warning only if they are known to change.
        """
        nodes = _outermost(self._roots.values(), _is_made_by_library)
        return [node.path for node in nodes if _outermost([node], lambda part: part.is_compared_in_part)]

    def library_modules_around(self, paths: Collection[str]) -> tuple[str, ...]:
        """Return the paths, each with a dot, of the outermost modules of libraries with a parameter among `paths`.

        If that parameter is lost, such a module must start over as a whole: an average that kept its count of updates
        would go on from untrained weights.
        """
        lost = [node.path for node in self.owners.values() if node.kind is nn.Parameter and node.path in paths]

        def is_wanted(node: Node) -> bool:
            is_module = issubclass(node.kind, nn.Module) and not is_of_script(module_of(node.kind))
            return is_module and any(path.startswith(f"{node.path}.") for path in lost)

        return tuple(f"{node.path}." for node in _outermost(self._roots.values(), is_wanted)) if lost else ()

    def ignore_arrays(self, paths: Collection[str]) -> None:
        """Stop watching the large arrays at these paths that change in place, as each change would cost a report."""
        for node in self.owners.values() if paths else ():
            if isinstance(node, Array) and node.is_lasting and node.is_sampled and node.path in paths:
                node.is_given_up = True
                node.parent.wake()

    def take_charge_of(self, records: Mapping[str, Record]) -> set[str]:
        """Match the saved variables (`records`) of another process to the watched ones here; return the matched paths.

        A later scan then reports such a path as removed when the variable disappears here.
        """
        paths: set[str] = set()
        nodes: list[Node] = [*self._roots.values()]
        while nodes:
            node = nodes.pop()
            if node.path in records and records[node.path].is_alias == isinstance(node, Alias):
                paths.add(node.path)
            if isinstance(node, ContainerNode):
                nodes += node.children.values()
                for name in node.simple_values:
                    if (path := node.locate(name)[0]) in records:
                        paths.add(node.reported.setdefault(name, path))
        return paths

    def _object_of_node(self, node: Node, scan: Scan) -> Any:
        """Return a node's object, found by following its path during a scan; `MISSING` if another one is there."""
        if node.parent is None:
            thing = self._root_things.get(node.path, MISSING) if self._roots.get(node.path) is node else MISSING
        elif (variables := scan.root_variables.get(node.parent)) is not None and type(node.step) is str:
            thing = variables.get(node.step, MISSING)
        elif (holder := self._object_of_node(node.parent, scan)) is not MISSING:
            thing = node.parent.part_of(holder, node.step)
        else:
            return MISSING
        return thing if node.watches(thing) else MISSING

    def _create_new_nodes(self, scan: Scan) -> None:
        """Start to watch the objects that a scan has newly found in the script's variables, by giving each a node.

        This runs after all known paths are checked, so that an object keeps its first path. Tensors come late, as some
        are views of model weights. Objects of libraries come last, so that what the script shares with them is known by
        the script's path.
        """
        arrays: deque[NewPart] = deque()
        of_libraries: deque[NewPart] = deque()
        costs: list[tuple[NewPart, Work]] = []
        while scan.orphans or scan.new_parts or arrays or of_libraries:
            if scan.orphans:
                self._release(scan.orphans.pop(), scan)
                continue
            may_wait = bool(scan.new_parts)
            part = (scan.new_parts or arrays or of_libraries).popleft()
            if may_wait and issubclass(type(part.thing), torch.Tensor) and id(part.thing) not in self.kept:
                arrays.append(part)
                continue
            if may_wait and is_of_library(type(part.thing)):
                of_libraries.append(part)
                continue
            scan.work = part.work or Work()
            if part.work is None:
                costs.append((part, scan.work))
            self._create_node(part, scan)
        for part, work in costs:
            if work.amount > WORK_MAX and scan.is_limited:
                part.holder.costly[part.step] = scan.number

    def _release(self, alias: Alias, scan: Scan) -> None:
        """Queue an object to be watched under its second path, `alias`, as its first path no longer leads to it."""
        holder = alias.parent
        if holder is None:
            return
        thing = self._object_of_node(alias, scan)
        holder.drop_part(alias.step, scan)
        holder.wake()
        scan.released[alias.path] = alias.address
        if thing is not MISSING:
            if alias.target.is_lasting:
                scan.dropped_lasting[alias.path] = id(thing)
            scan.add_part(holder, alias.step, thing, is_first=False)

    def _create_node(self, part: NewPart, scan: Scan) -> None:
        """Start to watch a newly found object of the script for changes, by a node that suits its type.

        An object that is watched under another path gets an alias. There is no node for an object that new workers get
        with the training state, that is of an unwatched type, or that lies beyond the limits of depth and number.
        """
        holder, step, thing, is_baseline, _ = part
        if holder.is_given_up or self.is_kept(thing):
            return
        if holder.depth >= DEPTH_MAX or (is_baseline and len(self.owners) > BASELINE_NODES_MAX):
            while holder.depth > 1:
                holder = holder.parent
            self._beyond_limits[holder.path if holder.depth else holder.locate(step)[0]] = None
            return
        born = BASELINE if is_baseline else scan.number
        owner = self.owner_of(thing, scan)
        if owner is not None and (not self._is_selective or owner.is_lasting or owner.born == scan.number):
            alias = holder.children[step] = Alias(TreePosition(holder, step, *holder.locate(step)), thing, born)
            alias.follow(owner, scan)
            return
        role = role_of(type(thing))
        if holder.library_object and role in (Role.NATIVE, Role.RESOURCE):
            self._stop_copying(holder.library_object, born, scan, is_named=role is Role.NATIVE)
            return
        is_outermost = holder.library_object is None and is_of_library(type(thing))
        node_type = NODE_TYPES[verdict_on(thing, self.kept)] if is_outermost else node_type_of(thing)
        if is_outermost and node_type is not ContainerNode and self._runs_loop(thing):
            node_type = ContainerNode
            role = Role.OTHER
        is_inner_watched = not (issubclass(type(thing), nn.Module) and self._is_plain_library_module(thing))
        if node_type is None or (not is_inner_watched and holder.step == "_modules"):
            return
        place = TreePosition(holder, step, *holder.locate(step))
        scan.work.amount += WORK_PER_NODE
        if (
            node_type in (ContainerNode, Members)
            and not is_baseline
            and scan.is_limited
            and _costs_too_much(part, scan)
            and not scan.unique.has_part_of(place.path)
        ):
            skipped = holder.children[step] = Node(place, thing, born)
            skipped.leave_out(scan)
            return
        node = holder.children[step] = self.owners[id(thing)] = node_type(place, thing, born)
        node.is_lasting |= scan.dropped_lasting.get(node.path) == id(thing) and node_type is not Array
        if role is not Role.OTHER:
            node.library_object = node if is_outermost else holder.library_object
        if isinstance(node, ContainerNode):
            node.begin(thing, scan, is_inner_watched=is_inner_watched)
        else:
            node.begin(thing, scan)

    def _runs_loop(self, thing: Any) -> bool:
        """Return whether a method of a library's object is among the roots, as with a toolkit's own trainer.

        Its attributes are then variables like that method's, so an iterator or a file among them hides no other.
        """
        return any(type(root) is FrameType and runs_method_of(root, thing) for root in self._root_things.values())

    def _stop_copying(self, node: Node, born: int, scan: Scan, *, is_named: bool) -> None:
        """Stop copying a library's object that turns out to hold a resource or state in C, as a file opened late.

        With `is_named` it becomes `Uncopied`, whose changes are named; otherwise its changes are ignored.
        """
        holder = node.parent
        thing = self._object_of_node(node, scan)
        holder.drop_part(node.step, scan)
        holder.wake()
        place = TreePosition(holder, node.step, node.path, node.address)
        successor = holder.children[node.step] = (Uncopied if is_named else Node)(place, thing, born)
        successor.library_object = self.owners[id(thing)] = successor
        successor.begin(thing, scan)

    def is_kept(self, thing: Any) -> bool:
        """Return whether an object needs no watching, as new workers get it with the training state.

        That includes a view of a kept tensor that a scan has met.
        """
        if type(thing) not in (torch.Tensor, nn.Parameter) or not (address := _address_of_memory(thing)):
            return id(thing) in self.kept
        if id(thing) in self.kept:
            self._kept_memory[address] = thing
            return True
        kept = self._kept_memory.get(address)
        return kept is not None and _address_of_memory(kept) == address

    def _is_plain_library_module(self, module: nn.Module) -> bool:
        """Return whether a module needs no watching: all its layers are a library's, with only checkpointed tensors."""
        if id(module) in self._library_modules:
            return True
        attributes = vars(module)
        tables = (attributes.get(name, {}) for name in ("_parameters", "_buffers"))
        tensors = [tensor for table in tables for tensor in table.values() if tensor is not None]
        layers = [layer for layer in attributes.get("_modules", {}).values() if layer is not None]
        self._library_modules[id(module)] = module  # a layer may refer to its model
        answers = [*map(self.is_kept, tensors), *map(self._is_plain_library_module, layers)]
        # A metric has its sums or lists in attributes.
        is_layer = bool(tensors) or module_of(type(module)).startswith("torch.") or not _has_data(attributes)
        if not (is_plain := all(answers) and is_layer and not objects.class_of_script(module)):
            del self._library_modules[id(module)]
        return is_plain


def _outermost(roots: Iterable[Node], is_wanted: Callable[[Node], bool]) -> list[Node]:
    """Search a tree breadth-first for the topmost nodes that satisfy `is_wanted`, skipping those no longer watched."""
    matches: list[Node] = []
    nodes = deque(roots)
    while nodes:
        node = nodes.popleft()
        if node.is_given_up:
            continue
        if is_wanted(node):
            matches.append(node)
        elif isinstance(node, ContainerNode):
            nodes += node.children.values()
    return matches


def _is_made_by_library(node: Node) -> bool:
    """Return whether a node is a library's object of the baseline, or an unchanged long container of such."""
    if isinstance(node, ContainerNode) and node.is_long and node.children and not node.is_recorded:
        return all(map(_is_made_by_library, node.children.values()))
    return node.library_object is node and node.born == BASELINE


@cache
def is_of_library(kind: type) -> bool:
    """Return whether a type is a library's class with its state in attributes, and no namespace that scripts fill."""
    return role_of(kind) is Role.OBJECT and not issubclass(kind, NAMESPACES)


def _has_data(attributes: dict[str, Any]) -> bool:
    return any(issubclass(type(value), torch.Tensor | list) for value in attributes.values())


def _address_of_memory(tensor: torch.Tensor) -> int:
    """Return the address of a tensor's storage, which its views share; 0 if it has none."""
    try:
        return tensor.untyped_storage().data_ptr()
    except RuntimeError:  # such as a sparse one
        return 0


def _costs_too_much(part: NewPart, scan: Scan) -> bool:
    """Return whether to skip a new object to keep the scan fast: it has too many entries, or was costly lately."""
    base: Any = base_of(type(part.thing))
    length = base.__len__(part.thing) if base else 0
    return scan.work.amount + length > ENTRIES_MAX or (length > 0 and part.holder.was_costly(part.step, scan))


def node_type_of(thing: Any) -> type[Node] | None:
    """Return the class of node that watches an object, or None if such an object isn't watched."""
    node_type = _node_type_for(type(thing))
    if node_type is Array:
        return Array if is_readable(thing) else None
    if node_type is Generator and any(thing is generator for generator in rng_resharding.GLOBAL_GENERATORS):
        return None
    if issubclass(type(thing), type):
        return ContainerNode if is_of_script(module_of(thing)) and not issubclass(thing, Enum) else None
    return node_type


@cache
def _node_type_for(kind: type) -> type[Node] | None:
    """Return the class of node that watches objects of a type, by the type alone; None if they aren't watched."""
    if issubclass(kind, objects.ARRAYS):
        return Array if kind in (torch.Tensor, nn.Parameter, np.ndarray) else None
    if issubclass(kind, rng_resharding.GENERATOR_TYPES):
        return None if issubclass(kind, random.SystemRandom) else Generator
    if issubclass(kind, set | frozenset):
        return Members
    if issubclass(kind, torch.optim.Optimizer) or objects.is_elaswave_class(kind):
        return None
    is_filled_by_script = issubclass(kind, (*CONTAINERS, *NAMESPACES)) or is_of_script(module_of(kind))
    return ContainerNode if is_filled_by_script or is_of_library(kind) else None
