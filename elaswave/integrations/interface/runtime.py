"""What a framework's adapter needs of a job, beyond the methods that scripts have; see docs/extending.md."""

import copy
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self, cast

from torch import nn

from elaswave.config import Config, Elasticity, ScriptState
from elaswave.core.folder_trial import TrialFolder
from elaswave.core.liveness import UNKNOWN_SHARE
from elaswave.engines.selection import loop_for_kept_models
from elaswave.errors import ElasWaveError, PeerLost
from elaswave.job import Job, join, loop_of
from elaswave.launch.unedited import marks
from elaswave.run.events import Recorder, StepPart
from elaswave.script.data.seeds import AFTER_BATCHES, BEFORE_BATCHES, EVALUATION
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.kept import Kept, is_sharded
from elaswave.script.legacy.corrections import BY_RANK_KEY, Corrections
from elaswave.script.legacy.older_runs import planned_steps
from elaswave.script.loop.checkpoints.position import Position, go_on, position_for_framework
from elaswave.script.loop.checkpoints.saver import marks_for_shapes
from elaswave.script.loop.kind import LoopKind
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.trackers import Trackers
from elaswave.script.loop.ranks.rank_snapshots import Meeting
from elaswave.script.loop.steps.once import Once
from elaswave.script.loop.steps.round_hooks import END_OF_ROUND, RoundHooks
from elaswave.script.loop.steps.step import Step
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.shortcuts import give_zero_gradients
from elaswave.script.variables.objects import class_of_script
from elaswave.script.variables.undo import is_plain
from elaswave.state.checkpoint import folders
from elaswave.state.numerics.digests import digest_of_all, flat

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


