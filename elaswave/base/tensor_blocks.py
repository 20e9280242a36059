"""Named flat tensors in one buffer, as they hold a version of an optimizer's shard."""

from collections.abc import Callable, Mapping

import torch

from elaswave.base.allocation import allocate

Scalars = Mapping[str, float | int | bool | None]  # JSON-able values by name
SCALES_PREFIX = "scale."  # name prefix of scalars that belong to the sums of gradients, not to an optimizer

ALIGNMENT = 64  # in bytes; every tensor begins at a multiple of this, which keeps vector loads aligned


class TensorBlock:
    """Named flat tensors in one buffer, `raw`; blocks of the same kinds and length have the same memory layout."""

    def __init__(
        self, kinds: Mapping[str, torch.dtype], num_elements: int, allocate: Callable[..., torch.Tensor] = allocate
    ) -> None:
        """Allocate one buffer, and cut from it a tensor of `num_elements` for each name and dtype in `kinds`."""
        self.kinds = dict(kinds)
        self.num_elements = num_elements
        starts = []
        size = 0
        for dtype in self.kinds.values():
            starts.append(size)
            size += -(-num_elements * dtype.itemsize // ALIGNMENT) * ALIGNMENT
        self.raw = allocate(size, torch.uint8)
        self.tensors: dict[str, torch.Tensor] = {
            name: self.raw[start : start + num_elements * dtype.itemsize].view(dtype)
            for start, (name, dtype) in zip(starts, self.kinds.items(), strict=True)
        }


class ShardSlot(TensorBlock):
    """A block of tensors that holds one version of a shard."""

    def __init__(
        self, kinds: Mapping[str, torch.dtype], num_elements: int, allocate: Callable[..., torch.Tensor] = allocate
    ) -> None:
        super().__init__(kinds, num_elements, allocate)
        self.version: int | None = None
        self.scalars: Scalars = {}  # not per element, such as step counters; equal on every shard of a version
