"""Places the current workers in the grid of replicas, shards and model-parallel groups."""

from collections.abc import Sequence
from dataclasses import astuple
from itertools import compress
from typing import Any

import torch.distributed as dist

from elaswave.base.grouping import grouped
from elaswave.communicator.channel import GroupSpec
from elaswave.engines.sharded.grid import ALL, Grid, fit_grid, have_complete_groups
from elaswave.engines.sharded.recovery.incomplete_groups import IncompleteGroups
from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
from elaswave.engines.sharded.snapshots.copy_routes import copy_routes
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.errors import Differs


class Placement(SnapshotComponent):
    """Knows which worker has which shard, and which workers compute together."""

    def __init__(self, engine: ShardedTraining, incomplete_groups: IncompleteGroups, standby_swap: StandbySwap) -> None:
        super().__init__(engine)
        self._incomplete_groups = incomplete_groups
        self._standby_swap = standby_swap

    def layout(self) -> list[Any]:
        """Return what a new worker must know of the sharding: the script's grid, and sizes of snapshot buffers."""
        return [astuple(self._engine.script_grid), self._standby_swap.snapshot_sizes()]

    def adopt_layout(self, layout: Any) -> None:
        """Adopt the `layout` of the workers that have the state; a standby also begins to allocate snapshot buffers.

        Raises Differs if this worker has built its model for another rank of a model-parallel group.
        """
        engine = self._engine
        grid, snapshot_sizes = layout
        engine.script_grid = Grid(*grid)
        engine.rounds.adopt(engine.script_grid)
        if engine.script_grid.exchanges_tokens and not (self._shards.sharded_for or self._loop.script.is_explicit):
            self._check_mp_rank()
        if snapshot_sizes and not self._loop.workers.has_state:
            self._snapshots.memory.prepare(snapshot_sizes)

    def _check_mp_rank(self) -> None:
        """Raise Differs if this worker has built its model for another rank of a model-parallel group.

        A script may remember which piece of a sequence it has, and which experts.
        """
        mp_size = self._engine.script_grid.mp_size
        if dist.get_rank() % mp_size != self._member.rank % mp_size:
            raise Differs(
                f"has built its model as rank {dist.get_rank()}, but is needed as rank {self._member.rank}, at another "
                "place of a model-parallel group"
            )

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Return the workers whose model-parallel groups are complete."""
        view = self._member.view
        rank_of_worker = view.ranks_by_worker() if view else {}
        ranks = [rank_of_worker.get(worker_id, 0) for worker_id in worker_ids]
        return [*compress(worker_ids, have_complete_groups(ranks, self._engine.script_grid.mp_size))]

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Arrange these workers in a new grid, and return the process groups that it needs, by their axes."""
        engine = self._engine
        if len(self.able_to_compute(worker_ids)) < len(worker_ids):
            return {}  # a model-parallel group is incomplete
        grid = fit_grid(engine.script_grid, len(worker_ids))
        rank = worker_ids.index(self._loop.workers.own_id)
        engine.grid = grid
        engine.registered.grid = grid
        engine.registered.rank = rank
        engine.rounds.adopt(grid)
        # With nothing but sharding, the group of all workers is enough.
        needed_axes = () if grid.shards == grid.size else [axes for axes in grid.all_axes if axes != ALL]
        return {
            axes: GroupSpec(tuple(worker_ids[peer] for peer in grid.ranks_along(axes, rank))) for axes in needed_axes
        }

    def holders_of_state(self) -> list[list[str]]:
        """Return for each shard the ids of the workers that have it, as their own or as a snapshot."""
        engine = self._engine
        if self._incomplete_groups.plan is not None:
            return [*map(list, self._incomplete_groups.plan.holders)]
        workers = self._loop.workers
        grid = engine.grid
        routes = copy_routes(workers.domains_of(workers.ids), self._shards.copies, grid)
        workers_by_shard = grouped(
            (grid.shard_id_of(owner), workers.ids[holder])
            for owner, holder in (*((rank, rank) for rank in range(grid.size)), *routes)
        )
        return [*workers_by_shard.values()]
