"""The node for what has parts: a container, an object, a module or a running function."""

import json
from array import array
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, lru_cache
from itertools import compress, islice, repeat
from operator import ne
from types import FrameType, FunctionType, ModuleType
from typing import Any

from torch import nn

from elaswave.script.variables import objects
from elaswave.script.variables.capture.lists import begins_with_ids
from elaswave.script.variables.capture.nodes import BASELINE, MISSING, Node, Scan, name_of_class
from elaswave.script.variables.capture.records import PART, VALUE_BYTES_MAX, Change, text_of, texts_of
from elaswave.script.variables.capture.unchanged_subtree import UnchangedSubtree
from elaswave.script.variables.objects import CONTAINERS, LONG_CONTAINER, MAPPINGS, SIMPLE_TYPES, base_of
from elaswave.state.states import is_immutable

COMPARED_MAX = 1_024  # entries that each scan compares; of a longer container, its end and a moving window
REWRITTEN_COMPARED_MAX = 8_192  # the same for one that is known to change in the middle
LIST_COMPARED_MAX = 65_536  # the same for a list, whose memory is compared
END = 8  # the last entries of a long container, which every scan compares
WINDOW = 64  # entries in the moving window
VISITED_MAX = 8  # objects in a long or growing container that each scan visits; of more, the last ones and one in turn
LAST_VISITED = 2
OBJECTS_MAX = 1_024  # a container with more at the baseline is a data set, whose samples aren't watched
WORK_MAX = 4_096  # a variable that changes by more entries is read once in `COSTLY_SCANS` at most
COSTLY_SCANS = 64
LENGTHS_MAX = frozendict({str: VALUE_BYTES_MAX, bytes: VALUE_BYTES_MAX, tuple: WORK_MAX, frozendict: WORK_MAX})
"""Of an immutable value that is reported, by its type."""
ENTRIES_MAX = 1 << 18  # that one scan reports of a container
QUIET_SCANS = 4  # without a change, before a branch is compared as a whole; each change that ends this doubles it
QUIET_SCANS_MAX = 4_096
MODULE_TABLES = frozenset(vars(nn.Module())) - {"_modules", "_parameters", "_buffers"}
"""A module's attributes that aren't watched: its hooks, and its mode, which follows from the line of the script."""
NO_PARTS: Any = ()


