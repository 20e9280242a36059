"""The events of a job: workers record them in the journal, and a process that was not there takes them from it."""

import json
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import Any, NamedTuple, Protocol

from elaswave.config import ScriptState
from elaswave.core.member import Member
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import Differs
from elaswave.launch import write_sandbox
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.status import this_worker
from elaswave.script.assigned import assigned
from elaswave.script.loop.main_worker.handover import SuccessorRole
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.replay import journal, modes, scalar_reads
from elaswave.script.replay.journal import Excerpt, Journal, MissingLines, Skip
from elaswave.script.replay.modes import Mode
from elaswave.script.replay.scalar_reads import Noted, ScalarReadReplay
from elaswave.script.replay.shortcuts import Shortcuts
from elaswave.state import states

VALUE_MAX = 16 << 20  # bytes of what the job tells the script at once; of more, the journal has the shapes only
SMALL_VALUE_MAX = 1 << 12  # the same, once the journal has grown beyond `JOURNAL_MAX`
JOURNAL_MAX = 128 << 20  # compressed
REMEDY = "Decide by what is the same on all workers, such as step['loss'], and never by a clock. The others continue"


class ReplayKind(StrEnum):
    """The kinds of events in the journal."""

    TRAINING = "training"  # a later training of the script begins
    RESUMED = "resumed"  # so many lines follow that an earlier run has written
    LOOP = "loop"
    STEP = "step"
    SKIP = "skip"  # in no line: stands for the steps of a `Skip`
    PENDING = "pending"  # in no line: the others wait for the main worker's successor before their next event
    PASS = "pass"  # over the batches of a step
    COMMIT = "commit"
    END = "end"  # of a loop that was not left by `break`
    EVALUATION = "evaluation"
    RESULT = "result"  # of `job.on_main`
    COLLECTIVE = "collective"  # of a framework's script, outside of batches
    SHRINKING = "shrinking"  # ranks were given up at the evaluation or `job.on_main` that follows
    ONCE = "once"  # samples of what `step.once` has returned in the pass before


ACTIVITIES = {
    ReplayKind.TRAINING: "ends the training",
    ReplayKind.LOOP: "begins a training loop",
    ReplayKind.STEP: "moves to the next step",
    ReplayKind.SKIP: "moves to the next step",
    ReplayKind.PASS: "goes through the batches of the step",
    ReplayKind.COMMIT: "ends the step",
    ReplayKind.END: "ends the loop",
    ReplayKind.EVALUATION: "evaluates",
    ReplayKind.RESULT: "calls job.on_main",
    ReplayKind.COLLECTIVE: "calls a collective",
    ReplayKind.SHRINKING: "evaluates, or calls job.on_main",
}


AT_EXIT = "at exit"  # the values of a `COMMIT` at the place where the script has left its loop


class ReplayEvent(NamedTuple):
    """An event of the journal; `noted` has the numbers that tensors have given the script since the event before."""

    kind: str
    noted: Noted
    values: Any


class JournalSource(Protocol):
    """The way from a process's replay to the other workers; see `Newcomer`."""

    member: Member

    @property
    def is_past_safe_point(self) -> bool: ...

    def wait(self, *, can_join: bool) -> None: ...

    def keep_up(self) -> None: ...


