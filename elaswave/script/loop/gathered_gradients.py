"""An all-gather in a batch through which gradients flow: a rank's part gets those of all ranks' losses."""

from typing import Any

import torch

from elaswave.script.loop.loop import Loop


def gather_with_gradients(loop: Loop, call: str, tensor: torch.Tensor, rank: int, size: int) -> list[Any] | None:
    """Return the tensors of all ranks as `BatchCollectives.gather` does, but so that gradients flow back."""
    if (parts := loop.collectives.gather(call, tensor.detach(), size)) is None:
        return None
    if loop.engine.computes_alone:
        loop.gradients.open().discard_overlapped()  # the backward pass needs the workers' group itself
    return [*_Gathered.apply(tensor, loop, call, rank, parts)]


class _Gathered(torch.autograd.Function):
    """Attaches gathered tensors to autograd. Its backward pass sums all ranks' gradients for this rank's part."""

    @staticmethod
    def forward(ctx: Any, _tensor: torch.Tensor, loop: Loop, call: str, rank: int, parts: list[torch.Tensor]) -> Any:
        ctx.loop = loop
        ctx.call = f"backward:{call}"
        ctx.rank = rank
        return tuple(parts)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        collectives = ctx.loop.collectives
        counted = [*gradients] if collectives.counts else [*map(torch.zeros_like, gradients)]
        of_ranks = collectives.gather(ctx.call, counted, len(gradients)) or [counted]
        return torch.stack([of_rank[ctx.rank] for of_rank in of_ranks]).sum(0), None, None, None, None
