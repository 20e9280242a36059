"""What a script changes on the main worker alone, as in `if job.is_main: history.append(loss)`.

Between two steps, the main worker tells the others what it has changed since the script asked who it is, and all that
it has changed in callbacks. Of that, each keeps what it hasn't changed itself, and sets it when it takes over.

Of a growing list, only the new entries are sent. A tensor on a GPU is sent a step later, so that no step waits for it.
Large tensors go to `value_files`. What the next main worker can't set is lost; see `losses`.
"""

import base64
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch

from elaswave.base import device as devices
from elaswave.base import device_copies
from elaswave.base.user_code import module_of
from elaswave.errors import ProtocolError
from elaswave.script.variables import objects
from elaswave.script.variables.capture import value_files
from elaswave.script.variables.capture.nodes import Node, PathKinds, Scan, without_numbers
from elaswave.script.variables.capture.outbox import Outbox, copy_on_devices, limit_changes
from elaswave.script.variables.capture.records import (
    Capture,
    Change,
    DeviceCopy,
    Staged,
    as_tensor,
    data_of,
    values_of,
    with_secrets,
    without_secrets,
)
from elaswave.script.variables.capture.restore import Restoration
from elaswave.script.variables.capture.watch import Watch, variables_among
from elaswave.script.variables.objects import LONG_CONTAINER, Reached, Roots, is_of_script
from elaswave.script.variables.values import PARTS_MAX

REBOUND_BYTES_MAX = 16 << 10  # a larger tensor that each step binds anew is probably a batch


