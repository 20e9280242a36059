"""Loads a snapshot or a checkpoint into the script's objects, sharded for the present workers."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from elaswave.base.device import CPU
from elaswave.engines.sharded.checkpoints import SHARD_READER
from elaswave.engines.sharded.collectives.process_group import JobGroup
from elaswave.engines.sharded.component import SnapshotPart
from elaswave.engines.sharded.fsdp.default_group import make_group
from elaswave.engines.sharded.fsdp.in_place import end_passes, reshard_units
from elaswave.engines.sharded.memory.resharding_check import Fit
from elaswave.engines.sharded.recovery.shard_loading import filled, free_shards
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.engines.sharded.snapshots.split_state import SplitState
from elaswave.errors import ConfigError
from elaswave.script.loop.checkpoints.state import load_state
from elaswave.state.placeholders import ShardedLeaf, marked_leaves


class Installer(SnapshotPart):
    """The part of a recovery or a resume that changes the script's models and optimizers."""

    def install(self, unsharded: Any, old_state: SplitState) -> None:
        """Reshard the script's objects for the present members, and load the committed shard into them.

        Args:
            unsharded: the rest of the state to load, with placeholders for its sharded tensors.
            old_state: the state before the resharding; the script's aliases of its tensors follow to the new ones.
        """
        engine = self._engine
        group = self._loop.workers.group
        snapshot = self._shards.committed()
        aliases = engine.unkept.aliases(old_state.tensors if old_state.leaves == snapshot.leaves else [])
        shards_move = bool(self._shards.sharded_for) or not self.has_same_place
        end_passes(engine.kept.units)
        device = CPU if engine.headroom.fit is Fit.NOTHING else engine.kept.device
        free_shards(engine.kept, [tensor for tensor, _ in aliases], device)
        make_group(JobGroup(engine, group.rank, group.size), engine.models.meshes.first_name)
        engine.models.meshes.renew(engine.grid, group.rank)
        reshard_units(engine.kept.units)
        self.go_live()
        unsharded = self._shards.frozen_weights.restore(snapshot.frozen, unsharded)
        self._load(unsharded, snapshot.leaves, snapshot.shards[snapshot.own_part])
        new_tensors = self._shards.present_state().tensors
        engine.unkept.renew(aliases, new_tensors, shards_move=shards_move)
        self._shards.note_live(new_tensors)

    def install_again(self) -> None:
        """Load the committed snapshot into the script's objects once more.

        The shards were restored within a step that was abandoned, and the rest of its code has changed them since.
        """
        self.install(self._shards.committed().unsharded, self._shards.present_state())

    @property
    def has_same_place(self) -> bool:
        """Whether this worker has the rank and world size for which the script's tensors are sharded."""
        group = self._loop.workers.group
        return (dist.get_rank(), dist.get_world_size()) == (group.rank, group.size)

    def go_live(self) -> None:
        """Record that the script's tensors are sharded for the present members, and that the failure is over."""
        self._shards.sharded_for = self._loop.workers.ids
        self._loop.status.step_is_abandoned = False
        self._engine.has_lost_member = False
        # The determinism check runs again before the first step, and if a framework's script has ranks of its own.
        self._engine.gradients.restart(
            is_checked=self._shards.committed().step > 0 and not self._loop.ranks.sharded.size
        )

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, of any number of workers."""
        folder = self._member.checkpoints.origin
        grid = self._engine.grid
        leaves = marked_leaves(stored)
        assert folder is not None
        if not leaves:
            why = "is of a model that wasn't sharded; resume it with that script, or load its weights: elaswave export"
            raise ConfigError("checkpoint.resume", str(folder), why)
        own_part = grid.part_of(self._loop.workers.group.rank)
        self._load(stored, leaves, stored[SHARD_READER](grid, own_part))

    def _load(self, unsharded: Mapping[str, Any], leaves: tuple[ShardedLeaf, ...], shard: torch.Tensor) -> None:
        """Put a state into the objects of the script.

        `shard` has the bytes of its sharded tensors, which `leaves` describe, and `unsharded` has the rest.
        """
        rank = self._loop.workers.group.rank
        load_state(
            self._loop, filled(self._engine.kept, unsharded, LocalShards(shard, leaves, self._engine.grid, rank))
        )
