"""Checks a new worker by letting one worker recompute its batch, while the others only send their shards.

A batch needs the shards of all workers. They could all compute one, but on CPUs they take cores and bandwidth from each
other. So the checker names each block that it gathers, and the others have FSDP2 prepare their shard of it.

Anything else that the batch asks of them gets a invalid answer. Its gradients then differ, as they do if the batch
writes to shards. So a difference proves nothing here, and only makes all workers compute; see `Rechecks`.
"""

from contextlib import suppress
from typing import Any

import torch

from elaswave.communicator.group import Group
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.master_weights import Bucket
from elaswave.errors import PeerLost
from elaswave.script.assigned import assigned
from elaswave.script.loop.kind import Driver
from elaswave.state import states


class _ShardSent(Exception):
    """Ends FSDP2's `unshard` before it keeps anything: this worker needs no unsharded weights."""


class SingleWorkerRecheck(EngineComponent[ShardedCore]):
    """The recheck of a batch by one worker, the checker, to which the other workers only send their shards."""

    def __init__(self, engine: ShardedCore, collectives: Collectives) -> None:
        super().__init__(engine)
        self._collectives = collectives
        engine.loop.checks.rechecks.allows_single_checker = self._is_possible

    def _is_possible(self) -> bool:
        """Return whether one worker can recompute a batch to verify it, while the others only send their shards.

        On devices that saves nothing, as each computes by itself. In a framework's batches, workers meet in more than
        gathers.
        """
        engine = self._engine
        loop = self._loop
        has_framework = (
            loop.status.kind.driver is Driver.FRAMEWORK or loop.ranks.sharded.size or loop.ranks.call_collectives
        )
        # the script counts something, such as tokens, over all batches first
        counts_before_batches = loop.status.present_step is not None and loop.status.present_step._counts_first
        has_buckets = any(isinstance(unit, Bucket) for _, unit in engine.registered.units)
        return not (
            engine.is_on_device or has_framework or counts_before_batches or has_buckets or engine.grid.mp_size > 1
        )

    def before_batches(self) -> None:
        """Send this worker's shards to the worker that recomputes a batch as a check, if any. Raises PeerLost.

        That worker, the checker, broadcasts the number of each FSDP2 unit that it needs, and None at the end. On the
        checker itself this returns at once.
        """
        engine = self._engine
        rechecks = self._loop.checks.rechecks
        group = self._loop.workers.group
        if (checker := rechecks.checker) is None or not rechecks.pending:
            return
        for _, unit in engine.registered.units:
            unit.wait_for_unshard()  # the script may have prefetched it
        if checker == group.rank:
            return
        engine.registered.reshard()
        shares_replica = group.rank in engine.grid.ranks_along("shards", checker)
        while (unit_index := states.broadcast(group, None, checker)) is not None:
            if shares_replica:
                self._send_shard(engine.registered.units[unit_index][0])
        rechecks.pending = []

    def _send_shard(self, module: Any) -> None:
        """Send this worker's shard of a module to the checker, by an `unshard` that `gather` then breaks off."""
        with assigned(self._collectives, is_sending_shard=True), suppress(_ShardSent):
            module.unshard()

    def gather(self, module: Any, local_shard: torch.Tensor, output: torch.Tensor) -> bool:
        """Gather a module's weights to the checker alone, in place of an all-gather; return whether they are valid.

        `local_shard` is this worker's shard, and `output` receives all. On any other worker than the checker, this
        raises _ShardSent once its shard is sent.
        """
        engine = self._engine
        if self._collectives.is_sending_shard:
            _gather_to_checker(self._collectives.group_along("shards"), local_shard, output, is_checker=False)
            raise _ShardSent
        if engine.can_communicate:
            group = self._loop.workers.group
            unit_index = next(
                unit_index for unit_index, (other, _) in enumerate(engine.registered.units) if other is module
            )
            try:
                states.broadcast(group, unit_index, group.rank)
                _gather_to_checker(self._collectives.group_along("shards"), local_shard, output, is_checker=True)
            except PeerLost:
                engine.note_loss()
        return engine.can_communicate

    def after_batch(self) -> None:
        """Tell the other workers that the checker needs no more shards, and free its gathered weights. Raises PeerLost.

        So all workers gather the same blocks from here on.
        """
        if self._collectives.has_single_checker:
            group = self._loop.workers.group
            self._engine.registered.reshard()
            states.broadcast(group, None, group.rank)


def _gather_to_checker(
    shard_group: Group, local_shard: torch.Tensor, output: torch.Tensor, *, is_checker: bool
) -> None:
    """Let the checker read the shards from the others' memory; where they don't allow that, all workers gather."""
    with shard_group.exposing([local_shard]) as peers:
        if peers is None:
            shard_group.all_gather(local_shard, output)
            return
        if not is_checker:
            return
        for rank, target in enumerate(output.view(shard_group.size, -1)):
            if rank == shard_group.rank:
                target.copy_(local_shard)
            else:
                ((address, _),) = peers.tables[rank]
                peers.copy(rank, [(address, target.data_ptr(), target.nbytes)])
