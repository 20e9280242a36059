"""The check after a replay: a worker that joins compares what its script holds with what the others hold.

It has run the same code, but without their batches and weights. So what follows from computed tensors differs, such as
an average of the weights. What has changed since the first loop began, is the same on all others, and differs here, is
sent. All else is each worker's own, such as a time or the sum of its own losses.
"""

from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import PurePath
from types import FrameType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim import Optimizer

from elaswave.base.log import worker_log
from elaswave.base.user_code import module_of
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json, gather_rows
from elaswave.config import ScriptState
from elaswave.launch.worker import successor
from elaswave.reports.trackers import job_loggers
from elaswave.run.event_fields import Variables
from elaswave.run.events import Recorder
from elaswave.script.variables import objects, values
from elaswave.script.variables.library_objects import (
    Role,
    attributes_set_by_libraries,
    has_variables_of_script,
    is_of_process,
    role_of,
)
from elaswave.script.variables.objects import ARRAYS, FROZEN, Key, Roots
from elaswave.script.variables.undo import belongs_to_script
from elaswave.script.variables.values import UNKNOWN, UNSENDABLE, Baseline, Value, Values, short_digest
from elaswave.state import rng_resharding, state_copies, states

NAMES_MAX = 12  # paths that one line of output names
RECORDED_MAX = 200  # the same for an event
HAS_STATE = "has state"
COMPUTED = (float, np.floating, *ARRAYS, *rng_resharding.GENERATOR_TYPES, Optimizer)


class Change(NamedTuple):
    """A value that others have; `holder`: the path of what holds it.

    Without `is_sent`, `value` is `HAS_STATE` for an object that a training may need, and None for one like a file.
    """

    path: str
    digest: int
    holder: str
    name: Any
    is_entry: bool
    is_sent: bool
    value: Any


def change_of(path: str, value: Value, kept: Collection[int]) -> Change:
    """Return the `Change` that tells another process of a value, with the value itself if that can be sent."""
    assert value.holder is not None
    sent = values.to_send(value.thing, kept)
    is_entry = isinstance(value.name, Key)
    name = value.name.key if isinstance(value.name, Key) else value.name
    if not states.is_immutable(name):
        name = None  # such as a parameter: the receiver finds the entry by its position
    is_sent = sent is not UNSENDABLE
    if not is_sent:
        sent = HAS_STATE if _has_state(value.thing, kept) else None
    return Change(path, value.digest, value.holder.path, name, is_entry, is_sent, sent)


def _has_state(thing: Any, kept: Collection[int]) -> bool:
    """Return whether an object is the script's, or a library's plain one, and is no mere writer or setting."""
    if not (belongs_to_script(thing) or role_of(type(thing)) is Role.OBJECT) or is_of_process(thing, kept):
        return False
    parts = objects.attributes_of(thing).values()
    has_only_names = all(part is None or issubclass(type(part), str | PurePath) for part in parts)
    return callable(thing) or objects.container_length(thing) > 0 or not has_only_names


def differing_columns(survivors: Sequence[Sequence[int]], newcomers: Sequence[Sequence[int]]) -> list[int]:
    """Return the indices of the values on which all survivors agree and a new worker doesn't, so it needs them.

    Each row has one worker's digests, with a column for each value.
    """
    return [
        column
        for column, digest in enumerate(survivors[0])
        if digest != UNKNOWN
        and all(row[column] == digest for row in survivors)
        and any(row[column] != digest for row in newcomers)
    ]


def without_paths(changes: Sequence[Any], paths: Collection[str], but_for: Collection[str] = ()) -> list[Any]:
    """Return the changes without those of `paths` and their parts; the parts in `but_for` stay.

    A change is a sequence that begins with its path.
    """

    def is_left_out(path: str) -> bool:
        return path in paths or (path not in but_for and any(holder in paths for holder in holders_of(path)))

    return [change for change in changes if not is_left_out(change[0])]


def holders_of(path: str) -> list[str]:
    """Return a path, and all its prefixes that may be the paths of its holders."""
    return [path, *(path[:stop] for stop, character in enumerate(path) if character in ".[")]


def within(paths: Iterable[str], holders: Collection[str]) -> list[str]:
    """Return the paths that are among the holders, or lead through one."""
    return [path for path in paths if any(holder in holders for holder in holders_of(path))]


def format_paths(paths: Iterable[str]) -> str:
    names = [*dict.fromkeys(map(objects.readable, paths))]
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


