"""An embedding and a cross entropy of which each rank has a part of the vocabulary."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from elaswave.engines.pipeline.losses.auxiliary import LossPart, WithAuxiliary
from elaswave.engines.pipeline.losses.next_token import IGNORED_LABEL, HeadOutput, logits_in, next_token_loss
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup


def _own_indices(group: ModelParallelGroup, vocabulary: int, tokens: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the tokens' indices in this rank's part, and which of them another rank has; these get 0.

    A token that is not in the vocabulary stays out of range, and so raises torch's error.
    """
    held = group.own_range(vocabulary)
    is_elsewhere = (tokens >= 0) & (tokens < vocabulary) & ((tokens < held.start) | (tokens >= held.stop))
    return (tokens - held.start).masked_fill(is_elsewhere, 0), is_elsewhere


def look_up(
    group: ModelParallelGroup, vocabulary: int, forward: Callable[..., torch.Tensor], tokens: torch.Tensor
) -> torch.Tensor:
    """Return the embeddings of all tokens; `forward` looks them up in this rank's rows."""
    indices, is_elsewhere = _own_indices(group, vocabulary, tokens)
    return group.all_reduce(forward(indices).masked_fill(is_elsewhere[..., None], 0))


def loss_by_parts(loss: LossPart, group: ModelParallelGroup, vocabulary: int) -> LossPart | None:
    """Return a vocabulary-parallel version of `loss`, for one rank's logits; None if it may need all logits."""
    parts = loss if isinstance(loss, WithAuxiliary) else WithAuxiliary(loss, {})
    if parts.main is not next_token_loss or parts.auxiliary.keys() - {"router_loss", "z_loss"}:
        return None
    auxiliary = dict(parts.auxiliary)
    if "z_loss" in auxiliary:
        auxiliary["z_loss"] = partial(_of_normalizers, group, auxiliary["z_loss"])
    return WithAuxiliary(partial(_cross_entropy, group, vocabulary), auxiliary)


def _cross_entropy(
    group: ModelParallelGroup, vocabulary: int, output: HeadOutput, targets: torch.Tensor
) -> torch.Tensor:
    """Return the summed vocabulary-parallel cross entropy; ranks exchange each token's logsumexp and target logit."""
    if not torch.is_grad_enabled():  # an evaluation has all logits, as it also needs the likeliest token
        return next_token_loss(output, targets)
    is_ignored = targets == IGNORED_LABEL
    indices, is_elsewhere = _own_indices(group, vocabulary, targets.masked_fill(is_ignored, 0))
    normalizers, picked = _NormalizerAndLogit.apply(logits_in(output), indices[..., None])
    sums = torch.cat([normalizers, picked.masked_fill(is_elsewhere[..., None], 0)], -1)
    normalizers, picked = group.all_gather(sums[None], 0, group.tensor).unbind(-1)
    return (normalizers.logsumexp(0) - picked.sum(0)).masked_fill(is_ignored, 0).sum()


def _of_normalizers(
    group: ModelParallelGroup, loss: LossPart, output: HeadOutput, targets: torch.Tensor
) -> torch.Tensor:
    """Compute a loss that needs only the logits' logsumexp, as the z-loss, by passing the ranks' ones as logits."""
    normalizers = logits_in(output).float().logsumexp(-1, keepdim=True)
    return loss(group.all_gather(normalizers, -1, group.tensor), targets)


class _NormalizerAndLogit(torch.autograd.Function):
    """Gives `logsumexp` and `gather` of logits in float32. Like torch's loss, it keeps one tensor of their size."""

    @staticmethod
    def forward(ctx: Any, logits: torch.Tensor, indices: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        probabilities = logits.softmax(-1, dtype=torch.float32)
        ctx.save_for_backward(probabilities, indices)
        normalizers = logits.amax(-1, keepdim=True) - probabilities.amax(-1, keepdim=True).log()
        return normalizers, logits.gather(-1, indices).float()

    @staticmethod
    def backward(ctx: Any, of_normalizers: torch.Tensor, of_picked: torch.Tensor) -> tuple[torch.Tensor, None]:  # type: ignore[override]
        probabilities, indices = ctx.saved_tensors
        return (probabilities * of_normalizers).scatter_add_(-1, indices, of_picked), None
