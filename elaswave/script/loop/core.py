"""The lowest layer of a loop: what all its parts share, and where this worker is."""

from abc import abstractmethod
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from elaswave.base.device import CPU
from elaswave.communicator.inbox import PendingMessage
from elaswave.core.member import Member
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.seeds import keep_initial_seed, seed_all
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.checkpoints.saver import StateSaver
from elaswave.script.loop.data import LoopData
from elaswave.script.loop.engine_hooks import EngineHooks
from elaswave.script.loop.gradients.kernels import Kernels
from elaswave.script.loop.gradients.sums import Gradients
from elaswave.script.loop.membership.workers import ActiveWorkers, KnownWorkers
from elaswave.script.loop.ranks import Ranks
from elaswave.script.loop.reports import Reports
from elaswave.script.loop.status import Cursor, LoopStatus
from elaswave.script.loop.steps.assignment import BatchAssignment
from elaswave.script.loop.steps.once import Once
from elaswave.script.replay.replay import Replay
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.script import Script


@dataclass(frozen=True, slots=True, kw_only=True)
class BetweenTrainings:
    """The objects that pass from one training of a script to the next."""

    replay: Replay
    changes: Changes
    known_workers: KnownWorkers
    ready_signals: dict[str, PendingMessage]


@dataclass(slots=True, kw_only=True)
class AdapterSettings:
    """What a framework's adapter asks of the loop, besides its `LoopKind`.

    Attributes:
        may_run_ahead: a step may be offered before the last one counts, which is then offered again after a failure.
        after_handover: called in a new worker that has loaded the state in the midst of a step.
    """

    may_run_ahead: bool
    after_handover: Callable[[], None] = lambda: None


class LoopCore:
    """The loop without the parts that are built on it.

    It works for a `member` and its `engine`. It has the `kept` objects, the variables of the `script`, and that
    script's random `generators`. `status` says where this worker is, and `workers` who else has the state. `data` has
    the batches and epochs of the present loop. `adapter` has the settings of a framework, and `ranks` its ranks.
    `reports` writes the run's events, and `replay` the journal, which outlasts the training.

    Each loop of the script has new `buffers`, the fields of `status` and `data` are replaced, and so may `ranks` be.
    So a part must read these through their holder.
    """

    # from the engine
    assignment: BatchAssignment
    gradients: Gradients
    saver: StateSaver
    # of the present loop
    buffers: Buffers

    def __init__(self, member: Member, engine: EngineHooks, kept: KeptObjects, earlier: BetweenTrainings) -> None:
        """Create the shared parts for one training, with what carries over from `earlier` ones."""
        settings = member.config.elasticity
        self.member = member
        self.engine = engine
        self.kept = kept
        self.replay = earlier.replay
        self.script = Script(settings, earlier.changes, kept, member.recorder)
        self.workers = ActiveWorkers(member, earlier.known_workers, engine.abandon_step)
        self.status = LoopStatus(member, self.workers, self.replay)
        self.data = LoopData(self.status)
        self.adapter = AdapterSettings(may_run_ahead=not settings.script_state.is_off)
        self.generators = OwnGenerators()
        self.ranks = Ranks()
        self.reports = Reports(member, self.workers, self.script, self.status, self.data)
        self.kernels = Kernels(member, kept, self.workers, self.status, self._note_noise)
        self.once = Once(member, self.workers, self.replay, self.status, self.generators, self.seed_generators)

    @abstractmethod
    def close_left_step(self, *, resumes_script: bool = True, is_at_exit: bool = False) -> None:
        """Commit the step in which the script has broken out of its loop, if any, and close that loop."""

    # -- where this worker is ----------------------------------------------------------------------------------

    @property
    def cursor(self) -> Cursor:
        return self.status.cursor

    def move_to(self, step: int, **cursor_fields: Any) -> None:
        """Set the number of the last step, and fields of the cursor.

        This is the only way for other objects to change where the loop is.
        """
        self.member.set_step(step)
        self.status.cursor = replace(self.cursor, **cursor_fields)
        if "seed" in cursor_fields:
            self.data.batches.reseed(self.data.seed)

    @property
    def is_between_batches(self) -> bool:
        """Whether this worker is in its training, at a place outside of batches that all workers pass."""
        is_in_batch = self.status.is_computing or self.script.will_put_back
        follows_others = self.replay.is_following or not self.is_catching_up
        return self.status.index >= 0 and follows_others and not (self.member.has_finished or is_in_batch)

    @property
    def is_catching_up(self) -> bool:
        return self.status.is_catching_up

    @property
    def is_main(self) -> bool:
        return self.status.is_main

    @property
    def has_updated_in_step(self) -> bool:
        """Whether a kept optimizer has changed the weights in the present step."""
        step = self.status.present_step
        return step is not None and self.status.last_stepped == step.number

    def note_answer(self, is_main: bool) -> bool:
        """Record what the script is told when it asks `is_main`, and return that answer; see `Engine.note_answer`."""
        self.status.has_asked_for_main = True
        is_training = self.status.main_id and not (
            self.is_catching_up or self.status.is_silent or self.member.has_finished
        )
        takes_over_later = is_main and self.member.has_finished
        answer_counts = is_training or takes_over_later or self.replay.is_live
        return self.script.note_answer(is_main) if answer_counts else is_main

    # -- used while the script computes ------------------------------------------------------------------------

    @property
    def must_check_determinism(self) -> bool:
        """Whether the next batch is computed twice to compare its gradients, as the determinism check.

        While each worker computes only its own rank's batches, the check is needed only if steps run ahead, or if
        the batches may read an iterator.
        """
        runs_ahead = self.adapter.may_run_ahead and self.member.device != CPU and not self.engine.computes_alone
        is_needed = runs_ahead or self.ranks.advances_iterators or not self.ranks.are_own
        is_pending = is_needed and not self.gradients.is_determinism_checked
        shares_batches = len(self.workers.ids) > 1 or (self.status.kind.is_of_framework and self.ranks.lack_workers)
        return is_pending and shares_batches and (self.are_kernels_exact or self.gradients.probes_injection)

    @property
    def are_kernels_exact(self) -> bool:
        """Whether kernels are expected to repeat their bits. Fast kernels of a device may give others each time."""
        return self.member.is_exact or self.member.device == CPU

    @contextmanager
    def opening(self, number: int) -> Generator[None]:
        """Record within the context that the script is working on the batch with this number in its step."""
        self.status.open_batch = number
        try:
            yield
        finally:
            self.status.open_batch = None

    def seed_generators(self, *position: int) -> None:
        """Seed the global generators, and those of the models and the data set, by a position in the training."""
        seed_all(self.cursor.seed, *position, script_generators=self.generators.of_attributes)
        if position[-1] < 0:  # a place before or after the batches, where scripts save the state of generators
            keep_initial_seed(self.cursor.script_seed)

    def _note_noise(self) -> None:
        """Record that a kernel isn't deterministic, so that two computations of a batch may differ."""
        self.gradients.is_noisy = True
