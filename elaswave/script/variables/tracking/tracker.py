"""Finds what the script has changed, and keeps what each snapshot needs to set it back.

A snapshot begins empty, and gets the earlier content of each object that changes after it.

A quick scan doesn't look into the middle of long containers and large arrays. A thorough one does, but can't tell when
such a change was made. It stays in place then, and the snapshots since the last thorough scan are `unsure` of it.
"""

import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import batched
from typing import Any

import torch

from elaswave.base.grouping import grouped
from elaswave.script.variables.library_objects import has_variables_of_script
from elaswave.script.variables.objects import Key, Roots, path_of_part, readable
from elaswave.script.variables.tracking import pages
from elaswave.script.variables.tracking.nodes import (
    SMALL_BYTES,
    UNREAD,
    WARY_SCANS,
    Array,
    Content,
    Entries,
    Holder,
    Node,
    Uncopied,
    Weight,
    has_inner_parts,
    node_type_of,
)
from elaswave.script.variables.tracking.pages import Page
from elaswave.script.variables.undo import COPIED_MAX
from elaswave.state.states import IMMUTABLE_TYPES

BASELINE_BYTES_MAX = 4 * COPIED_MAX  # of the arrays that are copied before they are known to change
PATHS_MAX = 4
SMALL_PAGES_MAX = 12  # more of them are merged
DATA = "dataset"  # the root of what loads the samples


@dataclass(eq=False)
class Snapshot:
    """A moment of the script.

    Attributes:
        scan: the number of the last scan before it.
        run: the `Tracker.run` before it.
        contents: by their ids, the objects that have changed or gone since, with what they held.
    """

    scan: int
    run: int
    contents: dict[int, tuple[Node, Content]] = field(default_factory=dict)
    unsure: set[Node] = field(default_factory=set)


