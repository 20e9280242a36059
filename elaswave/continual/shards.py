"""Tensors with the shape of a parameter, of which a worker has the same elements as of the parameter: all, or a shard.

The sharded engine needs a recent torch, so it is imported only where a model is sharded already.
"""

import sys
from typing import Any

import torch
from torch import Tensor, nn

from elaswave.state.placeholders import is_sharded
lazy from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of, local_slice_of


def local(tensor: Tensor) -> Tensor:
    """Return a tensor's local shard, or all of an unsharded tensor, as a plain tensor in the same memory."""
    if not is_sharded(tensor):
        return tensor.detach()
    return local_shard_of(tensor)


def unsharded(tensor: Any) -> Tensor:
    """Return all of a tensor; if it is sharded, all workers gather it together."""
    return tensor.full_tensor() if is_sharded(tensor) else tensor


def placed_like(values: Tensor, parameter: Tensor) -> Tensor:
    """Return `values` on a parameter's device and sharded like it. They may be unsharded or the local shard."""
    if is_sharded(values):
        return values
    if not is_sharded(parameter):
        return values.to(parameter.device)
    if values.shape == parameter.shape:
        values = local_slice_of(values, parameter).clone(memory_format=torch.contiguous_format)
    return dtensor_like(values.to(parameter.device), parameter)


def optimized(parameter: nn.Parameter) -> nn.Parameter:
    """Return what an optimizer updates for a parameter: itself, or with ZeRO-1 and 2 its sharded master weight."""
    masters = sys.modules.get("elaswave.engines.sharded.master_weights")
    return parameter if masters is None else masters.optimized(parameter)
