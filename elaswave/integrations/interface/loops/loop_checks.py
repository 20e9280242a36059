"""Refuses what a loop of Accelerate or Fabric does that an elastic job would train differently."""

import math
import os
import weakref
from types import CodeType
from typing import Any, Protocol

from elaswave.config import Config, ScriptState
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface.loops.loader_epochs import LoaderEpochs
from elaswave.integrations.interface.loops.rank_reading import RankReading
from elaswave.integrations.interface.loops.script_loop import ScriptLoop
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.integrations.ranks.steps.step import of_ranks
from elaswave.job import Job, loop_of
from elaswave.launch.launch_settings import with_launcher_settings
from elaswave.script.loop.steps.step import Step
from elaswave.script.variables.objects import frames_above, is_of_script

LET_ACCUMULATE = (
    "Call step() after every {backward}, and let the framework accumulate: see docs/accelerate.md and docs/lightning.md"
)
NO_OPTIMIZER = ("the framework has got no optimizer", "give it to accelerator.prepare or fabric.setup")
EDITED_GRADIENTS = (
    (
        "holds the mean of all ranks after every batch here, but without gradient synchronization it would hold this "
        "rank's own"
    ),
    "clip or scale gradients only right before optimizer.step()",
)
BRANCHES_BY_COUNTER = (
    (
        "the loop chooses between them by a counter of its own, which a worker with the batches of other ranks would "
        "advance too early"
    ),
    "Count with enumerate, or call it in one place, within no_sync or a nullcontext",
)
EDITS_BY_COUNTER = (
    "a worker with the batches of several ranks may have advanced a counter of the script that decides this",
    "Change gradients after every batch, or only if accelerator.sync_gradients",
)
ADVANCED_IN_BODY = (
    "advances in the body of the training loop, and so once more for each batch that an elastic job repeats",
    "Compute the value from a count of the steps, or load both data sets with one loader over torch's StackDataset",
)


def check_script_state(job: Job | None, *, is_sharded: bool) -> None:
    """Raise ConfigError if `elasticity.script_state` has a value with which such a loop can't be elastic.

    Call this before a job is joined: an unedited script then keeps its processes.
    """
    config = with_launcher_settings(Config(), os.environ) if job is None else job.member.config
    if config.elasticity.script_state is ScriptState.EXPLICIT:
        why = "can't let a loop of Accelerate or Fabric take a failed worker's batches; use off, or job.steps"
        raise ConfigError("elasticity.script_state", "explicit", why)
    if is_sharded and config.elasticity.script_state is ScriptState.OFF:
        why = "can't undo what the loop's body has counted when a step of a sharded model is repeated; use share"
        raise ConfigError("elasticity.script_state", "off", why)


class Rounds(Protocol):
    """What the checks and the position read of a `BatchwiseTraining`, which explains these names."""

    job: Job
    accumulate: int
    is_training: bool
    present_round: int
    splits_batches: bool
    reading: RankReading
    loader_epochs: LoaderEpochs

    @property
    def data_ranks(self) -> int: ...
    @property
    def is_in_last_round(self) -> bool: ...
    @property
    def can_carry_gradients(self) -> bool: ...


