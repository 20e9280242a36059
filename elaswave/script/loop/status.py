"""The place of a worker in the loops of its script: the value that the parts of a loop share."""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto

from elaswave.core.member import Member
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.seeds import SCRIPT_SEED_LIMIT
from elaswave.script.loop.kind import LoopKind
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.replay.replay import Replay
from elaswave.state.numerics.digests import Digests


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """What decides, with the number of the last step, which samples and random numbers the next step has."""

    seed: int  # of the job
    script_seed: int = SCRIPT_SEED_LIMIT  # that the script has given to torch
    steps_before: int = 0  # number of the last step before the present loop
    next_batch: BatchPosition | None = None  # the first one of the next step; None until the loop has begun


class Stage(Enum):
    """What a worker is doing within its loop."""

    SCRIPT = auto()  # it runs the script's code around a step's batches
    BETWEEN_STEPS = auto()  # the script asks for a step, and the workers have not agreed on who computes it
    BATCHES = auto()  # the script is in the loop over a step's batches


class StepRepetition(Enum):
    """Whether the present or next step is offered again, although all workers have run its code to its end."""

    FIRST = auto()
    SILENT_REPETITION = auto()  # no worker is told that it is the main one
    SAVING_REPETITION = auto()  # the main worker replaces a checkpoint that the failure has interrupted


class LoopStatus:
    """The place of this worker in the loops of its script, and its role there.

    Attributes:
        kind: what kind of loop runs; an adapter sets it before each of its loops.
        present_step: the step that the script has got, until it is committed.
        index: number of the loop that the script is in, from 0.
        first_index: the index of the script's first loop; later than 0 if it has loaded a checkpoint, or
            `has_skipped_epochs`.
        main_id: the id of the main worker, until it fails; then of the survivor that leads, until a successor has
            joined.
        is_initial_worker: no worker had a state when this one began, and its loop has not begun yet.
        weight_digests: the digests of all weights after the last step, if they were compared.
        last_stepped: number of the last step in which a kept optimizer has changed the weights.
        num_saves: the number of values that `job.save` has written.
        is_left: the script has left its loop within the present step.
        is_behind_loop: the script had gone on beyond its loop when the last step was committed.
        is_ending: the script has come to the end of its training.
        step_is_abandoned: a member has failed in this step, which will be offered again; nothing counts until then.
        has_asked_for_main: the script has asked in the present step whether this is the main worker.
        open_batch: the number in its step of the batch that the script has got, if any.
        cursor: the values that decide the next step's samples and random numbers; only the loop changes them, and
            others call `Loop.move_to`.
    """

    def __init__(self, member: Member, workers: ActiveWorkers, replay: Replay) -> None:
        """Start the shared record of which loop, step and batch this worker is in, and of who the main worker is."""
        self._member = member
        self._workers = workers
        self._replay = replay
        self.cursor = Cursor(seed=member.config.training.seed)
        self.kind = LoopKind()
        self.present_step: StepState | None = None
        self.index = -1
        self.first_index = 0
        self.has_skipped_epochs = False
        self.main_id = ""
        self.is_initial_worker = False
        self.weight_digests = Digests()
        self.num_evaluations = 0  # since the present step began
        self.last_stepped = 0
        self.num_saves = 0
        self.is_left = False
        self.is_behind_loop = False
        self.is_ending = False
        self.step_is_abandoned = False
        self.stage = Stage.SCRIPT
        self.attempt = StepRepetition.FIRST
        self.has_asked_for_main = False
        self.open_batch: int | None = None

    @contextmanager
    def computing(self) -> Generator[None]:
        """Record that the script is in the loop over a step's batches."""
        self.stage = Stage.BATCHES
        try:
            yield
        finally:
            if self.stage is Stage.BATCHES:  # a loop that the script has left may be closed much later
                self.stage = Stage.SCRIPT

    @property
    def is_in_step(self) -> bool:
        return self.present_step is not None and not self.is_left

    @property
    def is_computing(self) -> bool:
        return self.stage is Stage.BATCHES

    @property
    def is_between_steps(self) -> bool:
        return self.stage is Stage.BETWEEN_STEPS

    @property
    def is_recomputing(self) -> bool:
        return self.attempt is not StepRepetition.FIRST

    @property
    def is_silent(self) -> bool:
        return self.attempt is StepRepetition.SILENT_REPETITION

    def end_silence(self) -> None:
        """Let the main worker write in the rest of a repeated step."""
        if self.is_silent:
            self.attempt = StepRepetition.SAVING_REPETITION

    @property
    def is_catching_up(self) -> bool:
        """Whether this worker runs code that the others or an earlier run have finished, or that will run again."""
        is_behind = not self._workers.has_state or self._replay.is_on or self.index < self._workers.loop_index
        return is_behind or self.step_is_abandoned

    @property
    def is_main(self) -> bool:
        """Whether this is the main worker for elaswave's own tasks. `main_tasks` decides what the script is told."""
        if self._replay.has_replayed or self.step_is_abandoned:
            return False
        if not self.main_id:  # the training has not begun
            return self._member.starts_as_main
        return self._workers.has_state and self.main_id == self._workers.own_id

    @property
    def weights_digest(self) -> str:
        """The digest of all weights after the last step; empty if unknown. It waits until a device has computed it."""
        return f"{self.weight_digests.total:016x}" if self.weight_digests.results() else ""
