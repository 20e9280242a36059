"""Describes the sharded tensors of a state, and the marks that stand for them when it is stored or sent."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from elaswave.state.state_copies import copy_state
from elaswave.state.states import map_items

MARK_TAG = "elaswave.rows"  # begins the tuple that stands for a sharded tensor; checkpoints store this text
WHOLE = -1


def is_sharded(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a DTensor, of which each worker has only its local shard."""
    return type(tensor).__name__ == "DTensor"


class ShardedLeaf(NamedTuple):
    """Describes a sharded tensor in a state. The leaves of a state are often hashed."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    partners: int = 1  # workers that compute a layer together
    # the dimension that they have divided before rows are cut; WHOLE if each has all, None if it isn't on their mesh
    divided_dim: int | None = None

    @property
    def is_divided(self) -> bool:
        """Whether tensor parallelism splits this tensor, so that each worker of the layer has a different part."""
        return self.partners > 1 and self.divided_dim not in (None, WHOLE)

    @property
    def partner_shape(self) -> tuple[int, ...]:
        """The shape of one tensor-parallel worker's part, before data parallelism shards its rows."""
        return tuple(
            size // self.partners if axis == self.divided_dim else size for axis, size in enumerate(self.shape)
        )

    @property
    def row_bytes(self) -> int:
        return math.prod(self.partner_shape[1:]) * self.dtype.itemsize

    @property
    def num_bytes(self) -> int:
        """The bytes of one tensor-parallel worker's part, before data parallelism shards its rows."""
        return self.partner_shape[0] * self.row_bytes

    def mark(self, number: int) -> tuple[Any, ...]:
        """Return the mark: the tuple that takes the place of the tensor with this number in a state."""
        more = (self.partners, self.divided_dim) if self.partners > 1 else ()
        return MARK_TAG, number, [*self.shape], str(self.dtype).removeprefix("torch."), *more


def is_mark(value: Any) -> bool:
    """Return whether a value is the placeholder of a sharded tensor in a state; see `ShardedLeaf.mark`."""
    return type(value) is tuple and value[:1] == (MARK_TAG,)


def replace_marks(state: Any, make: Callable[[int, ShardedLeaf], Any]) -> Any:
    """Return a copy of a state with `make(number, leaf)` in place of each mark (a sharded tensor's placeholder)."""
    if is_mark(state):
        _, number, shape, kind, *more = state
        return make(number, ShardedLeaf(tuple(shape), getattr(torch, kind), *more))
    container = map_items(state, lambda item: replace_marks(item, make))
    return copy_state(state, torch.Tensor.clone) if container is state else container


def marked_leaves(state: Any) -> tuple[ShardedLeaf, ...]:
    """Return the descriptions of the sharded tensors that have placeholders in a state, in order of their numbers."""
    leaves = dict[int, ShardedLeaf]()
    replace_marks(state, leaves.__setitem__)
    return tuple(leaves[number] for number in sorted(leaves))
