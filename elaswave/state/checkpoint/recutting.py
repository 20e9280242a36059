"""Reads a checkpoint whose parameters have other weight shards than the reader's, or none."""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise

import torch

from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range
from elaswave.base.tensor_blocks import SCALES_PREFIX, Scalars
from elaswave.state import weight_shards
from elaswave.state.checkpoint.tensors import Piece, Span, pieces
from elaswave.state.zero.skipping import SKIP_PREFIX, lagging_in, lagging_scalars

Shapes = Mapping[str, Sequence[int]]  # of stored tensors by name, in the order of all elements
Read = Callable[[Sequence[Piece]], None]  # fills pieces of stored tensors


def by_parameter(shapes: Shapes) -> dict[str, Shapes]:
    """Return for each parameter's name the tensors that have its elements, in order of rank."""
    names = grouped((weight_shards.parse(name)[0], name) for name in shapes)
    return {
        parameter: {
            name: shapes[name] for name in sorted(its_names, key=lambda name: weight_shards.parse(name)[1] or ())
        }
        for parameter, its_names in names.items()
    }


def read_whole(read: Read, stored: Shapes, kind: str, dtype: torch.dtype = torch.float32) -> dict[str, torch.Tensor]:
    """Read one kind of state of some stored tensors, and return it by parameter, with weight shards joined."""
    tensors = {name: torch.empty(tuple(shape), dtype=dtype) for name, shape in stored.items()}
    read(
        [
            piece
            for name, tensor in tensors.items()
            for piece in pieces([(name, 0, tensor.numel())], [(0, tensor.numel())], {kind: tensor.view(-1)})
        ]
    )
    return weight_shards.joined(tensors)


def read_shard(
    read: Read, stored: Shapes, wanted: Shapes, ranges: Sequence[Range], tensors: Mapping[str, torch.Tensor]
) -> None:
    """Fill a shard of the `wanted` tensors, with these element `ranges`, from `stored` ones of the same parameters.

    Where both are cut along the first dimension, as experts are, only the shard's own elements are read. Other
    parameters are joined one at a time.
    """
    sources = by_parameter(stored)
    starts = {name: start for parts in by_parameter(wanted).values() for name, start, _ in _spans_of(parts)}
    direct = list[Piece]()
    for span in _spans_of(wanted):
        parameter, part = weight_shards.parse(span[0])
        for kind, tensor in tensors.items():
            for piece in pieces([span], ranges, {kind: tensor}):
                if all(map(_is_contiguous, [span[0], *sources[parameter]])):
                    first = starts[span[0]] + piece.offset
                    in_parameter = [(first, first + len(piece.tensor))]
                    direct += pieces(_spans_of(sources[parameter]), in_parameter, {kind: piece.tensor})
                else:
                    whole = read_whole(read, sources[parameter], kind, tensor.dtype)[parameter]
                    values = (whole if part is None else part.view_in(whole)).reshape(-1)
                    piece.tensor.copy_(values[piece.offset : piece.offset + len(piece.tensor)])
    read(direct)


def scalars_for(scalars: Scalars, stored: Shapes, wanted: Shapes) -> Scalars:
    """Return a checkpoint's scalars for another cut: weights that lag get their new ranges, and scales are dropped."""
    lagging = lagging_in(scalars)
    states = {
        weight_shards.parse(name)[0]: lagging[start, stop]
        for name, start, stop in _spans_of(stored)
        if (start, stop) in lagging
    }
    moved = {
        (start, stop): state
        for name, start, stop in _spans_of(wanted)
        if (state := states.get(weight_shards.parse(name)[0]))
    }
    kept = {name: value for name, value in scalars.items() if not name.startswith((SCALES_PREFIX, SKIP_PREFIX))}
    return {**kept, **lagging_scalars(moved)}


def _spans_of(shapes: Shapes) -> list[Span]:
    """Return the places of these tensors if their elements follow each other."""
    bounds = pairwise(accumulate(map(math.prod, shapes.values()), initial=0))
    return [(name, start, stop) for name, (start, stop) in zip(shapes, bounds, strict=True)]


def _is_contiguous(name: str) -> bool:
    """Return whether the elements of a stored tensor follow each other in its parameter, too."""
    part = weight_shards.parse(name)[1]
    return part is None or (part.dim, part.blocks) == (0, 1)
