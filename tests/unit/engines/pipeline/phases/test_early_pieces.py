"""The pieces of an early reduction: the members of a bucket agree on them, and they fill each member's shard."""

import pytest
import torch

from elaswave.engines.pipeline.phases import early_reduction
from elaswave.engines.pipeline.shards.buckets import Buckets
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.parameter_table import ParameterUse, make_parameter_table

TIED = ParameterUse("tied", (37,), tie="tied")
LAYERS = [[TIED], [ParameterUse("a", (100,))], [ParameterUse("b", (3,))], [ParameterUse("c", (64,)), TIED]]
TABLE = make_parameter_table(LAYERS, ["0", "1", "2", "3"])
BUCKETS = [((0, 1), (0, 2, 3)), ((2,), (1, 2)), ((3,), (1,)), ((4,), (0, 1, 2, 3))]


@pytest.mark.parametrize("block", [7, 1000])
def test_members_reduce_the_same_pieces_in_one_order_into_their_shards(block: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(early_reduction, "BLOCK", block)
    layout = cut(TABLE.unit_sizes(), 4, chunk=4, buckets=BUCKETS)
    elements = torch.arange(TABLE.num_elements)
    collectives = []
    for member in range(4):
        keys = [units for units, members in BUCKETS if member in members]
        pieces = early_reduction.pieces_of(Buckets(TABLE, keys), layout, member)
        shard = torch.full((layout.size(member),), -1)
        for piece in pieces:
            sums = torch.cat([elements[slice(*TABLE.unit_bounds[unit])] for unit in piece.bucket])
            part = piece.parts[dict(BUCKETS)[piece.bucket].index(member)]
            shard[slice(*piece.in_shard)] = sums[slice(*piece.in_bucket)][slice(*part)]
            assert max(stop - start for start, stop in piece.parts) <= block
        assert shard.tolist() == [index for start, stop in layout.ranges(member) for index in range(start, stop)]
        collectives.append([piece[:-1] for piece in pieces])
    for one in collectives:
        assert [layer for layer, *_ in one] == sorted((layer for layer, *_ in one), reverse=True)
        assert one[-1][:2] == (0, (4,)), "a tied weight is complete with its lowest layer"
        for other in collectives:
            shared = {bucket for _, bucket, *_ in one} & {bucket for _, bucket, *_ in other}
            assert [piece for piece in one if piece[1] in shared] == [piece for piece in other if piece[1] in shared]
