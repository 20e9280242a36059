"""The engine for training loops whose model FSDP2 has sharded.

A layer needs the local shards of all workers, so all compute at the same time, in rounds of one batch
each. When a worker fails, the script must not see an error within its step: the rest of the step goes on with invalid
values and counts as nothing. Then the others restore the state after the last step, resharded for one worker less, and
the step is offered again.

The engine has three layers, and a component knows only the layers below its own: `core`, `training`, and this
module. It has the calls that the loop makes, in the order of a healthy job. `commit` snapshots each step; after a
failure, the way leads through `interruption` to `recovery`.
"""

import gc
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from elaswave.base.device_copies import PendingRead
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.group import Group
from elaswave.core.client import SoloClient
from elaswave.core.engine import StepResult
from elaswave.core.member import Member
from elaswave.engines.sharded import startup, torch_patches
from elaswave.engines.sharded.checkpoints import ShardSaver
from elaswave.engines.sharded.fsdp.default_group import leave_group
from elaswave.engines.sharded.fsdp.units import units_of
from elaswave.engines.sharded.memory.mapped_loading import read_shards_only
from elaswave.engines.sharded.memory.resharding_check import Fit, ReshardingMemoryCheck
from elaswave.engines.sharded.models import ShardedModels
from elaswave.engines.sharded.placement import Placement
from elaswave.engines.sharded.recovery.decisions import Recovery
from elaswave.engines.sharded.recovery.incomplete_groups import IncompleteGroups
from elaswave.engines.sharded.recovery.interruption import Interruption
from elaswave.engines.sharded.recovery.restoring import Restorer
from elaswave.engines.sharded.recovery.shard_loading import preserving_states
from elaswave.engines.sharded.recovery.standby_check import StandbyCheck
from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
from elaswave.engines.sharded.recovery.state_loader import StateLoader
from elaswave.engines.sharded.snapshots.commit import Commit
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.engines.sharded.unsharded_weights import UnshardedWeights
from elaswave.errors import ConfigError, ElasWaveError, PeerLost
from elaswave.run.run_folder import fix_places
from elaswave.script.loop.checkpoints.state import adopt_position
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.engine_hooks import SideReport
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.steps.step_state import StepState
from elaswave.state.numerics.digests import Digests


