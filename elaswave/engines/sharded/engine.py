"""The engine for training loops whose model FSDP2 has sharded.

A layer needs the local shards (the "rows") of all workers, so all compute at the same time, in rounds of one batch
each. When a worker fails, the script must not see an error within its step: the rest of the step goes on with invalid
values and counts as nothing. Then the others restore the state after the last step, resharded for one worker less, and
the step is offered again.
"""

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import astuple
from functools import partial
from itertools import compress
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from elaswave.base.device import CPU, PendingRead
from elaswave.core.engine import StepResult
from elaswave.core.joining import SoloClient
from elaswave.core.member import Member
from elaswave.engines.sharded import memory_check, torch_fsdp, torch_patches
from elaswave.engines.sharded.ahead import RunAhead
from elaswave.engines.sharded.block_buffers import BlockBuffers
from elaswave.engines.sharded.checkpoints import RowSaver
from elaswave.engines.sharded.first_round import FirstRound
from elaswave.engines.sharded.gathered import as_shards
from elaswave.engines.sharded.grid import ALL, Grid, fit_grid, have_partners
from elaswave.engines.sharded.guards import UnkeptTensors, check_same_block, refuse_global_batch
from elaswave.engines.sharded.headroom import Fit, Headroom
from elaswave.engines.sharded.kept import RoundAssignment, ShardedGradients, ShardedKept
from elaswave.engines.sharded.loading import preserving_states
from elaswave.engines.sharded.master_weights import Bucket
from elaswave.engines.sharded.mixed_gradients import MixedGradients
from elaswave.engines.sharded.neighbours import Neighbours
from elaswave.engines.sharded.process_group import JobGroup
from elaswave.engines.sharded.rows import CommittedRows
from elaswave.engines.sharded.script_tensors import ScriptTensors
from elaswave.engines.sharded.served_check import ServedCheck, ServedGather
from elaswave.engines.sharded.shards import copy_routes, split_state
from elaswave.engines.sharded.side_stream import PostedMessages
from elaswave.engines.sharded.sums import Reduce
from elaswave.engines.sharded.swap import Swap
from elaswave.engines.sharded.torch_fsdp import Unit
from elaswave.engines.sharded.vacancy import Vacancy
from elaswave.engines.sharded.whole_steps import WholeSteps
from elaswave.engines.sharded.whole_tensors import WholeTensors
from elaswave.engines.sharded.whole_weights import WholeWeights
from elaswave.errors import ConfigError, Differs, ElasWaveError, LaunchError, NotElastic, PeerLost
from elaswave.launch.worker.exit_report import this_worker
from elaswave.links.group import Group, GroupSpec
from elaswave.links.spans import Messages
from elaswave.run.run_folder import fix_places, has_begun, has_fixed_places
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.state import adopt_position, script_state_of
from elaswave.script.loop.step import SideReport, Step
from elaswave.state import states
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.digests import Digests

Result = TypeVar("Result")


