"""The engine for training loops whose model FSDP2 has sharded.

A layer needs the local shards of all workers, so all compute at the same time, in rounds of one batch
each. When a worker fails, the script must not see an error within its step: the rest of the step goes on with invalid
values and counts as nothing. Then the others restore the state after the last step, resharded for one worker less, and
the step is offered again.

This module has the calls that the loop makes, in the order of a healthy job. `commit` snapshots each step; after a
failure, the way leads through `interruption` to `recovery`.
"""

import gc
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead
from elaswave.communicator.group import Group, GroupSpec
from elaswave.core.engine import StepResult
from elaswave.core.joining import SoloClient
from elaswave.core.member import Member
from elaswave.engines.sharded import startup
from elaswave.engines.sharded.ahead import RunAhead
from elaswave.engines.sharded.assignment import RoundAssignment
from elaswave.engines.sharded.block_buffers import BlockBuffers
from elaswave.engines.sharded.checkpoints import ShardSaver
from elaswave.engines.sharded.collectives import Collectives
from elaswave.engines.sharded.commit import Commit
from elaswave.engines.sharded.committed import CommittedShards
from elaswave.engines.sharded.endings import Endings
from elaswave.engines.sharded.first_round import FirstRound
from elaswave.engines.sharded.fsdp.default_group import leave_group
from elaswave.engines.sharded.fsdp.units import units_of
from elaswave.engines.sharded.gradients import ShardedGradients
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.guards import UnkeptTensors, check_same_block
from elaswave.engines.sharded.headroom import Fit, Headroom
from elaswave.engines.sharded.installing import Installer
from elaswave.engines.sharded.interruption import Interruption
from elaswave.engines.sharded.kept import ShardedKept
from elaswave.engines.sharded.loading import preserving_states
from elaswave.engines.sharded.mapped_loading import read_shards_only
from elaswave.engines.sharded.mixed_gradients import MixedGradients
from elaswave.engines.sharded.models import ShardedModels
from elaswave.engines.sharded.neighbours import Neighbours
from elaswave.engines.sharded.placement import Placement
from elaswave.engines.sharded.recovery import Recovery
from elaswave.engines.sharded.restoring import Restorer
from elaswave.engines.sharded.script_tensors import ScriptTensors
from elaswave.engines.sharded.served_check import ServedCheck
from elaswave.engines.sharded.split_state import split_state
from elaswave.engines.sharded.swap import Swap
from elaswave.engines.sharded.unsharded_steps import UnshardedSteps
from elaswave.engines.sharded.unsharded_tensors import UnshardedTensors
from elaswave.engines.sharded.unsharded_weights import UnshardedWeights
from elaswave.engines.sharded.vacancy import Vacancy
from elaswave.errors import ConfigError, ElasWaveError, PeerLost
from elaswave.run.run_folder import fix_places
from elaswave.script.loop.checkpoints.state import adopt_position
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.steps.reduction import SideReport
from elaswave.script.loop.steps.step import Step
from elaswave.state import states
from elaswave.state.numerics.digests import Digests
from elaswave.state.sharded_leaves import replace_marks

Result = TypeVar("Result")


