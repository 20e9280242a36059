"""Save and load the states of sharded models and their optimizers in a framework's own files: unsharded or by shard."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    get_model_state_dict,
    get_optimizer_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from elaswave.engines.sharded.gathered_parameters import is_gathered
from elaswave.engines.sharded.master_weights import master_of
from elaswave.errors import ConfigError
from elaswave.integrations.interface.launched import role
from elaswave.integrations.sharding.pretrained import spilling_conversions
from elaswave.integrations.sharding.to_main import gather_to_main
from elaswave.job import Job, loop_of
from elaswave.state.checkpoint import storage
from elaswave.state.checkpoint.verified_reads import load_distributed
from elaswave.state.mapped_tensors import spill

Owners = Mapping[str, nn.Module | Optimizer]  # models and optimizers, by the key of their state in a checkpoint


# -- whole tensors -------------------------------------------------------------------------------------------------


def write_on_main(job: Job, state: Any, write: Callable[[Any], object], *, in_bf16: bool = False) -> None:
    """Gather the sharded tensors of a state with all workers, and call `write` with the result on the main worker.

    The tensors are gathered one by one and mapped from temporary files, so that worker holds one at a time. With
    `in_bf16`, trained float32 weights are rounded to bfloat16.
    """
    loop = loop_of(job)
    loop.close_left_step()
    while not loop.status.step_is_abandoned:  # otherwise the step is repeated, and this call with it
        is_receiver = loop.is_main
        whole_state = tree_map_only(DTensor, partial(_gather, loop.engine, keeps=is_receiver, in_bf16=in_bf16), state)

        def write_gathered(whole_state: Any = whole_state, is_receiver: bool = is_receiver) -> bool:
            if is_receiver:  # otherwise the worker that had the tensors has failed
                with role.working_alone(as_main=True), spilling_conversions():
                    write(whole_state)
            return is_receiver

        if job.on_main(write_gathered) is not False:  # on False, gather again for the new main worker
            return


def _gather(engine: Any, tensor: Any, *, keeps: bool, in_bf16: bool) -> torch.Tensor | None:
    """Gather one tensor with all workers; if this worker `keeps` it, return it mapped from a temporary file."""
    is_rounded = in_bf16 and tensor.requires_grad and tensor.dtype is torch.float32
    dtype = torch.bfloat16 if is_rounded else tensor.dtype
    unsharded = gather_to_main(engine, tensor, dtype)
    if not keeps:
        return None
    assert unsharded is not None
    return spill(unsharded.to("cpu", dtype, copy=True))


def accept_whole_state(owner: nn.Module | Optimizer) -> None:
    """Let `load_state_dict` take unsharded tensors, of which it keeps this worker's local shards."""
    hook: Any = _shard_weights if isinstance(owner, nn.Module) else _shard_optimizer_state
    owner.register_load_state_dict_pre_hook(hook)


def _shard_weights(model: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Replace the unsharded weights in a `state` that a model is about to load by this worker's local shards.

    With ZeRO-1 and 2, a value that is more precise than its parameter also goes to the master weight.
    """
    for name, parameter in model.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if name not in state:
            continue
        value = state[name] = _shard_like(state[name], parameter)
        master = master_of(parameter)
        if master is not None and value.shape == parameter.shape and value.itemsize > parameter.itemsize:
            master.assign(value)


def _shard_optimizer_state(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Replace the unsharded tensors in a `state` that an optimizer is about to load by this worker's local shards."""
    keys, parameters = (
        chain.from_iterable(group["params"] for group in groups)
        for groups in (state["param_groups"], optimizer.param_groups)
    )
    parameter_of = dict(zip(keys, parameters, strict=False))  # torch itself reports a difference in length
    state["state"] = {
        key: {name: _shard_like(value, parameter_of.get(key)) for name, value in values.items()}
        for key, values in state["state"].items()
    }


def _shard_like(value: Any, parameter: Any) -> Any:
    """Return an unsharded tensor of the parameter's shape sharded like that parameter; any other value as it is."""
    if type(value) is not torch.Tensor or not isinstance(parameter, DTensor) or value.shape != parameter.shape:
        return value
    if is_gathered(parameter):
        return value
    return distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None)


# -- by shard ------------------------------------------------------------------------------------------------------


def save_by_shard(folder: Path, model: nn.Module, owners: Owners) -> None:
    """Write a distributed checkpoint of torch with all workers; `model` names the parameters of optimizers.

    The main worker returns when it sees all files, as it moves them next.
    """
    metadata = dcp.save(_states_of(model, owners), checkpoint_id=folder)
    if not metadata.storage_data or dist.get_rank() != 0:
        return
    ends = sorted((piece.offset + piece.length, piece.relative_path) for piece in metadata.storage_data.values())
    try:
        storage.await_files(folder, {name: end for end, name in ends})
    except storage.UnseenFile as unseen:
        raise ConfigError("a sharded checkpoint", str(folder), str(unseen)) from None


def load_by_shard(folder: Path, model: nn.Module, owners: Owners) -> None:
    """Load this worker's shards from a distributed checkpoint, which any number of workers may have written."""
    states = _states_of(model, owners)
    load_distributed(states, folder, no_dist=True)
    for key, owner in owners.items():
        if isinstance(owner, nn.Module):
            set_model_state_dict(owner, states[key])
        else:
            set_optimizer_state_dict(model, owner, states[key])


def _states_of(model: nn.Module, owners: Owners) -> dict[str, Any]:
    """Return the state dict of each module or optimizer in `owners`, in the form that distributed checkpoints use."""
    return {
        key: get_model_state_dict(owner) if isinstance(owner, nn.Module) else get_optimizer_state_dict(model, owner)
        for key, owner in owners.items()
    }
