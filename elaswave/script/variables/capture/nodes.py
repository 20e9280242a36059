"""The nodes of the tree that mirrors the script's variables, and one scan of it. No node keeps its object alive."""

import re
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from elaswave.script.variables.capture.records import FILE_HEAD, Change, Staged

BASELINE = 0  # the number of the first scan
LASTING_SCANS = 8  # an object that is older has outlasted a step
MISSING: Any = sentinel("MISSING")


@dataclass(slots=True, eq=False)
class Work:
    """What a new object has cost with all its parts, in entries of a list."""

    amount: int = 0


class NewPart(NamedTuple):
    """An object that has no node yet; `work`: of the new object that holds it."""

    holder: Any
    step: str | int
    thing: Any
    is_baseline: bool
    work: Work | None = None


@lru_cache(maxsize=4_096)
def without_numbers(path: str) -> str:
    """Return a path without its digits, which is the same for all entries of a list, and all layers of a model."""
    return re.sub(r"\d+", "", path)


class PathKinds:
    """A set of paths in which numbers don't count, so that a list's next entry is in it, too."""

    def __init__(self) -> None:
        self._kinds = set[str]()

    def __bool__(self) -> bool:
        return bool(self._kinds)

    def __contains__(self, path: str) -> bool:
        return bool(self._kinds) and without_numbers(path) in self._kinds

    def update(self, paths: Iterable[str]) -> None:
        self._kinds.update(map(without_numbers, paths))

    def discard(self, paths: Iterable[str]) -> None:
        self._kinds.difference_update(map(without_numbers, paths))

    def has_part_of(self, path: str) -> bool:
        """Return whether the object at a path is, or holds, one of these values."""
        holder = without_numbers(path) if self._kinds else ""
        return any(f"{kind}.".startswith((f"{holder}.", f"{holder}[")) for kind in self._kinds)


NO_PATHS = PathKinds()


class Scan:
    """One pass over the tree of the script's variables, with the changes that it finds.

    Attributes:
        changes: the changes by path; None for a path that has no value any more.
        too_large: changed values that are left out, and whether each is lasting.
        is_limited: whether the scan saves time. Otherwise it compares everything, and leaves out only what is too
            large.
        splits_dicts: whether a simple value in a short dict is also reported by its own path.
        unique: the paths whose arrays are reported without their bytes, as these go to files.
        activity: a count of all that the scan finds.
    """

    def __init__(
        self, number: int, owners: dict[int, Node], kept: Collection[int], *, is_limited: bool, splits_dicts: bool
    ) -> None:
        """Begin a pass over the script's variables that has found no changes yet.

        Args:
            number: counts the scans; the first one is the baseline.
            owners: by an object's id, the node of the first path to it.
            kept: ids of the objects that aren't watched, as new workers get them with the training state.
            is_limited: whether to save time by comparing large objects only in part.
            splits_dicts: whether a simple value in a short dict is also reported by its own path.
        """
        self.number = number
        self.owners = owners
        self._kept = kept
        self.is_limited = is_limited
        self.splits_dicts = splits_dicts
        self.unique = NO_PATHS
        self.changes: dict[str, Change | None] = {}
        self.nodes: dict[str, Node] = {}  # of the changes
        self.too_large: dict[str, bool] = {}
        self.on_device: list[tuple[torch.Tensor, Staged]] = []
        self.activity = 0
        self.is_in_quiet_branch = False
        self.is_in_turn = False  # arrays that are read only now and then are due
        self.work = Work()
        self.root_variables: dict[Node, Mapping[str, Any]] = {}
        self.new_parts: deque[NewPart] = deque()
        self.orphans: list[Alias] = []  # their objects have lost their first path
        self.released: dict[str, str] = {}  # by path, the addresses of orphans that have nodes of their own now
        self.dropped_lasting: dict[str, int] = {}  # by path, the ids of their objects

    def is_id(self, key: Any) -> bool:
        """Return whether a key is the `id` of a watched or kept object.

        Such a key stands for that object, which has another id in another process.
        """
        return type(key) is int and (key in self.owners or key in self._kept)

    def add_part(self, holder: Node, step: str | int, thing: Any, *, is_first: bool) -> None:
        """Queue an object that needs a node; `is_first`: its holder is being scanned for the first time."""
        self.activity += 1
        is_baseline = is_first and holder.born == BASELINE
        self.new_parts.append(NewPart(holder, step, thing, is_baseline, self.work if is_first else None))

    def set(self, path: str, change: Change | None) -> None:
        """Record a path's change in this scan, replacing an earlier one; None says that the path has no value."""
        self.activity += 1
        self.changes[path] = change
        if self.too_large:
            self.too_large.pop(path, None)


class TreePosition(NamedTuple):
    """A node's place in the tree; a step is the name of an attribute, or the position of an entry."""

    parent: Any
    step: str | int
    path: str
    address: str


