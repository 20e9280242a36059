"""Embeddings with `max_norm`, whose forward renormalises the rows that it looks up.

With any engine, every batch finds the weights as the last step left them, whichever worker computes it: its changes are
noted as `changed_rows`, and undone. The update of a step starts with all rows renormalised that any batch has changed.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from elaswave.base.ranges import Range, intersect

EPSILON = 1e-7  # `torch.embedding_renorm_` adds this to a norm


@dataclass(frozen=True, slots=True)
class NormLimit:
    max_norm: float
    norm_type: float


def limit_of(module: nn.Module) -> NormLimit | None:
    if not isinstance(module, nn.Embedding | nn.EmbeddingBag) or module.max_norm is None:
        return None
    return NormLimit(module.max_norm, module.norm_type)


def changed_rows(weights: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    """Return which rows of the weights differ from `before`, as (rows,) bool."""
    return (weights.detach() != before.detach()).any(1)


def renormalize(weights: torch.Tensor, rows: torch.Tensor, limit: NormLimit) -> None:
    """Renormalise the rows with these numbers in an unsharded embedding."""
    torch.embedding_renorm_(weights.detach(), rows.to(weights.device), limit.max_norm, limit.norm_type)


def renormalize_in_shard(
    shard: torch.Tensor,
    ranges: Sequence[Range],
    bounds: Range,
    weights: torch.Tensor,
    rows: torch.Tensor,
    limit: NormLimit,
) -> None:
    """Renormalise the elements that a flat shard has of some rows of an embedding.

    Args:
        ranges: the shard's ranges in the order of all elements.
        bounds: the embedding's range in that order.
        weights: the unsharded embedding, which gives the norms, as the shard may have only a part of a row.
        rows: the numbers of the rows to renormalise.
    """
    norms = weights[rows].float().norm(limit.norm_type, dim=1).double()
    row_factors = torch.ones(len(weights), dtype=torch.float64, device=weights.device)
    row_factors[rows] = torch.where(norms > limit.max_norm, limit.max_norm / (norms + EPSILON), 1.0)
    width = weights.shape[1]
    offset = 0
    for start, stop in ranges:
        for first, last in intersect([(start, stop)], [bounds]):
            first_row, skipped = divmod(first - bounds[0], width)
            end_row = -((bounds[0] - last) // width)  # divides by the width, rounding up
            factors = row_factors[first_row:end_row].float().repeat_interleave(width)
            shard[offset + first - start : offset + last - start] *= factors[skipped : skipped + last - first]
        offset += stop - start