class ContainerNode(Node):
    """The node for an object with attributes or entries, which it compares by their ids.

    It keeps immutable values alive, so that no other value gets their id.

    Attributes:
        base: the built-in type of a container.
        is_inner_watched: false for a library's module whose layers hold nothing but kept tensors.
        short_max: the most entries of a short container. One with more probably holds samples; a module's table of
            layers doesn't.
        mask: which of `all_names` are watched, as `names`.
        reported: by step, the paths of the simple values that have records of their own.
        values: the entries, with `MISSING` for objects; the same for `keys`.
        is_recorded: the holder's record has all entries.
        is_rewritten: entries before the container's end have changed, or their objects.
        costly: by step, the last scan in which that part has cost much; None stands for the entries.
    """

    __slots__ = (
        *("all_names", "base", "branch", "children", "costly", "hides_changes", "identities", "is_inner_watched"),
        *("is_recorded", "is_rewritten", "key_identities", "keys", "kinds", "mask", "names", "patience", "quiet_from"),
        *("reported", "simple_values", "value_identities", "value_kinds", "values", "has_grown", "short_max"),
        "has_unwatched_objects",
    )

    def begin(self, thing: Any, scan: Scan, *, is_inner_watched: bool = True) -> None:
        """Start to watch an object: note its attributes and entries, and queue nodes for the objects among them.

        An object that was made after the first scan, the baseline, is reported as a change. Without `is_inner_watched`,
        a module's layers are left out.
        """
        self.base: Any = base_of(self.kind)
        self.is_inner_watched = is_inner_watched
        self.short_max = OBJECTS_MAX if self.step == "_modules" else LONG_CONTAINER
        self.children: dict[Any, Node] = {}
        self.costly: dict[Any, int] = {}
        self.hides_changes = False
        self.branch: UnchangedSubtree | None = None
        self.patience = QUIET_SCANS
        self.quiet_from = self.born + (0 if self.born == BASELINE else QUIET_SCANS)
        self.all_names: list[str] = NO_PARTS
        self.mask: list[bool] = NO_PARTS
        self.names: list[str] = NO_PARTS
        self.identities: list[int] = NO_PARTS
        self.kinds: list[type] = NO_PARTS
        self.reported: dict[Any, str] = {}
        self.simple_values: dict[str, Any] = {}
        self._clear_entries()
        if self.base is None and self.born != BASELINE:
            self._report_object(thing, scan)
        if self.kind not in CONTAINERS:
            self._compare_attributes(thing, scan, is_first=True)
        if self.base is not None:
            self._compare_entries(thing, scan, is_first=True)

    def _clear_entries(self) -> None:
        """Forget all that is known of the container's entries."""
        self.values: list[Any] = []
        self.value_identities = array("Q")
        self.value_kinds: list[type] = []  # of a short container
        self.keys: list[Any] = []
        self.key_identities = array("Q")
        self.is_recorded = False
        self.is_rewritten = False
        self.has_grown = False
        self.has_unwatched_objects = False

    @property
    def is_long(self) -> bool:
        return len(self.values) > self.short_max

    @property
    def is_flat(self) -> bool:
        """Whether a `UnchangedSubtree` can read the object's parts."""
        if self.base is None:
            return _has_only_dict(self.kind)
        return self.kind in (dict, list, tuple) and not (self.is_long or self.is_given_up)

    @property
    def is_compared_in_part(self) -> bool:
        """Whether a fast scan for changed variables may miss a change here, as it only samples so large a container."""
        length = len(self.values)
        is_history = self.base is list and self.is_recorded
        has_many_objects = (self.is_long or is_history) and len(self.children) > VISITED_MAX
        is_windowed = length > (LIST_COMPARED_MAX if self.base is list else COMPARED_MAX)
        return has_many_objects or self.has_unwatched_objects or is_windowed

    def collects(self, scan: Scan) -> bool:
        """Return whether this container keeps its entries beyond a step, so that a replacement worker would miss one.

        That holds for a list that has changed in place and outlasted a step, and for any container of the first scan.
        """
        is_growing_list = self.base is list and self.is_lasting and self.has_outlasted_step(scan)
        return is_growing_list or (self.base is not None and self.born == BASELINE)

    def check(self, thing: Any, scan: Scan) -> None:
        """Compare a script's object with its last known attributes and entries, and report the changes to `scan`.

        An object that has long been unchanged gets a `UnchangedSubtree`, a cache that compares all below it in bulk.
        """
        if self.branch is not None:
            if scan.is_limited and self.branch.is_unchanged(thing, scan):
                return
            self.branch = None
        elif self.is_given_up:
            return
        is_candidate = scan.number >= self.quiet_from and not scan.is_in_quiet_branch and self.is_flat
        activity = scan.activity
        scan.is_in_quiet_branch |= is_candidate
        if self.kind not in CONTAINERS:
            self._compare_attributes(thing, scan, is_first=False)
        if self.base is not None:
            self._compare_entries(thing, scan, is_first=False)
        if is_candidate:
            scan.is_in_quiet_branch = False
        if scan.activity != activity:
            if scan.number >= self.quiet_from:
                self.patience = min(2 * self.patience, QUIET_SCANS_MAX)
            self.quiet_from = scan.number + self.patience
        elif is_candidate:
            self.branch = UnchangedSubtree(self)

    def wake(self) -> None:
        """Invalidate the cached `UnchangedSubtree` of this node and its ancestors; its children changed.

        Its object is still the same, so a quick comparison would not notice that.
        """
        holder = self
        while holder is not None:
            holder.branch = None
            holder = holder.parent

    def forget(self) -> None:
        self.is_recorded = False

    def give_up(self, scan: Scan) -> None:
        """Stop watching the object and all its parts for good, and report it as too large to copy."""
        self._drop_parts(scan)
        self._clear_entries()
        self.wake()
        super().give_up(scan)

    def drop(self, scan: Scan) -> None:
        """Remove this node and those of all its parts, as its path doesn't lead to the object any more."""
        self._drop_parts(scan)
        self.branch = None
        self.is_given_up = True  # parts that wait for a node get none
        super().drop(scan)

    def _drop_parts(self, scan: Scan) -> None:
        for step in [*self.reported, *self.children]:
            self.drop_part(step, scan)

    def drop_part(self, step: Any, scan: Scan) -> None:
        """Forget the attribute or entry at `step`, a name or a position, and report that its path has no value."""
        if (child := self.children.pop(step, None)) is not None:
            child.drop(scan)
        elif (path := self.reported.pop(step, None)) is not None:
            scan.set(path, None)

    def _visit(self, step: Any, child: Node, thing: Any, scan: Scan) -> None:
        """Check a child node, or replace it if the part is another object."""
        if child.watches(thing):
            child.check(thing, scan)
        else:  # a new object with the id of an old one
            self.drop_part(step, scan)
            scan.add_part(self, step, thing, is_first=False)

    # -- attributes ----------------------------------------------------------------------------------------------

    def _report_object(self, thing: Any, scan: Scan) -> None:
        """Report that the path has an object of this class.

        The record of a library's object lists its attributes, so that a restore makes no object that lacks one.
        """
        if self.parent is not None:
            names = filter(self._is_watched, _attributes_of(thing)) if self.library_object else None
            head = _head_of_object(self.kind, names and tuple(sorted(names)))
            self.report(scan, Change(self.address, self.is_lasting, head))

    def _compare_attributes(self, thing: Any, scan: Scan, *, is_first: bool) -> None:
        """Report the attributes that are new, gone or bound to another object, and check the nodes of the others."""
        attributes = _attributes_of(thing)
        if self.parent is None:
            scan.root_variables[self] = attributes
        names = self.names
        if (all_names := [*attributes]) != self.all_names:
            self.all_names = all_names
            self.mask = [*map(self._is_watched, all_names)]
            names = [*compress(all_names, self.mask)]
        values = [*compress(attributes.values(), self.mask)]
        identities = [*map(id, values)]
        kinds = [*map(type, values)]
        if identities != self.identities or kinds != self.kinds or names != self.names:
            for position in self._changed_attributes(names, identities, kinds, scan):
                self._set_attribute(names[position], values[position], scan, is_first=is_first)
                if not (is_first or self.is_lasting):
                    self.is_lasting = True
                    if self.base is None:
                        self._report_object(thing, scan)
            lists_names = self.library_object and self.base is None and self.born != BASELINE
            if lists_names and not is_first and names != self.names:
                self._report_object(thing, scan)
            self.names = names
            self.identities = identities
            self.kinds = kinds
        for step, child in [*self.children.items()]:
            if type(step) is str:
                self._visit(step, child, attributes[step], scan)

    def _is_watched(self, name: Any) -> bool:
        """Return whether changes of the attribute `name` are reported.

        The hooks and the mode of a torch module are not, nor are the `__` names of any module: FSDP keeps its state
        under one that differs in each process.
        """
        if issubclass(self.kind, nn.Module):
            is_of_library = name in MODULE_TABLES or str(name).startswith("__")
            return not is_of_library and (self.is_inner_watched or name != "_modules")
        return type(name) is str and not (name.startswith("__") and issubclass(self.kind, ModuleType))

    def _changed_attributes(self, names: list[str], identities: list[int], kinds: list[type], scan: Scan) -> list[int]:
        """Return the positions of the new and changed attributes, and drop the attributes that are gone."""
        positions = range(len(names))
        if names == self.names:
            changed = compress(positions, map(ne, identities, self.identities, strict=True))
            return (
                [*changed]
                if kinds == self.kinds
                else [*{*changed, *compress(positions, map(ne, kinds, self.kinds, strict=True))}]
            )
        before = dict(zip(self.names, zip(self.identities, self.kinds, strict=True), strict=True))
        changed = [index for index in positions if before.pop(names[index], None) != (identities[index], kinds[index])]
        for name in before:
            self._drop_attribute(name, scan)
        return changed

    def _drop_attribute(self, name: str, scan: Scan) -> None:
        """Forget an attribute's old value or node, and report that its path has no value."""
        if self.simple_values.pop(name, MISSING) is not MISSING:
            self.reported[name] = self.locate(name)[0]  # it may have been restored to the value that it had
        self.drop_part(name, scan)

    def _set_attribute(self, name: str, value: Any, scan: Scan, *, is_first: bool) -> None:
        """Note an attribute's new value: report an immutable one, or queue a node for an object.

        `is_first`: the holder is scanned for the first time. Values of the baseline, the very first scan, aren't
        reported.
        """
        if not is_immutable(value):
            self._drop_attribute(name, scan)
            scan.add_part(self, name, value, is_first=is_first)
            return
        self.simple_values[name] = value
        if is_first and self.born == BASELINE:
            return
        if name in self.children:
            self.drop_part(name, scan)
        self._report_value(name, value, scan)

    def _report_value(self, step: Any, value: Any, scan: Scan) -> None:
        """Report the immutable value of the attribute or entry at `step` under its own path, unless it is too large."""
        path, address = self.locate(step)
        self.reported[step] = path
        if type(value) in LENGTHS_MAX and len(value) > LENGTHS_MAX[type(value)]:
            scan.set(path, None)
            scan.too_large[path] = False
        else:
            scan.set(path, Change(address, False, f'["value",{text_of(value)}]'))

    # -- entries -------------------------------------------------------------------------------------------------

    def _compare_entries(self, thing: Any, scan: Scan, *, is_first: bool) -> None:
        """Report the container's changed entries, and check the nodes of the objects in it."""
        old_length = len(self.values)
        if self._has_only_grown(thing):
            values = list.__getitem__(thing, slice(old_length, None))
            if values:
                self._change_entries(
                    thing, old_length, [*range(old_length, old_length + len(values))], [], values, scan, is_first=False
                )
            if self.children:
                self._visit_entries(thing, values, scan)
            return
        start = self._first_compared(thing, scan) if old_length > self.short_max and scan.is_limited else 0
        keys, values = _entries_from(self.base, thing, start)
        changed = self._differing(start, keys, values) if old_length else [*range(len(values))]
        if start and changed and changed[0] == start:  # others may have moved, too
            start = 0
            keys, values = _entries_from(self.base, thing, start)
            changed = self._differing(start, keys, values)
        if changed or start + len(values) != old_length or is_first:
            self._change_entries(thing, start, changed, keys, values, scan, is_first=is_first)
        if self.children:
            self._visit_entries(thing, values, scan)

    def _has_only_grown(self, thing: Any) -> bool:
        """Return whether a long list still begins with all known entries, which is the quickest comparison.

        A short list of objects needs a comparison of their types, too.
        """
        is_comparable = self.base is list and self.short_max < len(self.values) <= LIST_COMPARED_MAX
        return is_comparable and begins_with_ids(thing, self.value_identities)

    def _change_entries(
        self,
        thing: Any,
        start: int,
        changed: list[int],
        keys: list[Any],
        values: list[Any],
        scan: Scan,
        *,
        is_first: bool,
    ) -> None:
        """Store and report a container's entries at the `changed` positions; stop watching it if that is too slow.

        `keys` and `values` are the container's from position `start` on. `is_first`: it is scanned for the first time.
        """
        if not is_first:
            old_length = len(self.values)
            length = start + len(values)
            self.is_lasting = True
            self.has_grown |= length > old_length
            if self._is_rewritten_too_often(changed, old_length, length, scan):
                self.give_up(scan)
                return
        self._set_entries(start, changed, keys, values, scan, is_first=is_first)
        if is_first and self.born == BASELINE:
            return
        self._report_entries(thing, changed, scan)
        for position in changed if scan.splits_dicts and self.base in MAPPINGS and not self.is_long else ():
            if self.keys[position] is not MISSING and self.values[position] is not MISSING:
                self._report_value(position, self.values[position], scan)

    def _first_compared(self, thing: Any, scan: Scan) -> int:
        """Return the index from which a fast scan compares a long container with its last known entries.

        Of a very long one, that is only the end, unless a moving window over the rest shows a change.
        """
        common_length = min(len(self.values), self.base.__len__(thing))
        if common_length <= self._compared_max:
            return 0
        start = scan.number * WINDOW % common_length
        window = slice(start, min(start + WINDOW, common_length))
        if self.base in MAPPINGS:
            keys = self.keys[window]
            entries = map(self.base.get, repeat(thing), keys) if sentinel not in map(type, keys) else None
        else:
            entries = self.base.__getitem__(thing, window) if self.base is not deque else None
        is_same = entries is None or [*map(id, entries)] == self.value_identities[window].tolist()
        return common_length - END if is_same else 0

    @property
    def _compared_max(self) -> int:
        """The most entries that a time-saving scan compares in full; of more, only the end and a moving window."""
        if self.base is list:
            return LIST_COMPARED_MAX
        is_data_set = self.born == BASELINE and not self.is_recorded and len(self.children) > self.short_max
        return REWRITTEN_COMPARED_MAX if self.is_rewritten else self.short_max if is_data_set else COMPARED_MAX

    def _differing(self, start: int, keys: list[Any], values: list[Any]) -> list[int]:
        """Return the positions from `start` on that are new, or have another key or value."""
        positions = range(start, start + len(values))
        changed: list[int] = []
        for entries, old_ids in (values, self.value_identities), (keys, self.key_identities):
            if entries and (new_ids := [*map(id, entries)])[: len(old_ids) - start] != (
                old_ids_from_start := old_ids[start:].tolist()
            ):
                changed += compress(positions, map(ne, new_ids, old_ids_from_start, strict=False))
        if self.value_kinds and [*map(type, values)] != self.value_kinds:
            changed += compress(positions, map(ne, map(type, values), self.value_kinds, strict=False))
        if changed:
            changed = sorted({*changed})
        changed += positions[len(self.values) - start :]
        return changed

    def _is_rewritten_too_often(self, changed: list[int], old_length: int, length: int, scan: Scan) -> bool:
        """Return whether the container changes so much before its end that following it would slow each step."""
        if not changed or changed[0] >= old_length - END or length <= self.short_max or not scan.is_limited:
            return False
        self.is_rewritten = True
        if len(changed) <= WORK_MAX and length <= REWRITTEN_COMPARED_MAX and len(self.children) <= OBJECTS_MAX:
            return False
        was_costly = self.was_costly(None, scan)
        self.costly[None] = scan.number
        return was_costly

    def was_costly(self, step: Any, scan: Scan) -> bool:
        """Return whether a part has cost much within the last `COSTLY_SCANS` scans; None stands for the entries."""
        return step in self.costly and scan.number - self.costly[step] < COSTLY_SCANS

    def _set_entries(
        self, start: int, changed: list[int], keys: list[Any], values: list[Any], scan: Scan, *, is_first: bool
    ) -> None:
        """Update the remembered entries of a watched container from index `start` on; queue new objects for watching.

        `keys` and `values` are its present ones from `start` on, and `changed` lists the indices that differ.
        """
        length = start + len(values)
        for position in [*changed, *range(length, len(self.values))] if self.children or self.reported else ():
            self.drop_part(position, scan)
        self.value_kinds = [] if length > self.short_max else [*map(type, values)]
        unchanged = (changed[0] if changed else length) - start
        start += unchanged
        keys = keys[unchanged:]
        values = values[unchanged:]
        slots = _without_objects(values)
        self.values[start:] = slots
        self.value_identities[start:] = array("Q", map(id, values))
        if self.base in MAPPINGS:
            self.keys[start:] = _without_ids(_without_objects(keys), scan)
            self.key_identities[start:] = array("Q", map(id, keys))
        scan.work.amount += len(changed)
        is_data_set = is_first and length > OBJECTS_MAX and self.born == BASELINE
        self.has_unwatched_objects |= is_data_set and slots is not values
        if slots is values or is_data_set:
            return
        for position in changed:
            if self.values[position] is MISSING:
                scan.add_part(self, position, values[position - start], is_first=is_first)

    def _report_entries(self, thing: Any, changed: list[int], scan: Scan) -> None:
        """Add a container's `changed` entries to the scan's changes; all entries, if it was not reported before.

        A fast scan omits the container if that would be too many.
        """
        positions = changed if self.is_recorded else range(len(self.values))
        if len(positions) > ENTRIES_MAX and scan.is_limited:
            self.refuse(scan)
            return
        texts = _texts_at(self.values, positions)
        if self.base in MAPPINGS:
            texts = map("\n".join, zip(_texts_at(self.keys, positions), texts, strict=True))
        self.is_recorded = True
        entries = dict(zip(positions, texts, strict=True))
        self.report(scan, Change(self.address, self.is_lasting, _head_of_container(thing), len(self.values), entries))

    def _visit_entries(self, thing: Any, values: list[Any], scan: Scan) -> None:
        """Check the objects in a container for inner changes; of many, only the last ones and one that rotates.

        `values` are the container's last entries, or all of them.
        """
        length = len(self.values)
        is_history = self.has_grown and self.base is list and not scan.is_in_quiet_branch
        is_busy = self.is_rewritten and len(self.children) <= OBJECTS_MAX
        if (self.is_long or is_history) and len(self.children) > VISITED_MAX and scan.is_limited and not is_busy:
            if self.has_grown:
                self._visit_at(range(length - LAST_VISITED, length), thing, values, scan)
            activity = scan.activity
            self._visit_at([scan.number % length], thing, values, scan)
            if scan.activity == activity:
                return
            self.is_rewritten = True
            if len(self.children) > OBJECTS_MAX and self.was_costly(None, scan):
                self.is_lasting = True
                self.give_up(scan)
                return
            self.costly[None] = scan.number
        self._visit_at([step for step in self.children if type(step) is int], thing, values, scan)

    def _visit_at(self, positions: Iterable[int], thing: Any, values: list[Any], scan: Scan) -> None:
        """Check the objects at these indices of a container for inner changes, unless they have been replaced.

        `values` are the last entries of the container `thing`, which were read already.
        """
        start = len(self.values) - len(values)
        for position in positions:
            if (child := self.children.get(position)) is not None:
                entry = values[position - start] if position >= start else self.part_of(thing, position)
                if id(entry) == self.value_identities[position]:  # else the window finds it
                    self._visit(position, child, entry, scan)

    # -- parts ---------------------------------------------------------------------------------------------------

    def part_of(self, thing: Any, step: Any) -> Any:
        """Return the attribute or entry that the holder's object has at `step`, or `MISSING`."""
        if type(step) is str:
            return _attributes_of(thing).get(step, MISSING)
        if self.base not in MAPPINGS:
            return self.base.__getitem__(thing, step) if step < self.base.__len__(thing) else MISSING
        if (key := self.keys[step]) is not MISSING:
            return self.base.get(thing, key, MISSING)
        return next(islice(self.base.values(thing), step, None), MISSING)

    def locate(self, step: Any) -> tuple[str, str]:
        """Return the two names of the attribute or entry at `step`: its path for people, and its address as JSON.

        Another process follows the address to restore the part.
        """
        if type(step) is str:
            separator = "" if self.path[-1:] in ("", ":") else "."
            return f"{self.path}{separator}{step}", f"{self.address},{text_of(step)}"
        if self.base not in MAPPINGS:
            return f"{self.path}[{step}]", f"{self.address},{step}"
        if (key := self.keys[step]) is not MISSING:
            return f"{self.path}[{key!r}]", f"{self.address},[{text_of(key)}]"
        return f"{self.path}[#{step}]", f"{self.address},{step}"


