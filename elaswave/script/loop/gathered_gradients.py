"""An all-gather in a batch through which gradients flow: a rank's part gets those of all ranks' losses."""

from typing import Any

import torch

from elaswave.script.loop.loop import Loop


def gather_with_gradients(loop: Loop, name: str, tensor: torch.Tensor) -> list[Any] | None:
    """None if ranks were given up."""
    if (parts := loop.ranks.gather_in_batch(name, tensor.detach())) is None:
        return None
    loop.gradients.open().discard_overlapped()  # the backward pass needs the workers' group itself
    loop.ranks.exchanges_gradients = True
    return [*_Gathered.apply(tensor, loop, name, parts)]


class _Gathered(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, _tensor: torch.Tensor, loop: Loop, name: str, parts: list[torch.Tensor]) -> Any:
        ctx.loop = loop
        ctx.call = f"{name}.backward"
        return tuple(parts)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        loop: Loop = ctx.loop
        own = loop.ranks.own
        counted = [*gradients] if loop.assignment.counts else [*map(torch.zeros_like, gradients)]
        of_ranks = loop.ranks.gather_in_batch(ctx.call, counted) or [counted]
        return torch.stack([of_rank[own] for of_rank in of_ranks]).sum(0), None, None, None
