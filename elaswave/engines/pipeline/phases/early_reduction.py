"""Reduces the gradient sums of each layer on a second stream, while the last backward pass computes the layers below.

    computing   ... | layer 3 | layer 2 | layer 1 | layer 0 |
    reducing                  | layer 3 | layer 2 | layer 1 | layer 0 |   then the vote

The sums are only read, so a failure leaves them to the recovery, and a step that is repeated just drops the result. It
counts only once all members have confirmed that no process group has failed; otherwise `reduce_shard` starts anew.

Nothing can deadlock, even if a launch blocks until all members of its group have made it:

- All members reduce their units in one order, the highest layers first.
- A member begins when it has posted its last message to another stage, so no pipeline waits for a reduction.
- The members of a model-parallel group launch the same layers between the same two of their exchanges.
- A member launches all before it waits for anything else.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from elaswave.base.ranges import Range
from elaswave.communicator.torch_group import TorchGroup
from elaswave.engines.pipeline.shards.buckets import BucketKey, Buckets
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.state.numerics.flat_sums import to_float
from elaswave.state.zero.interleaved_layout import Layout

BLOCK = 1 << 25  # elements of each member in one collective, whose result needs memory until it is converted


class Piece(NamedTuple):
    """The sums that one collective reduces: those of a unit, or a block of them.

    Attributes:
        layer: the lowest one that adds to these sums.
        in_bucket: the place of the unit in the sums of its bucket.
        parts: for each member of the bucket, its range in the unit, which may be empty.
        in_shard: the place of this member's part in its shard.
    """

    layer: int
    bucket: BucketKey
    in_bucket: Range
    parts: Sequence[Range]
    in_shard: Range


def pieces_of(buckets: Buckets, layout: Layout, shard: int) -> list[Piece]:
    """Cut a member's sums into pieces, in the order in which all members reduce them."""
    table = buckets.parameter_table
    starts = [start for start, _ in table.unit_bounds]
    members_of = dict(layout.buckets)
    parts: dict[tuple[int, int], Range] = {}  # by member and unit, of which a member has at most one range
    for member in {member for key in buckets.keys for member in members_of[key]}:
        for start, stop in layout.ranges(member):
            unit = bisect_right(starts, start) - 1
            parts[member, unit] = start - starts[unit], stop - starts[unit]
    pieces = list[Piece]()
    filled = 0  # of the shard, which has its units in ascending order
    for unit in buckets.units:
        span = buckets.of_unit(unit)
        members = members_of[span.bucket]
        ranges = [parts.get((member, unit), (0, 0)) for member in members]
        for done in range(0, max(stop - start for start, stop in ranges), BLOCK):
            block = [(min(start + done, stop), min(start + done + BLOCK, stop)) for start, stop in ranges]
            start, stop = block[members.index(shard)]
            in_shard = filled, filled + stop - start
            filled += stop - start
            pieces.append(Piece(table.layers_by_unit[unit][0], span.bucket, (span.start, span.stop), block, in_shard))
    return sorted(pieces, key=lambda piece: -piece.layer)


class EarlyReduction:
    """The reduction of one attempt at a step.

    Args:
        groups: the process group of each bucket that has other members.
        scales: see `Rescaler.scales_in_shard`.
        stream: the stream in which it runs.

    Attributes:
        error: what a process group has raised. It waits for the end of the passes, whose gradients a recovery keeps.
    """

    def __init__(
        self,
        gradients: StageGradients,
        pieces: Sequence[Piece],
        groups: Mapping[BucketKey, TorchGroup],
        scales: Sequence[tuple[int, int, int]],
        stream: torch.Stream,
    ) -> None:
        self._gradients = gradients
        self._pieces = deque(pieces)
        self._groups = groups
        self._size = sum(stop - start for *_, (start, stop) in pieces)
        self._scales = scales or [(0, self._size, 0)]
        self._stream = stream
        self._shard: torch.Tensor | None = None
        self.error: RuntimeError | None = None

    def _shard_memory(self) -> torch.Tensor:
        """Return the memory for the result. It is allocated late, when few activations are left."""
        if self._shard is None:
            self._shard = torch.empty(self._size, dtype=torch.float32, device=self._gradients.device)
        return self._shard

    def reduce_from(self, layer: int) -> None:
        """Begin to reduce the sums of this layer and all higher ones, to which the present stream has added all."""
        while self._pieces and self._pieces[0].layer >= layer and self.error is None:
            piece = self._pieces.popleft()
            addends = self._gradients.sums[piece.bucket].source[slice(*piece.in_bucket)]
            shard = self._shard_memory()
            self._stream.wait_stream(torch.accelerator.current_stream())
            try:
                with self._stream:
                    self._reduce(piece, addends, shard)
            except RuntimeError as error:
                self.error = error

    def _reduce(self, piece: Piece, addends: torch.Tensor, shard: torch.Tensor) -> None:
        """Sum a piece over the members of its bucket, and write this member's part to the shard, as float32."""
        place = shard[slice(*piece.in_shard)]
        is_float32 = addends.dtype is shard.dtype
        if (group := self._groups.get(piece.bucket)) is None:
            sums = addends[slice(*piece.parts[0])]
            if is_float32:
                place.copy_(sums)
        else:
            sums = place if is_float32 else addends.new_empty(len(place))
            group.reduce_scatter(addends, sums, [[part] for part in piece.parts])
        if len(place) and not is_float32:
            to_float(sums, [piece.in_shard], shard, self._scales)

    def join(self) -> None:
        """Order the present stream after all that was launched. Call it after the passes, however they have ended."""
        torch.accelerator.current_stream().wait_stream(self._stream)

    def result(self) -> torch.Tensor:
        """Return this member's shard of the summed gradient."""
        assert not self._pieces
        return self._shard_memory()