def _without_objects(values: list[Any]) -> list[Any]:
    """Return the values with `MISSING` in place of each mutable object."""
    if SIMPLE_TYPES.issuperset(map(type, values)):
        return values
    return [value if is_immutable(value) else MISSING for value in values]


def _without_ids(keys: list[Any], scan: Scan) -> list[Any]:
    """Return the keys with `MISSING` in place of each one that is the `id` of an object."""
    return [MISSING if scan.is_id(key) else key for key in keys] if int in map(type, keys) else keys


def _texts_at(values: list[Any], positions: Sequence[int]) -> Iterable[str]:
    """Return the values at these positions as JSON texts, with `PART` for each mutable object."""
    chosen = [*map(values.__getitem__, positions)]
    if sentinel not in map(type, chosen):  # a quick test for `MISSING`
        return texts_of(chosen)
    return [PART if value is MISSING else text_of(value) for value in chosen]


def _entries_from(base: Any, container: Any, start: int) -> tuple[list[Any], list[Any]]:
    """Return a container's keys and values from position `start` on.

    Each is read by one call in C, as a thread of the script may change the container at any time.
    """
    count = max(0, base.__len__(container) - start)
    if base not in MAPPINGS:
        if base is tuple:
            return [], [*tuple.__getitem__(container, slice(start, None))]
        return [], [*islice(base.__reversed__(container), count)][::-1] if start else [*base.__iter__(container)]
    if type(container) is dict and not start:
        entries = container.copy()
        return [*entries], [*entries.values()]
    view = objects.items_of(container)
    items = [*islice(reversed(view), count)][::-1] if start else [*view]
    return [key for key, _ in items], [value for _, value in items]


