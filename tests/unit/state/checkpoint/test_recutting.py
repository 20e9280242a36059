"""A shard of any cut is read from a checkpoint of any other."""

from itertools import product

import pytest
import torch

from elaswave.base.tensor_blocks import SCALES_PREFIX
from elaswave.state.checkpoint.recutting import read_shard, scalars_for
from elaswave.state.weight_shards import WeightShard
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.skipping import lagging_in, lagging_scalars

WHOLE = {"norm": torch.rand(5), "fused": torch.rand(12, 3), "rows": torch.rand(3, 8), "experts": torch.rand(4, 2, 3)}
CUTS = {"fused": (0, 3), "rows": (1, 1), "experts": (0, 1)}  # dimension and blocks


def cut(degree: int) -> dict[str, torch.Tensor]:
    """The stored tensors: what is not cut, then the slices of each position."""
    if degree == 1:
        return WHOLE
    tensors = {"norm": WHOLE["norm"]}
    for position, (name, (dim, blocks)) in product(range(degree), CUTS.items()):
        part = WeightShard(dim, blocks, degree, position, WHOLE[name].shape[dim])
        tensors[part.named(name)] = part.view_in(WHOLE[name]).reshape(part.shape_of(WHOLE[name].shape))
    return tensors


def shapes_of(degree: int) -> dict[str, torch.Size]:
    return {name: tensor.shape for name, tensor in cut(degree).items()}


def shard_from(stored_degree: int, degree: int, ranges: list[tuple[int, int]]) -> tuple[torch.Tensor, int]:
    """Return a shard, and the number of elements that were read for it."""
    stored = cut(stored_degree)
    counts = []

    def read(pieces) -> None:
        for piece in pieces:
            values = stored[piece.key.removeprefix("model.")].flatten()
            assert piece.size == len(values)
            piece.tensor.copy_(values[piece.offset :][: len(piece.tensor)])
            counts.append(len(piece.tensor))

    shard = torch.full((sum(stop - start for start, stop in ranges),), torch.nan)
    read_shard(read, shapes_of(stored_degree), shapes_of(degree), ranges, {MASTER: shard})
    return shard, sum(counts)


@pytest.mark.parametrize(("stored_degree", "degree"), [*product([1, 2, 4], repeat=2)])
def test_a_shard_has_the_elements_of_its_own_cut(stored_degree, degree):
    flat = torch.cat([tensor.flatten() for tensor in cut(degree).values()])
    shard, _ = shard_from(stored_degree, degree, [(2, 30), (37, 88)])
    assert torch.equal(shard, torch.cat([flat[2:30], flat[37:88]]))


def test_of_experts_only_the_own_elements_are_read():
    shard, num_read = shard_from(4, 2, [(77, 89)])
    assert torch.equal(shard, WHOLE["experts"][2:].flatten())
    assert num_read == 12


def test_a_weight_that_lags_does_so_in_all_its_slices_and_scales_begin_anew():
    state = {"fresh": False, "step": 2}
    scalars = {"0.step": 5, f"{SCALES_PREFIX}3": -4, **lagging_scalars({(41, 65): state})}
    halves = scalars_for(scalars, shapes_of(1), shapes_of(2))
    assert lagging_in(halves) == {(23, 35): state, (65, 77): state}
    assert scalars_for(halves, shapes_of(2), shapes_of(1)) == {"0.step": 5, **lagging_scalars({(41, 65): state})}
