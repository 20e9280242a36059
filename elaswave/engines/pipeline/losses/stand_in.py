"""Records what a model's own code does to each logit after its head, such as a cap, as a `Formula`."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Self

import torch
from torch.utils._pytree import tree_leaves

from elaswave.engines.pipeline.losses.next_token import Deferred, logits_in
from elaswave.engines.pipeline.losses.pending_logits import PendingLogits
from elaswave.engines.pipeline.losses.softmax import Formula

UNFIT = frozenset({torch.Tag.inplace, torch.Tag.out, torch.Tag.nondeterministic_seeded})


class NeedsValues(RuntimeError):
    """The error of an operation that a stand-in can't record."""


class StandIn(torch.Tensor, Deferred):
    """Logits without memory. An elementwise operation gives another stand-in, and any other raises `NeedsValues`."""

    pending: PendingLogits
    formula: Formula
    has_grad_mode: bool  # when it was made; an operation in another mode would end its gradient

    def __new__(
        cls,
        pending: PendingLogits,
        shape: Sequence[int],
        dtype: torch.dtype,
        device: torch.device,
        formula: Formula = Formula(),
    ) -> Self:
        stand_in: Any = torch.Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=device)
        stand_in.pending = pending
        stand_in.formula = formula
        stand_in.has_grad_mode = torch.is_grad_enabled()
        return stand_in

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[bad-override]
        options = kwargs or {}
        is_cast = func is torch.ops.aten._to_copy.default and options.keys() == {"dtype"}
        is_elementwise = is_cast or (torch.Tag.pointwise in func.tags and UNFIT.isdisjoint(func.tags))
        tensors = [x for x in tree_leaves((args, options)) if isinstance(x, torch.Tensor)]
        own = [x for x in args if isinstance(x, StandIn) and x.has_grad_mode == torch.is_grad_enabled()]
        if not is_elementwise or len(own) < len(tensors):
            raise NeedsValues(
                f"these logits are computed only in the loss, so {func} can't have them; use a forward hook"
            )
        empty = [torch.empty(0, dtype=x.dtype, device="cpu") if isinstance(x, StandIn) else x for x in args]
        arguments = tuple(x.formula if isinstance(x, StandIn) else x for x in args)
        formula = Formula(func, arguments, tuple(options.items()))
        return StandIn(own[0].pending, own[0].shape, func(*empty, **options).dtype, own[0].device, formula)


def with_pending_logits(output: Any) -> Any:
    """Return a layer's output with `PendingLogits` in place of its stand-in, which must be where the logits are."""
    stand_in = logits_in(output)
    if not isinstance(stand_in, StandIn):
        raise NeedsValues("the layer returns other logits than those of its head")
    pending = replace(stand_in.pending, formula=stand_in.formula)
    return (pending, *output[1:]) if isinstance(output, tuple) else pending
