"""The changes that the other workers don't have yet, within the limits of size."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from itertools import islice

import torch

from elaswave.script.variables.capture.nodes import Node, Scan
from elaswave.script.variables.capture.records import (
    CAPTURE_BYTES_MAX,
    LEFT_OUT_MAX,
    NO_RECORD,
    TOTAL_BYTES_MAX,
    Capture,
    Change,
    DeviceCopy,
    RankValues,
    Staged,
)
from elaswave.script.variables.capture.value_files import ValueFiles


class Outbox:
    """Collects the changes of scans until the other workers are known to have them.

    Attributes:
        committed: the values that the other workers have.
        pending: by path, the changes since then; None for a path that has no value any more.
        left_out: paths of changed values that are too large, and whether each is lasting.
        files: writes those of them that no other worker has.
    """

    def __init__(self) -> None:
        """Start an empty buffer for the changes of this rank's Python variables that other workers don't have yet."""
        self.committed = RankValues()
        self.pending: dict[str, Change | None] = {}
        self.left_out: dict[str, bool] = {}
        self.files = ValueFiles()
        self._copies: list[DeviceCopy] = []
        self._growth_max = 0  # an upper bound on the bytes that the pending changes add to the committed values
        self._commits = 0
        self._captures = 0
        # By path and position, how many captures preceded the last change of an entry whose path was pending already.
        self._changed_after: dict[str, dict[int, int]] = {}
        self._confirmed: dict[str, Change | None] = {}  # what was pending before the last commit

    def take(self, scan: Scan) -> None:
        """Queue a scan's changed variables for the other workers; beyond the size limits, omit the largest."""
        self.files.take(scan, self._commits)
        self._growth_max += limit_changes(scan)
        self.add(scan.changes, scan.too_large)
        if self.committed.size + self._growth_max > TOTAL_BYTES_MAX and self._is_full():
            self._make_room(scan)
        if self._copies or scan.on_device:
            self._copies = [copy for copy in self._copies if copy.is_awaited] + copy_on_devices(scan)

    def add(self, changes: Mapping[str, Change | None], too_large: Mapping[str, bool]) -> None:
        """Merge changes by path into those that wait to be sent, and update which paths are left out.

        `too_large` has the changed paths that aren't copied, each with whether its value lasts beyond a step.
        """
        for path, change in changes.items():
            if change is not None and change.entries and path in self.pending:
                self._changed_after.setdefault(path, {}).update(dict.fromkeys(change.entries, self._captures))
            if change is not None or path in self.pending or path in self.committed.records:
                self.pending[path] = _merged(self.pending.get(path), change)
        if self.left_out or too_large:
            for path in self.left_out.keys() & changes.keys():
                del self.left_out[path]
            self.left_out.update(islice(too_large.items(), LEFT_OUT_MAX - len(self.left_out)))

    def _make_room(self, scan: Scan) -> None:
        """Stop replicating the largest of the script's variables, until they use only 3/4 of `TOTAL_BYTES_MAX`.

        A long container counts together with the objects in it.
        """
        records = self.committed.records
        sizes = {path: record.size for path, record in records.items()}
        for path, change in self.pending.items():
            record = records.get(path, NO_RECORD)
            sizes[path] = 0 if change is None else record.size + record.growth_by(change)
        excess = sum(sizes.values()) - TOTAL_BYTES_MAX * 3 // 4
        totals = Counter[Node]()
        for node in scan.owners.values():
            totals[_outermost_long(node)] += sizes.get(node.path, 0)
        scan.changes.clear()
        scan.too_large.clear()
        for node, size in totals.most_common():
            if excess <= 0 or not size:
                break
            excess -= size
            node.give_up(scan)
        self.add(scan.changes, scan.too_large)

    def _is_full(self) -> bool:
        """Return whether the values would exceed `TOTAL_BYTES_MAX`, after computing the pending growth exactly."""
        records = self.committed.records
        self._growth_max = 0
        for path, change in self.pending.items():
            record = records.get(path, NO_RECORD)
            self._growth_max += -record.size if change is None else record.growth_by(change)
        return self.committed.size + self._growth_max > TOTAL_BYTES_MAX

    def capture(self) -> Capture:
        """Return a snapshot of the changes that wait to be sent; they stay pending until `confirm`."""
        self._captures += 1
        return Capture(dict(self.pending), [*self.left_out], self._copies, self._commits, self._captures - 1)

    def confirm(self, capture: Capture) -> None:
        """Remove the changes in `capture` from the queue of unsent ones, as the other workers have received them."""
        # The capture predates the last commit and may revert its values, so these become pending again.
        if capture.commits < self._commits:
            merged = {path: _merged(self._confirmed.get(path), change) for path, change in self.pending.items()}
            self.pending = self._confirmed | merged
        self._commits += 1
        self._confirmed = dict(self.pending)
        for path, sent in capture.changes.items():
            if path not in self.pending:
                continue
            change = self.pending[path]
            # An entry that has changed back stays pending: a capture in between, with its other value, may yet arrive.
            counts = self._changed_after.pop(path, {})
            if later := {index: count for index, count in counts.items() if count > capture.number}:
                self._changed_after[path] = later
            if change is sent:
                del self.pending[path]
            elif change is not None and sent is not None and sent.entries:
                entries = {
                    index: text
                    for index, text in change.entries.items()
                    if index in later or sent.entries.get(index) != text
                }
                self.pending[path] = change._replace(entries=entries)
        self._growth_max = sum(change.size for change in self.pending.values() if change is not None)