def _attributes_of(thing: Any) -> Mapping[str, Any]:
    return vars(thing).copy() if type(thing) is ModuleType else objects.attributes_of(thing)


@lru_cache(maxsize=256)
def _head_of_object(kind: type, names: tuple[str, ...] | None) -> str:
    """Return the JSON that describes an object in its record: its class, and the attributes' `names` if given."""
    return json.dumps(["object", *name_of_class(kind), *([] if names is None else [names])])


def _head_of_container(container: Any) -> str:
    """Return the JSON that describes a container in its record: its class, and its `maxlen` or default factory."""
    if issubclass(type(container), defaultdict):
        return _head_with_option(type(container), name_of_class(container.default_factory))
    return _head_with_option(type(container), container.maxlen if issubclass(type(container), deque) else None)


@lru_cache(maxsize=256)
def _head_with_option(kind: type, option: Any) -> str:
    return json.dumps(["container", *name_of_class(kind), option])


@cache
def _has_only_dict(kind: type) -> bool:
    """Return whether `vars` gives all attributes of this type's objects, and runs no code of theirs."""
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
    is_special = issubclass(kind, type | FrameType | ModuleType) or isinstance(kind.__getattribute__, FunctionType)
    return bool(kind.__dictoffset__) and not (has_slots or is_special or objects.is_elaswave_class(kind))
