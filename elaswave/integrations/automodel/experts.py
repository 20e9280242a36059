"""NeMo Automodel's mixtures of experts, with or without expert parallelism: their dispatcher, and their routers."""

from typing import Any

import torch
from nemo_automodel.components.moe import layers, state_dict_utils
from nemo_automodel.components.moe.megatron.moe_utils import MoEAuxLossAutoScaler
from torch import nn
from torch.distributed.tensor import DTensor

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.dtensors import local_slice_of
from elaswave.script.loop.steps.step import Step

AUTOMODEL_EXPERTS = Patch(
    name="automodel-experts",
    replaces=(
        "nemo_automodel.components.moe.layers:get_world_size_safe",
        "nemo_automodel.components.moe.state_dict_utils:get_expert_slice_for_rank",
    ),
    reason=(
        "Experts are computed without DeepEP, whose kernels can't be aborted. Without expert parallelism, checkpoints "
        "must follow FSDP2's shards."
    ),
    tested="nemo-automodel",
    switch="`ELASWAVE_OWN_PROCESSES=1`: Automodel keeps its processes, and all start again after a failure.",
)


def dispatch_by_torch(config: Any) -> None:
    """Make Automodel send tokens by torch's dispatcher, and store experts by FSDP2's shards.

    Call this before the model is built.
    """
    AUTOMODEL_EXPERTS.check()
    if config.get("model.backend.dispatcher"):
        config.set_by_dotted("model.backend.dispatcher", "torch")
    layers.get_world_size_safe = lambda: 1  # without a setting, DeepEP is the default for several workers
    state_dict_utils.get_expert_slice_for_rank = _own_experts


def scale_auxiliary_losses(factor: float) -> None:
    """Set the factor for the gradients of the routers' auxiliary losses.

    These losses inject their own gradients, whatever the backward pass has begun with.
    """
    MoEAuxLossAutoScaler.main_loss_backward_scale = torch.tensor(factor)


def _own_experts(weights: torch.Tensor, count: int) -> tuple[torch.Tensor, int, int]:
    """Return this worker's local shard of the experts, with its start index and its exclusive end index."""
    if not isinstance(weights, DTensor):
        return weights, 0, count
    numbers = local_slice_of(torch.arange(count), weights).tolist() or [count]  # an empty shard lies at the end
    local = weights.to_local()
    return local, numbers[0], numbers[0] + len(local)


class Routers:
    """Updates the biases of a model's routers from the tokens of a whole step.

    Attributes:
        have_losses: some routers add an auxiliary loss.
    """

    def __init__(self, model: nn.Module) -> None:
        """Find the model's MoE gates that balance their load by a bias, and whether any gate has an auxiliary loss."""
        self._model: Any = model
        gates = [module for module in model.modules() if isinstance(module, layers.Gate)]
        self.have_losses = any(gate.aux_loss_coeff > 0 for gate in gates)
        self._gates = [gate for gate in gates if gate.bias_update_factor > 0]

    def end_batch(self, step: Step) -> None:
        """Hand the routers' token counts of a batch to the step, and reset them."""
        if self._gates:
            step.collect([gate._cumulative_expert_load for gate in self._gates])
        for gate in self._gates:
            gate._cumulative_expert_load = None

    def update(self, step: Step) -> None:
        """Update the routers' biases from the token counts that `end_batch` has collected over a whole step."""
        if not (self._gates and hasattr(self._model, "update_moe_gate_bias")):
            return
        for gate, loads in zip(self._gates, zip(*step.collected, strict=True), strict=True):
            gate._cumulative_expert_load = None if loads[0] is None else sum(loads)
            gate.e_score_correction_bias_master = None  # a copy of the bias, which no other worker could restore
        self._model.update_moe_gate_bias()
        for gate in self._gates:
            gate._cumulative_expert_load = None
