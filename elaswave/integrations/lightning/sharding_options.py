"""Read Lightning's and Fabric's strategies for sharded models, and shard a module as they would."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.lightning.package import (
    _materialize_distributed_module,
    _move_torchmetrics_to_device,
    of_fabric,
    of_trainer,
)
from elaswave.integrations.sharding import fsdp1
from elaswave.integrations.sharding.fsdp import read_fsdp
from elaswave.integrations.sharding.model import mesh_of, recompute_activations, shard_model
from elaswave.integrations.sharding.pretrained import keep_weights_in_files
from elaswave.integrations.sharding.request import FP16_REFUSAL, Sharding, Wrapping
from elaswave.integrations.sharding.states import accept_whole_state
from elaswave.job import Job

BY_NAME: dict[str, dict[str, Any]] = {"fsdp": {}, "fsdp_cpu_offload": {"cpu_offload": True}}
FSDP_STRATEGIES = (of_trainer.FSDPStrategy, of_fabric.FSDPStrategy)
MODEL_PARALLEL_STRATEGIES = (of_trainer.ModelParallelStrategy, of_fabric.ModelParallelStrategy)
MESH_DIMENSIONS = ("data_parallel", "tensor_parallel")


@dataclass(frozen=True, kw_only=True)
class ShardingStrategy:
    """The sharding that a strategy of Lightning has asked for.

    Attributes:
        recomputed: selects the modules that compute their activations again in the backward pass.
        is_by_script: whether the script calls `fully_shard` itself, with the mesh of a `ModelParallelStrategy`.
        parallelize: the function in which a script of Fabric calls `fully_shard`.
    """

    sharding: Sharding
    wrapped: fsdp1.WrapPolicy | None = None
    recomputed: fsdp1.WrapPolicy | None = None
    is_by_script: bool = False
    parallelize: Callable[[nn.Module, DeviceMesh], nn.Module] | None = None

    def __post_init__(self) -> None:
        keep_weights_in_files(self.sharding)

    def mesh(self, job: Job, device: torch.device) -> DeviceMesh:
        """Return the job's device mesh; if the script shards by itself, in the form of `ModelParallelStrategy`."""
        mesh = mesh_of(job, self.sharding, device)
        if not self.is_by_script:
            return mesh
        return init_device_mesh(device.type, (mesh.size(), 1), mesh_dim_names=MESH_DIMENSIONS)

    def shard(
        self, module: nn.Module, mesh: DeviceMesh, device: torch.device, optimizers: Iterable[Any] = ()
    ) -> nn.Module:
        """Shard a module as the strategy asks, and return it.

        A module on the meta device gets its memory, and `reset_parameters` is called.
        """
        if isinstance(module, FSDPModule) and not self.is_by_script:
            return module
        if self.parallelize is not None:
            module = self.parallelize(module, mesh)
        if self.recomputed is not None:
            for inner in filter(self.recomputed(module), [*module.modules()][1:]):
                recompute_activations(inner)
        if not self.is_by_script:
            shard_model(module, self.sharding, mesh, optimizers=optimizers, wrap_policy=self.wrapped)
        _materialize_distributed_module(module, device)
        _move_torchmetrics_to_device(module, device)
        accept_whole_state(module)
        if self.is_by_script:
            _move_unsharded(module, device)
        return module


def _move_unsharded(module: nn.Module, device: torch.device) -> None:
    """Move a module's unsharded tensors to the device; `Module.to` would replace the sharded parameters, too."""
    for tensor in (*module.parameters(), *module.buffers()):
        if not isinstance(tensor, DTensor):
            tensor.data = tensor.data.to(device)


def read_strategy(strategy: Any, precision: Any) -> ShardingStrategy:
    """Return the sharding that a strategy of Lightning asks for. `precision` is the Trainer's or Fabric's.

    Raises ConfigError for what can't be carried out.
    """
    if str(precision).startswith("16"):
        raise NotElastic("precision", precision, *FP16_REFUSAL)
    if isinstance(strategy, str) and strategy in BY_NAME:
        strategy = of_fabric.FSDPStrategy(**BY_NAME[strategy])
    if type(strategy) in FSDP_STRATEGIES:
        return _read_fsdp_strategy(strategy)
    if type(strategy) in MODEL_PARALLEL_STRATEGIES:
        return _read_model_parallel(strategy)
    reason = "is not elastic"
    remedy = "use FSDPStrategy or ModelParallelStrategy themselves, see docs/fsdp.md#with-lightning"
    raise NotElastic("strategy", strategy if isinstance(strategy, str) else type(strategy).__name__, reason, remedy)


def _read_fsdp_strategy(strategy: Any) -> ShardingStrategy:
    """Translate the options of a Trainer's or Fabric's `FSDPStrategy` into the sharding that the job carries out."""
    options = dict(strategy.kwargs if isinstance(strategy, of_trainer.FSDPStrategy) else strategy._fsdp_kwargs)
    policy = options.pop("auto_wrap_policy", None)
    if isinstance(options.get("device_mesh"), tuple):
        options["dp_replicate_size"], options["dp_shard_size"] = options.pop("device_mesh")
    options |= {
        "version": 1,
        "sharding_strategy": strategy.sharding_strategy.name,
        "auto_wrap_policy": Wrapping.ROOT_ONLY.value,
        "cpu_offload": fsdp1.is_offloaded(strategy.cpu_offload),
        "mixed_precision_policy": fsdp1.precision_of(strategy.mixed_precision),
        "state_dict_type": strategy._state_dict_type,
    }
    return ShardingStrategy(
        sharding=read_fsdp(options, source="FSDPStrategy."),
        wrapped=policy and fsdp1.wrap_policy_of(policy),
        recomputed=_read_recomputed(**strategy._activation_checkpointing_kwargs),
    )


def _read_recomputed(auto_wrap_policy: Any = None, check_fn: Any = None) -> fsdp1.WrapPolicy | None:
    """Return the policy that selects modules for activation checkpointing, from a strategy's options; None for none."""
    if check_fn is not None:
        return lambda _: check_fn
    return auto_wrap_policy and fsdp1.wrap_policy_of(auto_wrap_policy)


def _read_model_parallel(strategy: Any) -> ShardingStrategy:
    """Return the sharding of a `ModelParallelStrategy`. Raises NotElastic if it has tensor parallelism.

    By default, Lightning gives the devices of a node to tensor parallelism.
    """
    tp_size = strategy._tensor_parallel_size
    is_data_parallel = tp_size == 1 or (
        tp_size == "auto" and strategy._data_parallel_size == launched.initial_workers()
    )
    if not is_data_parallel:
        reason = "is not elastic here"
        remedy = "write tensor_parallel_size=1, or a loop of your own, see docs/sharded.md"
        raise NotElastic("ModelParallelStrategy.tensor_parallel_size", tp_size, reason, remedy)
    return ShardingStrategy(
        sharding=Sharding(sharded_checkpoints=strategy._save_distributed_checkpoint),
        is_by_script=True,
        parallelize=getattr(strategy, "_parallelize_fn", None),
    )
