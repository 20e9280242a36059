"""A simulated worker's part of the sharded state: which version of which shards it has, but not what is in them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

from support.simulation.checker import Violation

from elaswave.state.zero.snapshot_ring import ShardOffer, holders


@cache
def placed(domains: tuple[str, ...], copies: int) -> tuple[tuple[int, ...], ...]:
    """As `ring.holders`, for a domain by any name; a job's only worker is its own holder."""
    if copies and len(domains) == 1:
        return ((0,),)
    return holders(domains, copies)


@dataclass(slots=True)
class Held:
    """One layout: as `pipeline.sharded_state.LocalShards`, without content.

    Attributes:
        own: the one version of the own shard; None until it has arrived, and while it is being overwritten.
        copies: by shard, the one version of each snapshot here that is whole.
        update: the step whose update the own shard has not applied yet.
        expected: by shard, the step whose update a snapshot has memory for.
        arrived: the shards whose expected update is complete.
        decided: the newest step whose barrier some member is known to have passed.
        is_verified: a vote has proved that every member has its shard and snapshots.
    """

    layout_number: int
    num_shards: int
    index: int
    holders: tuple[tuple[int, ...], ...]
    own: int | None = None
    copies: dict[int, int] = field(default_factory=dict)
    update: int | None = None
    expected: dict[int, int] = field(default_factory=dict)
    arrived: set[int] = field(default_factory=set)
    decided: int = 0
    is_verified: bool = False
    is_vetoed: bool = False

    def offers(self) -> list[ShardOffer]:
        """Everything that is here; nothing until the layout is verified."""
        if not self.is_verified:
            return []
        owned = [] if self.own is None else [self._offer(self.index, self.own, owner=True)]
        return owned + [self._offer(shard, version, owner=False) for shard, version in self.copies.items()]

    def _offer(self, shard: int, version: int, *, owner: bool) -> ShardOffer:
        return ShardOffer(
            layout_epoch=self.layout_number, num_shards=self.num_shards, shard=shard, version=version, owner=owner
        )

    @property
    def kept(self) -> list[int]:
        """Shards that this worker keeps a copy of."""
        return [shard for shard, members in enumerate(self.holders) if self.index in members]

    def step(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Overwrite the own shard, which has no version `meanwhile`."""
        version = self.update
        if version is None or self.own != version - 1:
            raise Violation(f"shard {self.index} of step {self.own} gets the update of step {version}")
        self.own = self.update = None
        meanwhile()
        self.own = version

    def step_copy(self, shard: int, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Overwrite a snapshot, which has no version `meanwhile`."""
        version = self.expected.pop(shard)
        if shard not in self.arrived:
            raise Violation(f"a snapshot of shard {shard} gets half an update of step {version}")
        if self.copies.pop(shard, None) != version - 1:
            raise Violation(f"a snapshot of shard {shard} has left out a step before step {version}")
        meanwhile()
        self.copies[shard] = version

    def vetoes(self) -> bool:
        """Nothing is damaged in the simulation."""
        return False

    def roll_forward(self, decided: int, stage: None = None, settings: object = None) -> list[ShardOffer]:
        """Apply the updates of the step `decided`, and drop later ones; like a real holder, trust them to be whole."""
        self.decided = decided
        if self.update == decided:
            self.step()
        for shard in [shard for shard, version in self.expected.items() if version == decided]:
            self.step_copy(shard)
        self.update = None
        self.expected = {}
        return []


def pieces(old: int, new: int, index: int) -> list[int]:
    """Shards of a layout of `old` shards that shard `index` of one of `new` shards is made of."""
    start, stop = index * old, (index + 1) * old  # in units of 1 / (old * new)
    return [shard for shard in range(old) if shard * new < stop and (shard + 1) * new > start]
