"""How workers share a model: replicas of shards, each of which belongs to tensor-parallel partners (pure)."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

AXES = ("replicas", "shards", "partners")
ALL = "replicas shards partners"
ALONG = ("partners", "shards", "replicas", "replicas shards", "shards partners", ALL)


@dataclass(frozen=True, slots=True)
class Grid:
    """Workers in order of rank: partners next to each other, and the shards of one replica before the next replica.

    Attributes:
        replicas: workers that have the same part of the state.
        shards: parts into which the rows are cut.
        partners: workers that compute each layer together (tensor parallelism), on the same batch.
    """

    replicas: int = 1
    shards: int = 1
    partners: int = 1

    @property
    def size(self) -> int:
        return self.replicas * self.shards * self.partners

    @property
    def num_parts(self) -> int:
        return self.shards * self.partners

    @property
    def carried_axes(self) -> list[str]:
        """Those along which NCCL connects the workers: what the engine needs, and the dimensions of usual meshes."""
        wanted = "shards", "replicas", "partners", "replicas shards"
        return [*(axes for axes in wanted if self.stride(axes)[0] > 1), ALL]

    def coordinates(self, rank: int) -> tuple[int, int, int]:
        """Numbers of the replica, the shard and the partner."""
        unit, partner = divmod(rank, self.partners)
        return unit // self.shards, unit % self.shards, partner

    def part_of(self, rank: int) -> int:
        """Number of the part of the state that a worker has."""
        return rank % self.num_parts

    def ranks_along(self, axes: str, rank: int) -> tuple[int, ...]:
        """The ranks of those that differ from a worker only along some axes."""
        fixed = [number for number, axis in enumerate(AXES) if axis not in axes.split()]
        coordinates = self.coordinates(rank)
        return tuple(
            peer
            for peer in range(self.size)
            if all(self.coordinates(peer)[axis] == coordinates[axis] for axis in fixed)
        )

    def stride(self, axes: str) -> tuple[int, int]:
        """Size of a mesh's dimension along neighbouring axes, and the distance of its ranks."""
        sizes = (self.replicas, self.shards, self.partners)
        chosen = axes.split()
        size = 1
        distance = 1
        for axis, axis_size in zip(reversed(AXES), reversed(sizes), strict=True):
            if axis in chosen:
                size *= axis_size
            elif size == 1 and not any(later_axis in chosen for later_axis in AXES[AXES.index(axis) :]):
                distance *= axis_size
        return size, distance

    def axes_of(self, size: int, distance: int) -> str:
        """The axes that a dimension of a mesh stands for, given `stride`; empty if there are none."""
        return next((axes for axes in ALONG if self.stride(axes) == (size, distance)), "")


@lru_cache(maxsize=16)
def fit_grid(wanted: Grid, workers: int) -> Grid:
    """The grid for another number of workers: no part is larger than wanted, if possible, and nobody is left over."""
    units = workers // wanted.partners
    least = units if wanted.replicas == 1 else min(wanted.shards, units)
    shards = next(count for count in range(least, units + 1) if units % count == 0)
    return replace(wanted, replicas=units // shards, shards=shards)


def have_partners(ranks: Sequence[int], partners: int) -> list[bool]:
    """Whether the whole model-parallel group of each worker is among them."""
    units = [rank // partners for rank in ranks]
    sizes = Counter(units)
    return [sizes[unit] == partners for unit in units]


def lacking_ranks(ranks: Sequence[int], partners: int) -> list[list[int]]:
    """For each model-parallel group of which some workers are among these, and others not: the ranks of the others."""
    present = {*ranks}
    firsts = sorted({rank - rank % partners for rank in ranks})
    return [*filter(None, (sorted({*range(first, first + partners)} - present) for first in firsts))]
