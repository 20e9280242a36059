"""Puts a flat shard into the objects of the script, without holding any tensor twice on the device."""

from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from elaswave.base.device_copies import copy_in_pieces
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of, tensor_info_of
from elaswave.engines.sharded.fsdp.held_tensors import free_local_shard, storage_key_of
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, dtensor_specs_of, free_parameter
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.engines.sharded.snapshots.split_state import split_state
from elaswave.script.variables.values import digest_of_state
from elaswave.state.placeholders import ShardedTensorInfo, is_placeholder, is_sharded, replace_placeholders


def free_shards(registered: RegisteredObjects, aliases: Sequence[torch.Tensor], device: torch.device) -> None:
    """Free the shards of weights and optimizer state, and their aliases; the next weights will be on `device`.

    Other registered objects keep their tensors, as they may load in place.
    """
    fsdp_params = [fsdp_param for _, unit in registered.units for fsdp_param in unit.fsdp_params]
    optimizer_tensors = [
        *filter(is_sharded, tree_leaves([[*optimizer.state.values()] for optimizer in registered.optimizers]))
    ]
    storage_keys = {
        *map(storage_key_of, [*(fsdp_param.sharded_param for fsdp_param in fsdp_params), *optimizer_tensors])
    }
    for tensor in [tensor for tensor in (*aliases, *optimizer_tensors) if storage_key_of(tensor) in storage_keys]:
        free_local_shard(tensor)
    for fsdp_param in fsdp_params:
        free_parameter(fsdp_param, device)


def loadable_state(registered: RegisteredObjects, common_state: Mapping[str, Any], shards: LocalShards) -> Any:
    """Return `common_state` with its placeholders replaced by DTensors from `shards`, for `load_state_dict`.

    Weights are copied straight into their parameters, so that the device doesn't hold them twice.
    """
    parameters = [fsdp_param.sharded_param for _, unit in registered.units for fsdp_param in unit.fsdp_params]
    storage_keys = {*map(storage_key_of, parameters)}
    device = parameters[0].device
    dtensor_specs = dtensor_specs_of(registered.units)

    def new_tensor(index: int, tensor_info: ShardedTensorInfo) -> torch.Tensor:
        return dtensor_for(shards.copy_on(device, index), tensor_info, dtensor_specs)

    weights = dict[int, torch.Tensor]()
    for weight, (index, tensor_info) in _weights_with_placeholders(registered, common_state):
        if storage_key_of(weight) in storage_keys and tensor_info == tensor_info_of(weight, registered.grid.degrees):
            weights[index] = dtensor_like(copy_in_pieces(local_shard_of(weight), shards[index]), weight)
    return replace_placeholders(
        common_state, lambda index, tensor_info: weights[index] if index in weights else new_tensor(index, tensor_info)
    )


@contextmanager
def preserving_states(registered: RegisteredObjects) -> Generator[None]:
    """Undo any change that this context makes to the registered objects' state dicts, except to sharded tensors.

    A checkpoint that is written in an interrupted step has the states of the last snapshot, but the variables of that
    moment. Some of those lie within registered objects, such as a Trainer's count of steps.
    """
    before = split_state(registered.states(), registered.grid.degrees)
    yield
    after = split_state(registered.states(), registered.grid.degrees)
    for stateful, state, new_state in zip(registered.objects, before.common_state, after.common_state, strict=True):
        if digest_of_state(state) != digest_of_state(new_state):
            registered.load_one(stateful, replace_placeholders(state, lambda index, _: before.tensors[index]))


def _weights_with_placeholders(
    registered: RegisteredObjects, common_state: Mapping[str, Any]
) -> Iterator[tuple[torch.Tensor, tuple[int, ShardedTensorInfo]]]:
    """Yield each sharded tensor of the registered modules, with the index and info from its placeholder in a state."""
    for module, state in zip(registered.objects, common_state["kept"], strict=False):
        if isinstance(module, nn.Module) and isinstance(state, Mapping):
            for name, weight in registered.module_states.state_of(module).items():
                if is_sharded(weight) and is_placeholder(state.get(name)):
                    yield weight, replace_placeholders(state[name], lambda index, tensor_info: (index, tensor_info))
