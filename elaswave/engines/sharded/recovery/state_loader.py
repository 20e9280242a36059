"""Loads a snapshot or a checkpoint into the script's objects, sharded for the current workers."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from elaswave.base.device import CPU
from elaswave.engines.sharded.checkpoints import SHARD_READER
from elaswave.engines.sharded.collectives.process_group import JobGroup
from elaswave.engines.sharded.fsdp.default_group import make_group
from elaswave.engines.sharded.fsdp.in_place import reset_forward_backward, reshard_units
from elaswave.engines.sharded.memory.resharding_check import Fit, ReshardingMemoryCheck
from elaswave.engines.sharded.models import ShardedModels
from elaswave.engines.sharded.recovery.shard_loading import free_shards, loadable_state
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.engines.sharded.snapshots.split_state import SplitState
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.errors import ConfigError
from elaswave.script.loop.checkpoints.state import load_state
from elaswave.state.placeholders import ShardedTensorInfo, tensor_infos_in


class StateLoader(SnapshotComponent):
    """Changes the script's models and optimizers in a recovery or a resume."""

    def __init__(self, engine: ShardedTraining, memory_check: ReshardingMemoryCheck, models: ShardedModels) -> None:
        super().__init__(engine)
        self._memory_check = memory_check
        self._models = models

    def load_snapshot(self, common_state: Any, old_state: SplitState) -> None:
        """Reshard the script's objects for the current workers, and load the committed shard into them.

        Args:
            common_state: the state dict to load, with placeholders for its sharded tensors.
            old_state: the state before the resharding; the script's aliases of its tensors follow to the new ones.
        """
        engine = self._engine
        group = self._loop.workers.group
        snapshot = self._shards.committed()
        aliases = engine.unregistered.aliases(
            old_state.tensors if old_state.tensor_infos == snapshot.tensor_infos else []
        )
        shards_move = bool(self._shards.sharded_for) or not self.has_same_rank_and_world_size
        reset_forward_backward(engine.registered.units)
        device = CPU if self._memory_check.fit is Fit.NOTHING else engine.registered.device
        free_shards(engine.registered, [tensor for tensor, _ in aliases], device)
        make_group(JobGroup(engine, group.rank, group.size), self._models.meshes.first_name)
        self._models.meshes.renew(engine.grid, group.rank)
        reshard_units(engine.registered.units)
        self.finish_recovery()
        common_state = self._shards.frozen_weights.restore(snapshot.frozen, common_state)
        self._load(common_state, snapshot.tensor_infos, snapshot.shards[snapshot.own_shard_id])
        new_tensors = self._shards.present_state().tensors
        engine.unregistered.renew(aliases, new_tensors, shards_move=shards_move)
        self._shards.record_tensor_versions(new_tensors)

    def reload_snapshot(self) -> None:
        """Load the committed snapshot into the script's objects once more.

        The shards were restored within a step that was abandoned, and the rest of its code has changed them since.
        """
        self.load_snapshot(self._shards.committed().common_state, self._shards.present_state())

    @property
    def has_same_rank_and_world_size(self) -> bool:
        """Whether this worker has the rank and world size for which the script's tensors are sharded."""
        group = self._loop.workers.group
        return (dist.get_rank(), dist.get_world_size()) == (group.rank, group.size)

    def finish_recovery(self) -> None:
        """Record that the script's tensors are sharded for the current workers, and clear the flags of the failure."""
        self._shards.sharded_for = self._loop.workers.ids
        self._loop.status.step_is_abandoned = False
        self._engine.has_lost_member = False
        self._engine.script_tensors.note_recovery()
        # The determinism check runs again before the first step, and if a framework's script has ranks of its own.
        self._engine.gradients.restart(
            is_checked=self._shards.committed().step > 0 and not self._loop.ranks.sharded.size
        )

    def load_checkpoint(self, checkpoint_state: Mapping[str, Any]) -> None:
        """Load this worker's shard from a checkpoint that any number of workers has written."""
        folder = self._member.checkpoints.origin
        grid = self._engine.grid
        tensor_infos = tensor_infos_in(checkpoint_state)
        assert folder is not None
        if not tensor_infos:
            why = "is of a model that wasn't sharded; resume it with that script, or load its weights: elaswave export"
            raise ConfigError("checkpoint.resume", str(folder), why)
        own_shard_id = grid.shard_id_of(self._loop.workers.group.rank)
        self._load(checkpoint_state, tensor_infos, checkpoint_state[SHARD_READER](grid, own_shard_id))

    def _load(
        self, common_state: Mapping[str, Any], tensor_infos: tuple[ShardedTensorInfo, ...], shard: torch.Tensor
    ) -> None:
        """Put a state into the objects of the script.

        `shard` has the bytes of its sharded tensors, which `tensor_infos` describe, and `common_state` has the rest.
        """
        rank = self._loop.workers.group.rank
        load_state(
            self._loop,
            loadable_state(
                self._engine.registered, common_state, LocalShards(shard, tensor_infos, self._engine.grid, rank)
            ),
        )