class Node:
    """Watches the object at one path.

    Attributes:
        is_lasting: the object was there at the baseline, or has changed in place.
        is_far: the object lies in a long container, as a sample of a data set does.
        is_given_up: the object is too large, and is not looked at any more.
        library_object: the node of the outermost object of a library that it is, or is an inner part of.
    """

    __slots__ = (
        *("address", "aliases", "born", "depth", "identity", "is_far", "is_given_up", "is_lasting", "kind", "parent"),
        *("library_object", "path", "refusals", "step"),
    )

    def __init__(self, place: TreePosition, thing: Any, born: int) -> None:
        """Make the node that watches `thing` at a place in the tree; `born` is the number of the scan that found it."""
        self.parent, self.step, self.path, self.address = place
        self.depth: int = self.parent.depth + 1 if self.parent else 0
        self.is_far: bool = self.parent is not None and (self.parent.is_far or self.parent.is_long)
        self.identity = id(thing)
        self.kind = type(thing)
        self.born = born
        self.is_lasting = born == BASELINE
        self.is_given_up = False
        self.library_object: Node | None = None
        self.refusals = 0
        self.aliases: dict[Alias, None] | None = None

    def watches(self, thing: Any) -> bool:
        return id(thing) == self.identity and type(thing) is self.kind

    @property
    def is_compared_in_part(self) -> bool:
        """Whether a limited scan may miss a change, here or in the node for an equal object in another process."""
        return False

    def begin(self, thing: Any, scan: Scan) -> None:
        """Note what the object holds; that is a change unless it belongs to the baseline."""

    def check(self, thing: Any, scan: Scan) -> None:
        """Report what has changed since the last call."""

    def forget(self) -> None:
        """Make the node's next report a whole one, as what it has reported was not taken."""

    def report(self, scan: Scan, change: Change) -> None:
        scan.set(self.path, change)
        scan.nodes[self.path] = self

    def report_as_file(self, scan: Scan, name: str = "") -> None:
        """Report that the value is in the file of this name; without a name, that it has changed, and is in none."""
        self.report(scan, Change(self.address, self.is_lasting, f'{FILE_HEAD},"{name}",{self.head_in_file()}]'))

    def head_in_file(self) -> str:
        return "[]"

    def has_outlasted_step(self, scan: Scan) -> bool:
        """Return whether the object has lived longer than a training step, judged by the number of scans since."""
        return self.born == BASELINE or scan.number - self.born >= LASTING_SCANS

    def leave_out(self, scan: Scan) -> None:
        """Report that the watched object has changed, but is too large to copy to other workers.

        The report also says whether a replacement worker would miss the value. It misses a long-lived object, or an
        entry of a long-lived container, but not an object that each step creates anew.
        """
        scan.set(self.path, None)
        is_collected = self.parent is not None and self.parent.collects(scan)
        scan.too_large[self.path] = is_collected or (self.is_lasting and self.has_outlasted_step(scan))

    def refuse(self, scan: Scan) -> None:
        """Omit this variable's change from a scan, as it exceeds the size limit for what is sent to other workers.

        If that happens repeatedly to a long-lived object, stop watching it, as each scan would read it in vain.
        """
        self.forget()
        self.refusals += 1
        if self.refusals > 1 and self.has_outlasted_step(scan):
            self.give_up(scan)
        else:
            self.leave_out(scan)

    def give_up(self, scan: Scan) -> None:
        """Stop watching this variable of the script for good, and report it as too large to copy to other workers."""
        self.is_given_up = True
        self.leave_out(scan)
        if self.parent is not None:
            self.parent.wake()

    def drop(self, scan: Scan) -> None:
        """Stop watching an object whose variable was rebound or deleted, and report that its path has no value.

        Other paths to the object, its aliases, are queued as orphans, so that one of them takes the node's place.
        """
        scan.set(self.path, None)
        if self.is_lasting:
            scan.dropped_lasting[self.path] = self.identity
        if scan.owners.get(self.identity) is self:
            del scan.owners[self.identity]
        if self.aliases:
            scan.orphans += self.aliases
        self.aliases = None
        self.library_object = None
        self.parent = None


class Alias(Node):
    """The node for a further path to an object that has a node already."""

    __slots__ = ("target",)

    def follow(self, target: Node, scan: Scan) -> None:
        """Make this node an alias of `target`, and report that unless both belong to the baseline."""
        self.target = target
        target.aliases = target.aliases or {}
        target.aliases[self] = None
        if self.born != BASELINE or target.born != BASELINE:
            self.report(scan, Change(self.address, False, f'["alias",[{target.address}]]'))

    def drop(self, scan: Scan) -> None:
        if self.target.aliases:
            del self.target.aliases[self]
        super().drop(scan)


def name_of_class(kind: Any) -> tuple[str, str]:
    return str(getattr(kind, "__module__", "")), str(getattr(kind, "__qualname__", ""))