def _merged(earlier: Change | None, later: Change | None) -> Change | None:
    """Return one change that has the effect of two successive changes of a path."""
    if earlier is None or later is None or not earlier.entries or len(later.entries) == later.length:
        return later
    entries = {position: text for position, text in earlier.entries.items() if position < later.length}
    return later._replace(entries={**entries, **later.entries})


def limit_changes(scan: Scan) -> int:
    """Drop the largest changed variables from a scan until it fits the limit of one message; return its bytes."""
    bytes_max = CAPTURE_BYTES_MAX if scan.is_limited else TOTAL_BYTES_MAX
    sizes = {path: change.size for path, change in scan.changes.items() if change is not None}
    total = sum(sizes.values())
    for path in sorted(sizes, key=sizes.__getitem__, reverse=True) if total > bytes_max else ():
        total -= sizes[path]
        if (change := scan.changes[path]) is not None:
            _refuse(path, change, scan)
        if total <= bytes_max:
            break
    return total


def _refuse(path: str, change: Change, scan: Scan) -> None:
    """Drop one changed variable from a scan, as the message to the other workers is full; note it as too large.

    A tensor that is only read in case it has changed is just dropped.
    """
    if change.is_probe:
        del scan.changes[path]  # the next scan reports the tensor if it has changed
    elif (node := scan.nodes.get(path)) is not None:
        node.refuse(scan)
    else:
        scan.set(path, None)
        scan.too_large[path] = False


def _outermost_long(node: Node) -> Node:
    """Return the node of the outermost long container that a node lies in, or else the node itself."""
    while node.is_far:
        node = node.parent
    return node


def copy_on_devices(scan: Scan) -> list[DeviceCopy]:
    """Snapshot the GPU tensors that a scan must read, by one `cat` per device and dtype, for a later host copy."""
    groups: dict[object, list[tuple[torch.Tensor, Staged]]] = defaultdict(list)
    for tensor, staged in scan.on_device:
        if staged.is_wanted:
            groups[tensor.device, tensor.dtype].append((tensor.detach().reshape(-1), staged))
    scan.on_device.clear()
    return [
        DeviceCopy(torch.cat([tensor for tensor, _ in group]), [staged for _, staged in group])
        for group in groups.values()
    ]
