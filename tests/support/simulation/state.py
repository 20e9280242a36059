"""A simulated worker's part of the sharded state: which versions of which shards it has, but not what is in them."""

from dataclasses import dataclass, field
from functools import cache

from elaswave.state.zero.snapshot_ring import ShardOffer, holders


@cache
def placed(domains: tuple[str, ...], copies: int) -> tuple[tuple[int, ...], ...]:
    """As `ring.holders`, for a domain by any name."""
    return holders(domains, copies)


@dataclass(slots=True)
class Held:
    """One layout: as `pipeline.sharded_state.LocalShards`, without content.

    Attributes:
        own: versions of the own shard that are whole, the committed one last.
        copies: by shard, whole versions of the copies that are kept here.
        coming: the version that copies are being made of, None when none are.
        whole: a vote has proved that every member has its shard.
    """

    number: int
    num_shards: int
    index: int
    holders: tuple[tuple[int, ...], ...]
    own: list[int] = field(default_factory=list)
    copies: dict[int, list[int]] = field(default_factory=dict)
    coming: int | None = None
    whole: bool = False

    def offers(self) -> list[ShardOffer]:
        """Everything that is here."""
        mine = [self._offer(self.index, version, owner=True) for version in self.own]
        return mine + [self._offer(s, v, owner=False) for s, versions in self.copies.items() for v in versions]

    def _offer(self, shard: int, version: int, *, owner: bool) -> ShardOffer:
        return ShardOffer(
            layout_epoch=self.number, num_shards=self.num_shards, shard=shard, version=version, owner=owner
        )

    def begin_copies(self, version: int) -> None:
        """The slot that is not in use is written to from now on."""
        self.coming = version
        for shard in self.kept:
            self.copies[shard] = self.copies.get(shard, [])[-1:]

    def copied(self, shard: int) -> None:
        """A copy is whole."""
        assert self.coming is not None
        if self.coming not in self.copies[shard]:
            self.copies[shard].append(self.coming)

    @property
    def kept(self) -> list[int]:
        """Shards that this worker keeps a copy of."""
        return [shard for shard, members in enumerate(self.holders) if self.index in members]


def pieces(old: int, new: int, index: int) -> list[int]:
    """Shards of a layout of `old` shards that shard `index` of one of `new` shards is made of."""
    start, stop = index * old, (index + 1) * old  # in units of 1 / (old * new)
    return [shard for shard in range(old) if shard * new < stop and (shard + 1) * new > start]
