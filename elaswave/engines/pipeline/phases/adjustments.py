"""Weight updates that bypass the optimizer: embeddings' `max_norm` (`state.max_norm`), and MoE routers' biases."""

from collections.abc import Collection, Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch

from elaswave.base.ranges import Range, intersect
from elaswave.core.loop_body import Writes
from elaswave.engines.pipeline.layers.experts import bias_change
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.phases.vote import ROWS_PER_WORD, Vote
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.state.max_norm import renormalize_in_shard
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.stepper import runs_in_shard


def encode_renormalized_rows(layers: Layers, gradients: StageGradients) -> Sequence[int] | np.ndarray:
    """Encode for the vote which embedding rows this member has renormalised; empty for models without `max_norm`."""
    if not layers.norm_limits:
        return ()
    bounds = _row_bounds(layers, layers.norm_limits)
    num_rows = max(stop for _, stop in bounds.values())
    counts = np.zeros(num_rows + -num_rows % ROWS_PER_WORD, np.uint16)
    for index, rows in gradients.renormalized_rows.items():
        counts[slice(*bounds[index])] = rows.numpy()
    return counts.view(np.int64)  # four 16-bit counters in each integer, which the vote sums


def encode_expert_loads(layers: Layers, gradients: StageGradients) -> np.ndarray:
    """Encode for the vote how many tokens each expert got on this member; empty for models without routers' biases."""
    bounds = _row_bounds(layers, layers.bias_rates)
    loads = np.zeros(sum(stop - start for start, stop in bounds.values()), np.int64)
    for index, load in gradients.expert_loads.items():
        loads[slice(*bounds[index])] = load.numpy()
    return loads


def adjusted_shard(
    layers: Layers, weights: Weights, shards: LocalShards, vote: Vote, writes: Writes | None = None
) -> torch.Tensor | None:
    """Return a copy of this member's master weights with the script's writes, renormalised rows and new biases.

    Returns None if the step needs none of these.
    """
    if not (writes or any(vote.renormalized_rows) or vote.expert_loads):
        return None
    ranges = shards.layout.ranges(shards.index)
    master = shards.optimizer.state().tensors[MASTER]
    shard = writes.applied_to(ranges, master) if writes else master.clone()
    _renormalize(layers, weights, shard, ranges, vote)
    _update_biases(layers, shard, ranges, vote)
    return shard


def _update_biases(layers: Layers, shard: torch.Tensor, ranges: Sequence[Range], vote: Vote) -> None:
    """Move the routers' biases within `shard`, which has the elements `ranges`, to balance the experts' loads."""
    rates = layers.bias_rates
    for index, (start, stop) in _row_bounds(layers, rates).items():
        bias = layers.parameter_table.parameters[index]
        change = bias_change(torch.tensor(vote.expert_loads[start:stop]), rates[index])
        bounds = [(bias.start, bias.stop)]
        parts = [change[first - bias.start : last - bias.start] for first, last in intersect(ranges, bounds)]
        for first, last in runs_in_shard(ranges, bounds):  # one at most, as the bias is contiguous
            shard[first:last] += torch.cat(parts)


def _renormalize(layers: Layers, weights: Weights, shard: torch.Tensor, ranges: Sequence[Range], vote: Vote) -> None:
    """Apply `max_norm` within `shard`, which has the elements `ranges`, to rows that any member has renormalised."""
    counts = np.array(vote.renormalized_rows, np.int64).view(np.uint16)
    for index, (start, stop) in _row_bounds(layers, layers.norm_limits).items():
        parameter = layers.parameter_table.parameters[index]
        rows = torch.from_numpy(np.flatnonzero(counts[start:stop]))
        values = weights.parameter(index) if parameter.unit in weights.buckets.units else None
        if len(rows) and values is not None:
            bounds = parameter.start, parameter.stop
            renormalize_in_shard(shard, ranges, bounds, values, rows, layers.norm_limits[index])


def _row_bounds(layers: Layers, parameters: Collection[int]) -> dict[int, Range]:
    """Return, by parameter index, the range of the parameter's rows among the rows of all these parameters."""
    indices = sorted(parameters)
    sizes = [layers.parameter_table.parameters[index].shape[0] for index in indices]
    return dict(zip(indices, pairwise(accumulate(sizes, initial=0)), strict=True))
