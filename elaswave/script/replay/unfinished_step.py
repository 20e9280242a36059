"""Sets the script's variables right in a run that resumes from the step in which an error has ended the earlier one.

The checkpoint has the variables from the midst of that step, and the replay shows what its other lines do.

- Before the optimizer's update, the step doesn't count and runs again, so counters keep the replay's values.
- After it, the step counts, and the replay runs all its lines. A variable that they change, and that the checkpoint has
  as it was at the update, keeps the replay's value, and a scheduler makes up its steps. What they derive from the model
  is worthless in a replay, and counts as lost. So do the arrays that the skipped lines write to, such as an average,
  and the numbers that they compare with such a result, such as the best loss.

Under a framework, each rank's variables are from its last backward pass. They only get what the replay has got right.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.running.places import site_of
from elaswave.script.replay.skipped_lines import SkippedLines, lines_after
from elaswave.script.variables.changes import Change, holders_of, within
from elaswave.script.variables.objects import ARRAYS, Key
from elaswave.script.variables.undo import is_plain
from elaswave.script.variables.values import UNKNOWN, Value, digest_of_array

READ_MAX = 1 << 16  # bytes of an array
FUNCTION = re.compile(r".*\(\)(#\d+)?\.")  # with which the path of a local variable begins


class Interruption(NamedTuple):
    """A checkpoint's entry about its unfinished step.

    Attributes:
        epochs: each kept scheduler's count at the update.
        rest: the `lines_after` the error.
    """

    step: int
    has_updated: bool
    epochs: Sequence[int]
    rest: Sequence[int] = ()


class UnfinishedStep:
    """Notes how far a step's code has come at the optimizer's update, and makes up for the rest after a resume.

    Attributes:
        stored: the `Interruption` for a checkpoint, or from one.
    """

    def __init__(self, loop: LoopCore) -> None:
        self._loop = loop
        self._epochs = list[int]()
        self._rest = list[int]()
        self._lines: SkippedLines | None = None
        self.expect(None)

    def expect(self, stored: Sequence[Any] | None) -> None:
        """Take the entry of the checkpoint that the run resumes from."""
        self.stored = Interruption(*stored) if stored else None
        self._at_update = dict[str, int]()  # digests of the variables in the replay
        self._at_guess = dict[str, int]()  # the same when it has first computed with its untrained model
        self._changed = dict[str, bool]()  # by the lines after the update, each with whether its value is true
        self._at_error = dict[str, tuple[Any, Any]]()  # the arrays before the first skipped line, with their marks
        self._unknown = set[str]()  # the skipped lines may have changed them, and no replay tells how
        self._temporaries = set[str]()
        self._replayed = list[Any]()  # the replay's true values, which those of a rank may overwrite
        self._schedulers = dict[str, tuple[Any, int]]()  # each with the `last_epoch` that the step ends with

    def note_error(self, error: BaseException) -> None:
        self._rest = lines_after(error)

    def store(self, step: int, *, has_updated: bool) -> bool:
        """Note the open step for the checkpoint that an error calls for; return whether a replay will complete it."""
        loop = self._loop
        driver = loop.status.kind.driver
        # A framework's own loop goes on with evaluations and saves, so it is replayed only for a scheduler's sake.
        counts = zip(self._kept_schedulers(), self._epochs, strict=False)
        may_lag = any(kept.last_epoch == at_update for kept, at_update in counts)
        is_needed = driver is Driver.JOB_STEPS or (has_updated and (may_lag or driver is Driver.PREPARED_LOADER))
        if not (is_needed and loop.replay.is_recorded):
            return False
        self.stored = Interruption(step, has_updated, self._epochs, self._rest)
        if has_updated:
            loop.replay.store_open_step()
        return driver is Driver.JOB_STEPS

    def _kept_schedulers(self) -> list[Any]:
        return [*filter(_is_scheduler, self._loop.kept.objects)]

    def _digests(self) -> dict[str, int]:
        with self._loop.replay.unrecorded():
            return {path: value.digest for path, value in self._loop.script.small_values(READ_MAX).by_path.items()}

    def note_update(self) -> None:
        """Note where the schedulers are after an update, and in the replay of the unfinished step all variables."""
        loop = self._loop
        self._epochs = [scheduler.last_epoch for scheduler in self._kept_schedulers()]
        if self.stored and loop.replay.is_on and loop.member.step + 1 == self.stored.step:
            self._at_update = self._digests()
            loop.replay.numbers.on_guess = self._note_guess
            self.close()
            if loop.status.kind.driver is Driver.JOB_STEPS:
                self._lines = SkippedLines(self.stored.rest, self._note_skipped_line)

    def _note_guess(self) -> None:
        self._at_guess = self._at_guess or self._digests()
        if self._lines is not None:
            self._lines.note_guess()

    def _note_skipped_line(self) -> None:
        with self._loop.replay.unrecorded():
            self._at_error = self._marks_of(self._loop.script.small_values(READ_MAX).by_path)

    def _marks_of(self, values: Mapping[str, Value]) -> dict[str, tuple[Any, Any]]:
        """Return each array with what shows a write to it, also one that leaves the replay's values as they are.

        Of a trained weight only the values count, as a script may swap an average in and out again.
        """
        kept = self._loop.kept
        trained = {*map(id, kept.parameters())}
        buffers = {id(buffer) for module in kept.modules for buffer in module.buffers()}  # an evaluation's are undone
        marks = dict[str, tuple[Any, Any]]()
        for path, value in values.items():
            array = value.thing
            if id(array) in trained:
                marks[path] = array, is_plain(array.detach()) and digest_of_array(array, READ_MAX)
            elif issubclass(type(array), ARRAYS) and id(array) not in buffers:
                has_version = isinstance(array, torch.Tensor) and not array.is_inference()
                marks[path] = array, (value.digest, has_version and array._version)
        return marks

    def _written_arrays(self, values: Mapping[str, Value]) -> Iterator[str]:
        """Yield the paths of the arrays that the skipped lines write to, or replace outside of layers."""
        for path, (array, mark) in self._marks_of(values).items() if self._at_error else ():
            before, earlier_mark = self._at_error.get(path, (array, mark))
            is_of_layer = (holder := values[path].holder) is not None and issubclass(
                type(holder.thing), torch.nn.Module
            )
            if mark != earlier_mark if array is before else not is_of_layer:
                yield path

    def _compared_numbers(self, values: Mapping[str, Value]) -> Iterator[str]:
        """Yield the paths of the numbers that the skipped lines might have set, if the model had been the true one."""
        compared = self._lines.compared_names() if self._lines else ()
        for path, value in values.items() if compared else ():
            kind = type(value.thing)
            is_number = issubclass(kind, float | np.floating) or (kind is torch.Tensor and not value.thing.ndim)
            if is_number and _name_of(value) in compared and value.digest == self._at_guess.get(path):
                yield path

    def close(self) -> None:
        """Stop following the script's lines."""
        if self._lines is not None:
            self._lines.close()
            self._lines = None

    def note_end(self) -> None:
        """Find what the lines after the update have changed, if a replay is ending the unfinished step."""
        loop = self._loop
        if not (self._at_update and self.stored):
            return
        loop.replay.numbers.on_guess = lambda: None
        values = loop.script.small_values(READ_MAX).by_path
        self._unknown = {*self._written_arrays(values), *self._compared_numbers(values)}
        self.close()
        for kept, true, replayed in zip(self._kept_schedulers(), self.stored.epochs, self._epochs, strict=False):
            name = f"{type(kept).__name__}#{len(self._schedulers) + 1}"
            self._schedulers[name] = kept, kept.last_epoch + true - replayed
        for path, value in values.items():
            if within([path], self._schedulers) or any(value.thing is known for known, _ in self._schedulers.values()):
                continue
            if _is_scheduler(value.thing):
                self._schedulers[path] = value.thing, value.thing.last_epoch
            elif value.digest not in (UNKNOWN, self._at_update.get(path)):
                is_guessed = bool(self._at_guess) and value.digest != self._at_guess.get(path)
                self._changed[path] = not (is_guessed or isinstance(value.thing, ARRAYS))
        if site := site_of(loop.script.frames()):
            self._temporaries = {variable.name for variable in site.body.stored - site.body.live}

    def values_to_restore(self, values: Sequence[Any]) -> Sequence[Any]:
        """Return a checkpoint's variables without those for which the replay has the true value; note the lost ones."""
        if self.stored is None:
            return values
        changes = [*map(Change._make, values)]
        replayed = self._made_up(changes) if self.stored.has_updated else self._counters(changes)
        if self._loop.ranks.are_several:
            self._replayed = [change for change in self._loop.script.stored() or () if change[0] in replayed]
        holders = {holder for path in replayed for holder in holders_of(path)}  # their other parts are stored apart
        return [change for change in values if change[0] not in holders]

    def _counters(self, changes: Sequence[Change]) -> list[str]:
        """Return the paths of the integers that the replay has counted up to the last whole step."""
        loop = self._loop
        if not loop.replay.has_inherited or loop.status.first_index:
            return []
        counted = loop.script.changes.skipped_paths if loop.replay.num_skipped else self._digests()
        return [change.path for change in changes if type(change.value) is int and change.path in counted]

    def _made_up(self, changes: Sequence[Change]) -> list[str]:
        """Return the paths that only the replay has changed after the update; note those that it can't get right."""
        stored = self._at_update | {change.path: change.digest for change in changes}
        missed = [path for path in self._changed if stored.get(path) == self._at_update.get(path)]
        lost = self._unknown.union(path for path in missed if not self._changed[path])
        if self._loop.status.kind.driver is Driver.JOB_STEPS:  # only there are the temporaries known
            needed = (path for path in lost if not within([FUNCTION.sub("", path)], self._temporaries))
            self._loop.script.changes.lost.update(needed)
        return [*filter(self._changed.__getitem__, missed)]

    def make_up(self) -> None:
        """Give a rank's variables and the schedulers what the error has kept from them, once they are restored."""
        present = self._digests() if self._replayed else {}
        if lagging := [change for change in self._replayed if present.get(change[0]) == self._at_update.get(change[0])]:
            self._loop.script.restore(lagging, tells=False)
        for path, (scheduler, last_epoch) in self._schedulers.items():
            if not isinstance(scheduler, ReduceLROnPlateau):
                for _ in range(last_epoch - scheduler.last_epoch):
                    scheduler.step()
            elif scheduler.last_epoch < last_epoch:
                self._loop.script.changes.lost.add(path)  # its step needs a result
        self.expect(None)


def _name_of(value: Value) -> str:
    """Return a value's name in the form of `SkippedLines.compared_names`."""
    if isinstance(value.name, Key):
        return f"[{value.name.key}"
    is_variable = value.holder is None or type(value.holder.thing) in (FrameType, ModuleType, FunctionType)
    return value.name if is_variable else f".{value.name}"


def _is_scheduler(thing: Any) -> bool:
    return issubclass(type(thing), LRScheduler) and "last_epoch" in vars(thing)
