"""Splits a state into its sharded tensors and the rest, and joins them again.

In a state, which is a nested value, a placeholder takes the place of each sharded tensor; every worker has the rest.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import count, repeat
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from elaswave.base.device import CPU
from elaswave.engines.sharded.fsdp.dtensors import Sharding, sharding_of, tensor_info_for
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, dtensor_specs_of
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Degrees, Grid
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.engines.sharded.snapshots.frozen_weights import FROZEN
from elaswave.state import state_copies
from elaswave.state.placeholders import ShardedTensorInfo, replace_placeholders


class SplitState(NamedTuple):
    """A state dict: `common_state` has placeholders for the sharded `tensors`, which `tensor_infos` describe."""

    common_state: Any
    tensors: list[DTensor]
    tensor_infos: tuple[ShardedTensorInfo, ...]

    @property
    def device(self) -> torch.device:
        """The device that has all local shards; the CPU if they are on several devices."""
        devices = {tensor.device for tensor in self.tensors}
        return devices.pop() if len(devices) == 1 else CPU


@lru_cache(maxsize=1 << 15)
def _info_and_placeholder(sharding: Sharding, degrees: Degrees, index: int) -> tuple[ShardedTensorInfo, Any]:
    """Return the description of a sharded tensor, and its placeholder as tensor `index` of a state."""
    tensor_info = tensor_info_for(sharding, degrees)
    return tensor_info, tensor_info.placeholder(index)


def split_state(state: Any, degrees: Degrees, frozen: Mapping[Hashable, int] | None = None) -> SplitState:
    """Return a copy of a state dict with a placeholder for each DTensor, and these DTensors in order.

    Plain tensors are cloned. `frozen` has the numbers of the parameters that are read from their files, keyed by
    `storage_key_of`; these get a placeholder, but are left out of the tensors.
    """
    tensors = list[DTensor]()
    tensor_infos = list[ShardedTensorInfo]()

    def placeholders_for(sharded: list[DTensor]) -> Iterable[Any]:
        indices = count(len(tensors))
        new_infos, placeholders = zip(
            *map(_info_and_placeholder, map(sharding_of, sharded), repeat(degrees), indices), strict=True
        )
        tensors.extend(sharded)
        tensor_infos.extend(new_infos)
        return placeholders

    def replace_sharded(sharded: list[DTensor]) -> Iterable[Any]:
        if not frozen:
            return placeholders_for(sharded)
        indices = [*map(frozen.get, map(storage_key_of, sharded))]
        frozen_placeholders = [(FROZEN, index) for index in indices if index is not None]
        return state_copies.map_either(
            [index is None for index in indices], sharded, placeholders_for, lambda _: frozen_placeholders
        )

    def replace_any(batch: list[torch.Tensor]) -> Iterable[Any]:
        return state_copies.map_either(
            map(isinstance, batch, repeat(DTensor)), batch, replace_sharded, state_copies.clones_of
        )

    common_state = state_copies.replace_tensors(state, replace_any)
    return SplitState(common_state, tensors, tuple(tensor_infos))


def with_shard(
    common_state: Any,
    tensor_infos: Sequence[ShardedTensorInfo],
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
    dtensor_specs = dtensor_specs_of(units)
    local_shards = LocalShards(shard, tensor_infos, grid, rank)
    return replace_placeholders(
        common_state,
        lambda index, tensor_info: dtensor_for(local_shards.copy_on(device, index), tensor_info, dtensor_specs),
    )