class ShardedEngine(ShardedTraining):
    """The engine in which each worker has a local shard of every sharded tensor, and copies of its peers'."""

    def __init__(self, member: Member) -> None:
        """Build the engine's components, install the default process group, and patch torch for sharded tensors.

        This happens before the script shards its model, so a standby may wait here for its rank and its GPU.
        """
        super().__init__(member)
        self.models = ShardedModels(self)
        self.unsharded_weights = weights = UnshardedWeights(self)
        self.memory_check = memory_check = ReshardingMemoryCheck(self)
        self.commit = Commit(self, memory_check, weights)
        self.state_loader = StateLoader(self, memory_check, self.models)
        self.standby_swap = swap = StandbySwap(self)
        self.standby_check = StandbyCheck(self, swap)
        self.incomplete_groups = groups = IncompleteGroups(self)
        self.placement = Placement(self, groups, swap)
        self.interruption = Interruption(self, swap, self.state_loader, weights)
        self.restorer = Restorer(self, memory_check)
        self.recovery = Recovery(self, groups, memory_check, self.restorer, swap, self.state_loader, weights)
        self.loop.gradients = self.gradients
        self.loop.assignment = self.rounds
        self.loop.saver = ShardSaver(self, groups)
        self._keep_calls: list[tuple[Any, int | None]] = []  # repeated on another engine if that takes over
        self._first_step = 0  # the first step that this worker computes in the current loop
        self._num_step_retries = 0  # how often failures have interrupted the next step

        read_shards_only()
        startup.wait_for_rank(member)
        startup.make_default_group(self)
        if member.training_index == 0 and not isinstance(member.client, SoloClient):
            gc.freeze()  # a recovery looks for sharded tensors among all objects, most of which are of imports
        startup.patch_torch(self)

    # -- the script builds and keeps its objects ---------------------------------------------------------------

    def mesh(self, tp_size: int) -> DeviceMesh:
        """Return a device mesh with the dimensions `dp` and `tp`; see `Job.mesh`."""
        dp_size, remainder = divmod(dist.get_world_size(), max(1, tp_size))
        if remainder or tp_size < 1:
            why = f"can't divide {dist.get_world_size()} workers; give one of their divisors"
            raise ConfigError("job.mesh", f"tp={tp_size}", why)
        device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
        return init_device_mesh(device.type, (dp_size, tp_size), mesh_dim_names=("dp", "tp"))

    def keep(self, thing: Any, copies: int | None) -> None:
        """Register a model, optimizer or other stateful object; `copies` sets the number of peers that copy a shard."""
        self.shards.copies = copies or self.shards.copies
        self._keep_calls.append((thing, copies))
        if isinstance(thing, torch.optim.Optimizer):
            self.unsharded_steps.admit(thing)
        self.registered.add(thing)

    @property
    def is_main(self) -> bool | None:
        """Whether this is the main worker; None until the script has passed something to `job.keep`."""
        return super().is_main if self.registered.objects else None

    def suits_kept_models(self) -> bool:
        """Return whether the job needs this engine: a registered model is sharded, or training has begun with it."""
        return self.has_begun or bool(units_of(self.registered.modules))

    def gives_way(self) -> bool:
        """Return whether another engine can take over, as no object is registered yet; if so, unhook from torch."""
        if self.registered.objects:
            return False
        self._remove_torch_hooks()
        return True

    def give_way_to(self, new_engine: LoopEngine) -> None:
        """Hand the registered objects to another engine, as the script has imported `fully_shard` but not used it."""
        self._remove_torch_hooks()
        new_engine.on_stop = self.on_stop
        new_engine.loop.kept.buffer_rules = self.registered.buffer_rules
        for thing, copies in self._keep_calls:
            new_engine.keep(thing, copies)

    def _remove_torch_hooks(self) -> None:
        """Remove this engine's process group, hooks and saves from torch, before another engine takes over."""
        leave_group()
        torch_patches.restore_gathers()
        self.registered.local_steps.close()
        self.unsharded_steps.close()
        self.unsharded_weights.close()

    # -- a loop begins -----------------------------------------------------------------------------------------

    def before_loop(self) -> None:
        self.models.connect()
        self.loss_weighting.before_loop()
        self.unsharded_weights.before_loop()

    def share_newly_kept(self) -> None:
        """Broadcast from rank 0 the objects that were registered since the last loop, except their sharded tensors.

        This also checks that all workers have registered equally many objects, and train on the same data.
        """
        loop = self.loop
        registered = self.registered
        workers = loop.workers

        has_new = len(registered.objects) > self.num_shared
        # the data of the first loop may only have been evaluated
        has_new_data = loop.member.step == 0 and loop.status.index > 0

        def broadcast_new_objects() -> None:
            data = f" and data {loop.data.batches.identity()}" if has_new_data else ""
            # No value is sent: the gather raises if the workers describe their activity differently.
            workers.gather(
                f"begins training loop {loop.status.index + 1}, with {len(registered.objects)} kept objects{data}", None
            )
            if has_new:
                self.broadcast_common_state(source=0, loads=True, start=self.num_shared)

        if has_new or has_new_data:
            workers.run_together(broadcast_new_objects)

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        self.state_loader.load_checkpoint(stored)
        self.script_tensors.resume(stored)

    def restoring_variables(self) -> AbstractContextManager[None]:
        """Return a context in which restoring the script's variables leaves the registered objects unchanged."""
        return preserving_states(self.registered)

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Begin to train in a loop; if all workers begin here (`is_first_step`), take its first snapshot together."""
        self.has_begun = True
        self._first_step = self.member.step + 1
        if self.loop.status.is_initial_worker and self.script_grid.exchanges_tokens:
            fix_places(self.member.run_folder)  # standbys must then know their rank before they build the model
        if is_first_step:
            self.loop.workers.run_together(self.commit.snapshot_start)

    # -- the course of a step ----------------------------------------------------------------------------------

    def before_step(self, step: StepState) -> None:
        """Prepare for a step's code: unless it is replayed, save the script's variables so that it can be repeated."""
        self.has_begun = True  # also in a replay, where torch's process group answers alone
        self.failure_site.needs_all_ranks = False  # the script may keep an evaluation's iterator
        if not self.loop.replay.is_on:
            self.loop.script.snapshot_before_step()
            self.standby_swap.begin_step()
            self.snapshot_overlap.before_step()
            self.unsharded_weights.before_step()

    def before_batches(self) -> None:
        """Tell each component that the loop over a step's micro-batches begins."""
        self.block_buffers.open()
        self.loss_weighting.before_batches()
        self.unsharded_weights.before_batches()
        self.standby_swap.before_batches()
        self.standby_check.before_batches()
        self.single_worker_recheck.before_batches()
        self.snapshot_overlap.before_batches()

    def after_batch(self) -> None:
        """Finish the communication of the batch just computed; raise PeerLost if a worker has failed during it."""
        self.collectives.launch_posted()
        self.loss_weighting.after_batch()
        self.unsharded_weights.after_batch()
        self.snapshot_overlap.after_batch()
        if self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.batch_gradients.end_batch()
        if self.has_lost_member:
            raise PeerLost(self.member.newest_epoch())
        self.single_worker_recheck.after_batch()
        self.standby_check.after_batch()

    def pending_reads(self) -> list[PendingRead]:
        return self.snapshot_overlap.pending_reads()

    def side_reports(self) -> list[SideReport]:
        """Return what the workers add to their vote on a step's batches: whether the last snapshot has arrived."""
        return [SideReport(self.shards.snapshots.note_arrival, self.snapshot_overlap.learn)]

    def agree(self) -> bool:
        """Count the workers' vote that a step's batches are done, and return true, without sending any message.

        The replicated engine needs a message here. This engine doesn't: after a failure, all workers repeat the step
        unless all are still within its batches.
        """
        self.loop.workers.agreements += 1
        self.snapshot_overlap.note_vote()
        return True

    def after_batches(self, *, is_abandoned: bool = False) -> None:
        """Free the gathered weights after a step's batches; set zero gradients if a failure invalidated the step."""
        self.registered.reshard()
        self.block_buffers.close()
        self.standby_check.after_batches()
        self.unsharded_weights.after_batches()
        self.memory_check.note_peak()
        if is_abandoned and self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.set_zero_gradients()

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare an optimizer to step the local shards as plain tensors, unless it needs unsharded parameters.

        In a step that is rechecked, it also steps a sample of the peers' shards.
        """
        self.unsharded_weights.before_optimizer(optimizer)
        if optimizer in self.unsharded_steps:
            return
        callbacks = None
        if self.loop.status.is_in_step:
            callbacks = self.collectives.communicate(lambda: self.optimizer_recheck.join_step(optimizer))
        self.registered.local_steps.begin(optimizer, callbacks)

    def agree_on_step(self) -> StepResult | None:
        """Commit the finished step by taking its snapshot. After a failure, recover, and return None to repeat it.

        A step is committed when all copies of its shards are complete.
        """
        loop = self.loop
        step = loop.status.present_step
        assert step is not None
        self.registered.reshard()
        was_left = loop.status.is_left  # the script has left its loop within this step, as by `break`
        loop.status.is_left = False
        if step.whole and not loop.status.step_is_abandoned:
            try:
                self.commit.snapshot_step(step, may_overlap=not (was_left or self._num_step_retries))
            except PeerLost:
                loop.status.step_is_abandoned = True
        if loop.status.step_is_abandoned:
            can_repeat = loop.ranks.sharded.note_interruption(step.number, was_left=was_left) and not was_left
            # No standby joins a framework's step: it would inherit counters that the interrupted step has advanced.
            with self.standby_swap.possible_in(
                step if can_repeat and loop.status.kind.driver is not Driver.FRAMEWORK else None
            ):
                self.interruption.recover_after_step()
            if self.member.step != step.number:  # the recovery has gone back to an earlier step
                if was_left:  # the script has left its loop, and won't take the step again
                    loop.script.return_to_step()
                    raise self.shutdown.save_after_unrepeatable_code()
                loop.script.end_step(is_offered_again=True)
                self._num_step_retries += 1
                return None
            loop.status.present_step = step  # other workers had all copies, so it counts after all
        if step.whole:
            self.snapshot_overlap.note_step(step)
        loop.script.end_step(is_offered_again=False)
        loop.boundaries.admission.lacks_values = False
        self._num_step_retries = 0
        return loop.close_step()

    def snapshot_again(self, activity: str) -> None:
        self.commit.snapshot(activity)

    def secure_step(self) -> None:
        """Write the checkpoints that are due. After steps 1, 2, 4, 8... of a loop, check for unprotected tensors.

        These are tensors that the script uses across steps, but that no snapshot has, so a failure would lose them.
        """
        super().secure_step()
        num_steps_in_loop = self.member.step - self._first_step + 1
        # ever more rarely, as it takes a while
        is_due = num_steps_in_loop.bit_count() == 1 or self.script_tensors.inspections_due
        if is_due and not self.has_incomplete_group:
            self.unregistered.watch(self.shards.tensors(), raises=num_steps_in_loop == 1)
            self.script_tensors.inspect()

    # -- a committed step whose snapshot is still in flight ---------------------------------------------------

    @property
    def has_pending_step(self) -> bool:
        return self.snapshot_overlap.pending is not None

    @property
    def num_final_lines(self) -> int:
        """The number of lines of the replay journal that no failure can take back: all before a pending step."""
        return (
            super().num_final_lines
            if self.snapshot_overlap.pending is None
            else self.snapshot_overlap.pending.num_journal_lines
        )

    def when_counted(self, write_events: Callable[[], None]) -> None:
        """Call `write_events` once the last step is final, which may have to wait for its snapshot."""
        if self.snapshot_overlap.pending is None:
            super().when_counted(write_events)
        else:
            self.snapshot_overlap.pending.events.append(write_events)

    def wait_for_pending_step(self) -> None:
        self.snapshot_overlap.wait()

    def forget_pending_step(self) -> None:
        """Undo a step whose snapshot has not arrived: the script's variables go back to that step's start."""
        if self.has_pending_step:
            self.snapshot_overlap.go_back()
            self.loop.script.return_to_step()

    # -- the job ends ------------------------------------------------------------------------------------------

    def save(self) -> None:
        """Save the state as the job stops, and note what to tell the user about resuming."""
        if self.has_incomplete_group:  # a model-parallel group is incomplete, so the script can't save its model itself
            self.shutdown.save_before_end()
            self.stop_advice = self.member.checkpoints.advice()
        elif self.save_together is None:
            super().save()
        else:
            self.stop_advice = self.save_together()

    def save_alone(self) -> None:
        self.incomplete_groups.give_up()
        super().save_alone()

    @property
    def writes_checkpoints(self) -> bool:
        return True

    def leave_job(self, error: BaseException | None) -> None:
        """Leave the job; if a failure may have caused the script's error, first save the state and restart.

        Such an error would hit all survivors, and the state would be lost with them.
        """
        try:
            if self.may_stem_from_failure(error):
                self.failure_site.script_error = f"{type(error).__name__}: {error}"
                self.loop.status.step_is_abandoned = True
                self.loop.workers.recover(within_step=True)
        finally:
            super().leave_job(error)

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        """Return whether the script may have raised `error` only because a worker's failure gave it invalid values."""
        is_script_error = isinstance(error, Exception) and not isinstance(error, ElasWaveError)
        return is_script_error and self.interruption.has_invalidated_step()

    def close(self) -> None:
        """Remove the engine's hooks from torch, and free its buffers."""
        self.registered.local_steps.close()
        self.unsharded_steps.close()
        self.unsharded_weights.close()
        self.unsharded_tensors.close()
        self.loss_weighting.close()
        self.gradients.close()
        self.block_buffers.close()
        self.shards.snapshots.memory.release()
        super().close()

    # -- the model and its gradients ---------------------------------------------------------------------------

    def parameters_of_backward(self) -> list[torch.Tensor]:
        """Return the parameters that backward gives gradients: FSDP2's gathered ones, and those that aren't sharded."""
        unsharded_params = [
            fsdp_param._unsharded_param for _, unit in self.registered.units for fsdp_param in unit.fsdp_params
        ]
        return [
            *unsharded_params,
            *(parameter for parameter in self.registered.parameters() if not self.registered.is_sharded(parameter)),
        ]

    def digest_weights(self) -> Digests:
        """Return the digest of all weights, which was computed with the newest snapshot."""
        digests = Digests()
        digests.note("", self.shards.snapshots.newest.weights_digest)
        return digests

    def compute_together[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work`, which gathers weights from all workers, and return its result; see `UnshardedTensors.gather`."""
        return self.unsharded_tensors.gather(work)

    def free_gathered_weights(self) -> None:
        self.registered.reshard()

    def after_evaluation(self) -> None:
        self.registered.reshard()

    # -- communication; see `Collectives` ----------------------------------------------------------------------

    def backend_groups(self) -> list[Group]:
        return self.collectives.backend_groups()

    # -- a worker fails ----------------------------------------------------------------------------------------

    def note_loss(self) -> None:
        self.interruption.note_failure()

    def abandon_step(self) -> bool:
        """Mark the current step as invalid, so that it is repeated; return false if the script is in no step."""
        self.loop.status.step_is_abandoned |= self.loop.status.is_in_step
        return self.loop.status.is_in_step

    def recover_in_step(self) -> bool:
        return self.interruption.recover_in_step()

    def needing_ranks(self, size: int) -> AbstractContextManager[None]:
        return self.interruption.needing_ranks(size)

    def redistribute_state(self, *, is_new_view: bool) -> None:
        self.recovery.redistribute_state(is_new_view=is_new_view)

    @property
    def is_repeating_step(self) -> bool:
        """Whether the next step is the retry of a failed one, so that new workers wait until it is committed.

        This holds only for the first retry: if workers keep failing in a step, they must be replaced.
        """
        return self._num_step_retries == 1 and self.memory_check.fit is Fit.STEP and not self.has_incomplete_group

    @property
    def has_incomplete_group(self) -> bool:
        return self.incomplete_groups.is_waiting

    def must_wait_for_workers(self) -> bool:
        return self.incomplete_groups.must_wait() or self.memory_check.must_wait()

    def save_and_restart(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        self.shutdown.save_and_restart(why, num_coming, needs_all=needs_all)

    def save_before_end(self) -> str:
        self.shutdown.save_before_end()
        return ""  # a committed snapshot lacks nothing

    # -- workers join and leave --------------------------------------------------------------------------------

    def initial_members(self, worker_ids: tuple[str, ...]) -> tuple[str, ...]:
        return worker_ids

    def layout(self) -> list[Any]:
        return self.placement.layout()

    def adopt_layout(self, layout: Any) -> None:
        self.placement.adopt_layout(layout)

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        return self.placement.able_to_compute(worker_ids)

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        return self.placement.subgroups(worker_ids)

    def state_to_send(self) -> dict[str, Any]:
        """Return the state that all workers have in common, with placeholders for the sharded tensors."""
        return self.shards.present_state().common_state

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Take over the step and data position that another worker has sent to this new worker.

        This worker gets its shard when it begins the next step together with the others.
        """
        loop = self.loop
        adopt_position(loop, sent)
        loop.status.main_id = sent["main"]
        self.num_shared = len(self.registered.objects)

    def patience_for_standby_s(self) -> float:
        return self.standby_swap.patience_s()

    @property
    def is_step_under_way(self) -> bool:
        return self.standby_swap.has_standby_joined

    def wait_for_copies(self) -> None:
        """Wait until the peers have their copies of the newest snapshot, so that workers can leave. Collective."""
        if not self.has_incomplete_group:
            self.snapshot_overlap.wait()
            self.commit.complete_copies()

    @property
    def state_outlives_loss(self) -> bool:
        """Whether the state would survive a worker's failure, as its shards have snapshots."""
        return self.shards.have_copies

    def holders_of_state(self) -> list[list[str]]:
        return self.placement.holders_of_state()