class ShardedEngine(LoopEngine):
    """The engine in which each worker has a local shard of every sharded tensor, and copies of its neighbours'.

    Attributes:
        grid: how the members share the model now; `script_grid`: as the script has sharded it.
        shards: the committed snapshot of the local shards.
        has_begun: the first loop has begun, so there are other workers.
        syncs_within_batch: modules for which `set_requires_gradient_sync` counts, as each batch ends with it true.
        save_together: a function that saves in place of `Job.on_stop` and the job's own checkpoint; all workers call it
            at a stop.
        has_lost_member: a worker has failed, and what the script computes now is worthless.
    """

    computes_alone = False

    def __init__(self, member: Member) -> None:
        """Build the engine's parts, make the job torch's default process group, and patch torch for sharded tensors.

        This happens before the script shards its model, so a standby may wait here for its rank and its GPU.
        """
        self.kept = ShardedKept()
        super().__init__(member, self.kept)
        loop = self.loop
        self.grid = Grid()
        self.script_grid = Grid()
        self.has_begun = False
        self.has_lost_member = False
        self.save_together: Callable[[], str] | None = None
        self.syncs_within_batch = set[Any]()
        self.shards = CommittedShards(self)
        self.commit = Commit(self)
        self.collectives = Collectives(self)
        self.models = ShardedModels(self)
        self.placement = Placement(self)
        self.interruption = Interruption(self)
        self.recovery = Recovery(self)
        self.restorer = Restorer(self)
        self.installer = Installer(self)
        self.endings = Endings(self)
        self.ahead = RunAhead(self)
        self.neighbours = Neighbours(self)
        self.swap = Swap(self)
        self.block_buffers = BlockBuffers()
        self.first_round = FirstRound(self)
        self.served_check = ServedCheck(self)
        self.headroom = Headroom(self)
        self.vacancy = Vacancy(self)
        self.unsharded_tensors = UnshardedTensors(self, self.kept)
        self.unsharded_steps = UnshardedSteps(self)
        self.unsharded_weights = UnshardedWeights(self)
        self.mixed_gradients = MixedGradients(self)
        self.script_tensors = ScriptTensors(self)
        self.kept.unsharded_steps = self.unsharded_steps
        self.unkept = UnkeptTensors(self.kept, lambda: loop.status.is_in_step and self.is_live)
        self.gradients = ShardedGradients(self)
        self.rounds = RoundAssignment(loop.workers, loop.ranks)
        loop.gradients = self.gradients
        loop.assignment = self.rounds
        loop.checkpointing.saver = ShardSaver(self)
        self._keep_calls: list[tuple[Any, int | None]] = []  # repeated on another engine if that takes over
        self._first_step = 0  # the first step that this worker computes in the present loop
        self._num_repeats = 0  # how often failures have interrupted the next step

        read_shards_only()
        startup.wait_for_rank(member)
        startup.make_default_group(self)
        if member.training_index == 0 and not isinstance(member.client, SoloClient):
            gc.freeze()  # a recovery looks for sharded tensors among all objects, most of which are of imports
        startup.patch_torch(self)

    # -- the script builds and keeps its objects ---------------------------------------------------------------

    def mesh(self, partners: int) -> DeviceMesh:
        """Return a device mesh with the dimensions `dp` and `tp`; see `Job.mesh`."""
        data_parallel, remainder = divmod(dist.get_world_size(), max(1, partners))
        if remainder or partners < 1:
            why = f"can't divide {dist.get_world_size()} workers; give one of their divisors"
            raise ConfigError("job.mesh", f"tp={partners}", why)
        device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
        return init_device_mesh(device.type, (data_parallel, partners), mesh_dim_names=("dp", "tp"))

    def keep(self, thing: Any, copies: int | None) -> None:
        self.shards.copies = copies or self.shards.copies
        self._keep_calls.append((thing, copies))
        if isinstance(thing, torch.optim.Optimizer):
            self.unsharded_steps.admit(thing)
        self.kept.add(thing)

    @property
    def is_main(self) -> bool | None:
        """Whether this is the main worker; None until the script has passed something to `job.keep`."""
        return super().is_main if self.kept.objects else None

    def suits_kept_models(self) -> bool:
        """Return whether the job needs this engine: a kept model is sharded, or the training has begun with it."""
        return self.has_begun or bool(units_of(self.kept.modules))

    def gives_way(self) -> bool:
        """Return whether another engine can take over, as nothing is kept yet; if so, remove the hooks in torch."""
        if self.kept.objects:
            return False
        self._leave_torch()
        return True

    def give_way_to(self, other: LoopEngine) -> None:
        """Hand the kept objects over to another engine, as the script has imported `fully_shard` but not used it."""
        self._leave_torch()
        other.on_stop = self.on_stop
        other.loop.kept.buffer_rules = self.kept.buffer_rules
        for thing, copies in self._keep_calls:
            other.keep(thing, copies)

    def _leave_torch(self) -> None:
        """Remove this engine's process group and optimizer hooks from torch, before another engine takes over."""
        leave_group()
        self.kept.by_row.close()
        self.unsharded_steps.close()
        self.unsharded_weights.close()

    # -- a loop begins -----------------------------------------------------------------------------------------

    def before_loop(self) -> None:
        self.models.connect()
        self.mixed_gradients.before_loop()
        self.unsharded_weights.before_loop()

    def share_newly_kept(self) -> None:
        """Give the objects that were kept since the last loop the first worker's values, except sharded tensors."""
        loop = self.loop
        kept = self.kept
        workers = loop.workers

        has_new = len(kept.objects) > self.num_shared
        # the data of the first loop may only have been evaluated
        has_new_data = loop.member.step == 0 and loop.status.index > 0

        def share() -> None:
            data = f" and data {loop.data.batches.identity()}" if has_new_data else ""
            # No value is sent: the gather raises if the workers describe their activity differently.
            workers.gather(
                f"begins training loop {loop.status.index + 1}, with {len(kept.objects)} kept objects{data}", None
            )
            if has_new:
                self.share_unsharded(source=0, takes=True, start=self.num_shared)

        if has_new or has_new_data:
            workers.run_together(share)

    def share_unsharded(self, *, source: int, takes: bool, start: int = 0) -> None:
        """Broadcast the states of kept objects from rank `source`, without their sharded tensors. Collective.

        Args:
            takes: this worker loads the states that it receives.
            start: the index of the first kept object to broadcast.
        """
        group = self.loop.workers.group
        unsharded, tensors, _ = split_state(self.kept.states(start), self.grid.degrees)
        unsharded = states.broadcast(group, unsharded if group.rank == source else None, source)
        if takes:
            self.kept.load(replace_marks(unsharded, lambda number, _: tensors[number]), start)

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        self.installer.load_checkpoint(stored)

    def restoring_variables(self) -> AbstractContextManager[None]:
        """Return a context in which restoring the script's variables leaves the kept objects' states as they are."""
        return preserving_states(self.kept)

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Begin to train in a loop; if all workers begin here (`is_first_step`), take its first snapshot together."""
        self.has_begun = True
        self._first_step = self.member.step + 1
        if self.loop.status.is_initial_worker and self.script_grid.exchanges_tokens:
            fix_places(self.member.run_folder)  # standbys must then know their rank before they build the model
        if is_first_step:
            self.loop.workers.run_together(self.commit.snapshot_start)

    # -- the course of a step ----------------------------------------------------------------------------------

    def before_step(self, step: Step) -> None:
        """Prepare for a step's code: unless it is replayed, save the script's variables so that it can be repeated."""
        self.has_begun = True  # also in a replay, where torch's process group answers alone
        self.interruption.needs_all_ranks = False  # the script may keep an evaluation's iterator
        if not self.loop.replay.is_on:
            self.loop.script.snapshot_before_step()
            self.swap.begin_step()
            self.ahead.before_step()
            self.unsharded_weights.before_step()

    def before_batches(self) -> None:
        self.block_buffers.open()
        self.mixed_gradients.before_batches()
        self.unsharded_weights.before_batches()
        self.swap.before_batches()
        self.first_round.before_batches()
        self.served_check.before_batches()
        self.ahead.before_batches()

    def after_batch(self) -> None:
        """Finish the communication of the batch just computed; raise PeerLost if a member has failed during it."""
        self.collectives.launch_posted()
        self.mixed_gradients.after_batch()
        self.unsharded_weights.after_batch()
        self.ahead.after_batch()
        if self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.batch_gradients.end_batch()
        if self.has_lost_member:
            raise PeerLost(self.member.newest_epoch())
        self.served_check.after_batch()
        self.first_round.after_batch()

    def pending_reads(self) -> list[PendingRead]:
        return self.ahead.pending_reads()

    def confirm_results(self) -> None:
        """Raise PeerLost if a queued collective may have failed; all call this before reporting what came of it.

        In a loop over batches, also check that no other worker still waits to gather or reduce a block of the model.
        """
        if self.rounds.all_batches:
            check_same_block(self.member, self.loop.workers.group, "needs no further block")
        self.member.collective_backend.prove(self.loop.workers.group)

    def side_reports(self) -> list[SideReport]:
        """Return what the workers add to their vote on a step's batches: whether the last snapshot has arrived."""
        return [SideReport(self.shards.snapshots.note_arrival, self.ahead.learn)]

    def agree(self) -> bool:
        """Count the workers' vote that a step's batches are done, and return true, without sending any message.

        None is needed: after a failure, all workers begin the step again unless all are within its batches.
        """
        self.loop.workers.agreements += 1
        self.ahead.note_vote()
        return True

    def after_batches(self, *, is_abandoned: bool = False) -> None:
        """Free the gathered weights after a loop over batches; an abandoned step gets zero gradients to go on with."""
        self.kept.reshard()
        self.block_buffers.close()
        self.first_round.after_batches()
        self.unsharded_weights.after_batches()
        self.headroom.note_peak()
        if is_abandoned and self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.give_zeros()

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare an optimizer to step the local shards as plain tensors, unless it needs unsharded parameters.

        In a step that is rechecked, it also steps a sample of the neighbours' shards.
        """
        self.unsharded_weights.before_optimizer(optimizer)
        if optimizer in self.unsharded_steps:
            return
        callbacks = None
        if self.loop.status.is_in_step:
            callbacks = self.collectives.communicate(lambda: self.neighbours.join_step(optimizer))
        self.kept.by_row.begin(optimizer, callbacks)

    def agree_on_step(self) -> StepResult | None:
        """Snapshot and commit the step; return None if a failure means that it is offered again.

        A step counts when all copies of its shards are complete.
        """
        loop = self.loop
        step = loop.status.present_step
        assert step is not None
        self.kept.reshard()
        was_left = loop.status.is_left  # the script has left its loop within this step, as by `break`
        loop.status.is_left = False
        if step.whole and not loop.status.step_is_abandoned:
            try:
                self.commit.snapshot_step(step, may_travel=not (was_left or self._num_repeats))
            except PeerLost:
                loop.status.step_is_abandoned = True
        if loop.status.step_is_abandoned:
            can_repeat = loop.ranks.sharded.note_interruption(step, was_left=was_left) and not was_left
            # No standby joins a framework's step: it would inherit counters that the interrupted step has advanced.
            with self.swap.possible_in(
                step if can_repeat and loop.status.kind.driver is not Driver.FRAMEWORK else None
            ):
                self.interruption.recover_behind_step()
            if self.member.step != step.number:  # the recovery has gone back to an earlier step
                if was_left:  # the script has left its loop, and won't take the step again
                    loop.script.return_to_step()
                    raise self.endings.save_stranded()
                loop.script.end_step(is_offered_again=True)
                self._num_repeats += 1
                return None
            loop.status.present_step = step  # other members had all copies, so it counts after all
        if step.whole:
            self.ahead.note_step(step)
        loop.script.end_step(is_offered_again=False)
        loop.boundaries.admission.lacks_values = False
        self._num_repeats = 0
        return loop.close_step()

    def secure_step(self) -> None:
        """Write the checkpoints that are due; after steps 1, 2, 4, 8... of a loop, look for tensors at risk.

        These are tensors that the script carries between steps, but that no snapshot has.
        """
        super().secure_step()
        steps_here = self.member.step - self._first_step + 1
        if steps_here.bit_count() == 1 and not self.has_vacancy:  # ever more rarely, as it takes a while
            self.unkept.watch(self.shards.tensors(), refuses=steps_here == 1)
            self.script_tensors.inspect()

    # -- a committed step whose snapshot is still in transit ---------------------------------------------------

    @property
    def has_pending_step(self) -> bool:
        return self.ahead.pending is not None

    @property
    def num_final_lines(self) -> int:
        """The number of lines of the replay journal that no failure can take back: all before a pending step."""
        return super().num_final_lines if self.ahead.pending is None else self.ahead.pending.num_lines

    def when_counted(self, write_events: Callable[[], None]) -> None:
        """Call `write_events` once the last step is final, which may have to wait for its snapshot."""
        if self.ahead.pending is None:
            super().when_counted(write_events)
        else:
            self.ahead.pending.events.append(write_events)

    def wait_for_pending_step(self) -> None:
        self.ahead.wait()

    def forget_pending_step(self) -> None:
        """Undo a step whose snapshot has not arrived: the script's variables go back to that step's start."""
        if self.has_pending_step:
            self.ahead.go_back()
            self.loop.script.return_to_step()

    # -- the job ends ------------------------------------------------------------------------------------------

    def save(self, timeout_s: float | None = None) -> None:
        """Save the state as the job stops, and note what to tell the user about resuming."""
        if self.has_vacancy:  # a model-parallel group is incomplete, so the script can't save its model itself
            self.endings.save_before_end()
            self.stop_advice = self.member.checkpoints.advice()
        elif self.save_together is None:
            super().save(timeout_s)
        else:
            self.stop_advice = self.save_together()

    @property
    def writes_checkpoints(self) -> bool:
        return True

    def leave(self, member: Member, error: BaseException | None) -> None:
        """Leave the job; if a failure may have caused the script's error, first save the state and restart.

        Such an error would hit all survivors, and the state would be lost with them.
        """
        try:
            if self.may_stem_from_failure(error):
                self.interruption.script_error = f"{type(error).__name__}: {error}"
                self.loop.status.step_is_abandoned = True
                self.loop.workers.recover(within_step=True)
        finally:
            super().leave(member, error)

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        """Return whether the script may have raised `error` only because a worker's failure gave it invalid values."""
        is_of_script = isinstance(error, Exception) and not isinstance(error, ElasWaveError)
        return is_of_script and self.interruption.has_spoiled_step()

    def close(self) -> None:
        self.kept.by_row.close()
        self.unsharded_steps.close()
        self.unsharded_weights.close()
        self.mixed_gradients.close()
        self.gradients.close()
        self.block_buffers.close()
        self.shards.snapshots.memory.release()
        super().close()

    # -- the model and its gradients ---------------------------------------------------------------------------

    @property
    def is_on_device(self) -> bool:
        """Whether some unit computes on an accelerator, even if its shards are offloaded."""
        return any(unit.device != CPU for _, unit in self.kept.units)

    def parameters_of_backward(self) -> list[torch.Tensor]:
        """Return the parameters that backward gives gradients: FSDP2's gathered ones, and those that aren't sharded."""
        gathered = [part._unsharded_param for _, unit in self.kept.units for part in unit.fsdp_params]
        return [*gathered, *(parameter for parameter in self.kept.parameters() if not self.kept.is_sharded(parameter))]

    def batch_weight(self) -> float | None:
        """Return the weight of the batch that the script computes; None if another worker counts that batch."""
        step = self.loop.status.present_step
        if step is None or not self.rounds.adds_gradients:
            return None
        return self.mixed_gradients.batch_weight() if self.grid.mixes_gradients else step._weight

    def digest_weights(self) -> Digests:
        """Return the digest of all weights, which was computed with the newest snapshot."""
        digests = Digests()
        digests.note("", self.shards.snapshots.newest.weights_digest)
        return digests

    def compute_together(self, work: Callable[[], Result]) -> Result:
        """Run `work`, which gathers weights from all workers, and return its result; see `UnshardedTensors.gather`."""
        return self.unsharded_tensors.gather(work)

    def free_gathered_weights(self) -> None:
        self.kept.reshard()

    def after_evaluation(self) -> None:
        self.kept.reshard()

    # -- communication; see `Collectives` ----------------------------------------------------------------------

    @property
    def is_live(self) -> bool:
        """Whether the other workers run the same code now, so that they answer this worker's collectives."""
        return (
            self.has_begun
            and not self.has_lost_member
            and not self.loop.is_catching_up
            and not self.member.has_finished
        )

    def carried_groups(self) -> list[Group]:
        return self.collectives.carried_groups()

    # -- a worker fails ----------------------------------------------------------------------------------------

    def note_loss(self) -> None:
        self.interruption.note_failure()

    def abandon_step(self) -> bool:
        """Mark the present step as invalid, so that it is repeated; return false if the script is in no step."""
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
        """Whether the next step is offered again after a failure, so that new members wait until it counts.

        This holds only once for a step: if workers keep failing in it, they must be replaced.
        """
        return self._num_repeats == 1 and self.headroom.fit is Fit.STEP and not self.has_vacancy

    @property
    def has_vacancy(self) -> bool:
        """Whether the job waits for the replacement of a worker in a model-parallel group."""
        return self.vacancy.is_open

    def must_wait_for_workers(self) -> bool:
        return self.vacancy.must_wait() or self.headroom.must_wait()

    def save_and_restart(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        self.endings.save_and_restart(why, num_coming, needs_all=needs_all)

    def save_before_end(self) -> str:
        self.endings.save_before_end()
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
        return self.shards.present_state().unsharded

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Adopt the position in the training that another worker has sent.

        This new worker gets its shard when it begins the next step together with the others.
        """
        loop = self.loop
        adopt_position(loop, sent)
        loop.status.main_id = sent["main"]
        self.num_shared = len(self.kept.objects)

    def patience_for_standby_s(self) -> float:
        return self.swap.patience_s()

    @property
    def is_step_under_way(self) -> bool:
        return self.swap.is_under_way

    def wait_for_copies(self) -> None:
        """Wait until the neighbours have their copies of the newest snapshot, so that workers can leave. Collective."""
        if not self.has_vacancy:
            self.ahead.wait()
            self.commit.complete_copies()

    @property
    def state_outlives_loss(self) -> bool:
        """Whether the state would survive a worker's failure, as its shards have snapshots."""
        return self.shards.have_copies

    def holders_of_state(self) -> list[list[str]]:
        return self.placement.holders_of_state()
