"""Puts a flat shard into the objects of the script, without holding any tensor twice on the device."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from elaswave.base.device_copies import copy_in_pieces
from elaswave.engines.sharded.flat_shards import LocalShards
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, leaf_of, local_shard_of
from elaswave.engines.sharded.fsdp.held_tensors import free_local_shard, memory_of
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, free_parameter, kinds_of
from elaswave.engines.sharded.kept import ShardedKept
from elaswave.engines.sharded.split_state import split_state
from elaswave.script.variables.values import digest_of_state
from elaswave.state.sharded_leaves import ShardedLeaf, is_mark, is_sharded, replace_marks


def free_shards(kept: ShardedKept, aliases: Sequence[torch.Tensor], device: torch.device) -> None:
    """Free the shards of weights and optimizer state, and their aliases; the next weights will be on `device`.

    Other kept objects keep their tensors, as they may load in place.
    """
    parts = [part for _, unit in kept.units for part in unit.fsdp_params]
    moments = [*filter(is_sharded, tree_leaves([[*optimizer.state.values()] for optimizer in kept.optimizers]))]
    memories = {*map(memory_of, [*(part.sharded_param for part in parts), *moments])}
    for tensor in [tensor for tensor in (*aliases, *moments) if memory_of(tensor) in memories]:
        free_local_shard(tensor)
    for part in parts:
        free_parameter(part, device)


def filled(kept: ShardedKept, unsharded: Mapping[str, Any], shards: LocalShards) -> Any:
    """Return a loadable state: `unsharded`, with its placeholders replaced by sharded tensors from `shards`.

    Weights are copied straight into their parameters, so that the device doesn't hold them twice.
    """
    parameters = [part.sharded_param for _, unit in kept.units for part in unit.fsdp_params]
    memories = {*map(memory_of, parameters)}
    device = parameters[0].device
    kinds = kinds_of(kept.units)

    def new_tensor(number: int, leaf: ShardedLeaf) -> torch.Tensor:
        return dtensor_for(shards.copy_on(device, number), leaf, kinds)

    weights = dict[int, torch.Tensor]()
    for weight, (number, leaf) in _weights_with_placeholders(kept, unsharded):
        if memory_of(weight) in memories and leaf == leaf_of(weight, kept.grid.degrees):
            weights[number] = dtensor_like(copy_in_pieces(local_shard_of(weight), shards[number]), weight)
    return replace_marks(
        unsharded, lambda number, leaf: weights[number] if number in weights else new_tensor(number, leaf)
    )


@contextmanager
def preserving_states(kept: ShardedKept) -> Iterator[None]:
    """Undo changes to the unsharded values of kept objects in this context, by loading their states again.

    A checkpoint that is written in an interrupted step has the states of the last snapshot, but the variables of that
    moment. Some of those lie within kept objects, such as a Trainer's count of steps.
    """
    before = split_state(kept.states(), kept.grid.degrees)
    yield
    after = split_state(kept.states(), kept.grid.degrees)
    for kept_object, state, new_state in zip(kept.objects, before.unsharded, after.unsharded, strict=True):
        if digest_of_state(state) != digest_of_state(new_state):
            kept.load_one(kept_object, replace_marks(state, lambda number, _: before.tensors[number]))


def _weights_with_placeholders(
    kept: ShardedKept, unsharded: Mapping[str, Any]
) -> Iterator[tuple[torch.Tensor, tuple[int, ShardedLeaf]]]:
    """Yield each sharded tensor of the kept modules, with the number and description of its placeholder in a state."""
    for module, state in zip(kept.objects, unsharded["kept"], strict=False):
        if isinstance(module, nn.Module) and isinstance(state, Mapping):
            for name, weight in kept.module_states.state_of(module).items():
                if is_sharded(weight) and is_mark(state.get(name)):
                    yield weight, replace_marks(state[name], lambda number, leaf: (number, leaf))