class Changes:
    """What the script of one worker has changed since its first loop began; it outlasts the script's trainings.

    Attributes:
        skipped_paths: paths that have changed in steps which a replay skips. They are always sent and stored: a value
            that has returned to its first one, such as a patience of 0, is another after the replay of the first step.
        changed_elsewhere: paths that have changed in the workers, or the run, from which this worker has got its
            values. An object in which a number, an array or a list has changed is among them.
        lost: paths whose values a failure or a resume has cost this worker; see `losses`.
        unmade: paths that are still None here, while the one process that has sent its values has an object with
            state there. Only the main worker has made it, or a step that the replay has left out.
        resumed_arrays: paths of the arrays that a checkpoint has given, until a step can show which are too large.
    """

    def __init__(self, setting: ScriptState) -> None:
        """Prepare to track which of the script's variables change during training, to send those to new workers."""
        self._setting = setting
        self._baseline: Baseline | None = None
        self.skipped_paths = set[str]()
        self.changed_elsewhere = set[str]()
        self.lost = set[str]()
        self.unmade = set[str]()
        self.resumed_arrays = set[str]()

    def begin(self, roots: Roots, kept: Collection[int]) -> None:
        """Take the baseline when the script's first loop begins.

        `kept`: ids of the objects whose contents new workers get with the state.
        """
        if self._baseline is None and not self._setting.is_off:
            self._baseline = Values(roots, kept).as_baseline()

    def compare(
        self,
        group: Group,
        survivors: Sequence[int],
        newcomers: Sequence[int],
        roots: Roots,
        kept: Collection[int],
        device: torch.device,
        recorder: Recorder | None,
        own_paths: Collection[str] | None = (),
        too_large: Collection[str] = (),
        *,
        has_been_main: bool = False,
    ) -> None:
        """Send new workers the values that are the same on all survivors, and differ in a new worker.

        Collective: every member of `group` calls this, and `survivors` and `newcomers` are ranks in that group. A new
        worker keeps its `own_paths`, or with None all values, except for those that are `too_large` to be a rank's own.
        One that `has_been_main` on its way also keeps what only it has changed, such as an opened log.
        """
        if self._baseline is None:
            return
        takes_part = group.rank in (*survivors, *newcomers)
        present = Values(roots if takes_part else {}, kept, self._baseline)
        is_new_main = group.rank in newcomers and (has_been_main or successor.is_successor())
        changed = gather_json(group, [] if is_new_main else [short_digest(path) for path in present.changed()])
        numbers = sorted({number for row in changed for number in row})
        paths = {short_digest(path): path for path in present.by_path}
        digests = [present.by_path[paths[number]].digest if number in paths else UNKNOWN for number in numbers]
        table = gather_rows(group, [*digests, UNKNOWN])  # one more column, so that no row is empty
        message = None
        if group.rank == survivors[0]:
            columns = differing_columns([table[rank] for rank in survivors], [table[rank] for rank in newcomers])
            differing = {paths[numbers[column]] for column in columns}
            message = [
                _changes_of(present, differing | self._skipped_in(present)),
                sorted(self.skipped_paths),
                [*too_large, *self.resumed_arrays],
            ]
        changes, skipped_paths, too_large = states.broadcast(group, message, survivors[0], device)
        if group.rank in newcomers:
            self.skipped_paths.update(skipped_paths)
            of_survivors = {number for rank in survivors for number in changed[rank]}
            self._note_changed_elsewhere({paths[number] for number in of_survivors & paths.keys()}, present)
            if own_paths is None:
                changes = [change for change in changes if within(change[:1], too_large)]
                own_paths = ()
            shared = [Change(*change) for change in without_paths(changes, own_paths, but_for={*too_large})]
            if own_paths:  # the others may be further in the script, where a model is in another mode
                shared = [change for change in shared if type(change.value) is not bool or change.path in skipped_paths]
            self._apply(present, shared, "a new worker", recorder, len(survivors))

    def _note_changed_elsewhere(self, paths: set[str], present: Values) -> None:
        """Remember the `paths` that have changed in other processes, with the holders of numbers, arrays and lists.

        Warnings about changes that may have been missed then name only objects that are known to change.
        """
        kinds = {path: type(present.by_path[path].thing) for path in paths & present.by_path.keys()}
        counted = [path for path, kind in kinds.items() if kind in (int, list, deque) or issubclass(kind, COMPUTED)]
        self.changed_elsewhere = paths.union(*map(holders_of, counted))

    def stored(self, roots: Roots, kept: Collection[int], *, is_in_step: bool = False) -> list[Any] | None:
        """Return all variables that the script has changed since its first loop began, copied for a checkpoint.

        All are stored, as nobody knows which of them the replay of a resumed run gets right. `is_in_step`: they are for
        a process that goes on at this very line, and so needs the results of the model, too.
        """
        if self._baseline is None:
            return None
        present = Values(roots, kept, self._baseline, reads_results=is_in_step)
        paths = {*present.changed(), *self._skipped_in(present)}
        changes = map(Change._make, _changes_of(present, paths, is_part_of_whole=False))
        return [tuple(change._replace(value=state_copies.copy_state(change.value, copy_on_host))) for change in changes]

    def read(self, roots: Roots, kept: Collection[int]) -> Values:
        """Read the script's values, which tell what has changed since its first loop began."""
        return Values(roots, kept, self._baseline or values.NO_BASELINE)

    def restore(
        self, stored: Sequence[Any] | None, roots: Roots, kept: Collection[int], recorder: Recorder | None
    ) -> None:
        """Set the script's variables from a checkpoint's `stored` ones, after a resumed run has replayed its script.

        Only one worker has a `recorder`, and reports the result.
        """
        if stored and self._baseline is not None:
            present = Values(roots, kept, self._baseline)
            self._note_changed_elsewhere({change[0] for change in stored}, present)
            self.resumed_arrays = {change[0] for change in stored if isinstance(Change(*change).value, ARRAYS)}
            self._apply(present, [Change(*change) for change in stored], "the resumed run", recorder, witnesses=1)

    def take_over(self, stored: Sequence[Any] | None, roots: Roots, kept: Collection[int], recorder: Recorder) -> None:
        """Set the values that `stored` has returned in the midst of a step, in the main worker's successor."""
        if stored and self._baseline is not None:
            present = Values(roots, kept, self._baseline, reads_results=True)
            self._apply(present, [Change(*change) for change in stored], "the new main worker", recorder, witnesses=1)

    # -- steps that a replay skips -------------------------------------------------------------------------------

    def small_values(self, roots: Roots, kept: Collection[int], read_max: int) -> Values:
        """Read the script's values quickly, for a check whether a replay may skip steps.

        Of arrays above `read_max` bytes, only a sample is read. Optimizers aren't read: they come with the state, and
        one may be a wrapper of a kept one.
        """
        assert self._baseline is not None
        return Values(roots, kept, self._baseline, read_max, reads_optimizers=False)

    def settable_changes(self, present: Values, digests_before: Mapping[str, int]) -> set[str]:
        """Return the paths of the variables that have changed since `digests_before` were taken.

        A new worker that replays the script must set these if it skips those steps. For an entry of a tuple or
        frozendict, which can't be set, the result has the container's path.
        """
        assert self._baseline is not None
        paths = set[str]()
        for path, value in present.by_path.items():
            if value.holder is None or value.digest in (UNKNOWN, digests_before.get(path)):
                continue
            settable_path = path
            settable = value
            while settable.holder and isinstance(settable.holder.thing, FROZEN) and not self._is_set_in_place(settable):
                settable_path = settable.holder.path
                settable = present.by_path[settable_path]
            paths.add(settable_path)
        return paths

    def _is_set_in_place(self, value: Value) -> bool:
        """Return whether a value is restored by writing into its object: a generator, or an array of the baseline."""
        assert self._baseline is not None
        return self._baseline.has_array(value.thing) or issubclass(type(value.thing), rng_resharding.GENERATOR_TYPES)

    def note_skipped(self, present: Values, paths: Collection[str], bytes_max: int) -> list[str]:
        """Serialize the variables at `paths`, so that a new worker's replay can skip the steps that changed them.

        Values whose text would exceed `bytes_max` are left out.
        """
        self.skipped_paths.update(paths)
        too_long = {path for path in paths if path in present.by_path and _is_longer(present.by_path[path], bytes_max)}
        changes = map(Change._make, _changes_of(present, {*paths} - too_long))
        texts = (states.as_text(tuple(change), bytes_max) for change in changes if change.is_sent)
        return [text for text in texts if text is not None]

    def take_skipped(self, present: Values, paths: Collection[str], texts: Sequence[str], device: torch.device) -> None:
        """Set the script's values as a replay skips steps, from the `texts` of another process's `note_skipped`."""
        self.skipped_paths.update(paths)
        self._apply(present, [Change(*states.from_text(text, device)) for text in texts], "", None, witnesses=1)

    def _skipped_in(self, present: Values) -> set[str]:
        """Return the paths that have changed in steps which a replay skips, and whose values can be compared here."""
        values = present.by_path
        return {path for path in self.skipped_paths if path in values and values[path].digest != UNKNOWN}

    def _shifted_entries(self, present: Values, changes: Sequence[Change]) -> set[str]:
        """Return the paths of the entries that the training has added to lists which skipped steps have left shorter.

        The same index leads to another object in the process that sends `changes`, as in Accelerate's list of loaders.
        """
        assert self._baseline is not None
        unsent = {change.path: change.digest for change in changes if not change.is_sent}
        return {
            path
            for path, value in present.by_path.items()
            if value.holder and type(value.holder.thing) is list and path not in self._baseline.digests
            if (holder := value.holder.path) in self.skipped_paths and holder in unsent
            if unsent[holder] != present.by_path[holder].digest
        }

    # -- setting values ------------------------------------------------------------------------------------------

    def _apply(
        self, present: Values, changes: Sequence[Change], who: str, recorder: Recorder | None, witnesses: int
    ) -> None:
        """Set the script's values that differ from another process's `changes`, and warn of those that can't be set.

        Args:
            present: this process's values.
            who: what the warning calls this process.
            recorder: gets an event with the paths; without one, there is neither an event nor a warning.
            witnesses: how many processes are known to have these values.
        """
        assert self._baseline is not None
        present = present.with_imports_of(change.path for change in changes)
        sets_values = self._setting is not ScriptState.NAME
        assigned_paths = list[str]()
        unassigned_paths = list[str]()
        warned_of = list[str]()
        not_made = dict[str, Any]()  # such as `writer = writer or SummaryWriter()`, which only the main worker runs
        replaced = set[str]()  # paths whose objects are others now, with all their parts
        for change in without_paths(changes, self._shifted_entries(present, changes)):
            value = _counterpart(present, change)
            if change.holder in replaced:
                replaced.add(change.path)
            elif value is None or self._is_equal(change, value) or self._may_be_own(change, value, witnesses):
                continue
            elif change.is_sent and sets_values and _try_to_assign(value, change, self._baseline):
                assigned_paths.append(change.path)
                replaced.add(change.path)
            else:
                unassigned_paths.append(change.path)
                if self._setting is ScriptState.NAME or not _is_harmless(change, value):
                    warned_of.append(change.path)
                if value.thing is None and not change.is_sent and witnesses <= 1:
                    not_made[change.path] = change.value
        if recorder is None:
            return
        if assigned_paths or unassigned_paths:
            restored, different = (
                [*map(objects.readable, paths[:RECORDED_MAX])] for paths in (assigned_paths, unassigned_paths)
            )
            recorder.emit(Variables, restored=restored, different=different)
        if sets_values:
            needed = {path for path in warned_of if not _is_within_machinery(path, present)}
            self.lost.update(needed.difference(not_made))
            self.unmade = {path for path in needed if not_made.get(path) and present.was_at_baseline(path)}
        if warned_of:
            remedy = "if the training needs any of it, see docs/replacements.md#new-workers"
            worker_log.warning(f"{who} keeps its own {format_paths(warned_of)}, which differ and aren't sent; {remedy}")

    def _is_equal(self, change: Change, value: Value) -> bool:
        """Return whether this process has the value of a change already.

        A skipped tuple or frozendict with objects never counts as equal: its digest doesn't tell its entries, and they
        can't be set one by one.
        """
        is_whole = change.is_sent and type(change.value) in (tuple, frozendict) and change.path in self.skipped_paths
        return value.digest == change.digest and (not is_whole or states.is_immutable(change.value))

    def _may_be_own(self, change: Change, value: Value, witnesses: int) -> bool:
        """Return whether a differing value may be each process's own: new bookkeeping in a library's object.

        `witnesses` is the number of processes known to have the sent value. A single one can't show that a value made
        during the training is the same on all workers.
        """
        assert self._baseline is not None
        is_new = change.path not in self._baseline.digests and change.path not in self.skipped_paths
        return witnesses <= 1 and is_new and _is_bookkeeping_of_library(change, value)


