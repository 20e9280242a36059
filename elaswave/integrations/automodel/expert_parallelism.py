"""NeMo Automodel's expert parallelism, on as many model-parallel groups as there are.

Automodel builds and loads its model as for a single group. Only then are the experts sharded across the groups, by
rows: Automodel would cut each expert, along a dimension that only some numbers of groups divide. Its checkpoints, too,
see a single group, so the converters of all its models work as they are.

The `torch` dispatcher gathers all tokens of a group on each of its workers, so it sends more than DeepEP does.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from nemo_automodel.components.distributed.parallelizer_utils import get_internal_fsdp_mp_policy
from nemo_automodel.components.moe.layers import MoE
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor, Shard

from elaswave.engines.sharded.grid import Grid
from elaswave.errors import NotElastic
from elaswave.launch.worker.arrival import initial_workers

REPLICAS, SHARDS, EXPERTS = "dp_replicate", "ep_shard", "ep"


class ExpertParallelism:
    """Shards the experts across the model-parallel groups.

    Automodel's own code divides the experts among the workers of a group, and sends the tokens.

    Attributes:
        group_mesh: the device mesh of this worker's group.
    """

    def __init__(self, grid: Grid, device: torch.device) -> None:
        """Build the device mesh of replicas, shards and expert-parallel ranks for a mixture of experts."""
        shape = grid.replicas, grid.shards, grid.experts
        mesh = init_device_mesh(device.type, shape, mesh_dim_names=(REPLICAS, SHARDS, EXPERTS))
        self.group_mesh = mesh[EXPERTS]
        self._mesh_of_shards = mesh[REPLICAS, SHARDS] if grid.replicas > 1 else mesh[SHARDS]
        self._experts = list[nn.Module]()

    def shard(self, model: Any, setup: Any) -> None:
        """Shard the experts of a loaded model across the groups; call this before the optimizer is built.

        `setup` is Automodel's `DistributedSetup`.
        """
        if hasattr(model, "_nemo_prepare_model_owned_dtensors"):
            reason = "shards some weights by itself, which is not elastic"
            raise NotElastic("model", type(model).__name__, reason, "set ELASWAVE_OWN_PROCESSES=1")
        strategy = setup.strategy_config
        reshards = strategy.reshard_after_forward
        if reshards is None:
            reshards = setup.moe_parallel_config.reshard_after_forward
        if initial_workers() == self.group_mesh.size():  # Automodel would keep no second copy, and none has to travel
            reshards = True
        for name, layer in model.named_modules():
            if isinstance(layer, MoE):
                fully_shard(
                    layer.experts,
                    mesh=self._mesh_of_shards,
                    # A pass may use the layers for multi-token prediction twice.
                    reshard_after_forward=reshards and not name.startswith("mtp."),
                    mp_policy=get_internal_fsdp_mp_policy(strategy.mp_policy),
                    offload_policy=strategy.offload_policy,
                )
                self._experts.append(layer.experts)
                _keep_bias_plain(layer.gate)
        if isinstance(head := getattr(model, "lm_head", None), FSDPModule):
            # Else a fused loss would gather it, and its gradient would bypass the job's sums.
            head.set_reshard_after_forward(False)

    @contextmanager
    def as_one_group(self, *, is_saved: bool) -> Generator[None]:
        """Make the model save and load its experts as if there were a single group, in this context.

        Its `state_dict` then has all experts that a worker computes, and so has a loaded one.
        """
        with ExitStack() as hooks:
            for module in self._experts:
                expert_hooks = WholeExperts(self.group_mesh, gathers=is_saved)
                hooks.enter_context(
                    module.register_state_dict_post_hook(lambda *given, at=expert_hooks: at.show(*given))
                )
                hooks.enter_context(module.register_load_state_dict_pre_hook(expert_hooks.take))
            yield


class WholeExperts:
    """The `state_dict` hooks for one layer's experts.

    A worker that loads needs no others: it reads all its experts, and keeps its local shard.
    """

    def __init__(self, group_mesh: Any, *, gathers: bool) -> None:
        self._group_mesh = group_mesh
        self._gathers = gathers
        self._shown = dict[str, DTensor]()  # Automodel may load right into these

    @torch.no_grad()
    def show(self, module: Any, state: dict[str, Any], prefix: str, *_: Any) -> None:
        """Put all experts that this worker computes into a `state_dict`, in place of its local shards."""
        for name, weights in module.named_parameters():
            if name not in self._shown:
                self._shown[name] = DTensor.from_local(self._whole(weights), self._group_mesh, [Shard(0)])
            state[prefix + name] = self._shown[name]

    @torch.no_grad()
    def take(self, module: Any, state: dict[str, Any], prefix: str, *_: Any) -> None:
        """Copy this worker's local shards out of the experts in a `state_dict` that is being loaded."""
        for name, weights in module.named_parameters():
            all_experts = state.get(prefix + name, self._shown.pop(name, None))
            if all_experts is not None:
                local_shard = weights.to_local()
                first = self._first_row(weights)
                local_shard.copy_(all_experts.to_local()[first : first + len(local_shard)])
                state[prefix + name] = weights

    def _whole(self, weights: DTensor) -> torch.Tensor:
        """Return the unsharded weights of this expert-parallel rank's experts, gathered from their FSDP shards.

        Without `gathers`, only the local shard is filled in.
        """
        local_shard = weights.to_local().detach()
        group = weights.device_mesh.get_group(SHARDS)
        if group.size() == 1:
            return local_shard
        width = self._width(weights)
        padded = local_shard.new_zeros(width * group.size(), *local_shard.shape[1:])
        local_slice = padded.narrow(0, self._first_row(weights), width)
        local_slice[: len(local_shard)] = local_shard
        if self._gathers:
            dist.all_gather([*padded.split(width)], local_slice.clone(), group)
        return padded[: len(weights) // self._group_mesh.size()]

    def _width(self, weights: DTensor) -> int:
        """Return the number of rows of the largest shard."""
        return -(-len(weights) // (self._group_mesh.size() * weights.device_mesh.get_group(SHARDS).size()))

    def _first_row(self, weights: DTensor) -> int:
        """Return the row at which this worker's local shard begins, among the experts that it computes."""
        return self._width(weights) * weights.device_mesh.get_local_rank(SHARDS)


def _keep_bias_plain(gate: Any) -> None:
    """Replace a router's bias by a plain tensor.

    As a DTensor, its update would sum the tokens of all workers, which the job has done by then.
    """
    if isinstance(bias := getattr(gate, "e_score_correction_bias", None), DTensor):
        gate.e_score_correction_bias = bias.to_local()