class Replay:
    """One process's side of the journal; it outlasts the trainings of its script.

    Attributes:
        is_recorded: the journal records the steps, which `elasticity.script_state` can switch off.
        is_skipping: the journal has nothing of the script's present loop, as a run was resumed after it without one.
        has_replayed: this process has repeated code that had its effects elsewhere, and has not ended that replay.
            It may have the state meanwhile, as in a resumed run.
        was_resumed: this worker has read the checkpoint that its training resumes from, or has got all of it.
        is_resuming: this worker replays the steps before that checkpoint, or has not committed a step since.
        has_inherited: the journal has lines of the run that wrote the checkpoint.
        num_skipped: the number of steps that its replay has skipped.
        once_samples: by key, the samples of `step.once` results in all lines that were written or read, also in lines
            that were passed over.
    """

    _workers: ActiveWorkers | None = None
    _newcomer: JournalSource

    def __init__(self, setting: ScriptState, as_successor: SuccessorRole) -> None:
        """Set up the recording and replay of the job's steps, by which a new process rebuilds its script's state."""
        self._as_successor = as_successor
        self.journal = Journal()
        self.numbers = ScalarReadReplay()
        self.shortcuts = Shortcuts()
        self.once_samples = dict[str, list[Any]]()
        self._setting = setting
        self.is_recorded = not setting.is_off
        self.is_skipping = False
        self.has_replayed = False
        self.was_resumed = False
        self.is_resuming = False
        self.has_inherited = False
        self.num_skipped = 0
        self._chosen_mode: Mode | None = None
        self._must_read_line = False  # replay the next line even if a skip covers it
        self._new_events: list[ReplayEvent] = []  # of the line that is being made
        self._events: deque[ReplayEvent] = deque()  # of the line that is being replayed
        self._line_length = 0  # events of that line
        self._unfinished_line: list[ReplayEvent] | None = None  # another worker's incomplete last line; see `borrow`
        self._borrowed_line: list[ReplayEvent] = []
        self._num_borrowed = 0  # events of the next line that were replayed before it was complete
        self._is_in_step = False
        self._is_ending = False
        self._is_unrecorded = False
        self._lenient_until = 0  # earlier lines may be of an edited script, so mismatches there are tolerated
        self._training_index = 0
        self._first_line = 0  # where the present training begins in the journal
        self._stored_until = 0  # where the part of the journal ends that goes into checkpoints
        self._exit_line: list[ReplayEvent] = []  # the present step up to where the script has left its loop
        self._stored_exit_line: list[ReplayEvent] = []  # the same for a committed step; it follows that part

    def begin_training(self, workers: ActiveWorkers, newcomer: JournalSource, *, is_later: bool) -> None:
        """Attach the replay to a training. If that `is_later` than the script's first, record or replay its start."""
        self._workers = workers
        self._newcomer = newcomer
        self._training_index = newcomer.member.training_index
        self._is_ending = False
        self.is_skipping = False
        self.was_resumed = False
        self.is_resuming = False
        self.has_inherited = False
        scalar_reads.activate(self.numbers if self.is_recorded else None)
        if is_later and workers.has_state:
            self._end_line()
            self.record(ReplayKind.TRAINING)
        elif is_later:
            self.take(ReplayKind.TRAINING)
        self._first_line = self.journal.position
        self._stored_until = self.journal.position
        self._stored_exit_line = []

    def end_training(self, *, is_last: bool) -> None:
        """Detach the replay from its training. `is_last`: no other training can follow in this job."""
        self._workers = None
        self.__dict__.pop("_newcomer", None)  # both would keep the training in memory
        write_sandbox.file_history.end_training()
        if is_last:
            self.pause()
            scalar_reads.activate(None)

    @property
    def is_on(self) -> bool:
        """Whether this process replays steps, or waits for them."""
        if self._workers is None:
            return this_worker.is_replaying
        return not self._workers.has_state or bool(self._events) or self.journal.has_unread

    @property
    def is_following(self) -> bool:
        """Whether `take` returns what the other workers were told at this place of the script."""
        return self.is_on and not self.is_skipping and self.is_recorded

    @property
    def is_live(self) -> bool:
        """Whether the script has the true values, and its effects count, although this process has not joined."""
        return self._as_successor.is_main or (self._workers is not None and self._newcomer.is_past_safe_point)

    # -- between the job's code and the script's -----------------------------------------------------------------

    def pause(self) -> None:
        """Stop noting or replaying numbers, and end the shortcuts, before the job's code or the loop over batches."""
        self.numbers.is_active = False
        self.shortcuts.end()

    def resume(self) -> None:
        """Prepare for the script's code to run: record tensor reads such as `item()`, or in a replay, feed them back.

        In a replay, first wait until the other workers have reached the end of that code.
        """
        event = self.peek(takes_pending=True) if self.is_on else None
        is_repeated = event is not None and not self.is_live
        self.numbers.give(event.noted if event is not None and is_repeated else None)
        if is_repeated:
            self.repeat_code()
            self.shortcuts.begin()
        self.numbers.is_active = not self._is_unrecorded

    def repeat_code(self) -> None:
        """Mark this process as replaying, and tighten the write sandbox.

        The script is about to run code that has had its effects in another process, or in an earlier run.
        """
        assert self._workers is not None
        self.has_replayed = True
        this_worker.is_replaying = not self._workers.has_state
        write_sandbox.file_history.begin_training(self._training_index)
        if not self._as_successor.has_taken_over:  # from then on its loggers' threads write for real
            may_create = successor.setup.is_running and successor.setup.is_of_main
            write_sandbox.tighten(arrival.job_paths(), may_create=may_create, on_wrong_result=note_left_out)

    def end(self) -> None:
        """End the replay and leave the write sandbox, as this process has the state and is where the others are."""
        self.is_skipping = False
        self.has_replayed = False
        this_worker.is_replaying = False
        self.numbers.give(None)
        write_sandbox.end()
        write_sandbox.file_history.begin_training(self._training_index)

    @contextmanager
    def unrecorded(self) -> Generator[None]:
        """Record no events and no numbers within the block.

        This is for work of the members that a new worker doesn't repeat, or does in another way.
        """
        with assigned(self, _is_unrecorded=True), assigned(self.numbers, is_active=False):
            yield

    # -- recording -----------------------------------------------------------------------------------------------

    def record(self, kind: ReplayKind, values: Callable[[], Any] = lambda: None, *, is_stored: bool = False) -> None:
        """Add an event to the journal; all members do so, once they agree on the event.

        `is_stored`: a resumed run can go on after this event.
        """
        if self._is_unrecorded or (not self.is_recorded and kind not in (ReplayKind.TRAINING, ReplayKind.LOOP)):
            return
        if kind is ReplayKind.STEP:
            self._new_events = []  # of a step that was given up
        self._new_events.append(ReplayEvent(kind, self.numbers.take_noted(), values()))
        self._is_in_step = kind is ReplayKind.STEP or (self._is_in_step and kind is not ReplayKind.COMMIT)
        if not self._is_in_step and not self._is_ending:
            self._end_line()
        if kind is ReplayKind.COMMIT:
            self._stored_exit_line = self._exit_line
            self._exit_line = []
        if is_stored:
            self._stored_until = self.journal.position
            self._stored_exit_line = []

    def note_exit(self) -> None:
        """Record the present step up to here for checkpoints, as the script leaves its loop.

        The journal's own line goes on with the code after the loop, until the step is committed. A resumed run can't
        replay that code, as it needs the trained weights there. But it must replay the decision to stop.
        """
        noted = {call_site: [*numbers] for call_site, numbers in self.numbers.noted.items()}
        self._exit_line = [*self._new_events, ReplayEvent(ReplayKind.COMMIT, noted, AT_EXIT)]

    def store_open_step(self) -> None:
        """Let a last checkpoint have the present step, which the script has left without a commit."""
        if not self._exit_line:
            self.note_exit()
        self._stored_exit_line = self._exit_line if self.is_recorded else []

    @property
    def has_stored_exit(self) -> bool:
        """Whether a resumed run would replay the last step up to where the script has left its loop."""
        return bool(self._stored_exit_line)

    @property
    def replays_exit(self) -> bool:
        """Whether the step that is being replayed is the one in which an earlier run has left its loop."""
        return bool(self._events) and self._events[-1].kind == ReplayKind.COMMIT and self._events[-1].values == AT_EXIT

    def forget_from(self, line: int) -> None:
        """Drop the journal's lines from `line` on, as the step of that line is offered again."""
        self.journal.truncate(line)
        self._stored_until = min(self._stored_until, line)

    def hold_back_events(self) -> None:
        """Keep further events out of the journal, as the training ends.

        No other process is to run the rest of the script, unless a further training follows.
        """
        self._is_ending = True

    def _end_line(self) -> None:
        """Write the events that were recorded since the last line to the journal, as one new line."""
        if self._new_events:
            self.journal.write(self._new_events)
            self._note_samples(self._new_events)
            self._new_events = []

    def limit_of(self, bytes_max: int) -> int:
        """Return how many bytes a value may take in the journal: `bytes_max`, or fewer once the journal is large."""
        return bytes_max if self.journal.size < JOURNAL_MAX else SMALL_VALUE_MAX

    def encode(self, value: Any, bytes_max: int = VALUE_MAX) -> Any:
        """Encode a value for an event, also tensors and arrays; of too large a value, only the shapes. See `decode`."""
        if value is None or (type(value) is list and not value):
            return value
        return states.as_text_or_shapes(value, self.limit_of(bytes_max))

    def decode(self, encoded: Any) -> Any:
        return states.from_text(encoded, self._newcomer.member.device) if isinstance(encoded, str) else encoded

    # -- taking --------------------------------------------------------------------------------------------------

    def peek(self, *, can_join: bool = False, takes_pending: bool = False) -> ReplayEvent | None:
        """Return the next event without taking it, and wait for it if necessary.

        Returns None if there is nothing to replay, and this process has the state.

        `can_join`: the script is between two steps, where the others admit new workers.
        `takes_pending`: code of the script follows, of which the others need only have run a part.
        """
        workers = self._workers
        assert workers is not None
        while True:
            if self._events and self._events[0].kind == ReplayKind.RESUMED:
                self._lenient_until = max(self._lenient_until, self.journal.position + self._events.popleft().values)
            elif self.is_at_pending and not takes_pending:
                self._events.popleft()
            elif self._events:
                return self._events[0]
            elif self.journal.has_unread:
                self._newcomer.keep_up()
                self._events.extend(self._read_events())
            elif self._unfinished_line is not None:
                self._events.extend(self._unfinished_line[self._num_borrowed :])
                self._num_borrowed = len(self._unfinished_line) - 1  # without the final `PENDING`
                self._unfinished_line = None
            elif workers.has_state:
                return None
            else:
                self._newcomer.wait(can_join=can_join)

    def _read_events(self) -> list[ReplayEvent]:
        """Read the events of the journal's next line, or return a `SKIP` event if a skippable range covers it."""
        may_skip = self.mode is not Mode.ALL and not self._must_read_line and not self._num_borrowed
        self._must_read_line = False
        if may_skip and (skip := self.journal.skip_at(self.journal.position)) is not None:
            self.journal.position = skip.stop
            return [ReplayEvent(ReplayKind.SKIP, {}, skip.content)]
        try:
            line = [*map(ReplayEvent._make, self.journal.read())]
        except MissingLines:
            raise Differs("can't replay the past steps, as the journal has grown too large to keep them") from None
        self._note_samples(line)
        events = _without_samples(line)
        num_replayed = self._num_borrowed
        self._num_borrowed = 0
        self._line_length = len(events)
        return events[num_replayed:]

    def enter_skip(self, num_steps: int) -> None:
        """Split the skip that is the next event: replay the first of its last `num_steps` steps, and skip the rest."""
        self._events.clear()
        self.journal.position -= num_steps  # each step is one line
        self._must_read_line = True

    def _note_samples(self, line: list[ReplayEvent]) -> None:
        """Remember the samples of `step.once` results in a line of the journal, which a replay gives the script."""
        for event in line:
            if event.kind == ReplayKind.ONCE:
                self.once_samples.update(event.values)

    def lacks_sample(self, key: str) -> bool:
        """Return whether the journal still needs a sample of what `step.once` returns for `key`."""
        return self.is_recorded and key not in self.once_samples

    def expect(self, kind: ReplayKind) -> bool:
        """Return whether the next event to replay is of this kind; False if the other workers recorded none here.

        Raises Differs if their script has done something else, unless it was that of an earlier run.
        """
        self.pause()
        if not self.is_recorded and kind not in (ReplayKind.TRAINING, ReplayKind.LOOP):
            return False
        while (event := self.peek()) is not None and event.kind != kind:
            if self.journal.position > self._lenient_until:
                own_activity = f"{ACTIVITIES[kind]} after {self._newcomer.member.step} steps"
                of_others = ACTIVITIES[ReplayKind(event.kind)]
                raise Differs(f"{own_activity}, where the script of the others {of_others}. {REMEDY}")
            if kind in (ReplayKind.PASS, ReplayKind.EVALUATION, ReplayKind.RESULT, ReplayKind.COLLECTIVE):
                return False
            self._events.popleft()
        return event is not None

    def take(self, kind: ReplayKind) -> Any:
        """Take the next event and return its values, or None if it is not of this kind; see `expect`."""
        return self._events.popleft().values if self.expect(kind) else None

    def skip_line(self) -> None:
        """Leave out the rest of a line, as the script has loaded a checkpoint of its own that lies after it."""
        self._events.clear()
        self._lenient_until = max(self._lenient_until, self.journal.position + 1)

    # -- from other processes, and for them ----------------------------------------------------------------------

    @property
    def mode(self) -> Mode:
        """Which steps this process's replay runs."""
        return Mode.FEW if self._chosen_mode is None else self._chosen_mode

    def _choose_mode(self) -> None:
        """Decide which steps this process's replay runs, once, when it gets its first lines."""
        if self._chosen_mode is None:
            self._chosen_mode = modes.mode_for(self._setting, is_resuming=self.is_resuming)

    def receive(self, first_line: int, excerpt: Excerpt, *, is_resuming: bool = False) -> None:
        """Take the lines of another worker; `is_resuming`: they are those of the checkpoint that it resumes from."""
        self.is_resuming |= is_resuming
        self.has_inherited |= is_resuming
        self._choose_mode()
        self.journal.extend(first_line, excerpt)

    @property
    def place(self) -> tuple[int, int]:
        """The script's position in the journal: the line, and the number of that line's events that it has passed."""
        if self._new_events:
            return self.journal.position, len(_without_samples(self._new_events))
        num_left = sum(event.kind != ReplayKind.PENDING for event in self._events)
        if self._num_borrowed or not num_left:
            return self.journal.position, self._num_borrowed - num_left
        return self.journal.position - 1, self._line_length - num_left

    def lend(self, *, has_ended: bool) -> tuple[Excerpt, str]:
        """Return all lines of the journal, and the events of the unfinished line, for another process to `borrow`.

        `has_ended`: the training is over.
        """
        return self.journal.excerpt(0, len(self.journal)), self.unfinished_events(has_ended=has_ended)

    def unfinished_events(self, *, has_ended: bool = False) -> str:
        """Return the events of the line that is being made as JSON, with a `PENDING` event at the end."""
        return json.dumps([*self._new_events, ReplayEvent(ReplayKind.PENDING, self.numbers.noted, has_ended)])

    def borrow(self, excerpt: Excerpt, events: str) -> None:
        """Add another worker's journal and unfinished line from its `lend`, to replay up to the midst of its step."""
        self.receive(0, excerpt)
        self.follow_unfinished(events)

    def follow_unfinished(self, events: str) -> None:
        """Queue another worker's `unfinished_events`, to be replayed after the journal's last line."""
        line = [*map(ReplayEvent._make, json.loads(events))]
        self._note_samples(line)
        self._unfinished_line = _without_samples(line)
        self._borrowed_line = line[:-1]  # without the final `PENDING`

    def continue_unfinished(self) -> None:
        """Continue the journal line that the others had begun, once this process has joined them in its midst.

        The events that it has replayed of that line become the start of its own record.
        """
        self._new_events = self._borrowed_line if self._num_borrowed else []
        self._borrowed_line = []
        self._num_borrowed = 0
        kinds = [event.kind for event in self._new_events]
        self._is_in_step = ReplayKind.STEP in kinds and ReplayKind.COMMIT not in kinds

    def meet_others(self) -> None:
        """Meet the other workers once, to get lines or values, at a place where this process can't join."""
        self._newcomer.wait(can_join=False)

    @property
    def is_at_pending(self) -> bool:
        """Whether the replay has caught up with the other workers, who have not come to their next event yet."""
        return bool(self._events) and self._events[0].kind == ReplayKind.PENDING

    def wait_for_more(self) -> None:
        """Wait until the others have gone on to their next event. Call it only if `is_at_pending`."""
        self._events.popleft()
        self.peek(takes_pending=True)

    def expect_end(self) -> None:
        """Check, as `expect` does, that the others have ended this training, too.

        They have then begun the next training, or wait for a main worker.
        """
        while (event := self.peek(takes_pending=True)) is not None and event.kind == ReplayKind.PENDING:
            if event.values:  # the `has_ended` of `unfinished_events`
                return
            self._events.popleft()
        self.expect(ReplayKind.TRAINING)

    def stored(self, skip_to_here: Callable[[], Skip | None]) -> dict[str, Any]:
        """Return this training's part of the journal for a checkpoint.

        `skip_to_here` returns a skip for the steps since the last inspection, if a replay can leave them out.
        """
        if not self.is_recorded or self._stored_until == self._first_line:
            return {"journal": None}
        is_here = self._stored_until == self.journal.position and not self.has_stored_exit
        last_skip = skip_to_here() if is_here else None
        excerpt = self.journal.excerpt(self._first_line, self._stored_until, last_skip)
        if modes.are_skips_doubtful() or self._setting is ScriptState.REPLAY:
            excerpt = journal.without_skips(excerpt)
        exit_line = json.dumps(self._stored_exit_line) if self.has_stored_exit else None
        return {"journal": excerpt["lines"], "journal_index": {**excerpt, "lines": None}, "exit_line": exit_line}

    def inherit(self, checkpoint: Mapping[str, Any]) -> None:
        """Add a checkpoint's lines to the journal, if it has any, so that a resumed run first replays its steps."""
        self.was_resumed = True
        self.is_resuming = True
        self._choose_mode()
        lines = checkpoint["journal"]
        if lines is None or not self.is_recorded or self.mode is Mode.NONE:
            return
        excerpt = {**checkpoint["journal_index"], "lines": lines}
        if len(self.journal) == self._first_line:  # otherwise it has them from a worker that has failed since
            exit_line = checkpoint.get("exit_line")
            self.journal.append([ReplayEvent(ReplayKind.RESUMED, {}, excerpt["count"] + bool(exit_line))])
            self.journal.extend(self._first_line + 1, excerpt)  # after the `RESUMED` line
            if exit_line:
                self.journal.append(json.loads(exit_line))
        self.has_inherited = True
        self._stored_until = len(self.journal)


def _without_samples(line: list[ReplayEvent]) -> list[ReplayEvent]:
    """Return a line's events without those that only carry samples of `step.once`, which a replay doesn't wait for."""
    return [event for event in line if event.kind != ReplayKind.ONCE]