class LoopChecks:
    """Checks the script's training loops as they run. `backward_name` names its backward call in messages."""

    def __init__(self, training: Rounds, backward_name: str) -> None:
        """Set up the checks that refuse a training loop which would train differently in an elastic job."""
        self._training: Rounds = weakref.proxy(training)  # a cycle would keep its models in memory
        self._backward_name = backward_name
        self._place_of_backward = list[Any]()  # the script's call stack at the step's first backward call
        self._edits = dict[int, bool]()  # by round of the step, whether the script has changed `.grad` before it

    def begin_step(self) -> None:
        self._edits = {}
        self._place_of_backward = []

    def check_accumulation(self, step: Step) -> None:
        """Check that gradients which no optimizer has used can be carried into the next step.

        Raises NotElastic if they can't. So it does if the script has edited them.
        """
        loop = loop_of(self._training.job)
        if not self._training.can_carry_gradients:
            missing = f"not called in step {step.number}"
            if not loop.kept.optimizers:
                raise NotElastic("optimizer.step()", missing, *NO_OPTIMIZER)
            where = (
                "in a sharded model"
                if self._training.accumulate == 1
                else f"within steps of {self._training.accumulate} batches"
            )
            reason = f"gradients can't add up over batches {where}"
            raise NotElastic("optimizer.step()", missing, reason, LET_ACCUMULATE.format(backward=self._backward_name))
        if ranks_of(loop).carried_gradients.are_edited():
            raise NotElastic(".grad", "changed between two updates", *EDITED_GRADIENTS)

    def take_back_gradients(self, step: Step) -> None:
        """Remove the accumulated gradients that were exposed in `.grad` between two batches of a step.

        Raises NotElastic if the script has edited them for only some ranks.
        """
        is_edited = of_ranks(step)._held.of_rank.take_back()
        if is_edited is not None and self._edits.setdefault(self._training.present_round, is_edited) != is_edited:
            raise NotElastic(".grad", "changed between the batches of only some ranks", *EDITS_BY_COUNTER)

    def check_branch(self) -> None:
        """Raise NotElastic if the batches of one step call `backward` from different places in the script.

        A worker's second batch in a step sees the script's counters advanced. The counters are restored afterwards, but
        a branch that was taken because of them can't be undone.
        """
        loop = loop_of(self._training.job)
        may_accumulate = ranks_of(loop).carried_gradients.is_on or not loop.status.last_stepped
        if loop.ranks.are_real or loop.replay.is_on or not (may_accumulate and self._training.can_carry_gradients):
            return
        place = place_in_script()
        self._place_of_backward = self._place_of_backward or place
        if place != self._place_of_backward:
            raise NotElastic(self._backward_name, "called in two places", *BRANCHES_BY_COUNTER)

    def check_loop(self, script_loop: ScriptLoop | None) -> None:
        """Record why the script's loop can't run again for a failed worker's batch, if so; raise that if it has to."""
        refusal = None if script_loop is None else script_loop.refusal()
        if refusal is None:
            return
        loop = loop_of(self._training.job)
        ranks_of(loop).why_unshrinkable = loop.ranks.why_unshrinkable or refusal
        if not (loop.ranks.are_real or loop.gradients.are_retained or loop.replay.is_on):
            raise refusal

    def check_iterators(self, script_loop: ScriptLoop | None) -> None:
        """Raise NotElastic if the loop's body has advanced another iterator in a batch that was repeated."""
        script = loop_of(self._training.job).script
        moved = script.moved_iterators
        if not moved or script_loop is None:
            return
        script.moved_iterators = {}
        if paths := [path for number, path in moved.items() if number not in script_loop.feeding_ids]:
            raise NotElastic("the iterator", f"{min(paths)}, {script_loop.place}", *ADVANCED_IN_BODY)

    def check_skipped(self, batch: int, skipped: int) -> None:
        """Raise NotElastic if a script that resumes with another step size skips the wrong number of batches.

        `batch` is the checkpoint's position in the epoch, counted over all workers, and `skipped` counts for one. With
        an unchanged size there is no check: the saved position is right, though a worker has more batches after a
        failure.
        """
        workers = self._training.data_ranks
        saved_batches = math.ceil(batch / workers)
        if skipped != saved_batches:
            reason = (
                f"the checkpoint was saved after {saved_batches} batches of this epoch for each of {workers} workers"
            )
            remedy = (
                "Resume with gradient_accumulation_steps as before; if the run began with N workers, with "
                "ELASWAVE_WORKERS=N"
            )
            raise NotElastic("skip_first_batches", skipped, reason, remedy)


def place_in_script() -> list[tuple[CodeType, int]]:
    """Return the code and line of each of the script's own frames on the call stack, the innermost first."""
    frames = (frame for frame in frames_above(0) if is_of_script(frame.f_globals.get("__name__", "")))
    return [(frame.f_code, frame.f_lineno) for frame in frames]
