"""Describes the sharded tensors of a state dict, and the placeholders that stand for them when it is stored or sent."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from elaswave.state.state_copies import copy_state
from elaswave.state.states import map_items

PLACEHOLDER_TAG = "elaswave.rows"  # begins the tuple that stands for a sharded tensor; checkpoints store this text
REPLICATED = -1


def is_sharded(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a DTensor, of which each worker has only its local shard."""
    return type(tensor).__name__ == "DTensor"


class ShardedTensorInfo(NamedTuple):
    """The global shape, dtype and model-parallel split of a sharded tensor. It is often hashed."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    mp_size: int = 1  # workers that compute a layer together
    # the dimension that they split before FSDP2 shards; REPLICATED if none, None if it isn't on their mesh
    divided_dim: int | None = None

    @property
    def is_divided(self) -> bool:
        """Whether tensor parallelism splits this tensor, so that each worker of the layer has a different part."""
        return self.mp_size > 1 and self.divided_dim not in (None, REPLICATED)

    @property
    def mp_local_shape(self) -> tuple[int, ...]:
        """The shape of one tensor-parallel worker's part, before data parallelism shards it."""
        return tuple(size // self.mp_size if axis == self.divided_dim else size for axis, size in enumerate(self.shape))

    @property
    def row_bytes(self) -> int:
        return math.prod(self.mp_local_shape[1:]) * self.dtype.itemsize

    @property
    def num_bytes(self) -> int:
        """The bytes of one tensor-parallel worker's part, before data parallelism shards it."""
        return self.mp_local_shape[0] * self.row_bytes

    def placeholder(self, index: int) -> tuple[Any, ...]:
        """Return the tuple that stands for this tensor in a state dict, as the sharded tensor with this `index`."""
        mp_fields = (self.mp_size, self.divided_dim) if self.mp_size > 1 else ()
        return PLACEHOLDER_TAG, index, [*self.shape], str(self.dtype).removeprefix("torch."), *mp_fields


def is_placeholder(value: Any) -> bool:
    """Return whether a value is the placeholder of a sharded tensor in a state; see `ShardedTensorInfo.placeholder`."""
    return type(value) is tuple and value[:1] == (PLACEHOLDER_TAG,)


def replace_placeholders(state: Any, make: Callable[[int, ShardedTensorInfo], Any]) -> Any:
    """Return a copy of a state dict with `make(index, tensor_info)` in place of each sharded tensor's placeholder."""
    if is_placeholder(state):
        _, index, shape, dtype_name, *mp_fields = state
        return make(index, ShardedTensorInfo(tuple(shape), getattr(torch, dtype_name), *mp_fields))
    container = map_items(state, lambda item: replace_placeholders(item, make))
    return copy_state(state, torch.Tensor.clone) if container is state else container


def tensor_infos_in(state: Any) -> tuple[ShardedTensorInfo, ...]:
    """Return the descriptions of the sharded tensors that have placeholders in a state, in order of their numbers."""
    tensor_infos = dict[int, ShardedTensorInfo]()
    replace_placeholders(state, tensor_infos.__setitem__)
    return tuple(tensor_infos[index] for index in sorted(tensor_infos))
