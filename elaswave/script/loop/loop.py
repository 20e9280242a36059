"""A training loop that a script writes itself: from `for step in job.steps` to the committed step."""

import math
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from types import FrameType
from typing import TYPE_CHECKING, Any

from elaswave.base.allocation import release_freed_memory, retain_freed_memory
from elaswave.base.device import CPU
from elaswave.base.profiler import profiled
from elaswave.core.ending import errors_end_worker, exit_status, is_left_by_choice, note_dismissal
from elaswave.core.engine import StepResult
from elaswave.core.member import Member
from elaswave.core.step import commit_step
from elaswave.errors import ConfigError, Dismissed, NotElastic
from elaswave.launch.worker import successor
from elaswave.launch.worker.status import this_worker
from elaswave.run.events import StepPart
from elaswave.script.data import bookmark
from elaswave.script.data.epochs import LoopRequest
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.seeds import BEFORE_BATCHES, keep_initial_seed, seed_all
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.checkpoints.position import Position
from elaswave.script.loop.checkpoints.saver import Checkpointing
from elaswave.script.loop.checks.comparison import StateComparison
from elaswave.script.loop.checks.hints import LOOP_PACKAGES, Hints
from elaswave.script.loop.checks.rechecks import Rechecks
from elaswave.script.loop.collectives.batch_collectives import BatchCollectives
from elaswave.script.loop.data import LoopData
from elaswave.script.loop.gradients.accumulation import UnusedGradients
from elaswave.script.loop.gradients.carried_gradients import CarriedGradients
from elaswave.script.loop.gradients.kernels import Kernels
from elaswave.script.loop.gradients.sums import Gradients
from elaswave.script.loop.main_worker.files import Files
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import as_successor, leader
from elaswave.script.loop.membership.boundaries import BetweenTrainings, Boundaries
from elaswave.script.loop.membership.workers import ActiveWorkers, KnownWorkers
from elaswave.script.loop.ranks.ranks import Ranks
from elaswave.script.loop.reports import Reports
from elaswave.script.loop.status import Cursor, LoopStatus
from elaswave.script.loop.steps.assignment import BatchAssignment
from elaswave.script.loop.steps.once import Once
from elaswave.script.loop.steps.optimizer_hooks import OptimizerHooks
from elaswave.script.loop.steps.sized_steps import Steps
from elaswave.script.loop.steps.step import Step
from elaswave.script.replay.replay import Replay, ReplayKind
from elaswave.script.replay.steps import ReplayedSteps
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.script import Script
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.script.loop.engine import LoopEngine

COMPARED_EVERY = 16  # with fast sums, workers compare their weights after so many steps; with exact sums after each
LEFT_BEFORE_BACKWARD = (
    "the training loop was left in the midst of a step, or without its `for`. Leave it behind optimizer.step(); to "
    "look at a batch, write next(iter(loader))"
)


@dataclass(slots=True, kw_only=True)
class AdapterSettings:
    """What a framework's adapter asks of the loop, besides its `LoopKind`.

    Attributes:
        may_run_ahead: a step may be offered before the last one counts, which is then offered again after a failure.
        after_handover: called in a new worker that has loaded the state in the midst of a step.
    """

    may_run_ahead: bool
    after_handover: Callable[[], None] = lambda: None


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopChecks:
    """The checks that run with the steps.

    Attributes:
        comparison: finds weights and buffers that differ between the workers.
        rechecks: finds wrong results, by computing the batches of other workers again.
        hints: warns of what looks like a mistake in the script.
        unused_gradients: finds scripts that count on the gradients of earlier steps.
    """

    comparison: StateComparison
    rechecks: Rechecks
    hints: Hints
    unused_gradients: UnusedGradients