def _is_bookkeeping_of_library(change: Change, value: Value) -> bool:
    """Return whether a differing value lies in a library's object, and is no result of computing.

    Computing leads to tensors and floats. What else differs there after the same code is rather a process id, a file
    name or an open file.
    """
    assert value.holder is not None
    holder = value.holder.thing
    module = (holder.__module__ or "") if type(holder) is FunctionType else module_of(type(holder))
    is_of_library = module not in ("builtins", "types") and not objects.is_of_script(module)
    return is_of_library and not _is_computed(change, value)


def _is_computed(change: Change, value: Value) -> bool:
    return issubclass(type(value.thing), COMPUTED) or isinstance(change.value, COMPUTED)


def _is_of_logger(thing: Any) -> bool:
    """Return whether an object is one of the job's loggers, or a list in which such a logger collects its records."""
    parts = (part for logger in job_loggers for part in objects.attributes_of(logger).values())
    lists = (part for part in parts if type(part) in (list, deque))
    return any(thing is known for known in (*job_loggers, *lists))


def _has_only_loggers(thing: Any) -> bool:
    """Return whether an object is a collection of the job's loggers, of which each process makes its own."""
    entries = thing.values() if type(thing) is dict else thing if type(thing) in (list, tuple) else ()
    return bool(entries) and all(any(entry is logger for logger in job_loggers) for entry in entries)


