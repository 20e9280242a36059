"""Builds a layer of which only some experts get values. The others' memory is never written, so it takes no space."""

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, TypeGuard

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from elaswave.errors import ConfigError
from elaswave.state.weight_shards import WeightShard, part_of

NEEDED_SHARDS: ContextVar[Callable[[str, Sequence[int]], WeightShard | None] | None] = ContextVar(
    "needed_shards", default=None
)
"""While a rank builds a layer: a weight's name and shape -> the rank's weight shard; None if it needs all values."""
FILLS = (torch.ops.aten.normal_, torch.ops.aten.uniform_, torch.ops.aten.fill_, torch.ops.aten.zero_)
NORMAL_BLOCK = 16  # torch draws normal numbers in such blocks, so it draws the same ones for a tensor and for its parts


def needed_shards(weights: Mapping[str, torch.Tensor]) -> dict[str, WeightShard]:
    """Return, by name, this rank's shard of each weight that is sharded; empty unless `NEEDED_SHARDS` is set."""
    shard_of = NEEDED_SHARDS.get()
    return {name: part for name, weight in weights.items() if shard_of and (part := shard_of(name, weight.shape))}


def is_of_experts(part: WeightShard | None, weight: torch.Tensor) -> TypeGuard[WeightShard]:
    """Return whether a weight is a stack of matrices, and its shard consists of whole ones."""
    return part is not None and weight.dim() == 3 and (part.dim, part.blocks) == (0, 1)


class OwnExperts(TorchDispatchMode):
    """A context in which copies of some weights are made and initialised only in a weight shard of their experts.

    The numbers of the other experts are drawn, too, so all values are those of the whole layer.
    """

    def __init__(self, parts: Mapping[torch.Tensor, WeightShard]) -> None:
        super().__init__()
        self._parts = {(weight.data_ptr(), weight.shape): part for weight, part in parts.items()}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Clone or fill only this rank's experts of a listed weight; the others' random numbers are discarded."""
        named = kwargs or {}
        whole = args[0] if args and isinstance(args[0], torch.Tensor) else None
        if whole is None or func.is_view or not (part := self._parts.get((whole.data_ptr(), whole.shape))):
            return func(*args, **named)
        if func is torch.ops.aten.clone.default:
            copied = torch.empty_like(whole)
            part.view_in(copied).copy_(part.view_in(whole))
            self._parts[copied.data_ptr(), copied.shape] = part  # the clone is treated like the listed weights
            return copied
        if func.overloadpacket not in FILLS:
            why = f"its experts are initialised with {func}, which needs all of them; train it without groups"
            raise ConfigError("model.path", tuple(whole.shape), why)
        if whole[0].numel() % NORMAL_BLOCK:  # filling expert by expert would then draw other numbers
            return func(*args, **named)
        needed = part_of(len(whole), part.degree, part.rank)
        discarded = torch.empty_like(whole[0])
        for number, expert in enumerate(whole):
            func(expert if number in needed else discarded, *args[1:], **named)
        return whole