class MainValues:
    """Passes the variables that only the main worker changes to the other workers, for the next main worker.

    Args:
        roots: returns the modules and running functions, also those of libraries.
        kept_ids: returns the ids of the objects whose contents all workers have.
        note_lost: gets the paths that this worker lacks when it takes over.
    """

    def __init__(
        self,
        roots: Callable[[], Roots],
        kept_ids: Callable[[], Collection[int]],
        note_lost: Callable[[Iterable[str]], None] = lambda _: None,
    ) -> None:
        self._note_lost = note_lost
        self._script_roots = roots
        self._kept_ids = kept_ids
        self._held = weakref.WeakValueDictionary[str, Any]()  # the script's objects that only libraries hold
        self._callbacks: tuple[str, ...] = ()  # their addresses; they may know the main worker without asking
        self._outbox = Outbox()  # its committed values are the main worker's, on all workers
        self._files = self._outbox.files
        self._watch = Watch(is_selective=True, unique=self._files.unique)
        self._shared = PathKinds()  # the paths of large values that all workers have changed alike
        self._is_main = False
        self._is_asked = False  # since the last report
        self._changed = set[str]()  # paths that this worker has changed since the script asked
        self._changed_early = set[str]()  # those that it has changed before
        self._last_changed = set[str]()  # the same two, as of the last report
        self._last_changed_early = set[str]()
        self._of_main = set[str]()  # paths that the main worker has changed, and this one hasn't
        self._outdated = set[str]()  # those of them whose last change is still on the main worker's device
        self._on_device = OnDevice()
        self._report: dict[str, Any] = {}
        self._reported: Capture | None = None
        self._is_report_taken = False
        self._must_send_all = False
        self._is_scanned = False  # no line of the script has run since the last scan
        self._may_lack_changes = False  # see `learn_of_task`

    def note_question(self, *, is_main: bool) -> None:
        """Note that the script asks whether this is the main worker; later changes may be the main worker's alone.

        A worker that becomes the main one here takes over the last one's values.
        """
        self._is_scanned = False
        if not self._is_asked:
            self.begin_step()
            self._scan()
            self._is_asked = True
        elif is_main and not self._is_main:
            self._scan()
        if is_main and not self._is_main:
            self._take_over()

    def begin_step(self) -> None:
        """Mark the main worker's last report of changed variables as delivered: all have it when a step begins.

        Until then, a failure may have hidden the report from some workers.
        """
        if self._reported is not None and self._is_report_taken:
            self._outbox.confirm(self._reported)
            self._must_send_all = False
        self._is_report_taken = False
        self._reported = None
        self._report = {}

    def _roots(self) -> Roots:
        return variables_among(self._script_roots()) | {**self._held}

    def _begin(self) -> None:
        """Record the initial values of the script's variables, and find its objects that only libraries hold.

        Such objects, as callbacks, are watched for changes, too.
        """
        self._watch.kept = self._kept_ids()
        self._on_device.add(copy_on_devices(self._watch.scan(self._roots())))
        numbers = Counter[str]()
        callbacks = list[Any]()
        for reached in objects.walk(self._script_roots(), PARTS_MAX, self._watch.kept, self._is_entered):
            if self._is_held_by_library(reached.thing):
                numbers[name := type(reached.thing).__name__] += 1
                self._held[f"{name}#{numbers[name]}"] = reached.thing
            elif type(reached.entries) is list and self._is_entered(reached):
                node = self._watch.known_node(reached.thing)
                if node is None or node.library_object:
                    callbacks += filter(_may_be_callback, reached.entries)
        self._on_device.add(copy_on_devices(self._watch.scan(self._roots(), old_roots=self._held)))
        self._callbacks = tuple(f"{node.address}," for node in map(self._watch.known_node, callbacks) if node)

    def _is_entered(self, reached: Reached) -> bool:
        """Return whether the search for callbacks looks inside an object.

        It skips long containers, and the script's objects that only a library holds, as these become roots.
        """
        return len(reached.entries or ()) <= LONG_CONTAINER and not self._is_held_by_library(reached.thing)

    def _is_held_by_library(self, thing: Any) -> bool:
        """Return whether an object has a class of the script, but no watched variable leads to it, as to a callback."""
        kind = type(thing)
        return is_of_script(module_of(kind)) and bool(kind.__weakrefoffset__) and not self._watch.known_node(thing)

    def _scan(self, *, is_limited: bool = True) -> None:
        """Note which variables this worker has changed; the main worker also queues the changes for its report."""
        if not self._watch.has_baseline:
            self._begin()
            return
        scan = self._watch.scan(self._roots(), is_limited=is_limited)
        scan.changes = {path: change for path, change in scan.changes.items() if not (change and change.is_probe)}
        self._unmark_locally_changed(scan)
        if not self._is_asked:
            self._omit(scan, self._changed_by_all(scan))
        (self._changed if self._is_asked else self._changed_early).update(scan.changes)
        if self._is_main:
            self._leave_out_batches(scan)
            limit_changes(scan)
            self._on_device.hold_back(scan)
            self._outbox.take(scan)
        else:
            self._omit(scan, [*scan.changes])
            self._on_device.add(copy_on_devices(scan))

    def _unmark_locally_changed(self, scan: Scan) -> None:
        """Remove the variables that this worker has changed itself from those that only the main worker changes.

        A new container has none of the main worker's entries, so their paths go, too.
        """
        changed = self._of_main.intersection(scan.changes)
        self._of_main -= changed
        if self._is_main:
            return
        records = self._outbox.committed.records
        containers = [path for path in changed if path in records and records[path].entries]
        if replaced := tuple(f"{path}[" for path in containers if not _is_same_dict(scan.nodes.get(path))):
            self._of_main = {path for path in self._of_main if not path.startswith(replaced)}

    def _changed_by_all(self, scan: Scan) -> list[str]:
        """Return the paths of a scan that need no report, as they changed before the script asked for the main worker.

        The other workers still need to know of a value that is gone, one that is too large, one that no other path
        shares any more, and a callback's.
        """
        records = self._outbox.committed.records
        shared = tuple(f"{address}," for path, address in scan.released.items() if path in records)

        def is_needed(path: str, change: Change | None) -> bool:
            if change is None:
                return path in records or scan.too_large.get(path, False)
            return f"{change.address},".startswith(shared + self._callbacks)

        return [path for path, change in scan.changes.items() if not is_needed(path, change)]

    def _omit(self, scan: Scan, paths: Iterable[str]) -> None:
        """Drop these variables from a scan's changes; as they aren't sent, their next change is reported in full."""
        for path in paths:
            del scan.changes[path]
            scan.too_large.pop(path, None)
            if (node := scan.nodes.get(path)) is not None:
                node.forget()

    def _leave_out_batches(self, scan: Scan) -> None:
        """Leave out the large values that each step binds anew, as they are probably batches."""
        for path in self._last_changed & scan.changes.keys():
            change = scan.changes[path]
            is_large = change is not None and change.size > REBOUND_BYTES_MAX and path not in self._files.unique
            if is_large and _is_short_lived(scan.nodes.get(path), scan):
                scan.nodes[path].forget()
                scan.nodes[path].leave_out(scan)

    def _take_over(self) -> None:
        """Become the main worker: set the values that only the last one has changed, and note those that are lost."""
        values = self._outbox.committed
        if self._of_main:
            objects.resolve_lazy_imports(self._of_main, self._roots())
            self._scan(is_limited=False)
        self.note_unreported()
        self._is_main = True
        self._must_send_all = bool(values.paths)  # some workers may lack the last report
        for node in self._watch.owners.values():
            node.forget()
        if not self._of_main:
            return
        restoration = Restoration(self._roots(), self._watch, _device(), copies_passing_objects=True)
        starting_over = self._watch.library_modules_around(self._of_main.intersection(values.left_out))
        paths = [path for path in values.paths if path in self._of_main]
        failed = {path for path in paths if path.startswith(starting_over)}
        failed.update(restoration.run(values, [path for path in paths if path not in failed]))
        scan = self._watch.scan(self._roots(), is_limited=False)
        self._omit(scan, [path for path in scan.changes if path not in self._of_main or path in failed])
        self._on_device.add(copy_on_devices(scan))
        self._changed |= self._of_main  # others may not have heard of the last one's latest
        self._note_lost(failed | self._of_main.intersection((*self._outdated, *values.left_out)))

    def report(self, *, is_last: bool = False) -> dict[str, Any]:
        """Return the variables that the main worker has changed since the script checked `is_main`, as JSON data.

        The result is empty on other workers. They keep it in case one of them becomes the main worker. Call this
        between two steps. `is_last`: this worker is about to leave, and so takes the time for all large values.
        """
        is_watching = self._is_asked or self._callbacks
        has_files = self._is_main and (self._files.has_work or (is_last and self._files.unique))
        if self._reported is not None or not (is_watching or has_files or self._on_device.is_busy):
            return self._report
        for changes in self._on_device.finish():
            self._outbox.add(changes, {})
        if has_files or (is_watching and not self._is_scanned):
            self._scan(is_limited=not (has_files and is_last))
        self._on_device.start()
        self._is_scanned = False
        self._is_asked = False
        self._last_changed = self._changed
        self._last_changed_early = self._changed_early
        self._changed = set()
        self._changed_early = set()
        return self._make_report()

    def _make_report(self) -> dict[str, Any]:
        self._reported = capture = self._outbox.capture()
        if self._is_main and (capture.changes or self._last_changed or self._last_changed_early or self._must_send_all):
            self._report = {
                "messages": self._messages_of(capture),
                "changed": [*self._last_changed],
                "early": [*self._last_changed_early],
                "outdated": [*self._on_device.paths],
            }
        return self._report

    def _messages_of(self, capture: Capture) -> list[str]:
        messages = [self._outbox.committed.encode()] if self._must_send_all else []
        return [base64.b64encode(message).decode() for message in (*messages, capture.encode())]

    def learn(self, report: Mapping[str, Any]) -> None:
        """Apply the main worker's report of its changed variables, and note which of them this worker has not changed.

        This worker sets those if it becomes the main one. All workers call this, also the main one; the report may be
        the same as the last.
        """
        self._may_lack_changes = False
        if not report:
            return
        self._is_report_taken = report == self._report
        if self._is_main and not self._is_report_taken:  # it has only stood in for a successor
            self._is_main = False
            self._outbox.pending.clear()
            self._outbox.left_out.clear()
        changed, early = self._apply(report)
        self._of_main -= changed | early
        changed = (
            changed | early if self._is_main else (changed | (early - self._last_changed_early)) - self._last_changed
        )
        self._note_of_main(changed)

    def _apply(self, report: Mapping[str, Any]) -> tuple[set[str], set[str]]:
        """Store the values of a report, and return the paths that have changed after the question, and before it."""
        try:
            for message in report["messages"]:
                self._outbox.committed.apply(base64.b64decode(message))
            self._outdated = {*report["outdated"]}
            return {*report["changed"]}, {*report["early"]}
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolError(f"the main worker sent variables that can't be read: {error!r}") from None

    def _note_of_main(self, changed: set[str]) -> None:
        """Note that only the main worker has changed these paths, unless they have no value any more."""
        values = self._outbox.committed
        unsent = self._outdated.union(values.left_out)
        self._of_main |= {path for path in changed if path in values.records or path in unsent}

    # -- within a step -------------------------------------------------------------------------------------------

    def report_task(self, *, ends_step: bool) -> dict[str, Any]:
        """Return the main worker's changes in this step so far, for those that have waited for its task to be done.

        They run on, and so can't repeat that task any more. `ends_step`: no line of the script runs before `report`.
        """
        if not (self._is_main and self._is_asked):
            return {}
        self._scan()
        self._is_scanned = ends_step
        if not self._changed:
            return {}
        messages = self._messages_of(self._outbox.capture())
        return {"messages": messages, "changed": [*self._changed], "early": [], "outdated": [*self._on_device.paths]}

    def learn_of_task(self, report: Mapping[str, Any] | None) -> None:
        """Take the main worker's `report_task`; None if this worker runs on without knowing what the task changes."""
        self._may_lack_changes = report is None
        if report and not self._is_main:
            self._note_of_main(self._apply(report)[0] - self._changed)

    def note_unreported(self) -> None:
        """Count the main worker's values as lost, if it has failed after a task of which this worker knows nothing."""
        if self._may_lack_changes:
            records = self._outbox.committed.records
            self._note_lost([path for path in self._of_main if path not in records or not records[path].is_passing])
        self._may_lack_changes = False

    # -- large values --------------------------------------------------------------------------------------------

    def suspects(self) -> Collection[str]:
        """Return the paths of large values that may need to be carried, or no longer; call this after `report`.

        The main worker names those that it has just changed, and the others those that they lack.
        """
        if not self._is_main:
            return self._of_main.intersection(self._outbox.committed.left_out)
        left_out = self._outbox.left_out
        if self._reported is None or not (left_out or self._files.unique):
            return ()
        changed = self._last_changed | self._last_changed_early
        return [path for path in changed if path in left_out or path in self._files.unique]

    def lacking(self, paths: Sequence[str]) -> list[str]:
        """Return those of the paths that the main worker has changed, and this worker hasn't."""
        if self._is_main or self._of_main.isdisjoint(paths):
            return []
        self._scan(is_limited=False)  # a quick scan finds a write through `.data` in another step on each worker
        return [path for path in paths if path in self._of_main]

    def carry(self, unique: Sequence[str], *, among: Sequence[str]) -> None:
        """Put the large values at the `unique` paths into files from now on, and not the others `among` the compared.

        The next `report` has these values. One that all workers have changed at two comparisons isn't watched any more.
        """
        kinds = {*map(without_numbers, unique)}
        shared = [path for path in among if without_numbers(path) not in kinds]
        self._files.unique.discard(shared)
        self._watch.ignore_arrays({path for path in shared if path in self._shared})
        self._shared.update(shared)
        self._files.add_unique(unique, self._watch.owners.values() if self._is_main else ())
        if self._is_main and self._files.has_work:
            self._scan()
            self._make_report()

    # -- new workers and checkpoints -----------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the variables that only the main worker has changed, encoded for the `load` of a new worker.

        With them come the paths among them that this worker hasn't set anew since.
        """
        values = self._outbox.committed
        if not (values.paths or values.left_out):
            return {}
        if not self._is_main and self._of_main:
            self._scan()
        shared = [path for path in values.left_out if path not in self._files.unique] if self._is_main else ()
        paths = [*self._of_main.difference(shared)]
        return {"values": as_tensor(values.encode()), "paths": paths, "is_of_main": self._is_main}

    def load(self, state: Mapping[str, Any]) -> None:
        """Take over what a survivor's `state` knows of the main worker's variables, in a new worker after its replay.

        They are only stored, and set when this worker becomes the main one.
        """
        if self._is_main:  # a successor, which has got them before it joined
            self._must_send_all = True
            return
        self._is_asked = False
        if state or self._watch.has_baseline:
            self._scan()
        if state:
            self._outbox.committed.apply(data_of(with_secrets(state["values"])))
            value_files.adopt(state.get("files"))
        self._of_main = {*state.get("paths", ())}
        self._changed = set()
        self._changed_early = set()


def _may_be_callback(thing: Any) -> bool:
    """Return whether an entry of a library's list may be a callback: an object of the script that is no module."""
    return is_of_script(module_of(type(thing))) and not issubclass(type(thing), torch.nn.Module)