def _is_harmless(change: Change, value: Value) -> bool:
    """Return whether a value that isn't sent needs no warning, as it is a logger's or a library's affair.

    The latter is its bookkeeping, also in an object of the script's subclass, and the variables of a framework's
    running function, such as an error that it is handling.
    """
    if _is_of_logger(value.thing):
        return True
    holder = value.holder and value.holder.thing
    if type(holder) is FrameType:
        return not has_variables_of_script(holder)
    return _is_bookkeeping_of_library(change, value) or (
        not (change.is_entry or _is_computed(change, value)) and value.name in attributes_set_by_libraries(type(holder))
    )


def _is_within_machinery(path: str, present: Values) -> bool:
    """Return whether a value is an inner part of a framework, a loader or a logger, which differ between processes.

    It isn't if the script has put it there, as in its callback. A library's plain object counts as its holder does.
    """
    value = present.by_path.get(path)
    holder_paths = holders_of(path)[:0:-1]
    for holder in filter(None, map(present.by_path.get, holder_paths)):
        kind = type(holder.thing)
        name = value.name if value else None
        value = holder
        if kind is FrameType:
            return not has_variables_of_script(holder.thing)
        if objects.class_of_script(holder.thing) and name not in attributes_set_by_libraries(kind):
            return False
        is_plain = issubclass(kind, (*objects.CONTAINERS, ModuleType, SimpleNamespace, Namespace))
        is_plain |= bool(objects.class_of_script(holder.thing))
        if issubclass(kind, torch.nn.Module):
            is_plain |= name == "_modules" or not str(name).startswith("_")
        if not (is_plain or (role_of(kind) is Role.OBJECT and not is_of_process(holder.thing, present.left_out))):
            return True
    return False


