"""Shards on their way from a device to the host, where they stay as what a worker goes back to after a loss."""

from collections.abc import Iterator, Mapping

import torch

from elaswave.base.device import HostCopies, pinned


class ArrivingShards(Mapping[int, torch.Tensor]):
    """Flat shards on the host by number. They are still on a device at first: whoever asks for one waits for it."""

    def __init__(self, on_device: Mapping[int, torch.Tensor]) -> None:
        self._shards = dict(on_device)
        self._arrived: torch.Event | None = None

    def start_copy(self, copies: HostCopies, buffers: Mapping[int, torch.Tensor]) -> torch.Event:
        """Copy them to pinned memory while the device computes; returns the event of completion."""
        self._arrived = copies.begin((buffers[part], shard) for part, shard in self._shards.items())
        self._shards = dict(buffers)
        return self._arrived

    def __getitem__(self, part: int) -> torch.Tensor:
        if self._arrived is not None:
            self._arrived.synchronize()
        shard = self._shards[part] = self._shards[part].cpu()
        return shard

    def __iter__(self) -> Iterator[int]:
        return iter(self._shards)

    def __len__(self) -> int:
        return len(self._shards)


class PinnedMemory:
    """Has the shards of the last committed step; each step overwrites those of the one before."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._copies = HostCopies(device)
        self._buffers = dict[int, torch.Tensor]()
        self._spares = dict[int, torch.Tensor]()
        self._set_aside_for: int | None = None
        self._filled: torch.Event | None = None

    def start_copy(self, shards: ArrivingShards, sizes: Mapping[int, int]) -> None:
        """`sizes`: in bytes, by number of the shard."""
        if any(len(buffer) != sizes.get(part) for part, buffer in self._buffers.items()):
            self.release()
        for part in sizes.keys() - self._buffers.keys():
            self._buffers[part] = pinned(sizes[part], torch.uint8, device=self._device)
        self._filled = shards.start_copy(self._copies, self._buffers)

    def set_aside(self, part: int, checkpoint_step: int) -> None:
        """A checkpoint is being written from a shard: go on with other memory, whose own checkpoint is complete."""
        if checkpoint_step == self._set_aside_for:
            return
        self._set_aside_for = checkpoint_step
        spare = self._spares.pop(part, None)
        if part in self._buffers:
            self._spares[part] = self._buffers.pop(part)
        if spare is not None:
            self._buffers[part] = spare

    def order_device_behind_copy(self) -> None:
        """The device is about to change shards that it may still be copying."""
        self._copies.join()

    def release(self) -> None:
        """Leave the memory to those who have its shards."""
        if self._filled is not None:
            self._filled.synchronize()  # memory must stay pinned while a device writes to it
        self._buffers = {}
        self._spares = {}