class ShardedEngine(LoopEngine):
    """The engine in which each worker has a local shard of every sharded tensor, and copies of its neighbours'.

    Attributes:
        grid: how the members share the model now; `script_grid`: as the script has sharded it.
        has_begun: the first loop has begun, so there are other workers.
        wants_only_shapes: collectives only need to return the right shapes; see `for_shapes`.
        syncs_within_batch: modules for which `set_requires_gradient_sync` counts, as each batch ends with it true.
        save_together: a function that saves in place of `Job.on_stop` and the job's own checkpoint; all workers call it
            at a stop.
        posted: by axes, the last sends and receives that a batch has begun.
        has_lost_member: a member was lost, and what the script computes now is worthless.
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
        self.wants_only_shapes = False
        self.save_together: Callable[[], str] | None = None
        self.syncs_within_batch = set[Any]()
        self.posted = dict[str, PostedMessages]()
        self.rows = CommittedRows(self)
        self.ahead = RunAhead(self)
        self.neighbours = Neighbours(self)
        self.swap = Swap(self)
        self.block_buffers = BlockBuffers()
        self.first_round = FirstRound(self)
        self.served_check = ServedCheck(self)
        self.headroom = Headroom(self)
        self.vacancy = Vacancy(self)
        self.whole_tensors = WholeTensors(self, self.kept)
        self.whole_steps = WholeSteps(self)
        self.whole_weights = WholeWeights(self)
        self.mixed_gradients = MixedGradients(self)
        self.script_tensors = ScriptTensors(self)
        self.kept.whole_steps = self.whole_steps
        self.unkept = UnkeptTensors(self.kept, lambda: loop.is_in_step and self.is_live)
        self.meshes = torch_fsdp.Meshes()
        self.gradients = ShardedGradients(self, lambda: self.kept.units)
        self.rounds = RoundAssignment(loop.workers, loop.ranks)
        loop.gradients = self.gradients
        loop.assignment = self.rounds
        loop.saver = RowSaver(
            member,
            self.kept,
            self.rows.committed,
            lambda: script_state_of(loop),
            lambda: loop.status.weights_digest,
            lambda: self.script_grid,
            self.vacancy.served_parts,
        )
        self._keep_calls: list[tuple[Any, int | None]] = []
        self._first_step = 0  # of this worker in the present loop
        self._num_repeats = 0  # how often the next step has been offered in vain

        # until the job has begun, the rows of a spare must be the right ones
        member.client.wait_for_local_rank(until=lambda: has_begun(member.run_folder))
        if has_fixed_places(member.run_folder):
            member.wait_for_local_rank()
        if not this_worker.lacks_gpu:  # such a spare's GPU will have index 0
            _ = member.device  # a spare waits for its GPU here: `fully_shard` binds a model to the current one for good
        rank, size = (int(torch_fsdp.launched(name)) for name in ("RANK", "WORLD_SIZE"))
        if (
            loop.workers.has_state
        ):  # a later training is sharded over those that have ended the last one, and still live
            with suppress(PeerLost):
                member.mesh.poll()
            alive = [*filter(member.client.newest_view.member, loop.workers.ids)]
            rank, size = alive.index(loop.workers.own_id), len(alive)
        torch_fsdp.make_group(JobGroup(self, rank, size))
        if member.training_index == 0 and not isinstance(member.client, SoloClient):
            gc.freeze()  # a recovery looks for sharded tensors among all objects, most of which are of imports
        torch_patches.distribute_alone()
        torch_patches.draw_as_one()
        torch_patches.copy_by_row()
        torch_patches.note_local_shards(self.script_tensors.note_local)
        torch_patches.replace_reductions(self.whole_tensors)
        torch_patches.replace_gathers(self.whole_tensors)

    def leave(self, member: Member, error: BaseException | None) -> None:
        """Leave the job; if a failure may have caused the script's error, first save the state and restart.

        Such an error would hit all survivors, and the state would be lost with them.
        """
        try:
            if self.may_stem_from_failure(error):
                self.rows.script_error = f"{type(error).__name__}: {error}"
                self.loop.status.step_is_abandoned = True
                self.loop.workers.recover(within_step=True)
        finally:
            super().leave(member, error)

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        return isinstance(error, Exception) and not isinstance(error, ElasWaveError) and self._is_step_interrupted()

    def _is_step_interrupted(self) -> bool:
        """Return whether the script has computed with values that a failure made invalid, and recovery is still due."""
        if self.loop.present_step is None or self.rows.is_restored or not self.member.views.is_recovered:
            return False
        try:
            self.member.carrier.confirm(self.loop.workers.group)  # an aborted gather leaves arbitrary bytes
        except PeerLost:
            return True
        return self.has_lost_member or self.loop.status.step_is_abandoned

    def close(self) -> None:
        self.kept.by_row.close()
        self.whole_steps.close()
        self.whole_weights.close()
        self.mixed_gradients.close()
        self.gradients.close()
        self.block_buffers.close()
        self.rows.snapshots.memory.release()
        super().close()

    # -- what the script keeps ---------------------------------------------------------------------------------

    def mesh(self, partners: int) -> DeviceMesh:
        """Return a device mesh with the dimensions `dp` and `tp`; see `Job.mesh`."""
        data_parallel, remainder = divmod(dist.get_world_size(), max(1, partners))
        if remainder or partners < 1:
            why = f"can't divide {dist.get_world_size()} workers; give one of their divisors"
            raise ConfigError("job.mesh", f"tp={partners}", why)
        device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
        return init_device_mesh(device.type, (data_parallel, partners), mesh_dim_names=("dp", "tp"))

    def keep(self, thing: Any, copies: int | None) -> None:
        self.rows.copies = copies or self.rows.copies
        self._keep_calls.append((thing, copies))
        if isinstance(thing, torch.optim.Optimizer):
            self.whole_steps.admit(thing)
        self.kept.add(thing)

    def gives_way(self) -> bool:
        """Return whether another engine can take over, as nothing is kept yet; if so, remove the hooks in torch."""
        if self.kept.objects:
            return False
        self._leave_torch()
        return True

    def suits_kept_models(self) -> bool:
        """Return whether the job needs this engine: a kept model is sharded, or the training has begun with it."""
        return self.has_begun or bool(torch_fsdp.units_of(self.kept.modules))

    def give_way_to(self, other: LoopEngine) -> None:
        """Hand the kept objects over to another engine, as the script has imported `fully_shard` but not used it."""
        self._leave_torch()
        other.on_stop = self.on_stop
        other.loop.kept.buffer_rules = self.kept.buffer_rules
        for thing, copies in self._keep_calls:
            other.keep(thing, copies)

    def _leave_torch(self) -> None:
        """Remove this engine's process group and optimizer hooks from torch, before another engine takes over."""
        torch_fsdp.leave_group()
        self.kept.by_row.close()
        self.whole_steps.close()
        self.whole_weights.close()

    def share_newly_kept(self) -> None:
        """Give the objects that were kept since the last loop the first worker's values, except sharded tensors."""
        loop = self.loop
        kept = self.kept
        workers = loop.workers

        has_new = len(kept.objects) > self.num_shared
        has_new_data = (
            loop.member.step == 0 and loop.status.index > 0
        )  # those of the first loop may only have been evaluated

        def share() -> None:
            data = f" and data {loop.batches.identity()}" if has_new_data else ""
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
            self.kept.load(states.replace_marks(unsharded, lambda number, _: tensors[number]), start)

    @property
    def is_main(self) -> bool | None:
        return super().is_main if self.kept.objects else None

    # -- the state ---------------------------------------------------------------------------------------------

    def state_to_send(self) -> dict[str, Any]:
        """Return the state that all workers have in common, with marks in place of sharded tensors."""
        return self.rows.present_state().unsharded

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Adopt the position in the training that another worker has sent.

        This new worker gets its shard when it begins the next step together with the others.
        """
        loop = self.loop
        adopt_position(loop, sent)
        loop.status.main_id = sent["main"]
        self.num_shared = len(self.kept.objects)

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        self.rows.load_checkpoint(stored)

    def restoring_variables(self) -> AbstractContextManager[None]:
        return preserving_states(self.kept)

    def save(self, timeout_s: float | None = None) -> None:
        if self.has_vacancy:  # the script's own ways to save need its model
            self.rows.save_before_end()
            self.stop_advice = self.member.checkpoints.advice()
        elif self.save_together is None:
            super().save(timeout_s)
        else:
            self.stop_advice = self.save_together()

    @property
    def writes_checkpoints(self) -> bool:
        return True

    def digest_weights(self) -> Digests:
        digests = Digests()
        digests.note("", self.rows.snapshots.newest.weights_digest)
        return digests

    # -- the course of a step ----------------------------------------------------------------------------------

    def before_loop(self) -> None:
        """Check the kept models and optimizers before a training loop, and learn their device meshes.

        The collectives of new FSDP2 units (parameters that are gathered together) are routed through this engine.
        """
        kept = self.kept
        known_units = {id(unit) for _, unit in kept.units}
        kept.units = torch_fsdp.units_of(kept.modules)
        self.for_shapes(kept.module_states.probe)(kept.modules)
        names = kept.names_by_id()
        for optimizer in kept.optimizers:
            if not any(id(parameter) in names for group in optimizer.param_groups for parameter in group["params"]):
                why = "trains no parameter of a kept model: make it after the calls of fully_shard"
                raise ConfigError("job.keep", type(optimizer).__name__, why)
        if self.member.training_index and not self.has_begun:  # free the models of earlier trainings
            gc.unfreeze()
            gc.collect()
        unkept_name, meshes = torch_fsdp.others_of(kept.units)
        if unkept_name:
            reason = "is sharded, but not kept"
            remedy = "call job.keep with it, too; or delete it, if its training is over"
            raise NotElastic("job.keep", unkept_name, reason, remedy)
        grid = torch_fsdp.grid_of(kept.units, torch_fsdp.context_of(meshes, kept.units))
        self.meshes.learn(meshes, kept.units, grid)
        if not self.has_begun:
            self.script_grid = grid
            self.rounds.adopt(grid)
        block_names = torch_fsdp.block_names(kept.modules)
        new_units = [pair for pair in kept.units if id(pair[1]) not in known_units and not isinstance(pair[1], Bucket)]
        for module, unit in new_units:
            self._take_over(module, unit, block_names[module])
        for module, _ in new_units:  # only now, as a module may have a second unit for its experts
            module.unshard()  # makes the parameters that backward fills; nothing is sent yet
            module.reshard()
        self.mixed_gradients.before_loop()
        self.whole_weights.before_loop()

    def _take_over(self, module: Any, unit: Unit, name: str) -> None:
        """Route the gathers and reductions of an FSDP2 unit through this engine."""
        reduce = Reduce(unit, partial(self._add_gradients, name), self.block_buffers, self.is_batch_worthless)
        if self.syncs_within_batch.isdisjoint(unit.modules):
            torch_fsdp.reduce_each_batch(unit)
            if unit.device == CPU:
                torch_fsdp.skip_gathers(unit, self.is_batch_worthless)
            elif self.member.is_exact:
                torch_fsdp.pack_gradients_unwidened(unit)
        else:
            torch_fsdp.accumulate_within_batch(unit)
        if unit.mesh_info.is_spmd_mesh and module in self.kept.modules:
            module.register_forward_hook(partial(refuse_global_batch, unit.mesh_info.dp_mesh_dims))
        torch_fsdp.take_collectives(unit, ServedGather(self, module, name), reduce, reduce.alone)
        module.set_gradient_divide_factor(1.0)  # float16 would be divided before it is summed
        module.set_reduce_scatter_unused_params(True)  # nothing else tells which are left out

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Begin to train in a loop; if all workers begin here (`is_first_step`), take its first snapshot together."""
        self.has_begun = True
        self._first_step = self.member.step + 1
        if self.loop.status.is_founder and self.script_grid.exchanges_tokens:
            fix_places(self.member.run_folder)
        if is_first_step:
            self.loop.workers.run_together(self._copy_first_rows)

    def _copy_first_rows(self) -> None:
        """Take the first snapshot of a loop; initial workers first check that the job fits in memory."""
        self.whole_weights.after_restoring()
        if self.loop.status.is_founder:
            memory_check.check_hosts(self)
            memory_check.check_devices(self)
        self.loop.workers.group.barrier()  # in place of a step's vote; see `snapshots`
        self.rows.copy_state()

    def before_step(self, step: Step) -> None:
        """Prepare for a step's code: unless it is replayed, save the script's variables so that it can be repeated."""
        self.has_begun = True  # also in a replay, where torch's process group answers alone
        self.rows.needs_all_ranks = False  # the script may keep an evaluation's iterator
        if not self.loop.replay.is_on:
            self.loop.script.snapshot_before_step()
            self.swap.begin_step()
            self.ahead.before_step()
            self.whole_weights.before_step()

    def parameters_of_backward(self) -> list[torch.Tensor]:
        """Return the parameters that backward gives gradients: FSDP2's gathered ones, and those that aren't sharded."""
        gathered = [part._unsharded_param for _, unit in self.kept.units for part in unit.fsdp_params]
        return [*gathered, *(parameter for parameter in self.kept.parameters() if not self.kept.is_sharded(parameter))]

    def before_batches(self) -> None:
        self.block_buffers.open()
        self.mixed_gradients.before_batches()
        self.whole_weights.before_batches()
        self.swap.before_batches()
        self.first_round.before_batches()
        self.served_check.before_batches()
        self.ahead.before_batches()

    def _add_gradients(self, name: str, unit: Unit, rows: torch.Tensor) -> bool:
        """Add the gradients that backward has made for an FSDP2 unit to the step's sums; `Reduce` calls this.

        `name` is that of the unit's module, and `rows` has a row for each shard. Return whether the script is kept from
        reading the unit's `.grad`.
        """
        if (sums := self.gradients.sharded_sums) is None:
            return False
        self.check_lockstep(f"reduces the gradients of {name}")
        is_hidden = sums.expect(unit, counts=self.is_live)
        if self.is_live:
            self.gradients.add_to_batch_digest(rows)
            if not self.rounds.is_recheck:
                sums.add(unit, rows)
        else:
            sums.drop_totals()
        self.ahead.after_collective()
        return is_hidden

    def batch_weight(self) -> float | None:
        """Return the weight of the batch that the script computes; None if another worker counts that batch."""
        step = self.loop.present_step
        if step is None or not self.rounds.adds_gradients:
            return None
        return self.mixed_gradients.batch_weight() if self.grid.mixes_gradients else step._weight

    def after_batch(self) -> None:
        """Finish the communication of the batch just computed; raise PeerLost if a member has failed during it."""
        self.launch_posted()
        self.mixed_gradients.after_batch()
        self.whole_weights.after_batch()
        self.ahead.after_batch()
        if self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.batch_gradients.end_batch()
        if self.has_lost_member:
            raise PeerLost(self.member.newest_epoch())
        self.served_check.after_batch()
        self.first_round.after_batch()

    def pending_reads(self) -> list[PendingRead]:
        return self.ahead.pending_reads()

    def side_reports(self) -> list[SideReport]:
        return [SideReport(self.rows.snapshots.note_arrival, self.ahead.learn)]

    def confirm_results(self) -> None:
        """Raise PeerLost if a queued collective may have failed; all call this before reporting what came of it.

        In a loop over batches, also check that no other worker still waits to gather or reduce a block of the model.
        """
        if self.rounds.all_batches:
            check_same_block(self.member, self.loop.workers.group, "needs no further block")
        self.member.carrier.prove(self.loop.workers.group)

    def agree(self) -> bool:
        """Count an agreement and return true, without any message.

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
        self.whole_weights.after_batches()
        self.headroom.note_peak()
        if is_abandoned and self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.give_zeros()

    def compute_together(self, work: Callable[[], Result]) -> Result:
        return self.whole_tensors.gather(work)

    def free_gathered_weights(self) -> None:
        self.kept.reshard()

    def after_evaluation(self) -> None:
        self.kept.reshard()

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare an optimizer to step the local shards as plain tensors, unless it needs unsharded parameters.

        In a step that is rechecked, it also steps a sample of the neighbours' shards.
        """
        self.whole_weights.before_optimizer(optimizer)
        if optimizer in self.whole_steps:
            return
        callbacks = self.communicate(lambda: self.neighbours.join_step(optimizer)) if self.loop.is_in_step else None
        self.kept.by_row.begin(optimizer, callbacks)

    def agree_on_step(self) -> StepResult | None:
        """Snapshot and commit the step; return None if a failure means that it is offered again.

        A step counts when all copies of its shards are complete.
        """
        loop = self.loop
        step = loop.present_step
        assert step is not None
        self.kept.reshard()
        was_left = loop.status.is_left
        loop.status.is_left = False
        if step.whole and not loop.status.step_is_abandoned:
            try:
                self._copy_new_rows(step, may_travel=not (was_left or self._num_repeats))
            except PeerLost:
                loop.status.step_is_abandoned = True
        if loop.status.step_is_abandoned:
            can_repeat = loop.ranks.sharded.note_interruption(step, was_left=was_left) and not was_left
            # what a framework has counted in this step is not put back, and a standby would take it over
            with self.swap.possible_in(step if can_repeat and not loop.inspector.follows_framework else None):
                self._recover_behind_step()
            if self.member.step != step.number:
                if was_left:  # the script has left its loop, and won't take the step again
                    loop.script.return_to_step()
                    raise self.rows.save_stranded()
                loop.script.end_step(is_offered_again=True)
                self._num_repeats += 1
                return None
            loop.present_step = step  # other members had all copies, so it counts after all
        if step.whole:
            self.ahead.note_step(step)
        loop.script.end_step(is_offered_again=False)
        loop.admission.lacks_values = False
        self._num_repeats = 0
        return loop.close_step()

    def _copy_new_rows(self, step: Step, *, may_travel: bool) -> None:
        """Advance the loop's position past a finished step, and snapshot the new shards. Collective; raises PeerLost.

        `may_travel`: the script may begin the next step while the snapshot is copied, if this step allows that.
        """
        loop = self.loop
        may_travel = may_travel and self.ahead.is_possible_after(step)
        loop.comparison.commit()
        loop.move_to(step.number, next_batch=step._next_batch)
        loop.ranks.sharded.capture_behind(step)
        began_s = self.member.recorder.clock.monotonic()
        if self.member.device == CPU:  # there the shard is copied before the next message could tell of a failure
            self.member.mesh.poll()
        self.copy_rows(f"has ended step {step.number}", may_travel=may_travel)
        took_s = self.member.recorder.clock.monotonic() - began_s
        loop.reports.snapshot_fields = {"snapshot_s": took_s, "snapshot_bytes": self.rows.snapshots.memory.num_bytes}
        self.headroom.note_step()

    def copy_rows(self, activity: str, *, may_travel: bool = False) -> None:
        """Make the script's present tensors the snapshot of the last step. Collective; raises PeerLost.

        Args:
            activity: describes where the script is, which must be the same on all workers.
            may_travel: the script may go on before the copies have arrived; see `ahead`.
        """
        self.whole_weights.before_commit()
        is_compared = self.loop.compares_weights(self.member.step)
        weights = self.kept.start_digest(self.member.mesh.read) if is_compared else None
        self.rows.copy_state(activity, weights, may_travel=may_travel)

    @property
    def has_pending_step(self) -> bool:
        return self.ahead.pending is not None

    @property
    def num_final_lines(self) -> int:
        return super().num_final_lines if self.ahead.pending is None else self.ahead.pending.num_lines

    def when_counted(self, write_events: Callable[[], None]) -> None:
        if self.ahead.pending is None:
            super().when_counted(write_events)
        else:
            self.ahead.pending.events.append(write_events)

    def wait_for_pending_step(self) -> None:
        self.ahead.wait()

    def forget_pending_step(self) -> None:
        if self.has_pending_step:
            self.ahead.go_back()
            self.loop.script.return_to_step()

    def _recover_behind_step(self) -> None:
        """Restore the last committed state once the code of an abandoned step has run to its end.

        If the recovery took place within that step, the restored snapshot is only loaded again.
        """
        loop = self.loop
        loop.present_step = None
        if self.rows.is_restored:
            self.rows.install_again()
        else:
            loop.workers.recover()
        loop.status.step_is_abandoned = False
        self.rows.is_restored = False

    def secure_step(self) -> None:
        """Write the checkpoints that are due; after steps 1, 2, 4, 8... of a loop, look for tensors at risk.

        These are tensors that the script carries between steps, but that no snapshot has.
        """
        super().secure_step()
        steps_here = self.member.step - self._first_step + 1
        if steps_here.bit_count() == 1 and not self.has_vacancy:  # ever more rarely, as it takes a while
            self.unkept.watch(self.rows.tensors(), refuses=steps_here == 1)
            self.script_tensors.inspect()

    # -- communication on behalf of the script -----------------------------------------------------------------

    @property
    def is_live(self) -> bool:
        """Whether the other workers run the same code now, so that they answer this worker's collectives."""
        return (
            self.has_begun
            and not self.has_lost_member
            and not self.loop.is_catching_up
            and not self.member.has_finished
        )

    def is_batch_worthless(self) -> bool:
        """Return whether the script is in a batch that only runs its lines: in a replay, or after a failure."""
        return not self.is_live and self.loop.status.open_batch is not None

    def group_along(self, axes: str) -> Group:
        """Return the group of the workers that differ from this one only along these axes of the `Grid`.

        Outside of batches this also notes that the script has communicated, after which no standby can join its
        batches.
        """
        self.swap.has_communicated |= not self.loop.status.is_computing
        has_all = self.grid.stride(axes)[0] == self.grid.size
        return self.loop.workers.group if has_all else self.member.mesh.group(axes)

    def carry(self, device: torch.device, work: Callable[[CollectiveGroup], object], axes: str) -> bool:
        """Run a collective for the script among the workers along some axes; return whether its result is valid.

        All workers call this, each for its own group.

        In a loop over batches it is only queued in the present stream; the vote behind that loop tells if it worked.
        """
        self.check_not_ended("its forward")
        self.communicate(lambda: self.carry_now(device, work, axes, is_queued=bool(self.rounds.all_batches)))
        return self.is_live

    def carry_now(
        self, device: torch.device, work: Callable[[CollectiveGroup], object], axes: str, *, is_queued: bool = False
    ) -> None:
        """Run a collective, `work`, among the workers along some axes of the `Grid`. Unlike `carry`, raise PeerLost.

        The engine uses this for its own purposes. With `is_queued`, the collective is only queued in the device's
        present stream.
        """
        transport = self.member.carrier.order if is_queued else self.member.carrier.carry
        group = self.group_along(axes)
        transport(self.loop.workers.group, self.carried_groups(), device, lambda via: work(via(group)))

    def shift(self, device: torch.device, sends: Messages, receives: Messages) -> None:
        """Queue sends and receives between devices, which count after `confirm_results` and a vote; raises PeerLost."""
        group = self.loop.workers.group
        if device == CPU:
            group.shift(sends, receives)
            return
        self.member.carrier.order(group, self.carried_groups(), device, lambda via: via(group).shift(sends, receives))

    def carried_groups(self) -> list[Group]:
        return [*map(self.group_along, self.grid.carried_axes)]

    def launch_posted(self) -> None:
        """Launch the sends and receives that the batch has posted.

        Call this before waiting for other workers, which may be waiting for these messages.
        """
        while self.posted:
            self.posted.popitem()[1].launch()

    @property
    def is_on_device(self) -> bool:
        """Whether some unit computes on an accelerator, even if its shards are offloaded."""
        return any(unit.device != CPU for _, unit in self.kept.units)

    def communicate(self, work: Callable[[], Result]) -> Result | None:
        """Run `work`, which communicates for the script, and return its result; None if the others can't answer.

        A failure is noted instead of raised, as the script must not see it.
        """
        self.swap.has_communicated |= not self.loop.status.is_computing
        if self.is_live and not self.served_check.is_on:
            try:
                return work()
            except PeerLost:
                self.note_loss()
        return None

    def for_shapes(self, work: Callable[..., Result]) -> Callable[..., Result]:
        """Wrap a function so that it may communicate before the first loop.

        Its collectives then return the right shapes, but no valid values.
        """

        def run(*arguments: Any, **options: Any) -> Result:
            wanted_before = self.wants_only_shapes
            self.wants_only_shapes = True
            try:
                return work(*arguments, **options)
            finally:
                self.wants_only_shapes = wanted_before

        return run

    def check_all_do(self, activity: str) -> None:
        """Check that all workers have come to the same collective `activity`; skipped in loops over batches."""
        if not self.rounds.all_batches:
            self.communicate(lambda: self.loop.workers.gather(activity, None))

    def check_lockstep(self, activity: str) -> None:
        """Check, in a loop over batches, that the workers' next collective is for the same block."""
        self.launch_posted()
        if self.rounds.all_batches:
            self.communicate(lambda: check_same_block(self.member, self.loop.workers.group, activity))

    def check_not_ended(self, what: str) -> None:
        """Raise ConfigError if the job has ended, as `what` the script does with its model needs the other workers."""
        if self.member.has_finished and self.grid.size > 1:
            why = "needs the other workers, but the job has ended: do it within `with ew.join() as job:`"
            raise ConfigError("a sharded model", what, why)

    # -- members come and go -----------------------------------------------------------------------------------

    @contextmanager
    def needing_ranks(self, size: int) -> Iterator[None]:
        """Mark the code in this context as needing the evaluation shares of all `size` ranks.

        After a failure within a step, that step is repeated. Outside of steps, all workers restart from the last step.
        """
        if self.is_live and not self.loop.is_in_step and len(self.loop.workers.ids) < size:
            self.rows.restart_for_evaluation()
        before = self.rows.needs_all_ranks
        self.rows.needs_all_ranks = self.is_live
        try:
            yield
        finally:
            self.rows.needs_all_ranks = before

    def restart_from_snapshot(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        self.rows.save_and_restart(why, num_coming, needs_all=needs_all)

    def end_at_snapshot(self, why: str) -> NoReturn:
        self.rows.save_before_end()
        raise LaunchError(f"{why}. The job ends after step {self.member.step}. {self.member.checkpoints.advice()}")

    def note_loss(self) -> None:
        """Note that a member has failed while the script computes, so that it can go on with invalid values.

        Where nothing will be repeated (no step, batch or gather), the state is saved, and LaunchError is raised.
        """
        self.has_lost_member = True
        if not (self.abandon_step() or self.rounds.all_batches or self.whole_tensors.repeats):
            self.rows.is_stranded = True
            self.loop.workers.recover()

    def abandon_step(self) -> bool:
        self.loop.status.step_is_abandoned |= self.loop.is_in_step
        return self.loop.is_in_step

    def recover_in_step(self) -> bool:
        """Restore the shards to compute all batches of the step again; return false if the step is abandoned.

        The step is abandoned if the script has changed its shards since the last step, as in a second pass; if it holds
        further sharded tensors, which it may have made for this step; or if other workers have passed its batches.
        It is also abandoned in the loop of a framework's script, which keeps what it has made of the interrupted batch;
        and with model-parallel groups, which may have to wait between two steps.
        """
        loop = self.loop
        if self.script_grid.partners > 1:
            return not self.abandon_step()
        self.whole_weights.adopt_changes()
        state = self.rows.present_state()
        awaits_main = self.member.client.newest_view.successor is not None  # who is to take part in this step
        if awaits_main or loop.ranks.sharded.size or self.rows.has_changed(state) or self.unkept.find(state.tensors):
            return not self.abandon_step()
        if loop.ranks.framework.has_counted_in_pass():  # of invalid values, and other workers may get these batches
            return not self.abandon_step()
        assert loop.present_step is not None
        loop.buffers.end_batch(None)  # undoes what the interrupted batch has changed
        self.rows.is_within_batches = True
        try:
            with self.swap.possible_in(loop.present_step if self.swap.can_be_followed else None):
                loop.workers.recover(within_step=True)
        finally:
            self.rows.is_within_batches = False
        if not loop.status.step_is_abandoned:
            loop.present_step._begin_anew(self.gradients.open())
            loop.rechecks.skip_drawn_checks(loop.present_step.number)
        return not loop.status.step_is_abandoned

    @property
    def is_repeating_step(self) -> bool:
        """Whether the next step is offered again after a failure, so that new members wait until it counts.

        This holds only once for a step: if workers keep failing in it, they must be replaced.
        """
        return self._num_repeats == 1 and self.headroom.fit is Fit.STEP and not self.has_vacancy

    @property
    def has_vacancy(self) -> bool:
        return self.vacancy.is_open

    def must_wait_for_workers(self) -> bool:
        return self.vacancy.must_wait() or self.headroom.must_wait()

    def drop_interrupted_work(self) -> None:
        """Drop the checks, gradient sums and snapshot in transit that a failure has interrupted.

        This waits until the copies to the host that were queued before the failure have ended.
        """
        self.neighbours.forget()
        self.block_buffers.close()
        if self.gradients.sharded_sums is not None:
            self.gradients.sharded_sums.drop_totals()
        self.rows.snapshots.abort_transit()

    def begin_resharding(self) -> None:
        """Drop interrupted work, and let the process groups form while the state is resharded."""
        self.drop_interrupted_work()
        _, first_unit = self.kept.units[0]
        self.member.carrier.prepare(self.loop.workers.group, self.carried_groups(), first_unit.device)

    def wait_for_copies(self) -> None:
        if not self.has_vacancy:
            self.ahead.wait()
            self.rows.complete_copies()

    def patience_for_standby_s(self) -> float:
        return self.swap.patience_s()

    @property
    def is_step_under_way(self) -> bool:
        return self.swap.is_under_way

    @property
    def state_outlives_loss(self) -> bool:
        return self.rows.have_copies

    def layout(self) -> list[Any]:
        """Return what a new worker must know of the sharding: the script's grid, and sizes of snapshot buffers."""
        return [astuple(self.script_grid), self.swap.snapshot_sizes()]

    def adopt_layout(self, layout: Any) -> None:
        """Adopt the `layout` of the members that have the state; a standby also begins to allocate snapshot buffers.

        Raises Differs if this worker has built its model for another place in a model-parallel group.
        """
        grid, snapshot_sizes = layout
        self.script_grid = Grid(*grid)
        self.rounds.adopt(self.script_grid)
        if self.script_grid.exchanges_tokens and not (self.rows.cut_for or self.loop.script.is_explicit):
            self._check_place()
        if snapshot_sizes and not self.loop.workers.has_state:
            self.rows.snapshots.memory.prepare(snapshot_sizes)

    def _check_place(self) -> None:
        """Raise Differs if this worker has built its model for another place in a model-parallel group.

        A script may remember which piece of a sequence it has, and which experts.
        """
        partners = self.script_grid.partners
        if dist.get_rank() % partners != self.member.rank % partners:
            raise Differs(
                f"has built its model as rank {dist.get_rank()}, but is needed as rank {self.member.rank}, at another "
                "place of a model-parallel group"
            )

    def founders(self, worker_ids: tuple[str, ...]) -> tuple[str, ...]:
        return worker_ids

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Return the workers whose model-parallel groups are complete."""
        view = self.member.view
        by_worker = view.ranks_by_worker() if view else {}
        ranks = [by_worker.get(worker_id, 0) for worker_id in worker_ids]
        return [*compress(worker_ids, have_partners(ranks, self.script_grid.partners))]

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Adopt the grid for these workers, and return the groups that it needs, by their axes."""
        if len(self.able_to_compute(worker_ids)) < len(worker_ids):
            return {}  # these members won't compute
        grid = fit_grid(self.script_grid, len(worker_ids))
        rank = worker_ids.index(self.loop.workers.own_id)
        self.grid = grid
        self.kept.grid = grid
        self.kept.rank = rank
        self.rounds.adopt(grid)
        needed = () if grid.shards == grid.size else [axes for axes in grid.all_axes if axes != ALL]
        return {axes: GroupSpec(tuple(worker_ids[peer] for peer in grid.ranks_along(axes, rank))) for axes in needed}

    def holders_of_state(self) -> list[list[str]]:
        """Return for each shard the ids of the workers that have it, as their own or as a snapshot."""
        if self.vacancy.plan is not None:
            return [*map(list, self.vacancy.plan.holders)]
        workers = self.loop.workers
        grid = self.grid
        routes = copy_routes(workers.domains_of(workers.ids), self.rows.copies, grid)
        by_part: dict[int, list[str]] = {}
        for owner, holder in (*((rank, rank) for rank in range(grid.size)), *routes):
            by_part.setdefault(grid.part_of(owner), []).append(workers.ids[holder])
        return [*by_part.values()]

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """Reshard the state for the present members, if they may have changed. All that have the state call this.

        `is_new_view`: the workers have just formed their groups for a view, so standbys may be admitted first.
        """
        if is_new_view and self.loop.workers.all_begin:  # the first snapshot alone may exceed a container
            memory_check.check_hosts(self)
        if is_new_view:
            self.swap.admit_standbys()
        else:
            self.rows.note_first_batch()
        settled_for = self.vacancy.members if self.has_vacancy else self.rows.cut_for
        if is_new_view or settled_for != self.loop.workers.ids:
            self.whole_weights.adopt_changes()
            with as_shards():
                self.rows.recut()
            self.whole_weights.after_restoring()