def _is_longer(value: Value, length: int) -> bool:
    """Return whether a value is a container of more than `length` entries.

    This saves the work of encoding a long history only to find it too large.
    """
    return type(value.thing) in objects.CONTAINERS and len(value.thing) > length


def _changes_of(present: Values, paths: Collection[str], *, is_part_of_whole: bool = True) -> list[Any]:
    """Return the changes of these paths as tuples, each holder before its parts.

    With `is_part_of_whole`, the parts of a container that is sent are left out.
    """
    changes = list[Any]()
    covered = set[str]()
    for path, value in present.by_path.items():
        if value.holder is None:
            continue
        if value.holder.path in covered:
            covered.add(path)
        elif path in paths and not objects.is_elaswave_class(type(value.thing)):  # of a step, only results are sent
            change = change_of(path, value, present.left_out)
            if change.is_sent or not _has_only_loggers(value.thing):
                changes.append(tuple(change))
            if change.is_sent and is_part_of_whole:
                covered.add(path)
    return changes


def copy_on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of a tensor on the host; with a view, such as a batch, torch would store the whole data set."""
    return tensor.detach().to("cpu", copy=True)


def _counterpart(present: Values, change: Change) -> Value | None:
    """Find this process's variable for another worker's `change`; None if it can't be compared or set here.

    An attribute that doesn't exist here yet gets an empty `Value`, to which it can be assigned.
    """
    value = present.by_path.get(change.path)
    if value is not None:
        return value if value.digest != UNKNOWN else None
    holder = present.by_path.get(change.holder)
    if (
        holder is None
        or change.is_entry
        or states.is_immutable(holder.thing)
        or (holder.digest == UNKNOWN and holder.holder is not None)
    ):
        return None  # the holder differs itself
    if change.name in objects.attributes_of(holder.thing):
        return None
    return Value(None, objects.Reached(change.holder, holder.thing, None, {}), change.name)


def _try_to_assign(value: Value, change: Change, baseline: Baseline) -> bool:
    """Set a value of the script to that of a change, and return whether that has worked."""
    try:
        with torch.no_grad():
            values.assign(value, change.value, baseline)
    except Exception:  # such as an entry of a tuple; the script's classes may raise anything
        return False
    return True
