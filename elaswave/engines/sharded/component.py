"""Base classes of the sharded engine's components."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


class EngineComponent:
    """A component of the sharded engine, with shortcuts to that engine, its training loop and its `Member`."""

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        self._loop = engine.loop
        self._member = engine.member


class SnapshotComponent(EngineComponent):
    """A component that works on the committed snapshot, and so is built after `CommittedShards`."""

    def __init__(self, engine: "ShardedEngine") -> None:
        super().__init__(engine)
        self._shards = engine.shards
        self._snapshots = engine.shards.snapshots
