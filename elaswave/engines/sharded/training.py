"""The middle layer of the sharded engine: its collectives, gradients and snapshots, on which the recovery builds."""

from elaswave.core.member import Member
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.gradients.accumulation import ShardedGradients
from elaswave.engines.sharded.gradients.loss_weighting import LossWeighting
from elaswave.engines.sharded.guards import UnregisteredTensors
from elaswave.engines.sharded.memory.block_buffers import BlockBuffers
from elaswave.engines.sharded.optimizers.recheck import OptimizerRecheck
from elaswave.engines.sharded.optimizers.unsharded_steps import UnshardedSteps
from elaswave.engines.sharded.recovery.shutdown import Shutdown
from elaswave.engines.sharded.recovery.single_worker_recheck import SingleWorkerRecheck
from elaswave.engines.sharded.script_tensors import ScriptTensors
from elaswave.engines.sharded.snapshots.committed import CommittedShards
from elaswave.engines.sharded.snapshots.overlap import SnapshotOverlap
from elaswave.engines.sharded.unsharded_tensors import UnshardedTensors


class ShardedTraining(ShardedCore):
    """The sharded engine with the components that need only its core, and each other.

    Attributes:
        shards: the committed snapshot of the local shards.
    """

    def __init__(self, member: Member) -> None:
        super().__init__(member)
        registered = self.registered
        self.block_buffers = BlockBuffers()
        self.shutdown = Shutdown(self)
        self.collectives = collectives = Collectives(self)
        self.shards = shards = CommittedShards(self, collectives)
        self.single_worker_recheck = SingleWorkerRecheck(self, collectives)
        self.unsharded_tensors = UnshardedTensors(self, registered, collectives)
        self.snapshot_overlap = SnapshotOverlap(self, collectives, shards, self.unsharded_tensors)
        self.optimizer_recheck = OptimizerRecheck(self, collectives, shards)
        self.unsharded_steps = registered.unsharded_steps = UnshardedSteps(self, collectives, self.optimizer_recheck)
        self.gradients = ShardedGradients(self, collectives, shards, self.batch_weight)
        self.loss_weighting = LossWeighting(self, collectives, self.gradients)
        self.script_tensors = ScriptTensors(self, shards)
        self.unregistered = UnregisteredTensors(
            registered, lambda: self.loop.status.is_in_step and self.can_communicate
        )

    def batch_weight(self) -> float | None:
        """Return the weight of the batch that the script computes; None if another worker counts that batch."""
        step = self.loop.status.present_step
        if step is None or not self.rounds.adds_gradients:
            return None
        return self.loss_weighting.batch_weight() if self.grid.mixes_gradients else step._weight


class SnapshotComponent(EngineComponent[ShardedTraining]):
    """A component that works on the committed snapshot."""

    def __init__(self, engine: ShardedTraining) -> None:
        super().__init__(engine)
        self._shards = engine.shards
        self._snapshots = engine.shards.snapshots
