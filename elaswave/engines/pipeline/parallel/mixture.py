"""Computes a module of experts in a group: each token's rows are sorted by expert once, travel, and are added up."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.base.patches import Patch
from elaswave.engines.pipeline.parallel.dispatch import combine, dispatch, route_rows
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
    declared = vars(module)
    if "has_gate" not in declared or "forward" in declared or not hasattr(type(module).forward, "__wrapped__"):
        return False
    GROUPED_EXPERTS.check()
    weights = (*module.parameters(), *module.buffers(recurse=False))
    is_converted = any(type(weight) not in (Tensor, nn.Parameter) for weight in weights)
    is_chosen = module.config._experts_implementation not in PLAIN_IMPLEMENTATIONS
    return not (is_converted or is_chosen or module.has_bias or module.has_post_expert_norm)


class _Sorted(torch.autograd.Function):
    """Repeats tokens as rows in an `order`. Autograd's gradient of an index is slower, and adds in no fixed order."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, order: Tensor, places: Tensor) -> Tensor:
        """`places` is (tokens, choices), and has the row of each."""
        ctx.save_for_backward(places)
        return x[order // places.shape[1]]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:  # type: ignore[override]
        (places,) = ctx.saved_tensors
        return gradient[places].sum(1), None, None


class _Mixed(torch.autograd.Function):
    """Adds up each token's weighted rows. It keeps them sorted, so compiled code reads them once in each pass."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, weights: Tensor, order: Tensor, places: Tensor) -> Tensor:
        ctx.save_for_backward(rows, weights, order, places)
        return (rows[places] * weights[..., None]).sum(1)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:  # type: ignore[override]
        rows, weights, order, places = ctx.saved_tensors
        by_row = gradient[order // places.shape[1]]
        of_rows = by_row * weights.flatten().gather(0, order)[:, None]
        of_weights = (by_row * rows).sum(1).gather(0, places.flatten()).view_as(weights)
        return of_rows.to(rows.dtype), of_weights.to(weights.dtype), None, None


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
    counts, length, order, places = route_rows(group, chosen, num_experts, module.num_experts)
    rows = _Sorted.apply(hidden, order, places)
    if own_code is None:
        up, down = module.gate_up_proj if module.has_gate else module.up_proj, module.down_proj
        if not module.is_transposed:
            up, down = up.mT, down.mT
        wide = dispatch(group, rows.to(up.dtype), up, counts, length)
        results = (module._apply_gate(wide) if module.has_gate else module.act_fn(wide)).to(down.dtype)
    else:
        down = None
        results = _by_own_code(own_code, dispatch(group, rows, None, counts, length), counts.loads)
    returned = combine(group, results, down, counts, chosen.numel())
    return _Mixed.apply(returned, weights, order, places).to(hidden.dtype)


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
