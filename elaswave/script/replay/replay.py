"""The events of a job: workers record them in the journal, and a process that was not there takes them from it."""

import gzip
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from elaswave.config import ScriptState
from elaswave.errors import Differs
from elaswave.launch import arrival, seal
from elaswave.launch.exit_report import this_worker
from elaswave.script.replay import numbers
from elaswave.script.replay.journal import Journal, Line
from elaswave.script.replay.newcomer import Newcomer
from elaswave.script.replay.numbers import Noted, Numbers
from elaswave.script.replay.shortcuts import Shortcuts
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.workers import ActiveWorkers

VALUE_MAX = 16 << 20  # bytes of what the job tells the script at once; of more, the journal has the shapes only
SMALL_VALUE_MAX = 1 << 12  # the same, once the journal has grown beyond `JOURNAL_MAX`
JOURNAL_MAX = 1 << 30
STORED_MAX = 256 << 20  # a checkpoint has no journal that is larger, compressed
REMEDY = "Decide by what is the same on all workers, such as step['loss'], and never by a clock. The others go on"


class ReplayKind(StrEnum):
    TRAINING = "training"  # a later training of the script begins
    RESUMED = "resumed"  # so many lines follow that an earlier run has written
    LOOP = "loop"
    STEP = "step"
    PASS = "pass"  # over the batches of a step
    COMMIT = "commit"
    END = "end"  # of a loop that was not left by `break`
    EVALUATION = "evaluation"
    RESULT = "result"  # of `job.on_main`
    ONCE = "once"  # samples of what `step.once` has returned in the pass before


ACTIVITIES = {
    ReplayKind.TRAINING: "ends the training",
    ReplayKind.LOOP: "begins a training loop",
    ReplayKind.STEP: "goes on to the next step",
    ReplayKind.PASS: "goes through the batches of the step",
    ReplayKind.COMMIT: "ends the step",
    ReplayKind.END: "ends the loop",
    ReplayKind.EVALUATION: "evaluates",
    ReplayKind.RESULT: "calls job.on_main",
}


class ReplayEvent(NamedTuple):
    """`noted`: the numbers that tensors have given the script since the event before."""

    kind: str
    noted: Noted
    values: Any


