"""Cuts the initial values of a worker's shard out of the layers, of which it builds each at most once."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range, intersect
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.state.numerics.digests import SAMPLED


class UnitPieces(NamedTuple):
    unit: int
    pieces: list[torch.Tensor]  # flat, and in any dtype
    sample: torch.Tensor  # of the whole unit, for workers to compare


def initial_pieces(layers: Layers, ranges: Sequence[Range]) -> Iterator[UnitPieces]:
    """Yield the initial values in these ranges of the flat order, unit by unit."""
    table = layers.parameter_table

    def pieces_of(unit: int, weights: Sequence[torch.Tensor]) -> UnitPieces:
        start, stop = table.unit_bounds[unit]
        flat = [weight.flatten() for weight in weights]
        pieces = [
            values[first - parameter.start : last - parameter.start]
            for parameter, values in zip(table.of_unit(unit), flat, strict=True)
            for first, last in intersect(ranges, [(parameter.start, parameter.stop)])
        ]
        sample = torch.cat([values[:: max(1, (stop - start) // SAMPLED)].float() for values in flat])
        return UnitPieces(unit, pieces, sample)

    wanted = [unit for unit, bounds in enumerate(table.unit_bounds) if intersect(ranges, [bounds])]
    by_layer = grouped((table.layers_by_unit[unit][0], unit) for unit in wanted)
    early = dict[int, UnitPieces]()  # weight shards and tied weights lie behind all layers' own weights
    for unit in wanted:
        if unit in early:
            yield early.pop(unit)
            continue
        others = [other for other in by_layer[table.layers_by_unit[unit][0]] if other > unit and other not in early]
        weights = layers.initial_weights(unit, others)
        yield pieces_of(unit, weights.pop(unit))
        while weights:
            later = pieces_of(*weights.popitem())
            early[later.unit] = later._replace(pieces=[piece.clone() for piece in later.pieces])  # frees the layer
