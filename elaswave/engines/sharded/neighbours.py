"""Checks an optimizer's step for wrong results: the holders of a shard's snapshot step it, too; see `twins`."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elaswave.base.device_copies import PendingRead
from elaswave.engines.sharded.flat_shards import LocalShards, packed_on_device
from elaswave.engines.sharded.fsdp.dtensors import leaf_of
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.engines.sharded.fsdp.plain_optimizers import has_step_hooks
from elaswave.engines.sharded.optimizers import StepCallbacks
from elaswave.engines.sharded.twins import Numbers, StepDigests, Twins, add_digest, outvoted, sampled_parameters
from elaswave.errors import NotElastic
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


class Neighbours:
    """Repeats a sample of the neighbours' optimizer steps, and compares the digests.

    All members call each method at the same point.
    """

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        # For each checked call of an optimizer: the ranks whose shards it has stepped here, and their digests.
        self._verified = list[tuple[list[int], Digests]]()

    def forget(self) -> None:
        """Drop the digests of the optimizer steps that were checked since the last commit."""
        self._verified = []

    def join_step(self, optimizer: torch.optim.Optimizer) -> StepCallbacks | None:
        """Let an optimizer that is about to step also step a sample of the neighbours' shards, to check their results.

        The sample's parameters are the `Twins`. Return the step's callbacks, or None if this step isn't checked. An
        optimizer with hooks never is, as the script's hooks must not see twins in some steps only.
        """
        engine = self._engine
        if not engine.loop.checks.rechecks.checks_updates or has_step_hooks(optimizer) or engine.has_pending_step:
            return None
        if not (parameters := sampled_parameters(optimizer, engine.member.step)):
            return None
        device = parameters[0].device
        snapshot = engine.shards.committed()
        grid = engine.grid
        rank = engine.kept.rank
        copies = {
            owner: LocalShards(snapshot.shards[grid.part_of(owner)], snapshot.leaves, grid, owner)
            for owner, holder in snapshot.routes
            if holder == rank
        }
        own_gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        leaves = [leaf_of(gradient, grid.degrees) for gradient in own_gradients]
        gradients = {owner: LocalShards.empty(leaves, grid, owner, device) for owner in copies}
        if snapshot.routes:
            own_shard = packed_on_device(own_gradients)
            sends = [(holder, own_shard) for owner, holder in snapshot.routes if owner == rank]
            engine.collectives.shift(device, sends, [(owner, of_owner.shard) for owner, of_owner in gradients.items()])
        numbers: Numbers = {memory_of(tensor): number for number, tensor in enumerate(engine.shards.tensors())}
        twins = Twins(optimizer, parameters, numbers, copies, gradients)
        end_check = self.verify(optimizer, {rank: dict(enumerate(parameters)), **twins.parameters})
        _, digests = self._verified[-1]

        def end() -> None:
            end_check()
            twins.remove()

        # If the script uses its model within the optimizer's step, the copies miss that. Changing the digest of the
        # inputs then keeps this worker out of the comparison.
        return StepCallbacks(at_end=end, on_use=lambda: digests.note((rank, "inputs"), 1))

    def verify(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[int, Mapping[int, nn.Parameter]]
    ) -> Callable[[], None]:
        """Digest the inputs of an optimizer's step, and return a function that digests its outputs afterwards.

        `parameters`: by rank of their owner, then by number. `wrong_steppers` compares the digests of all workers.
        """
        digests = Digests(self._engine.member.mesh.read)
        self._verified.append(([*parameters], digests))
        for owner, its_parameters in parameters.items():
            add_digest(digests, (owner, "inputs"), optimizer, its_parameters, with_gradients=True)

        def end() -> None:
            for owner, its_parameters in parameters.items():
                add_digest(digests, (owner, "outputs"), optimizer, its_parameters, with_gradients=False)

        return end

    def step_digests(self) -> list[StepDigests]:
        """Return the digests of the optimizer steps that were checked since the last commit."""
        part_of = self._engine.grid.part_of
        step_digests = list[StepDigests]()
        for call, (owners, digests) in enumerate(self._verified):
            results = defaultdict(int, digests.results())  # a worker's shard may be empty
            step_digests += [
                StepDigests(call, part_of(owner), results[owner, "inputs"], results[owner, "outputs"])
                for owner in owners
            ]
        return step_digests

    def pending_reads(self) -> list[PendingRead]:
        return [pending for _, digests in self._verified for pending in digests.pending_reads()]

    def wrong_steppers(self, reports: Sequence[Sequence[Any]]) -> tuple[str, ...]:
        """Return the ids of the workers whose optimizer steps disagree with the majority for the same inputs.

        `reports` has the `step_digests` of each worker.
        """
        self._verified = []
        ranks = outvoted([[StepDigests(*row) for row in report] for report in reports])
        if len(ranks) == len(reports) > 2:  # no processor is faulty in all workers at once
            names = " or ".join(type(optimizer).__name__ for optimizer in self._engine.kept.optimizers)
            reason = "gives each worker other weights for the same shard, as if it summed over all parameters"
            raise NotElastic("optimizer", names, reason, "use another")
        return tuple(self._engine.loop.workers.ids[rank] for rank in sorted(ranks))
