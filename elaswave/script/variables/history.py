"""A rank's variables over the last steps, and what becomes of them while the rank has no worker (pure)."""

import json
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from elaswave.script.variables.capture.records import Capture, Change, RankValues, Record, values_of
from elaswave.script.variables.changes import holders_of

UNDONE_MAX = 2  # steps that a sharded job may repeat after their reduction
EMPTY_TEXTS = frozenset({"0", "0.0", "false", "null"})
Changed = Mapping[str, Change | None]
Resets = Mapping[str, Change | None]
"""By path, the value that code outside of batches has set, if it is empty or zero; None for any other value."""


class RankHistory:
    """A rank's variables, with the changes of the last steps kept apart, as these steps may be undone.

    Attributes:
        is_outdated: the rank has computed a later step, and left no note.
    """

    def __init__(self, data: bytes, step: int) -> None:
        """Begin with a rank's variables as of `step`, encoded in `data` by `RankValues.encode`."""
        self.newest = values_of(data)
        self.is_outdated = False
        self._settled = values_of(data)
        self._settled_step = step
        self._messages = deque[tuple[int, bytes]]()

    def add(self, step: int, message: bytes) -> set[str]:
        """Apply a step's changes to the variables, and return the changed paths."""
        while self._messages and self._messages[0][0] < step - UNDONE_MAX:
            self._settled_step, settled = self._messages.popleft()
            _apply(self._settled, settled)
        self._messages.append((step, message))
        return _apply(self.newest, message)

    def after(self, last_step: int) -> tuple[RankValues, int]:
        """Return the rank's variables as of the newest known step up to `last_step`, and that step's number.

        They are as that step's batches have left them. The changes of later steps are left out, as those are undone.
        """
        values = values_of(self._settled.encode())
        step = self._settled_step
        messages = [*self._messages]
        while messages and messages[-1][0] > last_step:
            messages.pop()
        for step, message in messages:  # noqa: B007
            _apply(values, message)
        return values, step


def _apply(values: RankValues, message: bytes) -> set[str]:
    return values.apply(message) if message else set()


@dataclass(slots=True)
class FailedRank:
    """The variables of a rank without a worker, as they would be if it still ran, and got no batches.

    Attributes:
        rank: the rank in the view.
        step: the last step whose batches the rank has computed.
        followed_step: the last step after which the survivors' code was followed.
        outdated: paths that the survivors' code has changed in a way that can't be repeated here.
    """

    rank: int
    values: RankValues
    step: int
    followed_step: int
    outdated: set[str] = field(default_factory=set)

    def follow(self, step: int, resets: Resets) -> None:
        """Keep a failed rank's variables current, by repeating the resets that the survivors have made after `step`.

        A reset is code outside of batches that zeroes or empties a value, as `total = 0` does. A path that such code
        has changed in any other way becomes `outdated`.
        """
        if step < self.followed_step:
            return
        self.followed_step = step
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


def resets_among(paths: Iterable[str], values: RankValues) -> Resets:
    """Find the resets, such as `total = 0`, among changed paths, as these can be repeated for a failed rank.

    Each path maps to its value if that is empty or zero, and otherwise to None. An empty value is the same whatever a
    rank has had before; any other one may follow from that.
    """
    records = ((path, values.records[path]) for path in paths if path in values.records)
    return {path: record.as_change() if _is_empty(record) else None for path, record in records}


def _is_empty(record: Record) -> bool:
    """Return whether a recorded value is zero, false or None, or is an array or container with nothing else."""
    kind, *details = json.loads(record.head)
    if kind == "value":
        return json.dumps(details[0]) in EMPTY_TEXTS
    if kind in ("tensor", "array"):
        return not any(record.data)
    return kind in ("container", "set") and all(text.rpartition("\n")[2] in EMPTY_TEXTS for text in record.entries)


def within(paths: Iterable[str], holders: Collection[str]) -> list[str]:
    """Return the paths that are among the holders, or lead through one."""
    return [path for path in paths if any(holder in holders for holder in holders_of(path))]


def add_outermost(holders: set[str], paths: Iterable[str]) -> None:
    """Add the paths to `holders`, except those that lead through a holder.

    The set would grow otherwise, as a list of tensors has a new path in each step.
    """
    for path in sorted({*paths} - holders, key=len):
        if holders.isdisjoint(holders_of(path)):
            holders.add(path)
