"""Arranges the workers of a job in replicas, shards and model-parallel groups, as a device mesh does (pure).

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
BASE_AXES = ("partners", "shards", "replicas", "replicas shards", "shards partners", ALL)
WITHIN_GROUP = ("tensor", "context", "experts")
ACROSS_GROUPS = ("dense shards", "expert shards", "batch shards", "dense", "batches")
AXES_BY_NAME = {"cp": "context", "sp": "context", "ep": "experts"}  # of a mesh's dimensions
NOW_DIVIDED = "the checkpoint is of a run with another expert parallelism, or none; from here on the last digits differ"


class Degrees(NamedTuple):
    """The degrees of model parallelism that split a tensor before FSDP2 shards it: `experts` or else `tensor`."""

    tensor: int = 1
    experts: int = 1


@dataclass(frozen=True, slots=True)
class Grid:
    """The arrangement of the workers into replicas, shards and model-parallel groups.

    In order of rank, the workers of a model-parallel group are adjacent, and the shards of one replica come before the
    next replica. In the names of axes, "partners" is the axis within a model-parallel group.

    Attributes:
        replicas: the number of workers that have the same shard of the state, as in HSDP.
        shards: the number of model-parallel groups in a replica.
        mp_size: the number of workers in such a group, which compute each layer together.
        context: the degree of context parallelism.
        experts: the degree of expert parallelism.
        batches: the number of different batches that a group computes at once, as its experts span more workers than a
            batch does.
    """

    replicas: int = 1
    shards: int = 1
    mp_size: int = 1
    context: int = 1
    experts: int = 1
    batches: int = 1

    @classmethod
    def of_one_group(cls, tensor: int, context: int, experts: int) -> Grid:
        """Return the grid of a single model-parallel group with these degrees of parallelism."""
        mp_size = math.lcm(tensor * context, experts)
        return cls(1, 1, mp_size, context, experts, mp_size // (tensor * context))

    @property
    def size(self) -> int:
        return self.replicas * self.shards * self.mp_size

    @property
    def replica_size(self) -> int:
        """The number of workers in one replica, each of which has another shard of the state."""
        return self.shards * self.mp_size

    @property
    def tensor(self) -> int:
        """The degree of tensor parallelism."""
        return self.mp_size // (self.context * self.batches)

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
        return self.tensor < self.mp_size

    def num_addends(self, num_batches: int) -> int:
        """Return the most gradients that a step adds up for one parameter; exact sums leave room for so many."""
        smallest_degree = min(self.degrees) if self.experts > 1 else self.tensor
        return math.ceil(num_batches / self.batches) * self.mp_size // smallest_degree

    def divided_by(self, mp_size: int) -> Grid:
        """Return the grid of the same workers for a tensor that model parallelism splits among `mp_size` ranks."""
        return Grid(self.replicas, self.replica_size // mp_size, mp_size)

    def coordinates(self, rank: int) -> tuple[int, int, int]:
        """Return a rank's replica index, its shard index within the replica, and its model-parallel rank."""
        group, mp_rank = divmod(rank, self.mp_size)
        return group // self.shards, group % self.shards, mp_rank

    def shard_id_of(self, rank: int) -> int:
        """Return the id of the flat shard that a rank owns, which is its rank within its replica."""
        return rank % self.replica_size

    # -- axes: the ways in which the workers of a process group may differ -----------------------------------------

    @property
    def inner_axes(self) -> tuple[str, ...]:
        """The axes within a model-parallel group, which keep their sizes when groups come and go."""
        return (*WITHIN_GROUP, "partners") if self.exchanges_tokens else ("partners",)

    @property
    def all_axes(self) -> tuple[str, ...]:
        """The names of all axes along which this grid has process groups."""
        return (*WITHIN_GROUP, *BASE_AXES, *ACROSS_GROUPS) if self.exchanges_tokens else BASE_AXES

    def shard_axes(self, num_shards: int) -> str:
        """Return the axes of the workers among which a tensor with so many shards is sharded.

        With expert parallelism, experts and dense layers are sharded among different workers.
        """
        if not self.exchanges_tokens:
            return "shards"
        return "dense shards" if num_shards * self.tensor == self.replica_size else "expert shards"

    @property
    def all_shard_axes(self) -> list[str]:
        """The axes along which dense layers are sharded and, with expert parallelism, those of the experts."""
        degrees = self.degrees if self.experts > 1 else [self.tensor]
        return [self.shard_axes(self.replica_size // mp_size) for mp_size in degrees]

    @property
    def backend_axes(self) -> list[str]:
        """The axes along which NCCL connects the workers: those that the engine and usual device meshes need."""
        data_axes = ("batches", "dense") if self.exchanges_tokens else ("replicas shards",)
        needed_axes = *self.all_shard_axes, "replicas", *self.inner_axes, *data_axes
        # Axes that give the same groups are listed once, and groups of one worker are left out.
        return [*{self.stride(axes): axes for axes in needed_axes if self.stride(axes)[0] > 1}.values(), ALL]

    def stride(self, axes: str) -> tuple[int, int]:
        """Return the size of the process group along some `axes` of the device mesh, and the stride of its ranks.

        `axes` name the ways in which its workers differ, such as "shards"; empty for a group of one. "partners" is the
        axis within a model-parallel group.
        """
        workers_per_batch = self.tensor * self.context
        distance, span = {
            "": (self.size, self.size),
            "partners": (1, self.mp_size),
            "shards": (self.mp_size, self.replica_size),
            "replicas": (self.replica_size, self.size),
            "replicas shards": (self.mp_size, self.size),
            "shards partners": (1, self.replica_size),
            ALL: (1, self.size),
            "tensor": (1, self.tensor),
            "context": (self.tensor, workers_per_batch),
            "experts": (1, self.experts),
            "dense shards": (self.tensor, self.replica_size),
            "expert shards": (self.experts, self.replica_size),
            "batch shards": (workers_per_batch, self.replica_size),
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
        candidates = BASE_AXES
        if self.exchanges_tokens:
            candidates = (
                AXES_BY_NAME.get(name or "", "tensor"),
                "tensor",
                "replicas",
                *ACROSS_GROUPS,
                *reversed(BASE_AXES),
            )
        return next((axes for axes in candidates if self.stride(axes) == (size, distance)), "")


@lru_cache(maxsize=16)
def fit_grid(script_grid: Grid, workers: int) -> Grid:
    """Return the grid for another number of workers that comes closest to the script's own.

    If possible, no shard is larger than in `script_grid`. No model-parallel group is left over.
    """
    num_groups = workers // script_grid.mp_size
    min_shards = num_groups if script_grid.replicas == 1 else min(script_grid.shards, num_groups)
    shards = next(count for count in range(min_shards, num_groups + 1) if num_groups % count == 0)
    return replace(script_grid, replicas=num_groups // shards, shards=shards)


def have_complete_groups(ranks: Sequence[int], mp_size: int) -> list[bool]:
    """Return for each rank whether its whole model-parallel group is among `ranks`."""
    groups = [rank // mp_size for rank in ranks]
    sizes = Counter(groups)
    return [sizes[group] == mp_size for group in groups]


def missing_ranks_by_group(ranks: Sequence[int], mp_size: int) -> list[list[int]]:
    """Return the missing ranks of each model-parallel group that is only partly among `ranks`."""
    present = {*ranks}
    first_ranks = sorted({rank - rank % mp_size for rank in ranks})
    return [*filter(None, (sorted({*range(first, first + mp_size)} - present) for first in first_ranks))]
