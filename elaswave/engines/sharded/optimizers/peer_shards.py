"""Adds copies of the peers' shards to an optimizer for one step, to verify the peers' results.

An optimizer's result for a row depends on that row alone, see `optimizer_trials.steps_by_row`. So a copy gets the bits
that its owner gets, and the script's settings, schedules and subclasses apply to both without anybody knowing them.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.engines.sharded.fsdp.dtensors import local_shard_of
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.snapshots.flat_shards import LocalShards
from elaswave.state import state_copies
from elaswave.state.numerics.digests import Digests, flat
from elaswave.state.placeholders import is_sharded

IndexByStorage = Mapping[Hashable, int]  # by `storage_key_of` a sharded tensor: its place in a state
STRIDE_MAX = 16  # copies of one in so many parameters fit in the memory that the gradient sums have left
SAMPLED_ELEMENTS = 1 << 20  # smaller groups are checked in full
WEIGHTS = None  # in place of a name in the state of an optimizer


def sampled_parameters(optimizer: torch.optim.Optimizer, step: int) -> list[nn.Parameter]:
    """Return a sample of the sharded parameters that an optimizer's next step changes, for peers to recheck.

    It has some of each parameter group, and others in each step.
    """
    sampled = list[nn.Parameter]()
    for group in optimizer.param_groups:
        trained = [parameter for parameter in group["params"] if is_sharded(parameter) and parameter.grad is not None]
        elements = sum(parameter.numel() for parameter in trained)
        stride = max(1, min(STRIDE_MAX, len(trained), elements // SAMPLED_ELEMENTS))
        sampled += trained[step % stride :: stride]
    return sampled


class PeerShardCopies:
    """Adds copies of the peers' shards to an optimizer as further parameters, until `remove`.

    Args:
        index_by_storage: the number of each tensor in the copied state, by the tensor's memory.
        peer_snapshots: the copies of other workers' shards, by rank of the owner.
        gradients: the owners' shards of the gradients of the `parameters`, by rank of the owner.

    Attributes:
        parameters: by rank of the owner, the copies of the `parameters` by their number there.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        parameters: Sequence[nn.Parameter],
        index_by_storage: IndexByStorage,
        peer_snapshots: Mapping[int, LocalShards],
        gradients: Mapping[int, LocalShards],
    ) -> None:
        """Add to the optimizer a copy of each peer's shard of the `parameters`, with its gradient and state."""
        self._optimizer = optimizer
        self.parameters = {owner: dict[int, nn.Parameter]() for owner in peer_snapshots}
        group_of = {id(parameter): group for group in optimizer.param_groups for parameter in group["params"]}
        shared_states = list[dict[str, Any]]()  # each copy's unsharded optimizer state, which is cloned below
        peer_copies = list[tuple[nn.Parameter, Mapping[Any, torch.Tensor]]]()
        for index, parameter in enumerate(parameters):
            state = optimizer.state.get(parameter, {})
            indices = {
                name: index_by_storage.get(storage_key_of(tensor), -1)
                for name, tensor in _sharded_tensors_of(parameter, state)
            }
            if -1 in indices.values():
                continue  # the script has replaced a tensor
            for owner, snapshot in peer_snapshots.items():
                shards = {
                    name: snapshot.copy_on(parameter.device, tensor_index) for name, tensor_index in indices.items()
                }
                peer_copy = nn.Parameter(shards.pop(WEIGHTS), requires_grad=parameter.requires_grad)
                peer_copy.grad = gradients[owner][index]
                group_of[id(parameter)]["params"].append(peer_copy)
                self.parameters[owner][index] = peer_copy
                peer_copies.append((peer_copy, shards))
                shared_states.append({name: None if name in shards else value for name, value in state.items()})
        for (peer_copy, shards), state in zip(
            peer_copies, state_copies.replace_tensors(shared_states, state_copies.clones_of), strict=True
        ):
            if state:
                optimizer.state[peer_copy] = state | shards

    def remove(self) -> None:
        """Take the copies of the peers' shards out of the optimizer again."""
        peer_copies = {peer_copy for owner_copies in self.parameters.values() for peer_copy in owner_copies.values()}
        for group in self._optimizer.param_groups:
            group["params"][:] = [parameter for parameter in group["params"] if parameter not in peer_copies]
        for peer_copy in peer_copies:
            self._optimizer.state.pop(peer_copy, None)


def _sharded_tensors_of(parameter: nn.Parameter, state: Mapping[str, Any]) -> Iterator[tuple[str | None, torch.Tensor]]:
    """Yield a parameter under the name `WEIGHTS`, and then the sharded tensors of its optimizer state by name."""
    yield WEIGHTS, parameter
    yield from ((name, value) for name, value in state.items() if isinstance(value, torch.Tensor) and is_sharded(value))


# -- whether all have stepped alike --------------------------------------------------------------------------------


class StepDigests(NamedTuple):
    """Digests of what a worker has given an optimizer for one shard, and of what it has got."""

    call: int  # number of the call of an optimizer within the step
    shard_id: int
    inputs: int
    outputs: int


def add_digest(
    digests: Digests,
    key: Hashable,
    optimizer: torch.optim.Optimizer,
    parameters: Mapping[int, nn.Parameter],
    *,
    with_gradients: bool,
) -> None:
    """Add the local shards of parameters and of their optimizer state to the digest with this key.

    Sharded parameters and their copies on peers give the same digest.
    """
    tensors = dict[str, torch.Tensor]()
    for index, parameter in parameters.items():
        named = {"weights": parameter, "gradient": parameter.grad if with_gradients else None}
        named |= {f"state.{name}": value for name, value in optimizer.state.get(parameter, {}).items()}
        for name, value in named.items():
            if isinstance(value, torch.Tensor) and value.shape == parameter.shape:
                tensors[f"{index}.{name}"] = flat(local_shard_of(value) if is_sharded(value) else value)
    digests.add(key, None, tensors)


def outvoted(digests_by_rank: Sequence[Sequence[StepDigests]]) -> set[int]:
    """Return the ranks whose outputs differ from those of most ranks with the same inputs.

    Without a majority, all ranks with these inputs are returned.
    """
    votes = defaultdict[tuple[int, int, int], dict[int, int]](dict)
    for rank, rank_digests in enumerate(digests_by_rank):
        for call, shard_id, inputs, outputs in rank_digests:
            votes[call, shard_id, inputs][rank] = outputs
    ranks = set[int]()
    for outputs_by_rank in votes.values():
        results = [*outputs_by_rank.values()]
        ranks |= {rank for rank, outputs in outputs_by_rank.items() if 2 * results.count(outputs) <= len(results)}
    return ranks
