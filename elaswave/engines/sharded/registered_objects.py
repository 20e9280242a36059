"""The models, optimizers and other objects that a script has registered with `job.keep`, some of them sharded."""

import math
from collections.abc import Container, Sequence
from functools import cached_property, lru_cache
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elaswave.base.device_copies import Read, fetch_all
from elaswave.engines.sharded.fsdp.dtensors import (
    local_of,
    local_rows,
    local_shard_of,
    sharding_of,
    tensor_info_for,
    tensor_info_of,
)
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.master_weights import master_of, showing_masters
from elaswave.engines.sharded.module_states import ModuleStates
from elaswave.engines.sharded.optimizers.local_steps import LocalShardSteps
from elaswave.script.kept import KeptObjects
from elaswave.state import state_copies
from elaswave.state.numerics.digests import Digests, Piece, shape_and_dtype_of, whole_piece
from elaswave.state.placeholders import ShardedTensorInfo, is_sharded


class RegisteredObjects(KeptObjects):
    """The registered objects of a sharded job, with their FSDP2 `units`, and this worker's `rank` in the `grid`."""

    takes_sharded = True
    units: Sequence[tuple[Any, Unit]] = ()
    unsharded_steps: Container[torch.optim.Optimizer] = ()  # those that never see shards
    grid = Grid()
    rank = 0

    def __init__(self) -> None:
        super().__init__()
        self.local_steps = LocalShardSteps()
        self.module_states = ModuleStates()

    @cached_property
    def device(self) -> torch.device:
        """The device on which the script has put its shards: the CPU if they are offloaded."""
        _, first_unit = self.units[0]
        return first_unit.fsdp_params[0].sharded_param.device

    def reshard(self) -> None:
        """Free the weights that FSDP2 has gathered, so that the modules have their sharded parameters again."""
        for module, _ in self.units:  # without gradients, FSDP2 leaves the last unit gathered
            module.reshard()

    def module_parameters(self) -> dict[str, nn.Parameter]:
        self.reshard()
        with showing_masters(self.modules):
            return super().module_parameters()

    def derived_parameters(self) -> list[nn.Parameter]:
        """Return the parameters that are rounded copies of master weights, and so are not stored themselves."""
        return [parameter for module in self.modules for parameter in module.parameters() if master_of(parameter)]

    def discard_gradients(self) -> None:
        self.reshard()
        super().discard_gradients()

    def states(self, start: int = 0) -> list[Any]:
        return [*map(self.module_states.state_of, self.objects[start:])]

    def check_storable(self) -> None:
        with self.module_states.hooks_hidden(*self.modules):
            super().check_storable()

    def _load_object(self, kept_object: Any, state: Any) -> None:
        """Load a state into a registered object.

        A module loads into its master weights, if it has any; an optimizer that steps local shards loads plain ones.
        """
        if isinstance(kept_object, nn.Module):
            with self.module_states.loading(kept_object, state):
                return super()._load_object(kept_object, state)
        if not isinstance(kept_object, torch.optim.Optimizer) or kept_object in self.unsharded_steps:
            return super()._load_object(kept_object, state)
        with self.local_steps.with_local_shards(kept_object):
            return super()._load_object(
                kept_object,
                state_copies.copy_state(state, lambda tensor: local_shard_of(tensor) if is_sharded(tensor) else tensor),
            )

    def names_by_id(self) -> dict[int, str]:
        """Return the names of the models' parameters, and of their master weights, by `id`."""
        self.reshard()
        names = super().names_by_id()
        with showing_masters(self.modules):
            return names | super().names_by_id()

    def parameters(self) -> list[nn.Parameter]:
        """Return the parameters that may be trained, the unsharded ones first, as the gradient sums need them."""
        parameters = super().parameters()
        types = {*map(type, parameters)}
        return parameters if len(types) == 1 else sorted(parameters, key=is_sharded)

    def is_sharded(self, tensor: Any) -> bool:
        """Return whether a value is a DTensor sharded like some parameter, unlike tensor-parallel activations."""
        if not is_sharded(tensor):
            return False
        parameters = (fsdp_param.sharded_param for _, unit in self.units for fsdp_param in unit.fsdp_params)
        sharding = tensor.placements, tensor.device_mesh
        return any((parameter.placements, parameter.device_mesh) == sharding for parameter in parameters)

    @property
    def is_first_replica(self) -> bool:
        """Whether no worker before this one has the same shard of the state."""
        return not self.grid.coordinates(self.rank)[0]

    def counted_by_this_rank(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors whose local values this worker contributes to a norm or sum over all workers.

        Values that several workers have are counted only by the lowest rank.
        """
        replica, _, mp_rank = self.grid.coordinates(self.rank)
        if replica or not self.rank:  # rank 0 counts all tensors, and further replicas none
            return [] if replica else [*tensors]
        sharded = filter(is_sharded, tensors)
        degrees = self.grid.degrees
        return [
            tensor
            for tensor in sharded
            if not mp_rank or _is_first_mp_rank_with(tensor_info_of(tensor, degrees), mp_rank)
        ]

    def start_digest(self, read: Read = fetch_all) -> Digests:
        """Start to digest the weights; the result's `total` is this worker's part of the digest of all weights."""
        weights = self.module_parameters()
        shardings = tuple(
            sharding_of(weight) if isinstance(weight, DTensor) else (None, *shape_and_dtype_of(weight))
            for weight in weights.values()
        )
        pieces = _weight_pieces_to_digest(tuple(weights), shardings, self.grid, self.rank)
        own_weights = [weights[piece.name] for piece in pieces]
        digests = Digests(read)
        digests.add_pieces(
            pieces, [local_of(weight) if isinstance(weight, DTensor) else weight for weight in own_weights]
        )
        return digests


def _is_first_mp_rank_with(tensor_info: ShardedTensorInfo, mp_rank: int) -> bool:
    """Return whether no lower rank of the model-parallel group has the same values of this tensor."""
    return tensor_info.is_divided or mp_rank % tensor_info.mp_size == 0


@lru_cache(maxsize=4)
def _weight_pieces_to_digest(
    names: tuple[str, ...], shardings: tuple[Any, ...], grid: Grid, rank: int
) -> tuple[Piece, ...]:
    """Return the element ranges of the weights that a rank checksums: those that no lower rank has.

    The placements of a weight that isn't sharded are None.
    """
    replica, _, mp_rank = grid.coordinates(rank)
    pieces = list[Piece]()
    for name, sharding in zip(names, shardings, strict=True):
        placements, shape, dtype, *_ = sharding
        if placements is None:
            pieces += [whole_piece(name, (shape, dtype), as_float32=True)] if rank == 0 else []
            continue
        tensor_info = tensor_info_for(sharding, grid.degrees)
        if not replica and _is_first_mp_rank_with(tensor_info, mp_rank):
            length, *other_dims = tensor_info.mp_local_shape
            rows = local_rows(tensor_info, grid, rank)
            width = math.prod(other_dims)
            position = (mp_rank % tensor_info.mp_size * length + rows.start) * width
            pieces.append(Piece("", name, dtype, position, len(rows) * width, as_float32=True))
    return tuple(pieces)
