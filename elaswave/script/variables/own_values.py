"""A rank's own variables: captured a few times in each step, so that its replacement can go on with them."""

from collections import defaultdict
from collections.abc import Callable, Collection
from types import FrameType, MappingProxyType, ModuleType

import torch

from elaswave.base.device import finish_reads
from elaswave.script.variables import objects
from elaswave.script.variables.objects import Roots
from elaswave.script.variables.own_values_records import (
    CAPTURE_BYTES_MAX,
    RECORD_BYTES,
    TOTAL_BYTES_MAX,
    Capture,
    Change,
    DeviceCopy,
    RankValues,
    Staged,
)
from elaswave.script.variables.own_values_restore import Restoration
from elaswave.script.variables.own_values_watch import Scan, Watch, is_watched_root

__all__ = ["Capture", "OwnValues", "RankValues"]


class OwnValues:
    """Args:
        roots: modules and running functions.
        left_out: ids of the objects whose contents new workers get with the state.

    Attributes:
        committed: as of the last commit.
    """

    def __init__(self, roots: Callable[[], Roots], left_out: Callable[[], Collection[int]]) -> None:
        self._script_roots = roots
        self._kept_ids = left_out
        self._kept: Collection[int] = ()
        self._also: Roots = {}
        self._watch: Watch | None = None
        self._pending = dict[str, Change | None]()  # since the last commit
        self._copies = list[DeviceCopy]()
        self._left_out = dict[str, bool]()  # whether each is lasting
        self._captures = 0
        self.committed = RankValues()

    @property
    def too_large(self) -> Collection[str]:
        """Readable paths of the lasting values that are left out."""
        return [objects.readable(path) for path, is_lasting in self._left_out.items() if is_lasting]

    def _roots(self) -> Roots:
        roots = self._script_roots()
        return {name: root for name, root in roots.items() if _is_variables(root)} | dict(self._also)

    def begin(self, also: Roots = MappingProxyType({})) -> None:
        """A loop begins; what never changes after the first one began is never captured. `also`: further objects."""
        self._kept = self._kept_ids()
        self._also = dict(also)
        if self._watch is None:
            self._watch = Watch()
            self._watch.scan(self._roots(), self._kept, is_baseline=True)

    def capture(self) -> Capture:
        """Never waits for a device."""
        if self._watch is not None:
            self._take(self._watch.scan(self._roots(), self._kept), CAPTURE_BYTES_MAX)
        self._captures += 1
        self._copies = [copy for copy in self._copies if copy.block is not None]
        return Capture(self._captures, dict(self._pending), [*self._left_out], self._copies[:])

    def _take(self, scan: Scan, bytes_max: int) -> None:
        bytes_left = min(bytes_max, TOTAL_BYTES_MAX - self.committed._size + (64 << 10))
        sizes = {path: _size(change) for path, change in scan.changes.items() if change is not None}
        if sum(sizes.values()) > bytes_left:
            for path in sorted(sizes, key=sizes.__getitem__):
                bytes_left -= sizes[path]
                if bytes_left < 0:
                    node = scan.nodes.get(path)
                    scan.too_large[path] = node is not None and node.is_lasting
                    if node is not None:
                        node.forget()
        for path, change in (scan.changes | dict.fromkeys(scan.too_large)).items():
            self._left_out.pop(path, None)
            earlier = self._pending.get(path)
            if change is None and earlier is None and path not in self.committed.paths:
                continue
            if change is not None and earlier is not None and len(change.entries) < change.length:
                entries = {position: text for position, text in earlier.entries.items() if position < change.length}
                change = change._replace(entries=entries | dict(change.entries))
            self._pending[path] = change
        self._left_out |= scan.too_large
        self._copy_on_devices(scan)

    def _copy_on_devices(self, scan: Scan) -> None:
        groups = defaultdict[object, list[tuple[torch.Tensor, Staged]]](list)
        for path, tensor in scan.on_device:
            change = self._pending.get(path)
            if change is not None and isinstance(change.data, Staged):
                if path in self.committed.paths:
                    change.data.unchanged_data = None
                groups[tensor.device, tensor.dtype].append((tensor.detach().reshape(-1), change.data))
        for group in groups.values():
            block = torch.cat([tensor for tensor, _ in group])
            self._copies.append(DeviceCopy(block, [staged for _, staged in group]))

    def commit(self, capture: Capture, data: bytes) -> None:
        """All ranks have got a capture; `data` is what its `encode` has returned. Captures are committed in order."""
        self.committed.apply(data)
        for path, sent in capture.changes.items():
            if path not in self._pending:
                continue
            change = self._pending[path]
            if change is sent:
                del self._pending[path]
            elif change is not None and sent is not None and sent.entries:
                entries = {index: text for index, text in change.entries.items() if sent.entries.get(index) is not text}
                self._pending[path] = change._replace(entries=entries)

    def restore(self, values: RankValues, device: torch.device, paths: Collection[str] | None = None) -> list[str]:
        """Set the variables of this process, or only some paths; returns the paths that couldn't be set."""
        self._kept = self._kept_ids()
        chosen = [*values.paths] if paths is None else [path for path in paths if path in values.paths]
        failed = Restoration(self._roots(), self._kept, device).run(values, chosen)
        if paths is None:
            self._continue_from(values)
        return failed + [path for path in paths or () if path not in values.paths]

    def _continue_from(self, values: RankValues) -> None:
        """Let the next capture have what differs here from some values."""
        data = values.encode()
        if self._watch is not None:
            self._take(self._watch.scan(self._roots(), self._kept), TOTAL_BYTES_MAX)
        capture = self.capture()
        finish_reads(capture.pending_reads())
        self.commit(capture, capture.encode())
        present = self.committed
        self.committed = RankValues()
        self.committed.apply(data)
        for path in present.differing(self.committed, present.paths):
            record = present.records[path]
            entries = dict(enumerate(record.entries))
            self._pending[path] = Change(
                record.address, record.is_lasting, record.head, len(entries), entries, record.data
            )


def _is_variables(root: object) -> bool:
    """Whether a root is a module or a running function of the script, and not the loader."""
    return isinstance(root, ModuleType | FrameType) and is_watched_root(root)


def _size(change: Change) -> int:
    data_bytes = change.data.size if isinstance(change.data, Staged) else len(change.data)
    return (
        2 * len(change.address) + len(change.head) + data_bytes + sum(map(len, change.entries.values())) + RECORD_BYTES
    )