class Runtime:
    """An adapter's interface to a job. It has no state of its own, so create one where you need it."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self._member = job.member

    @property
    def _loop(self) -> Loop:
        """The job's loop. Don't ask for it before the models are sharded, as that chooses an engine."""
        return loop_of(self.job)

    # -- setting up --------------------------------------------------------------------------------------------

    @property
    def config(self) -> Config:
        return self._member.config

    @property
    def has_entered(self) -> bool:
        """Whether this worker has met the others, so that it must not load a state of its own any more."""
        return self._member.is_in_job

    def choose_engine(self, model: nn.Module) -> bool:
        """Choose the engine for the kept models, and return whether the model is sharded.

        Call this before the other methods, as each engine has its own loop.
        """
        return any(map(is_sharded, model.parameters())) or not loop_for_kept_models(self.job).engine.computes_alone

    def follow_framework(
        self,
        kind: LoopKind,
        corrections: Corrections,
        *,
        after_handover: Callable[[], None],
        held: Sequence[Any] = (),
        structure: Callable[[], dict[str, Any]] = dict,
        steps_by_closure: bool = False,
        replays_batches: bool = True,
        runs_ahead: bool = False,
    ) -> None:
        """Declare that the next loop is a framework's, and that the job keeps all of that framework's state.

        Args:
            kind: the loop's world size, and the rules for its data.
            corrections: the rules that differ from earlier releases, and what a resumed run of those is told.
            after_handover: called in a new worker that has loaded the state within a step.
            held: objects that the framework calls, such as callbacks. Instances of the script's classes count as
                variables of the script.
            structure: returns what the kept state lacks, so that only a replay can create it.
            steps_by_closure: whether the optimizer's step computes the batches, through a closure.
            replays_batches: whether a replayed step needs its batches.
            runs_ahead: whether the step before an interrupted one may be offered again, too; see docs/sharded.md.
        """
        loop = self._loop
        loop.status.kind = kind
        loop.adapter.corrections = corrections
        loop.adapter.after_handover = after_handover
        loop.adapter.may_run_ahead &= runs_ahead
        loop.script.note_held([*filter(class_of_script, held)])
        loop.replayed.inspector.framework_structure = structure
        loop.optimizer_hooks.steps_by_closure |= steps_by_closure
        loop.replayed.needs_batches &= replays_batches

    def vouch_for(self, kept_object: Any) -> None:
        """Declare that a kept object's state can always be sent to new workers, so that the job doesn't check it."""
        self._loop.kept.vouch_for(kept_object)

    def follow_monitors(self, is_monitored: Callable[[str | None], bool]) -> None:
        """Tell the job which logged metrics the framework acts on, as in early stopping: those must not lack a rank.

        `is_monitored` gets a metric's name, or None for an unknown name.
        """
        self._loop.ranks.steering.is_monitored = is_monitored

    def note_metric_object(self, name: str) -> None:
        """Tell the job that a metric object, as of torchmetrics, is logged under this name.

        Such an object gathers its own states from the ranks, which matters if the framework acts on that metric.
        """
        steering = self._loop.ranks.steering
        steering.monitors_metric_object |= steering.is_monitored(name)

    @property
    def trackers(self) -> Trackers:
        """The runs of experiment trackers, which the next main worker continues."""
        return self._loop.reports.trackers

    # -- where this worker is ----------------------------------------------------------------------------------

    @property
    def step_is_abandoned(self) -> bool:
        """Whether a worker of a sharded model has failed, so that this step is invalid and will be offered again."""
        return self._loop.status.step_is_abandoned

    @property
    def step_is_logged(self) -> bool:
        """Whether the present step's values should be logged.

        They should not if it is abandoned, or if it is computed again after all workers have run it to its end.
        """
        return not (self._loop.status.step_is_abandoned or self._loop.status.is_recomputing)

    @property
    def is_catching_up(self) -> bool:
        """Whether this worker runs code that the others have finished, or that will run again."""
        return self._loop.is_catching_up

    @property
    def is_before_update(self) -> bool:
        """Whether a step has begun in which the optimizer has not stepped yet."""
        return self._loop.status.present_step is not None and not self._loop.has_updated_in_step

    @property
    def has_begun_with_all(self) -> bool:
        """Whether this worker has begun the training together with the others, so that all are at the same line.

        Ask only once the job has offered a step.
        """
        loop = self._loop
        if not loop.engine.computes_alone:  # a first step may be offered again, with new workers
            return loop.status.was_initial_worker and not loop.replay.has_replayed
        is_first_step = self._member.step == loop.cursor.steps_before + loop.data.request.after
        return loop.status.is_in_step and is_first_step and not loop.is_catching_up

    @property
    def is_between_batches(self) -> bool:
        """Whether this worker is in a training but outside of its batches, at a place to which all workers come."""
        return self._loop.is_between_batches

    @property
    def batch_in_step(self) -> int:
        """The index in its step of the batch that this worker computes; 0 between batches."""
        return self._loop.status.open_batch or 0

    # -- steps -------------------------------------------------------------------------------------------------

    def pause_between_rounds(self, step: Step, **options: bool) -> None:
        """Let a step yield a pause wherever each rank would be between two of its batches; see `is_pause`.

        The framework calls its hooks there. All workers get equally many pauses, whichever batches they compute.
        The `options` are those of `RoundHooks`.
        """
        step._round_hooks = RoundHooks(self._loop, step, **options)

    def opening_round(self, step: Step, *, has_hooks: bool) -> AbstractContextManager[None]:
        """Return the context for hooks that come once in a round, after the step has yielded its first batch."""
        assert step._round_hooks is not None
        return step._round_hooks.opening_round(has_hooks=has_hooks)

    def is_pause(self, batch: Any) -> bool:
        return batch is END_OF_ROUND

    def reseed(self, step: Step) -> None:
        """Seed the generators as at the start of a step, after work that has left them different on each worker."""
        self._loop.seed_generators(step.number, BEFORE_BATCHES)

    def seed_as_batch(self, step: Step, number: int) -> None:
        """Seed the generators as at the start of a step's batch `number`, for work that is done in its place."""
        loop = self._loop
        loop.seed_generators(step.number, step.passes, number)
        loop.generators.seed(loop.cursor.seed, step.number, step.passes, number)

    def count_first(self, step: Step, count_of: Callable[[Any], Any]) -> Mapping[int, Any]:
        """Let all workers learn a count for each batch of a step, such as its tokens, before they compute any.

        Returns a mapping from each batch's number to its JSON value of `count_of`, which is filled in before the first
        batch is computed.
        """
        return step._count_first(count_of)

    def load_ahead(self, step: Step) -> Callable[[int], Any]:
        """Load this worker's batches of a step for work that all workers do before they compute any.

        Returns a function that gives any batch of the step by its number, also one that only fills the last round.
        """
        return step._load_ahead()

    @property
    def is_in_filler(self) -> bool:
        """Whether the present batch only fills an epoch's last round, so that its loss must count as nothing."""
        return self._loop.collectives.is_in_filler

    @property
    def is_own_batch(self) -> bool:
        """Whether the present batch is assigned to this worker, and is not another worker's that it repeats."""
        return self._loop.assignment.is_own

    def batch_of_own_rank(self, step: Step) -> Any:
        """Return a copy of this rank's next batch if the present one only checks another worker; else `NO_BATCH`."""
        loop = self._loop
        is_check = loop.ranks.are_own and loop.status.is_computing and not (loop.replay.is_on or self.is_own_batch)
        number = loop.assignment.first_left if is_check else None
        return NO_BATCH if number is None else copy.deepcopy(step._any_loaded(number))

    @property
    def only_gathers_values(self) -> bool:
        """Whether the present batch is computed only to find what it gives to its collectives, if it calls any."""
        return self._loop.collectives.only_gathers_values

    def cut_batch_short(self) -> bool:
        """Return whether to leave out the rest of a batch that `only_gathers_values`; ask before its backward."""
        return self._loop.collectives.cut_short()

    def skip_replayed_batch(self) -> bool:
        """Return whether this is a replay, and if so give the present batch gradients of zero."""
        loop = self._loop
        if loop.replay.is_on:
            give_zero_gradients(loop.kept.parameters())
        return loop.replay.is_on

    def scale_gradients(self, factor: float) -> None:
        for parameter in self._loop.kept.summed_parameters() if factor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.mul_(factor)

    def has_caught_up(self) -> bool:
        """Return whether this worker is where the others are. A replacement joins if they wait for it at this place."""
        loop = self._loop
        return (loop.replay.is_following and loop.ranks.catch_up.join_here()) or not loop.is_catching_up

    def evaluate_once(self, evaluate: Callable[[], list[Any]], bytes_max: int) -> list[Any] | None:
        """Run `evaluate` with all ranks, record its result in the journal for new workers, and return it.

        It is called again if a rank fails meanwhile; see `Ranks.evaluate`. A new worker's replay takes the result from
        the journal instead, and gets None if that has none. Of a result larger than `bytes_max`, only the shapes are
        recorded.
        """
        loop = self._loop
        replay = loop.replay
        if not self.has_caught_up() and replay.is_following:
            loop.ranks.catch_up.pass_meeting(Meeting.EVALUATION)
            result = replay.decode(replay.take(ReplayKind.EVALUATION))
            loop.status.num_evaluations += 1
            replay.resume()
        else:
            with loop.ranks.unrecorded_wait():
                result = loop.ranks.evaluate(evaluate)
            replay.record(ReplayKind.EVALUATION, lambda: replay.encode(result, bytes_max))
        loop.seed_generators(loop.member.step, EVALUATION, loop.status.num_evaluations, AFTER_BATCHES)
        return result

    def logged(self, compute: Callable[[], Any], stand_in: Callable[[], object]) -> Any:
        """Return the result of work that all workers `compute` together, and log it for a rank's replacement.

        That one runs the `stand_in` for its side effects, and gets the logged result. Any other replay gets None.
        """
        ranks = self._loop.ranks
        if ranks.catch_up.is_past_safe_point:
            stand_in()
            return ranks.catch_up.take_logged()
        if self.is_catching_up:
            return None
        result = compute()
        if ranks.are_several:
            ranks.snapshots.note_result(result)
        return result

    def logged_norm(self, computed: Any) -> Any:
        """Return the norm of the step's gradients, which a rank's replacement can't compute again."""
        return self._loop.ranks.logged_norm("a framework", computed)

    def hold(self, name: str, values: dict[str, Any]) -> None:
        """Let a rank's replacement get this dict's entries as they were at the end of the failed worker's batches."""
        self._loop.script.hold(name, values)

    def capture_before_loop(self) -> Callable[[], None]:
        """Let a rank's replacement get what the script changes from here to the call of the returned function.

        This is for a rank's work before the first loop, which a standby does as another rank.
        """
        values = loop_for_kept_models(self.job).script.own_values
        values.begin()
        return values.renew_baseline

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Keep what runs in this context out of the journal, and out of the count of evaluations.

        This is for an evaluation that a new worker or a repeated step leaves out, or does in another way.
        """
        loop = self._loop
        evaluations_before = loop.status.num_evaluations
        with loop.replay.unrecorded():
            yield
        loop.status.num_evaluations = evaluations_before

    def leave_loop(self) -> None:
        """Close the loop when the framework has stopped, although the job has offered a further step."""
        self._loop.close_left_step()

    # -- checkpoints -------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the JSON for a framework's checkpoint with which a run continues on any number of workers."""
        loop = self._loop
        return {
            "exponents": loop.gradients.exponents,
            "position": position_for_framework(loop),
            "trackers": loop.reports.trackers.run_ids,
        }

    def resume(self, loader: Any, position: Position | None, exponents: list[int]) -> int | None:
        """Let the next loop begin where `state` was taken. Returns the argument `epoch` of `Job.steps`."""
        if exponents and not self.has_entered:  # later the job also keeps the models of earlier trainings
            self._loop.gradients.resume(exponents)
        return None if position is None else go_on(self._loop, loader, position)

    @property
    def may_resume(self) -> bool:
        """Whether the job may go on from a checkpoint of its own."""
        return bool(self._member.restart.checkpoint or self.config.checkpoint.resume)

    def may_load_by_rank(self, position: Position | None, models: Sequence[nn.Module]) -> bool:
        """Return whether data loading may see the ranks: in a new run, or in a resumed one that began that way."""
        saved = self.marks_of_run(position, models)
        return saved is None or BY_RANK_KEY in saved

    def marks_of_run(self, position: Position | None, models: Sequence[nn.Module]) -> Position | None:
        """Return the saved entries that say which rules the resumed run has followed; None for a new run.

        `position` is that of the framework's checkpoint from which the training resumes, if any.
        """
        if position is None:
            weights = (weight for model in models for weight in model.parameters() if not nn.parameter.is_lazy(weight))
            position = marks_for_shapes(self._member, {tuple(weight.shape) for weight in weights})
        return position

    def planned_steps_of_run(self, models: Sequence[nn.Module]) -> int | None:
        """Return how many steps were planned for the first loop of the earlier run that trained these weights.

        Returns None if that run's events aren't found.
        """
        run_folder = self._member.run_folder
        weights = (weight for model in models for weight in model.parameters())
        if run_folder is None or any(is_sharded(weight) or weight.is_meta for weight in weights):
            return None
        kept = Kept()
        kept.modules.extend(dict.fromkeys(models))
        return planned_steps(run_folder, kept.start_digest().total)

    def own_folder(self, folder: str | os.PathLike[str], file_pattern: str = "", *, has_shards: bool = False) -> None:
        """Claim a folder for this job's checkpoints, so that no other job writes its own there.

        The folder is tested before the first step. With `has_shards`, several workers write there, so that no
        checkpoint is complete unless they share the folder.
        """
        with suppress(ElasWaveError, OSError):  # if it can't be used, the framework says so
            path = folders.parse_path(folder).absolute()
            records = self._member.ownership.add_framework_folder(path, file_pattern)
            self._member.folder_trial.add(TrialFolder(path, "the folder of checkpoints", has_shards, marks=records))

    def keep_last_state(self, kept_object: Any) -> None:
        """Let later checkpoints have a kept object's present state, as what follows the last step runs again."""
        self._loop.checkpointing.last_step.keep_object(kept_object)

    def keep_trained_weights(self) -> None:
        """Copy the weights of a finished training before others are loaded, so that the job can still restart."""
        self._loop.checkpointing.last_step.keep_weights()

    def confirm_owner(self) -> None:
        """Raise an error if another job has taken a folder. Call this before publishing or deleting a checkpoint."""
        self._member.ownership.confirm()

    def advise(self, how_to_resume: str) -> None:
        """Set the advice on how to resume that the user gets if the job fails."""
        self._member.checkpoints.script_advice = how_to_resume

    @property
    def run_name(self) -> str:
        """A name that is unique to this run, and the same on all workers."""
        return self._member.checkpoints.run

    @property
    def saved_step(self) -> int:
        """The step of the framework's newest complete checkpoint."""
        return self._member.checkpoints.of_script.saved_step

    @saved_step.setter
    def saved_step(self, step: int) -> None:
        self._member.checkpoints.of_script.saved_step = step

    # -- servers outside of the job ----------------------------------------------------------------------------

    @property
    def once(self) -> Once:
        """The store for answers that can't be reproduced, which keeps them for whoever computes a batch again."""
        return self._loop.once

    @property
    def recorder(self) -> Recorder:
        return self._member.recorder

    def deal_out(self, items: Sequence[Any]) -> list[Any]:
        """Deal items, such as servers, out among the present workers, and return those of this worker.

        Each worker gets at least one, if there is any.
        """
        member = self._member
        return list(items[member.index % len(items) :: member.size] if items and member.size else items)

    def note_waiting(self, is_waiting: bool) -> None:
        """Tell the node that this worker waits for a server and doesn't hang, or that the wait is over.

        Call this again and again during the wait; see `longest_wait_s`.
        """
        if is_waiting:
            self._member.liveness.note_loading(self.job.step)
        else:
            part = StepPart.FORWARD if self._loop.status.is_computing else StepPart.SNAPSHOT
            self._member.liveness.note_point(self.job.step, part)


