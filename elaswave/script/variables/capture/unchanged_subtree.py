"""Compares a branch that has long been unchanged, such as a model, with a few calls in C for each of its levels."""

from collections.abc import Sequence
from itertools import chain, compress
from operator import attrgetter, call
from typing import Any, NamedTuple

from elaswave.script.variables.capture.leaves import Array
from elaswave.script.variables.capture.nodes import MISSING, Alias, Node, Scan

ARRAYS_IN_TURN = 4  # arrays of a branch whose bytes one scan reads
_version = attrgetter("_version")


class Level(NamedTuple):
    """The holders at one depth: objects, then dicts, then lists and tuples.

    Attributes:
        mask: which of the holders' parts are watched. The keys of the dicts follow all values.
        picks: positions of the parts that are objects: the next level's holders, then `others`, then unwatched ones.
        others: nodes that compare their objects themselves.
    """

    num_objects: int
    num_tables: int
    lengths: list[int]
    mask: list[bool]
    identities: list[int]
    picks: list[int]
    kinds: list[type]
    num_holders: int
    others: list[Node]


class UnchangedSubtree:
    """What the nodes below a holder know, arranged by level for a quick comparison.

    It is void as soon as one of these nodes gets other children.
    """

    __slots__ = ("_arrays", "_levels", "_references", "_versions")

    def __init__(self, top: Any) -> None:
        """Flatten the known contents of a long-unchanged object tree, such as a model, for a fast `is_unchanged`.

        `top` is the node that watches the outermost object. There is one table for each depth.
        """
        self._levels: list[Level] = []
        self._arrays: list[Array] = []
        holders = [top]
        while holders:
            holders = self._add_level(holders)
        self._references = [node.reference for node in self._arrays]
        self._versions = [node.version for node in self._arrays]

    def _add_level(self, holders: Sequence[Any]) -> list[Any]:
        """Record the lengths, ids and types of what the watched objects at one depth contain, for `is_unchanged`.

        `holders` are the nodes of those objects. Return the nodes of the objects and containers in them, for the next
        depth.
        """
        lengths: list[int] = []
        mask: list[bool] = []
        identities: list[int] = []
        parts: list[tuple[int, type, Any]] = []  # position, type and node of each object
        for holder in holders:
            holder.branch = None
            if holder.base is None:
                steps = [(index, name) for index, name in enumerate(holder.names) if name not in holder.simple_values]
                holder_mask, holder_identities, kinds = holder.mask, holder.identities, holder.kinds
            else:
                steps = [(index, index) for index, value in enumerate(holder.values) if value is MISSING]
                holder_mask, holder_identities, kinds = (
                    [True] * len(holder.values),
                    holder.value_identities,
                    holder.value_kinds,
                )
            parts += [(len(identities) + index, kinds[index], holder.children.get(step)) for index, step in steps]
            lengths.append(len(holder_mask))
            mask += holder_mask
            identities += holder_identities
        for holder in holders:
            mask += [True] * len(holder.key_identities)
            identities += holder.key_identities
        parts.sort(key=lambda part: _sort_group_of(part[2]))
        nodes = [node for _, _, node in parts if _sort_group_of(node) < UNWATCHED]
        next_holders = [node for node in nodes if _sort_group_of(node) < OTHER]
        others = nodes[len(next_holders) :]
        self._arrays += filter(_is_quiet_array, others)
        num_objects = sum(holder.base is None for holder in holders)
        num_tables = num_objects + sum(holder.base is dict for holder in holders)
        picks = [position for position, _, _ in parts]
        kinds = [kind for _, kind, _ in parts]
        others = [node for node in others if not _is_quiet_array(node)]
        self._levels.append(
            Level(num_objects, num_tables, lengths, mask, identities, picks, kinds, len(next_holders), others)
        )
        return next_holders

    def is_unchanged(self, top: Any, scan: Scan) -> bool:
        """Return whether the object `top` and all below it still hold the same objects, comparing level by level.

        If so, parts that compare themselves, such as sets, report their changes to `scan`. If not, the holders have to
        compare their parts one by one.
        """
        things = [top]
        others: list[tuple[Node, Any]] = []
        for num_objects, num_tables, lengths, mask, identities, picks, kinds, num_holders, nodes in self._levels:
            dicts = things[num_objects:num_tables]
            try:
                tables = [*map(vars, things[:num_objects]), *dicts]
            except Exception:  # `vars` runs the code of a proxy
                return False
            sequences = things[num_tables:]
            if [*map(len, tables), *map(len, sequences)] != lengths:
                return False
            values = [*compress(chain(*map(dict.values, tables), *sequences, *dicts), mask)]
            if [*map(id, values)] != identities:
                return False
            if not picks:
                break
            things = [*map(values.__getitem__, picks)]
            if [*map(type, things)] != kinds:
                return False
            others += zip(nodes, things[num_holders:], strict=False)
            del things[num_holders:]
        if not all(node.watches(thing) for node, thing in others) or (self._arrays and self._has_changed_tensors(scan)):
            return False
        for node, thing in others:
            node.check(thing, scan)
        return True

    def _has_changed_tensors(self, scan: Scan) -> bool:
        """Return whether a watched tensor was freed or has changed, by all version counters and the bytes of a few.

        A tensor that is still alive is the object at its id, so weak references suffice.
        """
        arrays = [*map(call, self._references)]
        if type(None) in map(type, arrays) or [*map(_version, arrays)] != self._versions:
            return True
        activity = scan.activity
        scan.is_in_turn = True
        for turn in range(min(ARRAYS_IN_TURN, len(arrays))):
            index = (scan.number * ARRAYS_IN_TURN + turn) % len(arrays)
            self._arrays[index].check(arrays[index], scan)
        scan.is_in_turn = False
        return scan.activity != activity


OBJECT, DICT, SEQUENCE, OTHER, QUIET_ARRAY, UNWATCHED = range(6)


def _is_quiet_array(node: Any) -> bool:
    """Return whether a node watches a tensor whose version is expected to tell of its changes."""
    return type(node) is Array and node.version is not None and not (node.hides_changes or node.is_given_up)


def _sort_group_of(node: Any) -> int:
    """Return the group by which a node is sorted within its `Level`, from `OBJECT` to `UNWATCHED`."""
    if node is None or type(node) is Alias:
        return UNWATCHED
    if not getattr(node, "is_flat", False):
        return QUIET_ARRAY if _is_quiet_array(node) else OTHER
    return OBJECT if node.base is None else DICT if node.base is dict else SEQUENCE