class Tracker:
    """Has a node for each object that the script can reach.

    Attributes:
        nodes: by the ids of their objects.
        run: counts the stretches in which code of the script has run; the owner raises it.
        has_other_data: the script has changed the data set; the owner resets it.
    """

    def __init__(self, roots: Roots, left_out: Iterable[Any], weights_memory: Callable[[], Collection[int]]) -> None:
        """Take the baseline.

        Args:
            roots: an object belongs to the first of these that leads to it.
            left_out: objects that the job looks after. Of its tensors, only the options are followed.
            weights_memory: returns the addresses of the storages that have the job's weights.
        """
        self.nodes = dict[int, Node]()
        self.run = 0
        self.has_other_data = False
        self._left_out = {id(thing): thing for thing in left_out}
        self._weights_memory = weights_memory
        self._dropped = weakref.WeakValueDictionary[int, Node]()  # a snapshot may bring them back
        self._snapshots = weakref.WeakSet[Snapshot]()
        self._pages = list[Page]()
        self._scan = self._verified_run = 0
        self._bytes_left = BASELINE_BYTES_MAX
        self._unlinked = deque[Node]()  # their contents may have objects without a node
        self._released = list[Node]()  # they have lost a holder
        self._moved = dict[Node, None]()  # they need a new page, or none
        self.add_roots(roots)
        self._look_deeper(self.nodes.values(), is_of_loading=False)
        self._settle()
        self._scan = 1

    def add_roots(self, roots: Roots) -> None:
        """Follow those of the roots that are new, such as a module that the loop has imported."""
        for path, root in roots.items():
            if id(root) not in self.nodes and (not path.endswith(")") or has_variables_of_script(root)):
                node = Holder(root, path)
                node.is_data = path == DATA
                node.num_holders = 1
                node.paths.append(path)
                self._add(node)
                if path.isidentifier():  # what the job was given comes first, as all workers have it
                    self._link()
        self._link()

    def node_of(self, thing: Any) -> Node:
        """Return the node of an object; for one that isn't followed, a new node that hasn't read it."""
        return self.nodes.get(id(thing)) or self._dropped.get(id(thing)) or self._make_node(thing, "", is_inner=True)

    def _make_node(self, thing: Any, path: str, *, is_inner: bool) -> Node:
        if id(thing) in self._left_out:
            return (Weight if issubclass(type(thing), torch.Tensor) else Node)(thing, path)
        return node_type_of(thing, is_inner=is_inner)(thing, path)

    # -- scans ---------------------------------------------------------------------------------------------------

    def scan(self, *, is_thorough: bool = False) -> None:
        """Find what the script has changed."""
        self._compare(self._pages, is_of_loading=False)
        if is_thorough and self._verified_run != self.run:
            self._link()
            self._look_deeper(self.nodes.values(), is_of_loading=False)
            self._verified_run = self.run
        self._settle()

    def scan_data(self, *, is_of_loading: bool, is_thorough: bool = False) -> None:
        """Find what has changed in the data set; `is_of_loading`: that was not the script's doing."""
        self._compare([page for page in self._pages if page.is_data], is_of_loading=is_of_loading)
        if is_thorough:
            nodes = [node for node in self.nodes.values() if node.is_data]
            self._look_deeper(nodes, is_of_loading=is_of_loading)
        self._settle()

    def _compare(self, compared: Iterable[Page], *, is_of_loading: bool) -> None:
        self._scan += 1
        self._bytes_left = COPIED_MAX
        for page in compared:
            is_unchanged = page.is_unchanged
            for node in page.polled if is_unchanged else page.nodes:
                node.wary_scans -= node.wary_scans > 0
                self.update(node, is_of_loading=is_of_loading)
            if not is_unchanged:
                self._moved[page.nodes[0]] = None

    def update(self, node: Node, *, is_of_loading: bool = False, is_thorough: bool = False) -> None:
        """Read an object; if it has changed, give the snapshots its earlier content."""
        before = node.content
        node.content = node.read(is_thorough=is_thorough)
        if node.content is before:
            return
        if not (node.is_polled and node.page is not None and node in node.page.polled):
            self._moved[node] = None
        if is_of_loading:
            node.is_cache |= node.content.entries is not before.entries
            node.content = node.read()  # without the entries of a long one
            return
        if type(node) is Array and not node.is_changed and node.thing.nbytes > SMALL_BYTES and self._is_alias(node):
            node.content = node.content._replace(entries=Uncopied())
            return
        self._keep(node, before, self._snapshots)
        node.note_change(before)
        node.wary_scans = node.wary_scans and WARY_SCANS
        self._unlinked.append(node)
        self.has_other_data |= node.is_data

    def _is_alias(self, node: Array) -> bool:
        if isinstance(node.thing, torch.Tensor):
            node.is_alias = node.thing.untyped_storage().data_ptr() in self._weights_memory()
        return node.is_alias

    def _keep(self, node: Node, content: Content, snapshots: Iterable[Snapshot]) -> None:
        for snapshot in snapshots:
            if node.born <= snapshot.scan:
                snapshot.contents.setdefault(id(node.thing), (node, content))

    def _look_deeper(self, nodes: Iterable[Node], *, is_of_loading: bool) -> None:
        """Find the changes that quick scans have missed."""
        for node in [node for node in nodes if node.may_hide_changes]:
            before = node.content
            is_unknown = type(before.entries) is Uncopied and before.entries.mark is None  # so is what it has held
            node.content = node.read(is_thorough=True)
            has_other_entries = node.content.entries is not before.entries
            has_inner_change = isinstance(node, Holder) and node.has_inner_change()
            if is_of_loading:
                node.is_cache = has_other_entries or has_inner_change
                continue
            is_late = has_other_entries or (has_inner_change and isinstance(node, Holder) and node.follows_all)
            for snapshot in self._snapshots if is_late or is_unknown else ():
                if has_other_entries and snapshot.run <= self._verified_run:
                    self._keep(node, before, [snapshot])
                elif node.born <= snapshot.scan:
                    _take_in(snapshot, node, before, is_unsure=snapshot.run < self.run)
            if has_other_entries or has_inner_change:
                self._note_late_change(node, before)

    def _note_late_change(self, node: Node, before: Content) -> None:
        """Count a container or an array as changed as a whole, and watch it more closely for a while."""
        if node.content is not before:
            node.wary_scans = WARY_SCANS
            node.note_change(before)
        elif isinstance(node, Holder):
            node.content = before._replace(is_first=False)
            node.has_other_entries = True
            node.add_keys({*before.entries.items} if type(before.entries.items) is dict else set())
        self.has_other_data |= node.is_data
        self._unlinked.append(node)
        self._moved[node] = None

    # -- which objects are followed ------------------------------------------------------------------------------

    def _settle(self) -> None:
        self._link()
        while self._released:
            self._drop_unreachable()
        if self._moved:
            self._turn_pages()

    def _add(self, node: Node) -> None:
        """Begin to follow an object."""
        self.nodes[id(node.thing)] = node
        if node.content is not UNREAD:
            self.update(node)
        else:
            if type(node) is Array and not node.is_data and node.thing.nbytes <= self._bytes_left:
                self._bytes_left -= node.thing.nbytes
                node.is_copied = True
            node.born = self._scan
            node.content = node.read()
        if type(node) is not Node:
            self._unlinked.append(node)
            self._moved[node] = None

    def _link(self) -> None:
        """Give each new or changed node its children, and make those that are missing."""
        while self._unlinked:
            holder = self._unlinked.popleft()
            if self.nodes.get(id(holder.thing)) is not holder:
                continue
            earlier, holder.children = holder.children, {}
            for name, part in holder.parts():
                if type(part) not in IMMUTABLE_TYPES and id(part) not in holder.children:
                    holder.children[id(part)] = earlier.pop(id(part), None) or self._hold(holder, name, part)
            self._release(earlier.values())

    def _hold(self, holder: Node, name: str | Key, part: Any) -> Node:
        """Return the node for a part that an object has newly got."""
        path = path_of_part(holder.path, name)
        path += str(len(holder.children)) * path.endswith("[#]")
        if (node := self.nodes.get(id(part))) is None:
            if (node := self._dropped.get(id(part))) is None:
                is_inner = has_inner_parts(holder)
                node = self._make_node(part, path, is_inner=is_inner)
                node.is_inner = is_inner
                node.is_data = holder.is_data
            self._add(node)
        if not self._scan and len(node.paths) < PATHS_MAX:
            node.paths.append(path)
        node.num_holders += 1
        return node

    def _release(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            node.num_holders -= 1
            self._released.append(node)

    def _drop_unreachable(self) -> None:
        """Drop the released nodes that nothing else holds, with their parts, also if these hold each other.

        Objects of the baseline are dropped only one by one, so that the search doesn't go through the whole model.
        """
        released = [node for node in self._released if id(node.thing) in self.nodes]
        self._released = []
        unreachable = {node for node in released if not node.num_holders}
        if doubtful := [node for node in released if node.num_holders and node.children and not node.paths]:
            region = _reached_from(doubtful, lambda node: not (node.paths and node.num_holders))
            inner = Counter(child for node in region for child in node.children.values())
            held = _reached_from([node for node in region if node.num_holders > inner[node]], region.__contains__)
            unreachable |= region - held
        for node in unreachable:
            self._dropped[id(node.thing)] = self.nodes.pop(id(node.thing))
            self._keep(node, node.content, self._snapshots)
            self._release(node.children.values())
            if type(node) is not Node:
                self._moved[node] = None
            node.children = {}

    def _turn_pages(self) -> None:
        """Put the new and the changed nodes on pages of their own, as they will probably change together again."""
        moved = self._moved
        self._moved = {}
        small = [page for page in self._pages if len(page.nodes) < pages.NODES_MAX // 8]
        if len(small) > SMALL_PAGES_MAX:
            moved |= dict.fromkeys(node for page in small for node in page.nodes)
        left = {node.page for node in moved} - {None}
        for node in moved:
            node.page = None
        for page in left:
            page.sign()
        self._pages = [page for page in self._pages if page.nodes]
        followed = [node for node in moved if type(node) is not Node and id(node.thing) in self.nodes]
        for nodes in grouped([(node.is_data, node) for node in followed]).values():
            self._pages += map(Page, batched(nodes, pages.NODES_MAX, strict=False))

    # -- snapshots -----------------------------------------------------------------------------------------------

    def snapshot(self) -> Snapshot:
        """Return a snapshot of what the last scan has found; it is served for as long as the caller holds it."""
        self._snapshots.add(snapshot := Snapshot(self._scan, self.run))
        self._scan += 1
        return snapshot

    def contents_at(self, snapshot: Snapshot) -> dict[int, tuple[Node, Content]]:
        """Return the nodes that there were at a snapshot, each with its content, by the ids of their objects."""
        present = {key: (node, node.content) for key, node in self.nodes.items() if node.born <= snapshot.scan}
        return present | snapshot.contents

    def put_back(self, snapshot: Snapshot, stays: Callable[[Any, Any], bool] = lambda *_: False) -> list[str]:
        """Give the objects their contents at a snapshot, and return the paths of those for which that is impossible.

        `stays` gets the present and the earlier value of a part, and says whether to leave it.
        """
        self.scan(is_thorough=True)
        lost = list[str]()
        for node, content in [*snapshot.contents.values()]:
            present = node.content
            node.write_attributes(content.attributes, _but(node.names, present.attributes, content.attributes, stays))
            if content.entries is present.entries:
                self.update(node)
            elif type(content.entries) is Uncopied:
                lost.append(readable(node.path))
            else:
                keys = node.keys and {*_but(node.keys, present.entries.copy(), content.entries.copy() or {}, stays)}
                self.write_entries(node, content.entries, keys)
        self.scan()
        return lost

    def write_entries(self, node: Node, entries: Any, keys: Collection[Any]) -> None:
        """Set an object's entries so that the snapshots can set them back, even if it is a large array."""
        if type(node) is Array and self._is_alias(node):
            return
        if type(node) is Array and type(node.content.entries) is Uncopied and self._snapshots:
            node.content = node.content._replace(entries=node.copy())
        node.write_entries(entries, keys)
        if node.content is not UNREAD:
            self.update(node, is_thorough=True)


def _but(
    names: Iterable[Any], now: Mapping[Any, Any], then: Mapping[Any, Any], stays: Callable[[Any, Any], bool]
) -> Iterator[Any]:
    return (name for name in names if not (name in now and stays(now[name], then.get(name))))


def _take_in(snapshot: Snapshot, node: Node, before: Content, *, is_unsure: bool) -> None:
    """Let a snapshot have a change whose time is unknown, also if it is of a container that has grown since."""
    if is_unsure:
        snapshot.unsure.add(node)
    _, content = snapshot.contents.get(id(node.thing), (node, UNREAD))
    if type(content.entries) is Entries and content.entries.items is before.entries.items:
        entries = Entries(node.content.entries.items, content.entries.length)
        snapshot.contents[id(node.thing)] = node, Content(content.attributes, entries)


def _reached_from(nodes: Iterable[Node], is_entered: Callable[[Node], bool]) -> set[Node]:
    reached = set[Node]()
    pending = [*nodes]
    while pending:
        if (node := pending.pop()) not in reached and is_entered(node):
            reached.add(node)
            pending += node.children.values()
    return reached