def digest_of_local(tensors: Sequence[Any]) -> int:
    """Return a digest of this worker's parts of these tensors, as far as they are dense. This waits for the device."""
    parts = (tensor.detach().to_local() if is_sharded(tensor) else tensor for tensor in tensors)
    return digest_of_all({str(index): flat(part) for index, part in enumerate(filter(is_plain, parts))})


def longest_wait_s(job: Job | None) -> float:
    """Return how long a worker may wait for a server. The other workers wait a little longer for this one."""
    settings = Elasticity() if job is None else job.member.config.elasticity
    return UNKNOWN_SHARE * settings.collective_timeout_s


class ShardedRuntime(Runtime):
    """The `Runtime` of a job whose model is sharded, so that all workers take part in a checkpoint."""

    @classmethod
    def join(cls, framework: str, **config: Any) -> Self:
        """Join a job for a framework that shards its model by itself.

        The adapter must keep all that a step changes, as a new worker replays nothing. Its loop must tolerate that the
        step before an interrupted one is offered again, too; see `step_is_logged`.
        """
        marks.note_elastic()
        runtime = cls(join(Config(elasticity=Elasticity(script_state=ScriptState.EXPLICIT), **config)))
        runtime.advise(f"Start the job again: it resumes from {framework}'s newest checkpoint")
        runtime.job.mesh()
        loop_of(runtime.job).adapter.may_run_ahead = True
        return runtime

    @property
    def _engine(self) -> "ShardedEngine":
        return cast("ShardedEngine", self._loop.engine)

    def for_shapes(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function that gathers, so that it may run before the first step; only its shapes are valid then."""
        return self._engine.collectives.for_shapes(function)

    def allow_syncs_within_batch(self, module: Any) -> None:
        """Let `set_requires_gradient_sync` take effect for a module that has several backward passes in a batch.

        The head of a chunked loss is such a module.
        """
        self._engine.syncs_within_batch.add(module)

    def scale_injected_gradients(self, set_factor: Callable[[float], None]) -> None:
        """Call `set_factor` before each backward pass, with the factor by which the losses are scaled.

        This is for a loss that injects its own gradient.
        """
        self._engine.mixed_gradients.tell_factor = set_factor

    def on_stop(self, save: Callable[[], str]) -> None:
        """Let all workers call `save` when the job stops; the job then writes no checkpoint of its own.

        This is the collective form of `Job.on_stop`.
        """
        self._engine.save_together = save

    def write_together(self, write: Callable[[], None]) -> None:
        """Write a checkpoint on all workers. `write` must call `confirm_workers` before it publishes the files."""
        self._engine.unsharded_tensors.write_checkpoint(write)

    def confirm_workers(self) -> None:
        """Raise PeerLost if a worker has failed. A barrier doesn't tell, as it lets all pass after a failure."""
        if not self._engine.is_live:
            raise PeerLost(self._member.newest_epoch())

    def note_last_step(self) -> None:
        """Say that the framework will stop after the present step, so that this step waits for its snapshot."""
        self._engine.ahead.must_wait = True

    def wait_for_saves(self) -> None:
        """Wait until the shards that are being saved in the background are written."""
        self._loop.checkpointing.saver.wait()

    def replace_lost_save(self, step: Step, save: Callable[[], None]) -> None:
        """Call `save` if a failure has interrupted a background save. A new worker doesn't replay this."""
        if self._member.checkpoints.of_script.due_step == step.number and not self.is_catching_up:
            self._loop.status.end_silence()
            with self._loop.replay.unrecorded():
                save()

    def gather_at_stop(self, value: Any) -> list[Any]:
        """Gather a JSON value from each worker while the job stops."""
        return self._loop.workers.gather("stops", value)
