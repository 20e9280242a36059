"""What becomes of a rank's variables while the rank has no worker (pure)."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from elaswave.script.variables.capture.records import NO_RECORD, Capture, Change, RankValues, Record
from elaswave.script.variables.changes import holders_of

EMPTY_TEXTS = frozenset({"0", "0.0", "false", "null"})
Changed = Mapping[str, Change | None]
Resets = Mapping[str, Change | None]
"""By path, the value that code outside of batches has set, if it is empty or zero; None for any other value."""


@dataclass(slots=True)
class MissingRank:
    """The variables of a rank without a worker, as they would be if it still ran, and got no batches.

    Attributes:
        step: the last step whose batches the rank has computed.
        outdated: paths that the survivors' code has changed in a way that can't be repeated here.
    """

    values: RankValues
    step: int
    outdated: set[str] = field(default_factory=set)

    def follow(self, resets: Resets) -> None:
        """Keep the variables current, by repeating resets that the survivors have made.

        A reset is code outside of batches that zeroes or empties a value, as `total = 0` does. A path that such code
        has changed in any other way becomes `outdated`.
        """
        emptied = {path for path, change in resets.items() if change is not None and not change.length}
        parts = [path for path in self.values.paths if not emptied.isdisjoint(holders_of(path)[1:])] if emptied else []
        self.values.update(dict.fromkeys(parts), self.values.left_out)
        self.outdated.difference_update(parts)
        for path, change in resets.items():
            if change is not None:
                self.values.update({path: change}, self.values.left_out)
                self.outdated.discard(path)
            elif path in self.values.paths:
                self.outdated.add(path)


def new_changes(capture: Capture, committed: RankValues, earlier: Changed) -> Changed:
    """Return the changes of a capture that alter a value, beyond the `earlier` changes.

    A scan also reports tensors that only may have changed.
    """

    def is_new(path: str, change: Change | None) -> bool:
        if path in earlier:
            return _value_of(change) != _value_of(earlier[path])
        record = committed.records.get(path)
        return (change is None) != (record is None) if change is None or record is None else _alters(record, change)

    return {path: change for path, change in capture.on_host().items() if is_new(path, change)}


def _value_of(change: Change | None) -> tuple[object, ...] | None:
    return change and (change.head, change.length, change.entries, change.data)


def _alters(record: Record, change: Change) -> bool:
    """Return whether applying a change would give a record another value."""
    if (record.head, len(record.entries), record.data) != (change.head, change.length, change.data):
        return True
    return any(record.entries[position] != text for position, text in change.entries.items())


def resets_among(changes: Changed, committed: RankValues) -> Resets:
    """Find the resets, such as `total = 0`, among changes to the committed values.

    Each path maps to its value if that is empty or zero, and otherwise to None. An empty value is the same whatever a
    rank has had before; any other one may follow from that.
    """
    changed = ((path, change) for path, change in changes.items() if change is not None)
    return {path: _if_empty(committed.records.get(path, NO_RECORD), change) for path, change in changed}


def _if_empty(record: Record, change: Change) -> Change | None:
    """Return the whole value that a change makes of a record, or None if that is not empty."""
    entries = dict[int, str]()
    for position in reversed(range(change.length)):  # backwards, as a growing list's new values end it soonest
        entries[position] = change.entries[position] if position in change.entries else record.entries[position]
        if entries[position].rpartition("\n")[2] not in EMPTY_TEXTS:  # in a dict, the key's line comes first
            return None
    return change._replace(entries=entries) if _has_empty_head(change) else None


def _has_empty_head(change: Change) -> bool:
    """Return whether a value is zero, false or None, an array of zeros, or a container."""
    kind, *details = json.loads(change.head)
    if kind == "value":
        return json.dumps(details[0]) in EMPTY_TEXTS
    if kind in ("tensor", "array"):
        return isinstance(change.data, bytes) and not any(change.data)
    return kind in ("container", "set")
