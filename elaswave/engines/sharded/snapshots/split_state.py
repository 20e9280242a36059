"""Splits a state into its sharded tensors and the rest, and joins them again.

In a state, which is a nested value, a mark takes the place of each sharded tensor; every worker has the rest.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import count, repeat
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from elaswave.base.device import CPU
from elaswave.engines.sharded.fsdp.dtensors import Sharding, leaf_for, sharding_of
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, kinds_of
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Degrees, Grid
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.engines.sharded.snapshots.frozen_weights import FROZEN
from elaswave.state import state_copies
from elaswave.state.placeholders import ShardedLeaf, replace_marks


class SplitState(NamedTuple):
    """The state of a loop: `unsharded` has marks in place of the sharded `tensors`, which `leaves` describe."""

    unsharded: Any
    tensors: list[DTensor]
    leaves: tuple[ShardedLeaf, ...]

    @property
    def device(self) -> torch.device:
        """The device that has all local shards; the CPU if they are on several devices."""
        devices = {tensor.device for tensor in self.tensors}
        return devices.pop() if len(devices) == 1 else CPU


@lru_cache(maxsize=1 << 15)
def _leaf_and_mark(sharding: Sharding, degrees: Degrees, number: int) -> tuple[ShardedLeaf, Any]:
    """Return the description of a sharded tensor, and its placeholder as tensor `number` of a state."""
    leaf = leaf_for(sharding, degrees)
    return leaf, leaf.mark(number)


def split_state(state: Any, degrees: Degrees, frozen: Mapping[Hashable, int] | None = None) -> SplitState:
    """Return a copy of a state with a placeholder (mark) for each sharded tensor, and these tensors in order.

    Plain tensors are cloned. `frozen` has the numbers of the parameters that are read from their files, keyed by
    `memory_of`; these get a placeholder, but are left out of the tensors.
    """
    tensors = list[DTensor]()
    leaves = list[ShardedLeaf]()

    def marks_of(sharded: list[DTensor]) -> Iterable[Any]:
        numbers = count(len(tensors))
        new_leaves, marks = zip(*map(_leaf_and_mark, map(sharding_of, sharded), repeat(degrees), numbers), strict=True)
        tensors.extend(sharded)
        leaves.extend(new_leaves)
        return marks

    def of_sharded(sharded: list[DTensor]) -> Iterable[Any]:
        if not frozen:
            return marks_of(sharded)
        numbers = [*map(frozen.get, map(memory_of, sharded))]
        of_frozen = [(FROZEN, number) for number in numbers if number is not None]
        return state_copies.map_either([number is None for number in numbers], sharded, marks_of, lambda _: of_frozen)

    def of_all(some: list[torch.Tensor]) -> Iterable[Any]:
        return state_copies.map_either(map(isinstance, some, repeat(DTensor)), some, of_sharded, state_copies.clones_of)

    unsharded = state_copies.replace_tensors(state, of_all)
    return SplitState(unsharded, tensors, tuple(leaves))


def with_shard(
    unsharded: Any,
    leaves: Sequence[ShardedLeaf],
    shard: torch.Tensor,
    units: Sequence[tuple[Any, Unit]],
    grid: Grid,
    rank: int,
) -> Any:
    """Return the state with its sharded tensors, which are rebuilt from a worker's flat shard.

    This is the inverse of `split_state`. The tensors are sharded like the parameters of `units`.
    """
    _, first_unit = units[0]
    device = first_unit.fsdp_params[0].sharded_param.device
    kinds = kinds_of(units)
    local_shards = LocalShards(shard, leaves, grid, rank)
    return replace_marks(unsharded, lambda number, leaf: dtensor_for(local_shards.copy_on(device, number), leaf, kinds))
