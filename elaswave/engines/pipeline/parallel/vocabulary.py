"""An embedding of which each rank has a part of the vocabulary; `losses.pending_logits` has the cross entropy."""

from collections.abc import Callable

import torch

from elaswave.engines.pipeline.losses.pending_logits import own_indices
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup


def look_up(
    group: ModelParallelGroup, vocabulary: int, forward: Callable[..., torch.Tensor], tokens: torch.Tensor
) -> torch.Tensor:
    """Return the embeddings of all tokens; `forward` looks them up in this rank's rows."""
    indices, is_elsewhere = own_indices(group, vocabulary, tokens)
    return group.all_reduce(forward(indices).masked_fill(is_elsewhere[..., None], 0))
