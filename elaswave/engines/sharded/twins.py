"""Adds copies of the neighbours' shards (twins) to an optimizer for one step, to check the neighbours' results.

An optimizer's result for a row depends on that row alone, see `optimizer_trials.steps_by_row`. So a twin gets the bits
that its owner gets, and the script's settings, schedules and subclasses apply to both without anybody knowing them.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.engines.sharded.flat_shards import LocalShards
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.state import state_copies
from elaswave.state.numerics.digests import Digests, flat
from elaswave.state.sharded_leaves import is_sharded

Numbers = Mapping[Hashable, int]  # by `memory_of` a sharded tensor: its place in a state
STRIDE_MAX = 16  # twins of one in so many parameters fit in the memory that the gradient sums have left
SAMPLED_ELEMENTS = 1 << 20  # smaller groups are checked in full
WEIGHTS = None  # in place of a name in the state of an optimizer


def sampled_parameters(optimizer: torch.optim.Optimizer, step: int) -> list[nn.Parameter]:
    """Return a sample of the sharded parameters that an optimizer's next step changes, for neighbours to recheck.

    It has some of each parameter group, and others in each step.
    """
    sampled = list[nn.Parameter]()
    for group in optimizer.param_groups:
        trained = [parameter for parameter in group["params"] if is_sharded(parameter) and parameter.grad is not None]
        elements = sum(parameter.numel() for parameter in trained)
        stride = max(1, min(STRIDE_MAX, len(trained), elements // SAMPLED_ELEMENTS))
        sampled += trained[step % stride :: stride]
    return sampled


class Twins:
    """Adds twins to an optimizer, until `remove`.

    Args:
        numbers: the number of each tensor in the copied state, by the tensor's memory.
        copies: the copies of other workers' shards, by rank of the owner.
        gradients: the owners' shards of the gradients of the `parameters`, by rank of the owner.

    Attributes:
        parameters: by rank of the owner, the twins of the `parameters` by their number there.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        parameters: Sequence[nn.Parameter],
        numbers: Numbers,
        copies: Mapping[int, LocalShards],
        gradients: Mapping[int, LocalShards],
    ) -> None:
        """Add to the optimizer a copy (twin) of each neighbour's shard of the `parameters`, with gradient and state."""
        self._optimizer = optimizer
        self.parameters = {owner: dict[int, nn.Parameter]() for owner in copies}
        group_of = {id(parameter): group for group in optimizer.param_groups for parameter in group["params"]}
        shared_states = list[dict[str, Any]]()  # each twin's unsharded optimizer state, which is cloned below
        twins = list[tuple[nn.Parameter, Mapping[Any, torch.Tensor]]]()
        for index, parameter in enumerate(parameters):
            state = optimizer.state.get(parameter, {})
            its_numbers = {name: numbers.get(memory_of(tensor), -1) for name, tensor in _sharded(parameter, state)}
            if -1 in its_numbers.values():
                continue  # the script has replaced a tensor
            for owner, copy in copies.items():
                shards = {name: copy.copy_on(parameter.device, number) for name, number in its_numbers.items()}
                twin = nn.Parameter(shards.pop(WEIGHTS), requires_grad=parameter.requires_grad)
                twin.grad = gradients[owner][index]
                group_of[id(parameter)]["params"].append(twin)
                self.parameters[owner][index] = twin
                twins.append((twin, shards))
                shared_states.append({name: None if name in shards else value for name, value in state.items()})
        for (twin, shards), state in zip(
            twins, state_copies.replace_tensors(shared_states, state_copies.clones_of), strict=True
        ):
            if state:
                optimizer.state[twin] = state | shards

    def remove(self) -> None:
        """Take the copies of the neighbours' shards out of the optimizer again."""
        twins = {twin for of_owner in self.parameters.values() for twin in of_owner.values()}
        for group in self._optimizer.param_groups:
            group["params"][:] = [parameter for parameter in group["params"] if parameter not in twins]
        for twin in twins:
            self._optimizer.state.pop(twin, None)


def _sharded(parameter: nn.Parameter, state: Mapping[str, Any]) -> Iterator[tuple[str | None, torch.Tensor]]:
    """Yield a parameter under the name `WEIGHTS`, and then the sharded tensors of its optimizer state by name."""
    yield WEIGHTS, parameter
    yield from ((name, value) for name, value in state.items() if isinstance(value, torch.Tensor) and is_sharded(value))


# -- whether all have stepped alike --------------------------------------------------------------------------------


class StepDigests(NamedTuple):
    """Digests of what a worker has given an optimizer for one shard, and of what it has got."""

    call: int  # number of the call of an optimizer within the step
    part: int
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

    Sharded parameters and their twins give the same digest.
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
    for rank, its_digests in enumerate(digests_by_rank):
        for call, part, inputs, outputs in its_digests:
            votes[call, part, inputs][rank] = outputs
    ranks = set[int]()
    for outputs_by_rank in votes.values():
        results = [*outputs_by_rank.values()]
        ranks |= {rank for rank, outputs in outputs_by_rank.items() if 2 * results.count(outputs) <= len(results)}
    return ranks
