"""Arranges the workers of a job in replicas, shards and model-parallel groups (pure).

A model-parallel group has as many workers as the least common multiple of `tp * cp` and `ep`. With context or expert
parallelism, a group gets consecutive batches; if a step lacks some, their workers repeat one with a weight of zero. A
standby then builds its model only when it has a rank, as scripts remember their place in a group.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

ALL = "replicas shards partners"
ALONG = ("partners", "shards", "replicas", "replicas shards", "shards partners", ALL)
WITHIN_GROUP = ("tensor", "context", "experts")
ACROSS_GROUPS = ("dense shards", "expert shards", "batch shards", "dense", "batches")
AXES_BY_NAME = {"cp": "context", "sp": "context", "ep": "experts"}  # of a mesh's dimensions
NOW_DIVIDED = "the checkpoint is of a run with another expert parallelism, or none; from here on the last digits differ"


class Degrees(NamedTuple):
    """How many neighbouring workers divide a tensor before it is sharded: `experts` for experts, else `tensor`."""

    tensor: int = 1
    experts: int = 1


@dataclass(frozen=True, slots=True)
class Grid:
    """The arrangement of the workers into replicas, shards and model-parallel partners.

    In order of rank, partners are next to each other, and the shards of one replica come before the next replica.

    Attributes:
        replicas: the number of workers that have the same part of the state.
        shards: the number of model-parallel groups in a replica.
        partners: the number of workers in such a group, which compute each layer together.
        context: the number of pieces into which a group cuts the sequences of a batch.
        experts: the number of neighbours among which the experts of a layer are divided.
        batches: the number of different batches that a group computes at once, as its experts span more workers than a
            batch does.
    """

    replicas: int = 1
    shards: int = 1
    partners: int = 1
    context: int = 1
    experts: int = 1
    batches: int = 1

    @classmethod
    def of_one_group(cls, tensor: int, context: int, experts: int) -> "Grid":
        """Return the grid of a single model-parallel group with these degrees of parallelism."""
        partners = math.lcm(tensor * context, experts)
        return cls(1, 1, partners, context, experts, partners // (tensor * context))

    @property
    def size(self) -> int:
        return self.replicas * self.shards * self.partners

    @property
    def num_parts(self) -> int:
        """The number of different parts of the state, which is the number of workers in one replica."""
        return self.shards * self.partners

    @property
    def tensor(self) -> int:
        """The degree of tensor parallelism."""
        return self.partners // (self.context * self.batches)

    @property
    def degrees(self) -> Degrees:
        return Degrees(self.tensor, self.experts)

    @property
    def exchanges_tokens(self) -> bool:
        """Whether the grid has context or expert parallelism."""
        return self.context > 1 or self.experts > 1

    @property
    def mixes_gradients(self) -> bool:
        """Whether a worker's gradients come from the losses of others, too."""
        return self.tensor < self.partners

    def num_addends(self, num_batches: int) -> int:
        """Return the most gradients that a step adds up for one parameter; exact sums leave room for so many."""
        fewest_partners = min(self.degrees) if self.experts > 1 else self.tensor
        return math.ceil(num_batches / self.batches) * self.partners // fewest_partners

    def divided_by(self, partners: int) -> "Grid":
        """Return the grid in which the same workers share a tensor that is divided among `partners` neighbours."""
        return Grid(self.replicas, self.num_parts // partners, partners)

    def coordinates(self, rank: int) -> tuple[int, int, int]:
        """Return the numbers of a rank's replica, shard and partner."""
        group, partner = divmod(rank, self.partners)
        return group // self.shards, group % self.shards, partner

    def part_of(self, rank: int) -> int:
        """Return the number of the part of the state that a rank holds."""
        return rank % self.num_parts

    # -- axes: the ways in which the workers of a process group may differ -----------------------------------------

    @property
    def inner_axes(self) -> tuple[str, ...]:
        """The axes within a model-parallel group, which keep their sizes when groups come and go."""
        return (*WITHIN_GROUP, "partners") if self.exchanges_tokens else ("partners",)

    @property
    def all_axes(self) -> tuple[str, ...]:
        """The names of all axes along which this grid has process groups."""
        return (*WITHIN_GROUP, *ALONG, *ACROSS_GROUPS) if self.exchanges_tokens else ALONG

    def shard_axes(self, num_shards: int) -> str:
        """Return the axes of the workers among which a tensor with so many shards is sharded.

        With expert parallelism, experts and dense layers are sharded among different workers.
        """
        if not self.exchanges_tokens:
            return "shards"
        return "dense shards" if num_shards * self.tensor == self.num_parts else "expert shards"

    @property
    def all_shard_axes(self) -> list[str]:
        """The axes along which dense layers are sharded and, with expert parallelism, those of the experts."""
        degrees = self.degrees if self.experts > 1 else [self.tensor]
        return [self.shard_axes(self.num_parts // partners) for partners in degrees]

    @property
    def carried_axes(self) -> list[str]:
        """The axes along which NCCL connects the workers: those that the engine and usual device meshes need."""
        data_axes = ("batches", "dense") if self.exchanges_tokens else ("replicas shards",)
        wanted = *self.all_shard_axes, "replicas", *self.inner_axes, *data_axes
        # Axes that give the same groups are listed once, and groups of one worker are left out.
        return [*{self.stride(axes): axes for axes in wanted if self.stride(axes)[0] > 1}.values(), ALL]

    def stride(self, axes: str) -> tuple[int, int]:
        """Return the size of a process group along some `axes`, and the distance between its ranks.

        `axes` name the ways in which its workers differ, such as "shards"; empty for a group of one.
        """
        workers_per_batch = self.tensor * self.context
        distance, span = {
            "": (self.size, self.size),
            "partners": (1, self.partners),
            "shards": (self.partners, self.num_parts),
            "replicas": (self.num_parts, self.size),
            "replicas shards": (self.partners, self.size),
            "shards partners": (1, self.num_parts),
            ALL: (1, self.size),
            "tensor": (1, self.tensor),
            "context": (self.tensor, workers_per_batch),
            "experts": (1, self.experts),
            "dense shards": (self.tensor, self.num_parts),
            "expert shards": (self.experts, self.num_parts),
            "batch shards": (workers_per_batch, self.num_parts),
            "dense": (self.tensor, self.size),
            "batches": (workers_per_batch, self.size),
        }[axes]
        return span // distance, distance

    def ranks_along(self, axes: str, rank: int) -> tuple[int, ...]:
        """Return the ranks that differ from `rank` only along some axes, including `rank` itself."""
        size, distance = self.stride(axes)
        first = rank - rank // distance % size * distance
        return tuple(range(first, first + size * distance, distance))

    def axes_of(self, size: int, distance: int, name: str | None = None) -> str:
        """Return the axes that a mesh's dimension stands for, given its `stride`; empty if there are none.

        In a job of one group, only its name tells a dimension within the group from one that grows with the job.
        """
        candidates = ALONG
        if self.exchanges_tokens:
            candidates = AXES_BY_NAME.get(name or "", "tensor"), "tensor", "replicas", *ACROSS_GROUPS, *reversed(ALONG)
        return next((axes for axes in candidates if self.stride(axes) == (size, distance)), "")


@lru_cache(maxsize=16)
def fit_grid(wanted: Grid, workers: int) -> Grid:
    """Return the grid that comes closest to the script's, `wanted`, for another number of workers.

    If possible, no shard is larger than in `wanted`. No model-parallel group is left over.
    """
    num_groups = workers // wanted.partners
    min_shards = num_groups if wanted.replicas == 1 else min(wanted.shards, num_groups)
    shards = next(count for count in range(min_shards, num_groups + 1) if num_groups % count == 0)
    return replace(wanted, replicas=num_groups // shards, shards=shards)


def have_partners(ranks: Sequence[int], partners: int) -> list[bool]:
    """Return for each rank whether its whole model-parallel group is among `ranks`."""
    groups = [rank // partners for rank in ranks]
    sizes = Counter(groups)
    return [sizes[group] == partners for group in groups]


def lacking_ranks(ranks: Sequence[int], partners: int) -> list[list[int]]:
    """Return the missing ranks of each model-parallel group that is only partly among `ranks`."""
    present = {*ranks}
    firsts = sorted({rank - rank % partners for rank in ranks})
    return [*filter(None, (sorted({*range(first, first + partners)} - present) for first in firsts))]
