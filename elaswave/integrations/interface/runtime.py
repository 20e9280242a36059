"""What an adapter needs to compute a job's steps, beyond the methods that scripts have."""

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Self, cast

from elaswave.config import Config, Elasticity, ScriptState
from elaswave.errors import PeerLost
from elaswave.integrations.interface.checkpointing import advise
from elaswave.integrations.ranks.ranks import ranks_of, supply_ranks
from elaswave.integrations.ranks.steps.round_hooks import END_OF_ROUND
from elaswave.integrations.ranks.steps.step import of_ranks
from elaswave.job import Job, join, loop_of
from elaswave.launch.unedited import marks
from elaswave.script.data.seeds import BEFORE_BATCHES
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.steps.once import Once
from elaswave.script.loop.steps.step import Step
from elaswave.script.replay.shortcuts import give_zero_gradients
from elaswave.script.variables.undo import is_plain
from elaswave.state.numerics.digests import digest_of_all, flat
from elaswave.state.placeholders import is_sharded

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


class Runtime:
    """An adapter's interface to a job's steps. It has no state of its own, so create one where you need it."""

    def __init__(self, job: Job) -> None:
        self.job = job

    @property
    def _loop(self) -> Loop:
        """The job's loop. Don't ask for it before the models are sharded, as that chooses an engine."""
        return loop_of(self.job)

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
    def is_before_update(self) -> bool:
        """Whether a step has begun in which the optimizer has not stepped yet."""
        return self._loop.status.present_step is not None and not self._loop.has_updated_in_step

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
        """Make a step yield a marker between two gradient accumulation substeps; see `is_pause`.

        The framework calls its hooks there. All workers get equally many pauses, whichever batches they compute.
        The `options` are those of `RoundHooks`.
        """
        of_ranks(step)._pause_between_rounds(**options)

    def opening_round(self, step: Step, *, has_hooks: bool) -> AbstractContextManager[None]:
        """Return the context for hooks that come once in a round, after the step has yielded its first batch."""
        hooks = of_ranks(step)._round_hooks
        assert hooks is not None
        return hooks.opening_round(has_hooks=has_hooks)

    def is_pause(self, batch: Any) -> bool:
        return batch is END_OF_ROUND

    def reseed(self, step: Step) -> None:
        """Seed the generators as at the start of a step, after work that has left them different on each worker."""
        self._loop.seed_generators(step.number, BEFORE_BATCHES)

    @property
    def once(self) -> Once:
        """The store for results that can't be reproduced, which keeps them for whoever computes a batch again."""
        return self._loop.once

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
        return of_ranks(step)._count_first(count_of)

    def load_ahead(self, step: Step) -> Callable[[int], Any]:
        """Load this worker's batches of a step for work that all workers do before they compute any.

        Returns a function that gives any batch of the step by its number, also one that only fills the last round.
        """
        return of_ranks(step)._load_ahead()

    @property
    def is_in_filler(self) -> bool:
        """Whether the present batch only fills an epoch's last round, so that its loss must count as nothing."""
        return ranks_of(self._loop).collectives.is_in_filler

    @property
    def is_own_batch(self) -> bool:
        """Whether the present batch is assigned to this worker, and is not another worker's that it repeats."""
        return self._loop.assignment.is_own

    def batch_of_own_rank(self, step: Step) -> Any:
        """Return a copy of this rank's next batch if the current one only rechecks another worker; else `NO_BATCH`."""
        loop = self._loop
        is_check = loop.ranks.are_own and loop.status.is_computing and not (loop.replay.is_on or self.is_own_batch)
        number = loop.assignment.first_left if is_check else None
        return NO_BATCH if number is None else copy.deepcopy(of_ranks(step)._any_loaded(number))

    @property
    def only_gathers_values(self) -> bool:
        """Whether the present batch is computed only to find what it gives to its collectives, if it calls any."""
        return ranks_of(self._loop).collectives.only_gathers_values

    def cut_batch_short(self) -> bool:
        """Return whether to leave out the rest of a batch that `only_gathers_values`; ask before its backward."""
        return ranks_of(self._loop).collectives.cut_short()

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


def digest_of_local(tensors: Sequence[Any]) -> int:
    """Return a digest of this worker's parts of these tensors, as far as they are dense. This waits for the device."""
    parts = (tensor.detach().to_local() if is_sharded(tensor) else tensor for tensor in tensors)
    return digest_of_all({str(index): flat(part) for index, part in enumerate(filter(is_plain, parts))})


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
        advise(runtime.job, f"Start the job again: it resumes from {framework}'s newest checkpoint")
        runtime.job.mesh()
        supply_ranks(runtime.job)
        loop_of(runtime.job).adapter.may_run_ahead = True
        return runtime

    @property
    def _engine(self) -> ShardedEngine:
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
        self._engine.loss_weighting.tell_factor = set_factor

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
        if not self._engine.can_communicate:
            raise PeerLost(self.job.member.newest_epoch())

    def note_last_step(self) -> None:
        """Say that the framework will stop after the present step, so that this step waits for its snapshot."""
        self._engine.snapshot_overlap.must_wait = True

    def wait_for_saves(self) -> None:
        """Wait until the shards that are being saved in the background are written."""
        self._loop.saver.wait()

    def replace_lost_save(self, step: Step, save: Callable[[], None]) -> None:
        """Call `save` if a failure has interrupted a background save. A new worker doesn't replay this."""
        if self.job.member.checkpoints.of_script.due_step == step.number and not self._loop.is_catching_up:
            self._loop.status.end_silence()
            with self._loop.replay.unrecorded():
                save()

    def gather_at_stop(self, value: Any) -> list[Any]:
        """Gather a JSON value from each worker while the job stops."""
        return self._loop.workers.gather("stops", value)
