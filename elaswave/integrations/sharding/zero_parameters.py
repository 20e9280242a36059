"""What DeepSpeed's functions and its users ask of a parameter: the `ds_` attributes, `safe_get_*` and `safe_set_*`.

DeepSpeed's own functions run; they find here the attributes that its engine would have set. These belong to the classes
of parameters, so copies and pickles don't get them.

`safe_get_local_*` and `safe_set_local_*` use this worker's flattened shard, whose size changes with the workers.
"""

import weakref
from collections.abc import Callable, Iterable
from functools import cache, partial
from importlib import import_module
from itertools import count
from typing import Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.weak import WeakIdKeyDictionary

from elaswave.base.log import warn_once, worker_log
from elaswave.base.patches import Patch
from elaswave.engines.sharded.engine import ShardedEngine
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of, local_slice_of
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.gathered_parameters import as_shards, is_gathered
from elaswave.engines.sharded.master_weights import master_of, optimized
from elaswave.errors import NotElastic
from elaswave.integrations.sharding.added_attributes import add_attribute, refuse_call

ZERO_PARAMETERS = Patch(
    name="zero-parameters",
    replaces=(
        "torch.distributed.tensor:DTensor.__reduce_ex__",
        "torch.distributed.tensor:DTensor.__dir__",
        "torch.nn:Parameter.__dir__",
    ),
    reason=(
        "Scripts and DeepSpeed's accessors recognise its parameters by attributes such as `ds_id`, which `DTensor` and "
        "`Parameter` get. `torch.save` would write a shard in place of a weight."
    ),
    tested="torch",
    switch="Only in a script that asks for ZeRO; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)
PARTITIONING = "deepspeed.runtime.zero.partition_parameters"
EMPTY_WEIGHT = (
    "a pickle gets an empty tensor in place of each partitioned weight, as with DeepSpeed's ZeRO-3: copy it within "
    "GatheredParameters, or use the framework's save_model"
)
SHARD_OF_STATE = "a pickle gets only this worker's shard of the optimizer's state: use the framework's checkpoints"

_accessors = WeakIdKeyDictionary()  # by parameter
_ids = WeakIdKeyDictionary()  # by partitioned parameter
_next_id = count()


class Accessors:
    """Stands in for ZeRO-3's optimizer, with the methods that the `safe_` functions call.

    The methods for unsharded tensors are collective.
    """

    def __init__(self, engine: ShardedEngine) -> None:
        self._engine = weakref.ref(engine)

    @property
    def engine(self) -> ShardedEngine | None:
        """The sharded engine; None once its job has ended."""
        engine = self._engine()
        return None if engine is None or engine.member.has_finished else engine

    def _tensor(self, parameter: nn.Parameter, key: str | None) -> Any:
        """Return a parameter's master weight, or with a `key` that entry of its optimizer's state."""
        if (engine := self.engine) is None:
            if key is not None or parameter.dtype is not torch.float32:
                reason = "is freed when train() returns"
                remedy = "use it in a callback, such as on_train_end"
                raise NotElastic("deepspeed.utils.safe_get or safe_set", key or "the float32 weight", reason, remedy)
            return parameter
        if (master := master_of(parameter)) is not None:
            master.adopt_changes()
        stepped = optimized(parameter)
        if key is None:
            return stepped
        for optimizer in engine.registered.optimizers:
            if key in optimizer.state.get(stepped, ()):
                return optimizer.state[stepped][key]
        raise ValueError(f"the optimizer has no {key} for this parameter yet")

    def _gradient(self, parameter: nn.Parameter) -> Any:
        """Return the gradient that the optimizer will use for a parameter; raise NotElastic within a batch."""
        if self.engine is not None and self.engine.loop.status.is_computing:
            reason = "no worker has the gradient before all batches of the step are done"
            remedy = "use it behind them, as in on_pre_optimizer_step"
            raise NotElastic("deepspeed.utils.safe_get or safe_set", "a gradient within a batch", reason, remedy)
        return optimized(parameter).grad

    @as_shards()
    def get_full_hp_param(self, parameter: nn.Parameter, key: str | None = None) -> torch.Tensor | None:
        return _whole(self._tensor(parameter, key)) if parameter.requires_grad else None

    @as_shards()
    def set_full_hp_param(self, value: torch.Tensor, parameter: nn.Parameter, key: str | None = None) -> None:
        """Set a parameter's master weight, or its optimizer state `key`, from an unsharded `value`."""
        if key is None and (master := master_of(parameter)) is not None:
            master.assign(value.reshape(parameter.shape))
        else:
            _set_whole(self._tensor(parameter, key), value)

    @as_shards()
    def get_fp32_grad_for_param(self, parameter: nn.Parameter) -> torch.Tensor | None:
        return _whole(self._gradient(parameter))

    @as_shards()
    def set_fp32_grad_for_param(self, value: torch.Tensor, parameter: nn.Parameter) -> None:
        _set_whole(self._gradient(parameter), value)

    def update_fp32_grad_for_param_vectorized(self, update: Callable[..., Any], parameters: Iterable[Any]) -> None:
        for parameter in parameters:
            if (gradient := self.get_fp32_grad_for_param(parameter)) is not None:
                self.set_fp32_grad_for_param(update(gradient, parameter), parameter)

    @as_shards()
    def get_local_fp32_param(self, parameter: nn.Parameter, key: str | None = None) -> torch.Tensor | None:
        return self.flat_shard(self._tensor(parameter, key)).float() if parameter.requires_grad else None

    @as_shards()
    def set_local_hp_param(self, value: torch.Tensor, parameter: nn.Parameter, key: str | None = None) -> None:
        self.flat_shard(self._tensor(parameter, key)).copy_(value.detach().flatten())

    @as_shards()
    def get_local_fp32_grad_for_param(self, parameter: nn.Parameter) -> torch.Tensor | None:
        gradient = self._gradient(parameter)
        return None if gradient is None else self.flat_shard(gradient).float()

    @as_shards()
    def set_local_grad_for_param(self, value: torch.Tensor, parameter: nn.Parameter) -> None:
        self.flat_shard(self._gradient(parameter)).copy_(value.detach().flatten())

    def flat_shard(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a flat view of this worker's local shard of a tensor, and tell the engine that the script has it."""
        shard = local_shard_of(tensor).view(-1)
        if self.engine is not None:
            self.engine.script_tensors.note_shard(shard)
        return shard


def _whole(tensor: Any) -> torch.Tensor | None:
    """Return an unsharded float32 copy of a tensor, or None for None. For a sharded tensor this is a collective."""
    if tensor is None:
        return None
    unsharded = cast(DTensor, tensor.detach()).full_tensor() if isinstance(tensor, DTensor) else tensor.detach()
    return unsharded.to(torch.float32, copy=True)


def _set_whole(tensor: Any, value: torch.Tensor) -> None:
    """Copy an unsharded `value` into a tensor; a sharded tensor takes only this worker's local shard of it."""
    if tensor is None:
        raise ValueError("a gradient can be set only between the backward pass and the optimizer's step")
    unsharded = value.detach().reshape(tensor.shape)
    if isinstance(tensor, DTensor):
        local_shard_of(tensor).copy_(local_slice_of(unsharded, tensor))
    else:
        tensor.detach().copy_(unsharded)


def show_parameters(model: nn.Module, engine: ShardedEngine) -> None:
    """Give a model's parameters the attributes that DeepSpeed's engine would have set."""
    _install()
    accessors = Accessors(engine)
    for parameter in model.parameters():
        _accessors[parameter] = accessors
        if isinstance(parameter, DTensor):
            _ids.setdefault(parameter, next(_next_id))


def _status(parameter: nn.Parameter) -> Any:
    """Return a parameter's `ds_status`: DeepSpeed's value for whether it is gathered at present."""
    statuses = import_module(PARTITIONING).ZeroParamStatus
    return statuses.AVAILABLE if is_gathered(parameter) else statuses.NOT_AVAILABLE


def _setter(method: Callable[..., None], parameter: nn.Parameter) -> Callable[..., None]:
    """Bind a setter of `Accessors` to a parameter, so that DeepSpeed can call it with a value and an optional key."""
    return lambda value, *key: method(_accessors[parameter], value, parameter, *key)


OF_ALL_STAGES: dict[str, Callable[[Any], Any]] = {
    "get_full_hp_param": lambda parameter: partial(_accessors[parameter].get_full_hp_param, parameter),
    "get_full_hp_grad": lambda parameter: partial(_accessors[parameter].get_fp32_grad_for_param, parameter),
    "set_full_hp_param": partial(_setter, Accessors.set_full_hp_param),
    "set_full_hp_grad": partial(_setter, Accessors.set_fp32_grad_for_param),
    "_hp_mapping": lambda _: None,
    "_hp_grad": lambda _: True,  # otherwise `safe_get_full_grad` returns `.grad`, which may be a shard
}
OF_PARTITIONED: dict[str, Callable[[Any], Any]] = {
    "ds_id": _ids.__getitem__,
    "ds_shape": lambda parameter: parameter.shape,
    "ds_numel": lambda parameter: parameter.numel(),
    "ds_status": _status,
    "ds_persist": lambda _: False,
    "ds_active_sub_modules": lambda _: set[int](),
    "ds_tensor": lambda parameter: _accessors[parameter].flat_shard(parameter),
    "_z3_optimizer": _accessors.__getitem__,
    "ds_process_group": refuse_call("ds_process_group"),
    **{name: partial(refuse_call, name) for name in ("all_gather", "all_gather_coalesced", "partition", "ds_summary")},
}


@cache
def _install() -> None:
    """Give `Parameter` and `DTensor` DeepSpeed's attributes, once, and replace the pickling of a `DTensor`.

    Only the parameters given to `show_parameters` show these attributes.
    """
    ZERO_PARAMETERS.check()
    for name, value_of in OF_ALL_STAGES.items():
        add_attribute(nn.Parameter, name, _accessors, value_of)
    for name, value_of in (OF_ALL_STAGES | OF_PARTITIONED).items():
        add_attribute(DTensor, name, _ids, value_of)
    cast(Any, DTensor).__reduce_ex__ = _reduce


def _reduce(tensor: DTensor, protocol: int) -> Any:
    """Pickle a DTensor: a gathered weight in full, and while a job runs, a sharded weight as an empty tensor.

    An entry of the optimizer's state is pickled with only its local shard. Both kinds of shard give a warning, once.
    """
    if is_gathered(tensor):
        return tensor.detach().__reduce_ex__(protocol)
    engines = [accessors.engine for accessors in {*_accessors.values()} if accessors.engine is not None]
    if engines and any(placement.is_shard() for placement in tensor.placements):
        optimizers = (optimizer for engine in engines for optimizer in engine.registered.optimizers)
        entries = (entry for optimizer in optimizers for state in optimizer.state.values() for entry in state.values())
        if not any(isinstance(entry, DTensor) and storage_key_of(entry) == storage_key_of(tensor) for entry in entries):
            warn_once(worker_log, EMPTY_WEIGHT)
            return torch.empty(0, dtype=tensor.dtype).__reduce_ex__(protocol)
        warn_once(worker_log, SHARD_OF_STATE)
    return torch.Tensor.__reduce_ex__(tensor, protocol)
