"""The shards into which a model-parallel group splits a weight. Their names in checkpoints say how to join them."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:  # manifests are also read by programs without torch
    from torch import Tensor

MARK = "#slice="


def part_of(length: int, degree: int, rank: int) -> range:
    """Return the entries that `tensor_split` puts into part `rank` of `degree`."""
    size, rest = divmod(length, degree)
    return range(rank * size + min(rank, rest), (rank + 1) * size + min(rank + 1, rest))


class WeightShard(NamedTuple):
    """Part `rank` of `degree` along `dim`; of each of the `blocks` that a fused matrix has along it.

    The whole has `length` entries there. If `degree` doesn't divide a block's, the first parts have one more.
    """

    dim: int
    blocks: int
    degree: int
    rank: int
    length: int

    def view_in(self, whole: Tensor) -> Tensor:
        """Return the weight shard's elements in their order, as a view with a further dimension for the blocks."""
        return whole.unflatten(self.dim, (self.blocks, -1)).tensor_split(self.degree, self.dim + 1)[self.rank]

    def shape_of(self, whole: Sequence[int]) -> tuple[int, ...]:
        entries = len(part_of(self.length // self.blocks, self.degree, self.rank))
        return (*whole[: self.dim], self.blocks * entries, *whole[self.dim + 1 :])

    def whole_shape(self, shape: Sequence[int]) -> tuple[int, ...]:
        return (*shape[: self.dim], self.length, *shape[self.dim + 1 :])

    def named(self, name: str) -> str:
        return name + MARK + ",".join(map(str, self))


def shard_in(whole: Tensor, part: WeightShard | None) -> Tensor:
    """Return a view of a weight shard's elements; of all, if `part` is None."""
    return whole if part is None else part.view_in(whole)


def parse(name: str) -> tuple[str, WeightShard | None]:
    """Return the name of the whole parameter, and which weight shard of it `name` means; None if all of it."""
    whole, mark, numbers = name.rpartition(MARK)
    return (whole, WeightShard(*map(int, numbers.split(",")))) if mark else (name, None)


def whole_shapes(shapes: Mapping[str, Sequence[int]]) -> dict[str, tuple[int, ...]]:
    """Return the shapes of whole parameters by name, from those of tensors of which some are weight shards."""
    parsed = ((*parse(name), shape) for name, shape in shapes.items())
    return {name: tuple(shape) if part is None else part.whole_shape(shape) for name, part, shape in parsed}


def joined(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return whole parameters by name, from tensors of which some are weight shards."""
    wholes: dict[str, Tensor] = {}
    for stored_name, tensor in tensors.items():
        name, part = parse(stored_name)
        if name not in wholes:
            wholes[name] = tensor if part is None else tensor.new_empty(part.whole_shape(tensor.shape))
        if part is not None:
            target = part.view_in(wholes[name])
            target.copy_(tensor.view(target.shape))
    return wholes
