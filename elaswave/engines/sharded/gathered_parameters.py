"""Unshards FSDP2 parameters for a while, as DeepSpeed's `GatheredParameters` does.

Scripts hold references to these parameters, so they remain the same objects.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of, part_of
from elaswave.engines.sharded.fsdp.unit_collectives import without_gathers
from elaswave.engines.sharded.master_weights import fill_from_owners
from elaswave.errors import NotElastic
from elaswave.state import states
from elaswave.state.numerics.collectives import CollectiveGroup

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

GATHERED_PARAMETERS = Patch(
    name="gathered-parameters",
    reads=("torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup.unshard",),
    reason="Within `GatheredParameters`, a sharded parameter has a subclass that passes all calls on to a whole copy.",
    tested="torch for fully_shard",
    switch="Only in a script that asks for ZeRO-3; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)
NAME = "GatheredParameters"

_open = dict[int, tuple[Any, torch.Tensor]]()  # by id: a sharded parameter, and its unsharded copy


class _Gathered(DTensor):
    __slots__ = ()

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # pyrefly: ignore
        """Run any torch function on the unsharded copies in place of the gathered parameters."""
        args, kwargs = tree_map_only(cls, lambda parameter: _open[id(parameter)][1], (args, kwargs or {}))
        return function(*args, **kwargs)

    def full_tensor(self, **_: Any) -> torch.Tensor:
        return _open[id(self)][1]


def is_gathered(parameter: Any) -> bool:
    return type(parameter) is _Gathered


@contextmanager
def as_shards() -> Iterator[None]:
    """Let the parameters that the script has gathered act as sharded ones again in this context.

    The engine needs that for its own work, such as a recovery.
    """
    parameters = [parameter for parameter, _ in _open.values() if is_gathered(parameter)]
    for parameter in parameters:
        parameter.__class__ = DTensor
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.__class__ = _Gathered


@contextmanager
def gathered(engine: "ShardedEngine", parameters: Sequence[Any], *, main_modifies: bool) -> Iterator[None]:
    """Let sharded parameters act as unsharded ones in this context, which all workers enter together.

    Blocks whose parameters are all among these then need no other worker.

    Args:
        main_modifies: all workers keep what the main worker changes; otherwise changes are dropped.
    """
    GATHERED_PARAMETERS.check()
    if main_modifies and engine.loop.status.is_computing:
        raise NotElastic(NAME, "modifier_rank", "changes weights within a batch", "do that between two steps")
    wanted = {*map(id, parameters)} - _open.keys()
    all_parts = [part for _, unit in engine.kept.units for part in unit.fsdp_params]
    parts = [part for part in all_parts if id(part.sharded_param) in wanted]
    in_use = [part for part in all_parts if id(part._unsharded_param) in wanted]  # FSDP2 has gathered these itself
    unsharded = engine.unsharded_tensors.gather(lambda: _gather(engine, parts)) if parts else []
    units = [
        unit for _, unit in engine.kept.units if all(id(part.sharded_param) in wanted for part in unit.fsdp_params)
    ]
    with without_gathers(engine.kept.modules, units):
        for part, whole in zip(parts, unsharded, strict=True):
            _open[id(part.sharded_param)] = part.sharded_param, whole
            part.sharded_param.__class__ = _Gathered
        try:
            yield
        finally:
            for part in parts:
                part.sharded_param.__class__ = DTensor
                del _open[id(part.sharded_param)]
    if main_modifies:
        in_use = [part for part in in_use if part._unsharded_param.untyped_storage().nbytes()]
        _adopt_from_main(engine, [*parts, *in_use], [*unsharded, *(part._unsharded_param for part in in_use)])


def _gather(engine: "ShardedEngine", parts: Sequence[Any]) -> list[nn.Parameter]:
    """Gather unsharded copies of the parameters, in the dtype in which the model computes."""
    wholes = list[nn.Parameter]()
    for part in parts:
        sharded = part.sharded_param
        values = torch.zeros(sharded.shape, dtype=part._unsharded_param.dtype, device=part.device)
        part_of(values, sharded).copy_(local_shard_of(sharded))
        wholes.append(nn.Parameter(values, sharded.requires_grad))
        if sharded.requires_grad:
            wholes[-1].register_hook(_refuse_gradient)

    def fill(workers: CollectiveGroup) -> None:
        for whole in wholes:
            fill_from_owners(workers, [whole.data])

    activity = f"enters {NAME} with a parameter of shape {tuple(wholes[0].shape)}, and {len(parts) - 1} more"
    engine.collectives.check_all_do(activity)
    engine.collectives.check_lockstep(activity)
    engine.collectives.carry(parts[0].device, fill, "shards")
    return wholes


def _adopt_from_main(engine: "ShardedEngine", parts: Sequence[Any], wholes: Sequence[torch.Tensor]) -> None:
    """Copy the main worker's unsharded values into the local shards.

    Elements that haven't changed keep the higher precision of their shard.
    """

    def broadcast() -> None:
        group = engine.loop.workers.group
        for part, whole in zip(parts, wholes, strict=True):
            main_values = states.broadcast(group, None if group.rank else whole.data, 0, part.device)
            shard = local_shard_of(part.sharded_param)
            main_shard = part_of(main_values, part.sharded_param).to(shard.device)
            shard.copy_(torch.where(shard.to(main_shard.dtype) == main_shard, shard, main_shard))

    engine.collectives.check_all_do(f"leaves {NAME}")
    engine.collectives.communicate(broadcast)
    engine.kept.reshard()


def _refuse_gradient(_: torch.Tensor) -> NoReturn:
    reason = "would lose the gradient of a gathered parameter"
    raise NotElastic(NAME, "backward()", reason, "use it under no_grad(), or in its own module's forward")