def _is_same_dict(node: Node | None) -> bool:
    """Return whether a node's container is still the same dict, changed in place."""
    return node is not None and node.is_lasting and issubclass(node.kind, dict)


def _is_short_lived(node: Node | None, scan: Scan) -> bool:
    """Return whether a node's object is short-lived: it doesn't last, and no container collects it."""
    return node is not None and not (node.is_lasting or node.parent.collects(scan))


def _device() -> torch.device:
    """Return the device that this worker computes on."""
    if (accelerator := torch.accelerator.current_accelerator(check_available=True)) is None:
        return devices.CPU
    return torch.device(accelerator.type, torch.accelerator.current_device_index())


class OnDevice:
    """Holds back changes with tensors on a device until after the next step, so that the host waits for nothing."""

    def __init__(self) -> None:
        """Start empty queues for changed variables with GPU tensors, read a step later to avoid a host sync."""
        self._copies = list[DeviceCopy]()
        self._changes = list[Mapping[str, Change | None]]()
        self._reads = list[device_copies.PendingRead]()
        self._events = list[torch.Event]()
        self._changes_in_reads = list[Mapping[str, Change | None]]()

    @property
    def is_busy(self) -> bool:
        """Whether changes wait for copies that `start` has begun, and `finish` has not completed."""
        return bool(self._changes_in_reads)

    @property
    def paths(self) -> set[str]:
        return {path for changes in (*self._changes_in_reads, *self._changes) for path in changes}

    def add(self, copies: Iterable[DeviceCopy]) -> None:
        self._copies += copies

    def hold_back(self, scan: Scan) -> None:
        """Take the changes with tensors on a device out of a scan, to report them once their bytes are on the host.

        The changes of the objects that hold these tensors wait with them.
        """
        if not scan.on_device and not self._changes:
            return
        held = dict[str, Change | None]()
        for path, change in scan.changes.items():
            is_staged = change is not None and isinstance(change.data, Staged)
            if is_staged or any(path in changes for changes in self._changes):
                held[path] = change
                node = scan.nodes.get(path)
                while node is not None and (node := node.parent) is not None:
                    if node.path in scan.changes:
                        held[node.path] = scan.changes[node.path]
        for path in held:
            del scan.changes[path]
        self._changes += [held] if held else []
        self.add(copy_on_devices(scan))

    def start(self) -> None:
        """Begin to copy the held tensors to the host, without waiting for the device."""
        blocks = [(copy.block, copy) for copy in self._copies if copy.block is not None and copy.is_awaited]
        self._reads = [(device_copies.begin_to_fetch(block), copy.receive) for block, copy in blocks]
        self._events = [device_copies.record_event(device) for device in {block.device for block, _ in blocks}]
        self._changes_in_reads = self._changes
        self._copies = []
        self._changes = []

    def finish(self) -> list[Mapping[str, Change | None]]:
        """Complete the copies that `start` has begun, and return their changes.

        Call it a step after `start`, when the device has long done the copies.
        """
        for event in self._events:
            if not event.query():
                event.synchronize()
        for block, receive in self._reads:
            receive(block)
        changes = self._changes_in_reads
        self._reads = []
        self._events = []
        self._changes_in_reads = []
        return changes


def for_checkpoint(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result of `MainValues.state` without secrets, and with its files; `MainValues.load` takes that, too.

    The main worker's own checkpoint has the large values among its variables.
    """
    if not state:
        return {}
    records = values_of(data_of(state["values"])).records
    large = {path for path in state["paths"] if path in records and value_files.is_in_file(records[path])}
    stored = {**state, "values": without_secrets(state["values"])}
    if state.get("is_of_main"):
        return stored | {"paths": [path for path in state["paths"] if path not in large]}
    return stored | {"files": value_files.files_of(map(records.__getitem__, large))}