class Loop:
    """One worker's part of the training loops of a script.

    The loop works for a `member` and its `engine`. It has the `kept` objects, the variables of the `script`, and that
    script's random `generators`. `status` says where this worker is, `data` has the batches and epochs of the present
    loop, and `adapter` has the settings of a framework. `reports` writes the run's events.

    Its other parts, by their folders:

    - steps: `assignment`, `optimizer_hooks`, `once`
    - gradients: `gradients`, `carried_gradients`, `kernels`
    - buffers: `buffers`
    - membership: `workers`, `boundaries`
    - ranks: `ranks`
    - collectives: `collectives`
    - checkpoints: `checkpointing`
    - checks: `checks`
    - main_worker: `files`
    - the package `replay`: `replay`, which outlasts the training, and `replayed`

    A part gets the values that it needs, or the loop if it needs many. Each loop of the script has new `buffers`, and
    the fields of `status` and `data` are replaced, too. So a part must read these through their holder.
    """

    # from the engine
    assignment: BatchAssignment
    gradients: Gradients
    # of the present loop
    buffers: Buffers

    def __init__(self, member: Member, engine: "LoopEngine", kept: KeptObjects) -> None:
        """Create all parts of the loop for one training.

        If the script has trained before in this process, the journal and the known workers carry over from
        `member.interim_membership`.
        """
        script_state = member.config.elasticity.script_state
        if member.interim_membership is None:
            replay = Replay(script_state, as_successor)
            between_trainings = BetweenTrainings(
                replay=replay, changes=Changes(script_state), known_workers=KnownWorkers(), ready_signals={}
            )
        else:
            between_trainings = member.interim_membership.engine_state
        self.member = member
        self.engine = engine
        self.kept = kept
        self.replay: Replay = between_trainings.replay
        self.script = Script(member.config.elasticity, between_trainings.changes, kept, member.recorder)
        self.workers = ActiveWorkers(member, between_trainings.known_workers, engine.abandon_step)
        self.status = LoopStatus(member, self.workers, self.replay)
        self.data = LoopData(self.status)
        self.adapter = AdapterSettings(may_run_ahead=not script_state.is_off)
        self.generators = OwnGenerators()
        hints = Hints(kept, self.script, self.status)
        self.checks = LoopChecks(
            comparison=StateComparison(member, kept, self.workers, self.status),
            rechecks=Rechecks(self),
            hints=hints,
            unused_gradients=UnusedGradients(member, kept, self.status, hints),
        )
        self.boundaries = Boundaries(self, between_trainings.ready_signals)
        self.collectives = BatchCollectives(self)
        self.ranks = Ranks(self)
        self.workers.after_recovery = self.ranks.after_recovery
        self.replayed = ReplayedSteps(self)
        self.carried_gradients = CarriedGradients(member, kept, self.replay, self.status)
        self.reports = Reports(member, self.workers, self.script, self.status, self.data)
        self.files = Files(self)
        self.kernels = Kernels(member, kept, self.workers, self.status, self._note_noise)
        self.once = Once(member, self.workers, self.replay, self.status, self.generators, self.seed_generators)
        self.checkpointing = Checkpointing(self)
        self.optimizer_hooks = OptimizerHooks(self)
        self._closed_step: Step | None = None

    # -- the steps of a loop -----------------------------------------------------------------------------------

    def steps(self, loader: Any, **arguments: Any) -> Steps:
        """Return the steps of a loop over a loader; see `Job.steps`."""
        self.checks.hints.begin_loop()
        if isinstance(arguments["after"], Mapping):
            bookmark.resume(loader, arguments["after"])
            arguments["after"] = 0
        request = LoopRequest(**arguments)
        return Steps(self._run(loader, request), loader, request, self.replayed.inspector.note_entry)

    def _run(self, loader: Any, request: LoopRequest) -> Iterator[Step]:
        """Yield all steps of a training loop: first those replayed to catch up, then those that this worker trains.

        Afterwards it ends the job, unless `with job:` does.
        """
        position = self.boundaries.entry.open(loader, request)
        try:
            self.engine.before_loop()
            self.boundaries.entry.begin_training()
            if (yield from self.boundaries.entry.catch_up(position)):
                self.boundaries.entry.join(position)
                yield from self._train()
            self.replay.resume()
            if not self.member.is_in_with_block:  # otherwise `with job:` ends the job
                self.end()
        except GeneratorExit:
            if self.status.is_left and self.replay.replays_exit:
                with errors_end_worker(self.member):
                    self._resume_at_exit(position)
            raise
        except Dismissed as dismissed:
            note_dismissal(self.member, dismissed)
            sys.exit(exit_status(self.member))  # it has no trained weights
        finally:
            self.boundaries.is_one_ahead = False
            self._note_computed_step()
            self.data.batches.close()

    def _resume_at_exit(self, position: Position | None) -> None:
        """End the loop of a resumed run without a further step, as its script has stopped where the earlier run did.

        The workers get the checkpoint's state here, for the code after the loop.
        """
        self.status.is_left = False
        self.replay.pause()
        main_tasks.end_tasks()
        self.commit()
        if self.replayed.finish_loop():
            self.boundaries.entry.join(position)
            self._end_steps()
        self.replay.resume()
        if not self.member.is_in_with_block:
            self.end(is_early=True)

    def _note_computed_step(self) -> None:
        """Record the last computed step for this worker's exit report.

        If the script fails from here on, and no step follows, no other worker does what it has left undone.
        """
        step = self.status.present_step
        if not self.is_catching_up and (step is None or step.whole):
            this_worker.end_loop(self.member.step if step is None else step.number)

    def _train(self) -> Iterator[Step]:
        """Yield the remaining steps of the loop to the script, and commit each. Members change between them."""
        while self._has_next_step():
            last_step = self.member.step
            self.boundaries.between_steps()
            if self.member.step < last_step:  # a failure has taken the last step back, so it is offered again
                self._has_next_step()
            epoch, numbers = self._next_batches()
            if not numbers:
                break  # iterable data: the previous step was the last one after all
            self.ranks.begin_step()
            step = self.open_step(epoch, numbers, ends_epoch=self.data.epochs.ends_epoch(self.member.step + 1))
            if self.data.batches.stream:
                self.data.batches.stream.begin_step((epoch, numbers[0]), keeps_last=self.engine.has_pending_step)
            self.replay.record(ReplayKind.STEP, step._journal_entry)
            self.seed_generators(step.number, BEFORE_BATCHES)
            self.member.reach(StepPart.SNAPSHOT)  # from here on the script's code runs, which may take long
            yield from self.offer(step)
            self.commit()
        self._end_steps()
        if self.member.checkpoints.are_on and not self.ranks.are_several:  # those have a snapshot of this place anyway
            self.checkpointing.last_step.keep_loop_end()

    def _end_steps(self) -> None:
        """Meet the other workers after a loop's last step, and record that end."""
        self._wait_for_pending_step()
        self.boundaries.after_steps()
        self.checks.unused_gradients.check(self.data.epochs.batches_per_step)
        self.checks.comparison.equalize_buffers()
        self.replay.record(ReplayKind.END, lambda: self.ranks.mode.main_rank)

    def _wait_for_pending_step(self) -> None:
        """Wait on all workers until a pending step counts, as no further step follows."""
        if self.engine.has_pending_step:
            with self.replay.unrecorded():
                self.workers.run_together(self.engine.wait_for_pending_step)

    def _has_next_step(self) -> bool:
        """Return whether the loop has another step, and move the cursor to that step's epoch.

        The length of that epoch may differ from earlier ones.
        """
        request = self.data.request
        last_step_before = self.data.epochs.last_step
        assert self.cursor.next_batch is not None
        epoch, number = self.cursor.next_batch
        while epoch != self.data.epochs.stop_epoch:
            needed = range(0)  # no stream is read on after the last step
            if self.member.step != self.data.epochs.final_step:
                self.data.batches.begin_epoch(epoch)
                needed = range(number, number + request.batches_per_step)
            size = request.limited(self.data.batches.size(epoch, needed))
            if size is None or number < size:
                break
            if not size and self.data.epochs.stop_epoch is None:
                raise ConfigError("loader", f"epoch {epoch}", "has no batches; check its sampler")
            epoch += 1
            number = 0
        else:
            size = self.data.epochs.epoch_size
        self.status.cursor = replace(self.cursor, next_batch=(epoch, number))
        self.data.epochs = replace(
            self.data.epochs, last_done_step=self.member.step, next_batch=(epoch, number), epoch_size=size
        )
        if self.data.epochs.last_step != last_step_before:
            self.reports.update_config()
        return self.member.step < self.data.epochs.last_step

    def _next_batches(self) -> tuple[int, range]:
        """Return the epoch and the batches of the next step.

        They are fewer, or none, where iterable data ends and the loop with it.
        """
        epoch, numbers = self.data.epochs.batches_of(self.member.step + 1)
        if not self.data.epochs.ends_with_data:
            return epoch, numbers
        # One more batch is counted, to see if the data ends.
        num_left = self.data.batches.num_left((epoch, numbers[0]), len(numbers) + 1)
        if num_left <= self.data.epochs.batches_per_step:
            self.data.epochs = replace(self.data.epochs, final_step=self.member.step + (num_left > 0))
            self.reports.update_config()
        return epoch, numbers[:num_left]

    def open_step(self, epoch: int, batches: range, *, ends_epoch: bool) -> Step:
        """Create the next step, over these batches of an epoch, make it the present one, and start its clock."""
        self.status.present_step = Step(self, self.member.step + 1, epoch, batches, ends_epoch=ends_epoch)
        self.status.num_evaluations = 0
        self.status.has_asked_for_main = False
        return self.status.present_step

    def offer(self, step: Step) -> Iterator[Step]:
        """Yield a step to the script's `for` loop, so that the loop's body runs.

        If the script breaks out of its loop there, this ends the job, unless `with job:` does.
        """
        self.engine.before_step(step)
        self.replay.resume()
        try:
            yield step
        except GeneratorExit:
            self.status.is_left = True
            if self.replay.replays_exit:
                raise
            if self.has_updated_in_step and step.number < self.data.epochs.last_step and not self.is_catching_up:
                self.replay.note_exit()
                self.checkpointing.last_step.keep_loop_end()
            ends_job = not self.member.is_in_with_block
            is_left_before_batches = (
                self.engine.has_pending_step and not step.passes
            )  # what follows may change the weights
            if (ends_job or is_left_before_batches) and is_left_by_choice(_frame_of_script(self.script.frames())):
                with errors_end_worker(self.member):
                    if ends_job:
                        self.end(is_early=True)
                    else:
                        self._wait_for_pending_step()
            raise
        self.replay.pause()
        main_tasks.end_tasks()

    def before_update(self) -> None:
        """Mark the main worker's rank-0-only work so far as done, as batches or an optimizer's step follow.

        A replacement of the main worker can't repeat what follows before it joins, so its copy of the state is
        outdated.
        """
        main_tasks.end_tasks()
        leader.forget_state()
        as_successor.is_main = False

    def commit(self, *, is_at_exit: bool = False) -> None:
        """Commit the present step, or its replay, once the script's code of it has ended.

        `is_at_exit`: the script has left its loop, but no line after that loop has run.
        """
        if self.replay.is_on:
            self.replayed.commit(self._take_step())
        else:
            self.status.is_behind_loop = self.status.is_left and not is_at_exit
            with profiled(StepPart.COMMIT):
                commit_step(self.member)

    def _take_step(self) -> Step:
        """Return the step in progress and clear it, as it is about to be committed."""
        step = self.status.present_step
        assert step is not None
        self.status.present_step = None
        return step

    def close_step(self) -> StepResult:
        """Check the present step, move the cursor after it, and return its result. Raises ConfigError for misuse.

        All workers have the same gradients, so no further agreement is needed.
        """
        step = self._take_step()
        self._closed_step = step
        if not step.whole:
            reason = "was left before all its batches were computed"
            remedy = "run `for batch in step` to its end"
            raise NotElastic("job.steps", f"step {step.number}", reason, remedy).or_for_frameworks(LEFT_BEFORE_BACKWARD)
        self.member.liveness.note_point(step.number, StepPart.COMMIT)  # the device may still compute
        self.checks.comparison.commit()
        self.checks.comparison.count_writes()
        self.status.weight_digests = self.engine.digest_weights() if self.compares_weights(step.number) else Digests()
        self.status.weight_digests.begin()
        self.replayed.verification.check(step.number)
        self.kept.check_storable()
        self.checks.unused_gradients.note_commit(step.number, is_finite=step.has_finite_gradients)
        self._give_hints(step)
        self.status.cursor = replace(self.cursor, next_batch=step._next_batch)
        seconds = self.member.recorder.clock.monotonic() - step._began_s
        return StepResult(number=step.number, loss=step.means.get("loss", math.nan), seconds=seconds)

    def _give_hints(self, step: Step) -> None:
        """Warn after a step of what looks like a mistake in the script, such as idle workers or NaN weights."""
        hints = self.checks.hints
        if self.engine.computes_alone:
            hints.tell_of_idle_workers(len(self.workers.ids), self.data.epochs.batches_per_step)
        hints.refuse_lost_buffers(self.buffers, len(step.batches), self.status.kind.data_ranks)
        if not (step.has_finite_gradients and math.isfinite(step.means.get("loss", 0.0))):
            hints.tell_of_nonfinite_weights(step.number)
        hints.tell_of_coarse_sums(self.gradients.numerics, len(step.batches))

    def report_step(self, result: StepResult) -> None:
        """Record a committed step in the run's events and in the journal."""
        step = self._closed_step
        assert step is not None
        self._closed_step = None
        self.member.reach(StepPart.COMMIT)
        retain_freed_memory()
        num_rechecked = self.checks.rechecks.num_compared
        self.reports.record_commit(
            step, self.status.weight_digests, result.seconds, num_rechecked, self.engine.when_counted
        )
        self.replay.is_resuming = False
        self.replay.record(ReplayKind.COMMIT, is_stored=not self.status.is_behind_loop)  # see `Replay.note_exit`

    def compares_weights(self, step: int) -> bool:
        """Return whether the workers compare their weights after this step."""
        return self.member.is_exact or step % COMPARED_EVERY == 0

    # -- the end -----------------------------------------------------------------------------------------------

    def take_back_pass(self) -> None:
        """Undo the start of a step's batches, as the script has broken out of its loop during the first one.

        The step is then treated as if the script had left it before any batch.
        """
        assert self.status.present_step is not None
        self.status.present_step.passes = 0
        if not self.replay.is_on:
            self.buffers.end_batch(None)
            self.assignment.end()
            self.replay.resume()

    def close_left_step(self, *, resumes_script: bool = True, is_at_exit: bool = False) -> None:
        """Commit the step in which the script has broken out of its loop, if any, and close that loop.

        `is_at_exit`: no line after the loop has run, so a resumed run can go on here.
        """
        if self.status.present_step is None or not self.status.is_left:
            return
        self.replay.pause()
        main_tasks.end_tasks()
        if self.status.present_step.passes or self.replay.is_on:
            self.commit(is_at_exit=is_at_exit)
        else:
            self._wait_for_pending_step()
            self.replay.record(ReplayKind.COMMIT)
        self.status.present_step = None
        self.status.is_left = False
        is_resumed_here = self.checkpointing.loaded_state is not None and self.workers.loop_index == self.status.index
        if is_at_exit and is_resumed_here and not self.replay.is_on:
            self.boundaries.entry.join(None)
        if resumes_script:
            self.replay.resume()

    def end(self, *, is_early: bool = False) -> None:
        """End the job with all others, or raise LaunchError; `is_early`: the script has left its last loop too soon."""
        member = self.member
        self.status.is_ending = True
        if not member.is_in_job or self.status.index < 0 or member.has_finished or member.has_left:
            return
        self.status.is_left = True
        successor.setup.is_running = False
        self.replay.pause()
        self.replay.hold_back_events()
        self.close_left_step(resumes_script=False)
        if not self.workers.has_state:
            self.ranks.catch_up.join_here()
        if not self.workers.has_state:
            self.replay.expect_end()
            self.boundaries.stay_for_next_training()
        else:
            if self.replay.has_replayed:
                self.replayed.check_reached()
            self.boundaries.end_training(is_early=is_early or member.step < self.data.epochs.last_step)
        self.replay.resume()
        main_tasks.end_training()

    def close(self) -> None:
        """Remove the loop's hooks, free its memory and detach the replay, once the training has ended or failed."""
        self.kernels.close()
        if not self.optimizer_hooks.were_installed:
            return
        self._note_computed_step()
        self.status.present_step = None  # left by an error: a later use of the model must not commit it
        self.optimizer_hooks.remove()
        self.replayed.fallback.close()
        if self.workers.has_state:  # also if the replay of a resumed run has failed
            self.replay.end()
            if self.member.has_finished:
                self.once.store.clear()
        self.replay.end_training(is_last=not self.member.stays_in_job)
        release_freed_memory()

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
        return step is not None and self.optimizer_hooks.last_stepped == step.number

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
    def row_size(self) -> int:
        """The number of consecutive micro-batches of which only one may change the script's variables.

        A script that gets its batches one by one sees one per gradient accumulation substep, as a rank does under DDP.
        So it counts the same on each worker, also when others have failed.
        """
        return self.status.kind.data_ranks if self.script.is_batchwise else self.collectives.row_size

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
        return is_pending and shares_batches and self.are_kernels_exact

    @property
    def are_kernels_exact(self) -> bool:
        """Whether kernels are expected to repeat their bits. Fast kernels of a device may give others each time."""
        return self.member.is_exact or self.member.device == CPU

    @contextmanager
    def opening(self, number: int) -> Iterator[None]:
        """Record within the context that the script is working on the batch with this number in its step."""
        self.status.open_batch = number
        self.collectives.has_called = False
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


def _frame_of_script(frames: Iterator[FrameType]) -> FrameType | None:
    """Return the frame whose `for` is closing the steps of a loop."""
    return next((frame for frame in frames if not frame.f_globals["__name__"].startswith(LOOP_PACKAGES)), None)
