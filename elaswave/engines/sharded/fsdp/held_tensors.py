"""Finds the DTensors that a script holds, watches their use, and frees or replaces their local shards."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elaswave.base.heap import live_instances

_LOCAL_SHARD = vars(DTensor)["_local_tensor"]  # the slot itself, which `_Watched` hides


class _Watched(DTensor):
    """A sharded tensor that calls `on_use` when it is used: whatever computes with one reads its local shard."""

    __slots__ = ()

    @property
    def _local_tensor(self) -> torch.Tensor:  # pyrefly: ignore [bad-override]
        """Call the watcher's `on_use`, stop watching unless that raises, and return the real local shard."""
        vars(self)["on_use"]()
        unwatch(self)
        return _LOCAL_SHARD.__get__(self)


_Watched.__name__ = DTensor.__name__  # `is_sharded` asks for that
SHARDED_TYPES = DTensor, _Watched


def watch_use(tensor: Any, on_use: Callable[[], None]) -> None:
    """Call a function before a sharded tensor is next used; and before each further use, as long as it raises."""
    tensor.__class__ = _Watched
    vars(tensor)["on_use"] = on_use


def is_watched(tensor: torch.Tensor) -> bool:
    return type(tensor) is _Watched


def unwatch(tensor: Any) -> None:
    tensor.__class__ = DTensor
    vars(tensor).pop("on_use", None)


def all_dtensors() -> list[torch.Tensor]:
    """Return all DTensors of this process, except parameters."""
    instances = live_instances(*SHARDED_TYPES)
    return [
        instance for instance in instances if type(instance) in SHARDED_TYPES and not isinstance(instance, nn.Parameter)
    ]


def storage_and_offset(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the storage and offset at which a plain tensor begins; unlike an address, they tell empty ones apart."""
    return tensor.untyped_storage()._cdata, int(tensor.storage_offset())


def storage_key_of(tensor: torch.Tensor) -> tuple[int, int, torch.Size]:
    """Return a key that is the same for all aliases of a sharded tensor, even if its local shard is empty."""
    return *storage_and_offset(_LOCAL_SHARD.__get__(tensor)), tensor.shape


def free_local_shard(tensor: Any) -> None:
    """Free the local shard of a sharded tensor whose values nobody reads any more."""
    shard = _LOCAL_SHARD.__get__(tensor)
    _LOCAL_SHARD.__set__(tensor, shard.new_empty(()).expand_as(shard))  # same shape, but memory for only one element


def make_alias_of(tensor: Any, other: Any) -> None:
    """Make a sharded tensor an alias of another one, with the same local shard and spec."""
    unwatch(tensor)
    tensor._local_tensor = _LOCAL_SHARD.__get__(other).detach()
    tensor._spec = other._spec
