"""Computes a module of experts in a group: each token's rows are sorted by expert once, travel, and are added up."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.base.patches import Patch
from elaswave.engines.pipeline.parallel.dispatch import UNKNOWN_LENGTHS, combine, count_rows, dispatch
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup

GROUPED_EXPERTS = Patch(
    name="grouped-experts",
    reads=(
        "transformers.configuration_utils:PreTrainedConfig._experts_implementation",
        "transformers.integrations.moe:use_experts_implementation._apply_gate",
    ),
    reason="A group multiplies the rows of transformers' experts as they arrive, and lets the model apply its gate.",
    tested="transformers",
    switch="Only with tensor or expert parallelism, for a mixture of experts.",
)

PLAIN_IMPLEMENTATIONS = ("auto", "grouped_mm", "batched_mm", "eager")  # the others are kernels that a user has chosen


def has_plain_experts(module: Any) -> bool:
    """Return whether a module is two products and an activation, as it has declared to transformers' implementations.

    Others, and those that a conversion has changed, compute by their own code, which may sort their rows again.
    """
    UNKNOWN_LENGTHS.check()
    declared = vars(module)
    if "has_gate" not in declared or "forward" in declared or not hasattr(type(module).forward, "__wrapped__"):
        return False
    GROUPED_EXPERTS.check()
    weights = (*module.parameters(), *module.buffers(recurse=False))
    is_converted = any(type(weight) not in (Tensor, nn.Parameter) for weight in weights)
    is_chosen = module.config._experts_implementation not in PLAIN_IMPLEMENTATIONS
    return not (is_converted or is_chosen or module.has_bias or module.has_post_expert_norm)


class _Reordered(torch.autograd.Function):
    """Repeats and permutes rows. Autograd's gradient of an index is slower, and adds rows in no fixed order."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, order: Tensor, inverse: Tensor, repeats: int) -> Tensor:
        ctx.save_for_backward(inverse)
        ctx.repeats = repeats
        return x[order if repeats == 1 else order // repeats]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:  # type: ignore[override]
        (inverse,) = ctx.saved_tensors
        rows = gradient[inverse]
        return rows if ctx.repeats == 1 else rows.unflatten(0, (-1, ctx.repeats)).sum(1), None, None, None


def through_experts(
    group: ModelParallelGroup,
    module: Any,
    own_code: Callable[..., Tensor] | None,
    num_experts: int,
    hidden: Tensor,
    chosen: Tensor,
    weights: Tensor,
) -> Tensor:
    """Compute a module that has this rank's share of all `num_experts`; `own_code` is None if it `has_plain_experts`.

    `hidden` is (tokens, width), and the others are (tokens, choices), as in transformers.
    """
    choices = chosen.flatten()
    own_counts = (choices[:, None] == torch.arange(num_experts, device=choices.device)).sum(0)
    counts, length = count_rows(group, own_counts, module.num_experts)
    order = choices.argsort(stable=True)  # after the host's wait, so that the device has work while messages are made
    inverse = order.argsort()
    rows = _Reordered.apply(hidden, order, inverse, chosen.shape[1])
    if own_code is None:
        up, down = module.gate_up_proj if module.has_gate else module.up_proj, module.down_proj
        if not module.is_transposed:
            up, down = up.mT, down.mT
        wide = dispatch(group, rows.to(up.dtype), up, counts, length)
        results = (module._apply_gate(wide) if module.has_gate else module.act_fn(wide)).to(down.dtype)
    else:
        down = None
        results = _by_own_code(own_code, dispatch(group, rows, None, counts, length), counts.loads)
    returned = _Reordered.apply(combine(group, results, down, counts, len(choices)), inverse, order, 1)
    return (returned.unflatten(0, chosen.shape) * weights[..., None]).sum(1).to(hidden.dtype)


def _by_own_code(forward: Callable[..., Tensor], rows: Tensor, loads: Tensor) -> Tensor:
    """Call a module of experts with each row as a token that has chosen one expert."""
    length = rows.shape[0]
    experts = torch.repeat_interleave(loads, output_size=length)[:, None]
    # A row of zeros keeps an idle rank in the backward pass, where the others wait for it. Compiled code can't ask.
    is_padded = torch.compiler.is_dynamo_compiling() or not length
    if is_padded:
        rows, experts = (functional.pad(x, (0, 0, 0, 1)) for x in (rows, experts))
    results = forward(rows, experts, rows.new_ones(rows.shape[0], 1))
    return results[:length] if is_padded else results