class Replay:
    """One process's side of the journal; it outlasts the trainings of its script.

    Attributes:
        is_skipping: the journal has nothing of the script's present loop, as a run was resumed behind it without one.
        has_replayed: this process has run code of the script without the state.
        was_resumed: this training goes on from a checkpoint.
        once_samples: those of all lines that were written or read, also of lines that were passed over.
    """

    _workers: "ActiveWorkers | None" = None
    _newcomer: Newcomer

    def __init__(self, setting: ScriptState) -> None:
        self.journal = Journal()
        self.numbers = Numbers()
        self.shortcuts = Shortcuts()
        self.once_samples = dict[str, list[Any]]()
        self._is_off = setting is ScriptState.OFF
        self.is_skipping = False
        self.has_replayed = False
        self.was_resumed = False
        self._new_events: list[ReplayEvent] = []  # of the line that is being made
        self._events: deque[ReplayEvent] = deque()  # of the line that is being lived through
        self._inherited_lines: list[Line] = []  # from a checkpoint, and not yet in the file
        self._is_in_step = False
        self._is_ending = False
        self._is_unrecorded = False
        self._lenient_until = 0  # lines up to this one were made by a script that may have been another
        self._first_line = 0
        self._stored_until = 0
        self._packed_until = 0
        self._packed: bytearray | None = bytearray()

    def begin_training(self, workers: "ActiveWorkers", newcomer: Newcomer, *, is_later: bool) -> None:
        self._workers = workers
        self._newcomer = newcomer
        self._is_ending = False
        self.is_skipping = False
        self.was_resumed = False
        numbers.activate(None if self._is_off else self.numbers)
        if is_later and workers.has_state:
            self._end_line()
            self.record(ReplayKind.TRAINING)
        elif is_later:
            self.take(ReplayKind.TRAINING)
        self._first_line = self.journal.num_lines
        self._stored_until = self.journal.num_lines
        self._packed_until = self.journal.num_lines
        self._packed = bytearray()

    def end_training(self, *, is_last: bool) -> None:
        """`is_last`: no other training can follow in this job."""
        self._workers = None
        self.__dict__.pop("_newcomer", None)  # both would keep the training in memory
        if is_last:
            self.pause()
            numbers.activate(None)
            self.journal.close()

    @property
    def is_on(self) -> bool:
        """Whether this process lives through steps, or waits for them."""
        if self._workers is None:
            return this_worker.is_replaying
        return not self._workers.has_state or bool(self._events) or self.journal.has_unread

    @property
    def is_following(self) -> bool:
        """Whether `take` has what the others were told here."""
        return self.is_on and not self.is_skipping and not self._is_off

    # -- between the job's code and the script's -----------------------------------------------------------------

    def pause(self) -> None:
        """Code of the job follows, or the loop over batches."""
        self.numbers.is_active = False
        self.shortcuts.end()

    def resume(self) -> None:
        """Code of the script follows. In a replay, it does so only when the others have come to its end."""
        event = self.peek() if self.is_on else None
        self.numbers.give(None if event is None else event.noted)
        if event is not None:
            self.repeat_code()
            self.shortcuts.begin()
        self.numbers.is_active = not self._is_unrecorded

    def repeat_code(self) -> None:
        """The script runs code whose effects it has had elsewhere, or in an earlier run."""
        assert self._workers is not None
        self.has_replayed = True
        this_worker.is_replaying = not self._workers.has_state
        seal.tighten(arrival.job_paths())

    def end(self) -> None:
        """This process has the state, and is where the others are."""
        self.is_skipping = False
        self.has_replayed = False
        this_worker.is_replaying = False
        self.numbers.give(None)
        seal.end()

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """For work of the members that a new worker doesn't repeat, or does in another way."""
        before = self._is_unrecorded, self.numbers.is_active
        self._is_unrecorded = True
        self.numbers.is_active = False
        try:
            yield
        finally:
            self._is_unrecorded, self.numbers.is_active = before

    # -- recording -----------------------------------------------------------------------------------------------

    def record(self, kind: ReplayKind, values: Callable[[], Any] = lambda: None, *, is_stored: bool = False) -> None:
        """Note an event; all members do, once they agree on it. `is_stored`: a resumed run can go on behind it."""
        if self._is_unrecorded or (self._is_off and kind not in (ReplayKind.TRAINING, ReplayKind.LOOP)):
            return
        if kind is ReplayKind.STEP:
            self._new_events = []  # of a step that was given up
        self._new_events.append(ReplayEvent(kind, self.numbers.take_noted(), values()))
        self._is_in_step = kind is ReplayKind.STEP or (self._is_in_step and kind is not ReplayKind.COMMIT)
        if not self._is_in_step and not self._is_ending:
            self._end_line()
        if is_stored:
            self._stored_until = self.journal.num_lines

    def hold_back_events(self) -> None:
        """The training ends. No other process is to run the rest of the script, unless a further training follows."""
        self._is_ending = True

    def _end_line(self) -> None:
        if self._new_events:
            self.journal.add(self._new_events)
            self._note_samples(self._new_events)
            self._new_events = []
            self.write()

    def write(self) -> None:
        if self._is_writer:
            self.journal.write()

    @property
    def _is_writer(self) -> bool:
        return self._workers is not None and (self._workers.is_first_of_node or not self.journal.is_shared)

    def _write_inherited(self) -> None:
        """Only once all have begun: until then, a new worker must offer its model as the script has made it."""
        lines = self._inherited_lines
        self._inherited_lines = []
        if lines and self._is_writer:
            self.journal.append(lines)

    def encode(self, value: Any, bytes_max: int = VALUE_MAX) -> Any:
        """A value for an event, with tensors and arrays; see `decode`."""
        if value is None or (type(value) is list and not value):
            return value
        return states.as_text_or_shapes(value, bytes_max if self.journal.size < JOURNAL_MAX else SMALL_VALUE_MAX)

    def decode(self, encoded: Any) -> Any:
        return states.from_text(encoded, self._newcomer.device) if isinstance(encoded, str) else encoded

    # -- taking --------------------------------------------------------------------------------------------------

    def peek(self, *, can_join: bool = False) -> ReplayEvent | None:
        """The next event; waits for it. None if there is none to live through, and this process has the state.

        `can_join`: the script is between two steps, where the others admit new workers.
        """
        workers = self._workers
        assert workers is not None
        while True:
            if self._events and self._events[0].kind == ReplayKind.RESUMED:
                self._lenient_until = max(self._lenient_until, self.journal.num_lines + self._events.popleft().values)
            elif self._events:
                return self._events[0]
            elif self.journal.has_unread:
                self._write_inherited()
                self._newcomer.keep_up()
                line = [*map(ReplayEvent._make, self.journal.next_line())]
                self._note_samples(line)
                self._events.extend(event for event in line if event.kind != ReplayKind.ONCE)
            elif workers.has_state:
                return None
            else:
                self._newcomer.wait(can_join=can_join)

    def _note_samples(self, line: list[ReplayEvent]) -> None:
        for event in line:
            if event.kind == ReplayKind.ONCE:
                self.once_samples.update(event.values)

    def lacks_sample(self, key: str) -> bool:
        return not self._is_off and key not in self.once_samples

    def expect(self, kind: ReplayKind) -> bool:
        """Whether the next event is of this kind; false if the others were told nothing here.

        Raises Differs if their script has done something else, unless it was that of an earlier run.
        """
        self.pause()
        if self._is_off and kind not in (ReplayKind.TRAINING, ReplayKind.LOOP):
            return False
        while (event := self.peek()) is not None and event.kind != kind:
            if self.journal.num_lines > self._lenient_until:
                of_others = ACTIVITIES[ReplayKind(event.kind)]
                raise Differs(f"{self._describe_activity(kind)}, where the script of the others {of_others}. {REMEDY}")
            if kind in (ReplayKind.PASS, ReplayKind.EVALUATION, ReplayKind.RESULT):
                return False
            self._events.popleft()
        return event is not None

    def take(self, kind: ReplayKind) -> Any:
        """The values of the next event, or None; see `expect`."""
        return self._events.popleft().values if self.expect(kind) else None

    def _describe_activity(self, kind: ReplayKind) -> str:
        return f"{ACTIVITIES[kind]} after {self._newcomer.steps} steps"

    def skip_line(self) -> None:
        """Leave out the rest of a line, as the script has loaded a checkpoint of its own that lies behind it."""
        self._events.clear()
        self._lenient_until = max(self._lenient_until, self.journal.num_lines + 1)

    # -- checkpoints ---------------------------------------------------------------------------------------------

    def stored(self) -> torch.Tensor | None:
        """The lines of this training, compressed; None if they are too many, or some are missing."""
        if self._packed is not None and self._packed_until < self._stored_until:
            num_lines = self._stored_until - self._packed_until
            lines = self.journal.lines_from(self._packed_until)[:num_lines]
            self._packed += gzip.compress(b"".join(events + b"\n" for _, events in lines), compresslevel=1, mtime=0)
            self._packed_until = self._stored_until
            if len(lines) < num_lines or len(self._packed) > STORED_MAX:
                self._packed = None
        if self._is_off or not self._packed:
            return None
        return torch.frombuffer(bytearray(self._packed), dtype=torch.uint8)

    def inherit(self, stored: torch.Tensor | None) -> None:
        """This training goes on from a checkpoint: first live through the steps before it, if it has their lines."""
        self.was_resumed = True
        if stored is None or self._is_off:
            return
        earlier = gzip.decompress(stored.numpy().tobytes()).splitlines()
        header = f'[["{ReplayKind.RESUMED}",{{}},{len(earlier)}]]'.encode()
        lines: list[Line] = [*enumerate([header, *earlier], self._first_line)]
        self.journal.accept(lines)
        self._inherited_lines = lines
        self._stored_until = self._first_line + len(lines)
