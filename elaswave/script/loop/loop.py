"""A training loop that a script writes itself: from `for step in job.steps` to the committed step."""

import math
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any

from elaswave.base.allocation import release_freed_memory, retain_freed_memory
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
from elaswave.script.data.seeds import BEFORE_BATCHES
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints.position import Position
from elaswave.script.loop.checks.hints import LOOP_PACKAGES
from elaswave.script.loop.core import BetweenTrainings
from elaswave.script.loop.engine_hooks import EngineHooks
from elaswave.script.loop.main_worker.files import Files
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.loop.membership.boundaries import Boundaries
from elaswave.script.loop.membership.entry import LoopEntry
from elaswave.script.loop.membership.workers import KnownWorkers
from elaswave.script.loop.ranks import Ranks
from elaswave.script.loop.steps.optimizer_hooks import OptimizerHooks
from elaswave.script.loop.steps.sized_steps import Steps
from elaswave.script.loop.steps.step import Step
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.replay.replay import Replay, ReplayKind
from elaswave.script.variables.changes import Changes
from elaswave.state.numerics.digests import Digests

COMPARED_EVERY = 16  # with fast sums, workers compare their weights after so many steps; with exact sums after each
LEFT_BEFORE_BACKWARD = (
    "the training loop was left in the midst of a step, or without its `for`. Leave it behind optimizer.step(); to "
    "look at a batch, write next(iter(loader))"
)


class Loop(CheckedLoop):
    """One worker's part of the training loops of a script; the top of the layers `LoopCore` and `CheckedLoop`.

    Attributes:
        boundaries: runs the meetings of all workers, at which members change.
        files: writes what the script lets one worker write for all.
        optimizer_hooks: act before and after each step of an optimizer.
        entry: brings this worker to its first step in each loop.
    """

    def __init__(self, member: Member, engine: EngineHooks, kept: KeptObjects) -> None:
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
        super().__init__(member, engine, kept, between_trainings)
        self.boundaries = Boundaries(self, between_trainings.ready_signals)
        self.files = Files(self)
        self.optimizer_hooks = OptimizerHooks(self)
        self.entry = LoopEntry(self, self.boundaries, self.files, self.optimizer_hooks)
        self._make_step: Callable[..., Step] = partial(Step, self)
        self._closed_step: StepState | None = None

    def adopt_ranks(self, ranks: Ranks, make_step: Callable[..., Step]) -> None:
        """Serve a framework's ranks from here on. `make_step` gets the arguments of `Step` that follow the loop."""
        self.ranks = self.assignment.ranks = ranks
        self._make_step = make_step

    # -- the steps of a loop -----------------------------------------------------------------------------------

    def steps(self, loader: Any, **arguments: Any) -> Steps[Step]:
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
        position = self.entry.open(loader, request)
        try:
            self.engine.before_loop()
            self.entry.begin_training()
            if (yield from self.entry.catch_up(position, self._offer_recorded)):
                self.entry.join(position)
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
            self.entry.join(position)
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
            self.checkpointing.keep_loop_end()

    def _end_steps(self) -> None:
        """Meet the other workers after a loop's last step, and record that end."""
        self._wait_for_pending_step()
        self.boundaries.after_steps()
        self.checks.unused_gradients.check(self.data.epochs.batches_per_step)
        self.checks.comparison.equalize_buffers()
        self.replay.record(ReplayKind.END, lambda: self.ranks.main_rank)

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
        step = self.status.present_step = self._make_step(self.member.step + 1, epoch, batches, ends_epoch=ends_epoch)
        self.status.num_evaluations = 0
        self.status.has_asked_for_main = False
        return step

    def _offer_recorded(self, epoch: int, batches: range, ends_epoch: bool) -> Iterator[Step]:
        """Yield a step of the journal to the script, and commit it afterwards."""
        step = self.open_step(epoch, batches, ends_epoch=ends_epoch)
        self.seed_generators(step.number, BEFORE_BATCHES)
        yield from self.offer(step)
        self.commit()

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
                self.checkpointing.keep_loop_end()
            is_by_choice = is_left_by_choice(frame := _frame_of_script(self.script.frames()))
            if frame is not None and not is_by_choice and self.checkpointing.values_at_end is None:
                self.checkpointing.keep_failed_step()
            ends_job = not self.member.is_in_with_block
            is_left_before_batches = (
                self.engine.has_pending_step and not step.passes
            )  # what follows may change the weights
            if (ends_job or is_left_before_batches) and is_by_choice:
                with errors_end_worker(self.member):
                    if ends_job:
                        self.end(is_early=True)
                    else:
                        self._wait_for_pending_step()
            raise
        self.replay.pause()
        main_tasks.end_tasks(ends_step=True)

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

    def _take_step(self) -> StepState:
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

    def _give_hints(self, step: StepState) -> None:
        """Warn after a step of what looks like a mistake in the script, such as idle workers or NaN weights."""
        hints = self.checks.hints
        if self.engine.computes_alone:
            hints.tell_of_idle_workers(len(self.workers.ids), self.data.epochs.batches_per_step)
        hints.refuse_lost_buffers(self.buffers, len(step.batches), self.status.kind.data_ranks)
        if not step._is_finite and self.status.last_stepped == step.number and hints.finds_nonfinite(step.number):
            self.member.checkpoints.keep_all()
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
            self.entry.join(None)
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
            self.ranks.join_here()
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
        self.replayed.unfinished.close()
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


def _frame_of_script(frames: Iterator[FrameType]) -> FrameType | None:
    """Return the frame whose `for` is closing the steps of a loop."""
    modules = ((frame, frame.f_globals.get("__name__", "")) for frame in frames)
    return next((frame for frame, module in modules if not module.startswith(LOOP_PACKAGES)), None)
