"""Detects silent data corruption in an optimizer step: the peers that back up a shard step it, too.

`peer_shards` adds their copies to the optimizer.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from elaswave.base.device_copies import PendingRead
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.fsdp.dtensors import tensor_info_of
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.fsdp.plain_optimizers import has_step_hooks
from elaswave.engines.sharded.optimizers.local_steps import StepCallbacks
from elaswave.engines.sharded.optimizers.peer_shards import (
    IndexByStorage,
    PeerShardCopies,
    StepDigests,
    add_digest,
    outvoted,
    sampled_parameters,
)
from elaswave.engines.sharded.snapshots.committed import CommittedShards
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards, packed_on_device
from elaswave.errors import NotElastic
from elaswave.state.numerics.digests import Digests


class OptimizerRecheck:
    """Repeats a sample of the peers' optimizer steps, and compares the digests.

    All workers call each method at the same point.
    """

    def __init__(self, engine: ShardedCore, collectives: Collectives, shards: CommittedShards) -> None:
        self._collectives = collectives
        self._shards = shards
        self._engine = engine
        # For each checked call of an optimizer: the ranks whose shards it has stepped here, and their digests.
        self._checked_steps = list[tuple[list[int], Digests]]()

    def forget(self) -> None:
        """Drop the digests of the optimizer steps that were checked since the last commit."""
        self._checked_steps = []

    def join_step(self, optimizer: torch.optim.Optimizer) -> StepCallbacks | None:
        """Let an optimizer also update copies of some peers' shards in its next step, to verify the peers' results.

        The copies come from the last snapshot, and the peers send their gradients. Return the step's callbacks, or None
        if this step isn't checked. An optimizer with hooks never is, as its hooks must not see further parameters in
        some steps only.
        """
        engine = self._engine
        if not engine.loop.checks.rechecks.checks_updates or has_step_hooks(optimizer) or engine.has_pending_step:
            return None
        if not (parameters := sampled_parameters(optimizer, engine.member.step)):
            return None
        device = parameters[0].device
        snapshot = self._shards.committed()
        grid = engine.grid
        rank = engine.registered.rank
        peer_snapshots = {
            owner: LocalShards(snapshot.shards[grid.shard_id_of(owner)], snapshot.tensor_infos, grid, owner)
            for owner, holder in snapshot.routes
            if holder == rank
        }
        own_gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        tensor_infos = [tensor_info_of(gradient, grid.degrees) for gradient in own_gradients]
        gradients = {owner: LocalShards.empty(tensor_infos, grid, owner, device) for owner in peer_snapshots}
        if snapshot.routes:
            own_shard = packed_on_device(own_gradients)
            sends = [(holder, own_shard) for owner, holder in snapshot.routes if owner == rank]
            self._collectives.shift(
                device, sends, [(owner, owner_gradients.shard) for owner, owner_gradients in gradients.items()]
            )
        index_by_storage: IndexByStorage = {
            storage_key_of(tensor): number for number, tensor in enumerate(self._shards.tensors())
        }
        peer_copies = PeerShardCopies(optimizer, parameters, index_by_storage, peer_snapshots, gradients)
        digest_outputs = self.verify(optimizer, {rank: dict(enumerate(parameters)), **peer_copies.parameters})
        _, digests = self._checked_steps[-1]

        def end() -> None:
            digest_outputs()
            peer_copies.remove()

        # If the script uses its model within the optimizer's step, the copies miss that. Changing the digest of the
        # inputs then keeps this worker out of the comparison.
        return StepCallbacks(at_end=end, on_use=lambda: digests.note((rank, "inputs"), 1))

    def verify(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[int, Mapping[int, nn.Parameter]]
    ) -> Callable[[], None]:
        """Digest the inputs of an optimizer's step, and return a function that digests its outputs afterwards.

        `parameters`: by rank of their owner, then by number. `faulty_workers` compares the digests of all workers.
        """
        digests = Digests(self._engine.member.communicator.read)
        self._checked_steps.append(([*parameters], digests))
        for owner, owner_parameters in parameters.items():
            add_digest(digests, (owner, "inputs"), optimizer, owner_parameters, with_gradients=True)

        def end() -> None:
            for owner, owner_parameters in parameters.items():
                add_digest(digests, (owner, "outputs"), optimizer, owner_parameters, with_gradients=False)

        return end

    def step_digests(self) -> list[StepDigests]:
        """Return the digests of the optimizer steps that were checked since the last commit."""
        shard_id_of = self._engine.grid.shard_id_of
        step_digests = list[StepDigests]()
        for call, (owners, digests) in enumerate(self._checked_steps):
            results = defaultdict(int, digests.results())  # a worker's shard may be empty
            step_digests += [
                StepDigests(call, shard_id_of(owner), results[owner, "inputs"], results[owner, "outputs"])
                for owner in owners
            ]
        return step_digests

    def pending_reads(self) -> list[PendingRead]:
        return [pending for _, digests in self._checked_steps for pending in digests.pending_reads()]

    def faulty_workers(self, reports: Sequence[Sequence[Any]]) -> tuple[str, ...]:
        """Return the ids of the workers whose optimizer steps disagree with the majority for the same inputs.

        `reports` has the `step_digests` of each worker.
        """
        self._checked_steps = []
        ranks = outvoted([[StepDigests(*row) for row in report] for report in reports])
        if len(ranks) == len(reports) > 2:  # no processor is faulty in all workers at once
            names = " or ".join(type(optimizer).__name__ for optimizer in self._engine.registered.optimizers)
            reason = "gives each worker other weights for the same shard, as if it summed over all parameters"
            raise NotElastic("optimizer", names, reason, "use another")
        return tuple(self._engine.loop.workers.ids[rank] for rank in sorted(ranks))
