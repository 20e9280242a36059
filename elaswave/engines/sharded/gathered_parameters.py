"""Unshards FSDP2 parameters for a while, as DeepSpeed's `GatheredParameters` does.

Scripts hold references to these parameters, so they remain the same objects.
"""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of, local_slice_of
from elaswave.engines.sharded.fsdp.unit_collectives import without_gathers
from elaswave.engines.sharded.master_weights import all_gather_into
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import NotElastic
from elaswave.state import states
from elaswave.state.numerics.collectives import CollectiveGroup

GATHERED_PARAMETERS = Patch(
    name="gathered-parameters",
    reads=("torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup.unshard",),
    reason="Within `GatheredParameters`, a sharded parameter has a subclass that passes all calls on to a whole copy.",
    tested="torch",
    switch="Only in a script that asks for ZeRO-3; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)
NAME = "GatheredParameters"

_gathered_by_id = dict[int, tuple[Any, torch.Tensor]]()  # by id: a sharded parameter, and its unsharded copy


class _Gathered(DTensor):
    __slots__ = ()

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # pyrefly: ignore
        """Run any torch function on the unsharded copies in place of the gathered parameters."""
        args, kwargs = tree_map_only(cls, lambda parameter: _gathered_by_id[id(parameter)][1], (args, kwargs or {}))
        return func(*args, **kwargs)

    def full_tensor(self, **_: Any) -> torch.Tensor:
        return _gathered_by_id[id(self)][1]


def is_gathered(parameter: Any) -> bool:
    return type(parameter) is _Gathered


@contextmanager
def as_shards() -> Generator[None]:
    """Let the parameters that the script has gathered act as sharded ones again in this context.

    The engine needs that for its own work, such as a recovery.
    """
    parameters = [parameter for parameter, _ in _gathered_by_id.values() if is_gathered(parameter)]
    for parameter in parameters:
        parameter.__class__ = DTensor
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.__class__ = _Gathered


@contextmanager
def gathered(engine: ShardedTraining, parameters: Sequence[Any], *, main_modifies: bool) -> Generator[None]:
    """Let sharded parameters act as unsharded ones in this context, which all workers enter together.

    Blocks whose parameters are all among these then need no other worker.

    Args:
        main_modifies: all workers keep what the main worker changes; otherwise changes are dropped.
    """
    GATHERED_PARAMETERS.check()
    if main_modifies and engine.loop.status.is_computing:
        raise NotElastic(NAME, "modifier_rank", "changes weights within a batch", "do that between two steps")
    wanted_ids = {*map(id, parameters)} - _gathered_by_id.keys()
    all_fsdp_params = [fsdp_param for _, unit in engine.registered.units for fsdp_param in unit.fsdp_params]
    fsdp_params = [fsdp_param for fsdp_param in all_fsdp_params if id(fsdp_param.sharded_param) in wanted_ids]
    # FSDP2 has gathered these itself
    already_gathered = [fsdp_param for fsdp_param in all_fsdp_params if id(fsdp_param._unsharded_param) in wanted_ids]
    unsharded_params = engine.unsharded_tensors.gather(lambda: _gather(engine, fsdp_params)) if fsdp_params else []
    units = [
        unit
        for _, unit in engine.registered.units
        if all(id(fsdp_param.sharded_param) in wanted_ids for fsdp_param in unit.fsdp_params)
    ]
    with without_gathers(engine.registered.modules, units):
        for fsdp_param, unsharded in zip(fsdp_params, unsharded_params, strict=True):
            _gathered_by_id[id(fsdp_param.sharded_param)] = fsdp_param.sharded_param, unsharded
            fsdp_param.sharded_param.__class__ = _Gathered
        try:
            yield
        finally:
            for fsdp_param in fsdp_params:
                fsdp_param.sharded_param.__class__ = DTensor
                del _gathered_by_id[id(fsdp_param.sharded_param)]
    if main_modifies:
        already_gathered = [
            fsdp_param for fsdp_param in already_gathered if fsdp_param._unsharded_param.untyped_storage().nbytes()
        ]
        _broadcast_from_main(
            engine,
            [*fsdp_params, *already_gathered],
            [*unsharded_params, *(fsdp_param._unsharded_param for fsdp_param in already_gathered)],
        )


def _gather(engine: ShardedTraining, fsdp_params: Sequence[Any]) -> list[nn.Parameter]:
    """Gather unsharded copies of the parameters, in the dtype in which the model computes."""
    unsharded_params = list[nn.Parameter]()
    for fsdp_param in fsdp_params:
        sharded = fsdp_param.sharded_param
        values = torch.zeros(sharded.shape, dtype=fsdp_param._unsharded_param.dtype, device=fsdp_param.device)
        local_slice_of(values, sharded).copy_(local_shard_of(sharded))
        unsharded_params.append(nn.Parameter(values, sharded.requires_grad))
        if sharded.requires_grad:
            unsharded_params[-1].register_hook(_refuse_gradient)

    def fill(workers: CollectiveGroup) -> None:
        for unsharded in unsharded_params:
            all_gather_into(workers, [unsharded.data])

    activity = (
        f"enters {NAME} with a parameter of shape {tuple(unsharded_params[0].shape)}, and {len(fsdp_params) - 1} more"
    )
    engine.collectives.check_all_do(activity)
    engine.collectives.check_lockstep(activity)
    engine.collectives.run_collective(fsdp_params[0].device, fill, "shards")
    return unsharded_params


def _broadcast_from_main(
    engine: ShardedTraining, fsdp_params: Sequence[Any], unsharded_params: Sequence[torch.Tensor]
) -> None:
    """Copy the main worker's unsharded values into the local shards.

    Elements that haven't changed keep the higher precision of their shard.
    """

    def broadcast() -> None:
        group = engine.loop.workers.group
        for fsdp_param, unsharded in zip(fsdp_params, unsharded_params, strict=True):
            main_values = states.broadcast(group, None if group.rank else unsharded.data, 0, fsdp_param.device)
            shard = local_shard_of(fsdp_param.sharded_param)
            main_shard = local_slice_of(main_values, fsdp_param.sharded_param).to(shard.device)
            shard.copy_(torch.where(shard.to(main_shard.dtype) == main_shard, shard, main_shard))

    engine.collectives.check_all_do(f"leaves {NAME}")
    engine.collectives.communicate(broadcast)
    engine.registered.reshard()


def _refuse_gradient(_: torch.Tensor) -> NoReturn:
    reason = "would lose the gradient of a gathered parameter"
    raise NotElastic(NAME, "backward()", reason, "use it under no_grad(), or in its own module's forward")
