"""Saving and loading of a Trainer's sharded model. Its files are those of a Trainer that doesn't shard."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.utils._pytree import tree_map_only
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

from elaswave.integrations.launched import role
from elaswave.job import Job, loop_of


class ShardedFiles:
    """All workers gather the tensors one by one, and the main worker writes.

    Attributes:
        weights: whole ones, on the main worker while it writes.
    """

    def __init__(self, trainer: Any, job: Job) -> None:
        self._trainer = trainer
        self._job = job
        self.weights: dict[str, torch.Tensor] | None = None
        self._optimizer_state: dict[str, Any] | None = None
        trainer.model.register_load_state_dict_pre_hook(_shard_loaded_weights)

    def shard_optimizer_state(self) -> None:
        """After the Trainer has loaded it from a checkpoint."""
        for parameter, state in self._trainer.optimizer.optimizer.state.items():
            state.update({name: _shard_like(value, parameter) for name, value in state.items()})

    def write_on_main(self, write: Callable[[], Any], *, with_optimizer: bool) -> Any:
        """All workers call this. Returns the result of `write`; None if the step will be repeated."""
        loop = loop_of(self._job)

        def write_gathered() -> list[Any]:
            if self.weights is None:  # the worker that had them has failed
                return [False, None]
            with role.working_alone(as_main=True):
                return [True, write()]

        while not loop.step_is_abandoned:
            try:
                self._gather(with_optimizer=with_optimizer)
                is_written, result = self._job.on_main(write_gathered) or (True, None)
            finally:
                self.weights = self._optimizer_state = None
            if is_written and not loop.step_is_abandoned:
                return result
        return None

    def write_optimizer_and_scheduler(self, folder: str) -> None:
        torch.save(self._optimizer_state, Path(folder, OPTIMIZER_NAME))
        torch.save(self._trainer.lr_scheduler.state_dict(), Path(folder, SCHEDULER_NAME))

    def _gather(self, *, with_optimizer: bool) -> None:
        model = self._trainer.model
        loop = loop_of(self._job)
        loop.close_left_step()
        is_receiver = loop.is_main

        def whole(tensor: Any) -> torch.Tensor | None:
            gathered = tensor.detach().full_tensor()
            return gathered.to("cpu", copy=True) if is_receiver else None

        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()
        is_adapted = hasattr(model, "peft_config")
        sharded = [parameter for parameter in model.parameters() if isinstance(parameter, DTensor)]
        wholes = {parameter: whole(parameter) for parameter in sharded if _is_saved(model, parameter, is_adapted)}
        named = model.named_parameters(remove_duplicate=False)  # tied weights must be one tensor
        weights = {name: value for name, value in model.state_dict().items() if not isinstance(value, DTensor)}
        weights |= {name: wholes[parameter] for name, parameter in named if parameter in wholes}
        if with_optimizer:
            self._optimizer_state = tree_map_only(DTensor, whole, self._trainer.optimizer.state_dict())
        self.weights = weights if is_receiver else None


def _is_saved(model: Any, parameter: torch.Tensor, is_adapted: bool) -> bool:
    """Of a model with adapters, PEFT saves these, and sometimes the embeddings."""
    if not is_adapted or parameter.requires_grad:
        return True
    embeddings = model.get_input_embeddings(), model.get_output_embeddings()
    return any(parameter is weight for layer in filter(None, embeddings) for weight in layer.parameters())


def _shard_like(value: Any, parameter: Any) -> Any:
    if type(value) is not torch.Tensor or not isinstance(parameter, DTensor) or value.shape != parameter.shape:
        return value
    return distribute_tensor(value, parameter.device_mesh, parameter.placements, src_data_rank=None)


def _shard_loaded_weights(model: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    for name, parameter in model.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if name in state:
            state[name] = _shard_like(state[name], parameter)
