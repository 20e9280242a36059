"""What the parts of the sharded engine have in common."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


class EnginePart:
    """A part of the sharded engine, which knows that engine, its loop and its member."""

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        self._loop = engine.loop
        self._member = engine.member


class SnapshotPart(EnginePart):
    """A part that works on the committed shards, and so is made after them."""

    def __init__(self, engine: "ShardedEngine") -> None:
        super().__init__(engine)
        self._shards = engine.shards
        self._snapshots = engine.shards.snapshots
