"""Allocates host memory for snapshots, which later steps reuse and other workers of the node can map.

From eight shards on, the buffers have room for the shards of one worker less, so that a recovery needn't pin new ones.
They are pinned in pieces of 256 MiB, so that the driver delays no heartbeat for long.
"""

import mmap
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch

from elaswave.base import linux
from elaswave.base.allocation import touch_pages
from elaswave.base.device_copies import mapping_for

NAME = "elaswave-snapshot"  # of the files in memory


class Handle(NamedTuple):
    """The reference by which another process finds a buffer.

    The `token` tells the buffer from a later file with the same pid and descriptor.
    """

    pid: int
    descriptor: int
    token: str

    def map(self, num_bytes: int) -> torch.Tensor | None:
        """Map the buffer into this process, and return it; None if that isn't allowed.

        The buffer then outlives its owner, and no write here changes it.
        """
        path = f"/proc/{self.pid:d}/fd/{self.descriptor:d}"
        with suppress(OSError):
            if os.readlink(path) == f"/memfd:{NAME}-{self.token} (deleted)":
                with open(path, "rb") as file:
                    mapping = mmap.mmap(file.fileno(), num_bytes, access=mmap.ACCESS_COPY)
                return torch.from_numpy(np.frombuffer(mapping, np.uint8))
        return None


class _Buffer:
    """Reusable host memory for one flat shard, in a memory file that other workers of the node can map."""

    def __init__(self, device: torch.device) -> None:
        """Create an empty memfd with a unique name; `resize` maps it, and pins it for `device`."""
        token = os.urandom(8).hex()
        self._file = Handle(os.getpid(), linux.memfd_create(f"{NAME}-{token}"), token)
        weakref.finalize(self, os.close, self._file.descriptor)
        self._mmap = mapping_for(device)
        # a weak reference to the array that uses the buffer; none yet
        self._array_ref: Callable[[], object] = lambda: None
        self.memory: mmap.mmap | bytes = b""
        self.handle: Handle | None = None
        self.address = 0

    @property
    def is_used(self) -> bool:
        """Whether a tensor uses the buffer, perhaps in a checkpoint's writer or a pending message."""
        return self._array_ref() is not None

    def resize(self, num_bytes: int) -> None:
        """Resize the buffer and map it again. Its file keeps the pages that it has."""
        self.memory = b""
        try:
            os.ftruncate(self._file.descriptor, num_bytes)
        except OSError:  # `ulimit -f` limits files in memory, too
            self.memory = self._mmap(-1, num_bytes)  # anonymous memory, which other workers can't map
            self.handle = None
        else:
            self.memory = self._mmap(self._file.descriptor, num_bytes)
            self.handle = self._file

    def take(self, num_bytes: int) -> torch.Tensor:
        """Return the buffer's first bytes as a tensor; the buffer counts as used for as long as that memory is."""
        array = np.frombuffer(self.memory, np.uint8, num_bytes)
        self._array_ref = weakref.ref(array)
        self.address = array.ctypes.data
        return torch.from_numpy(array)


class ShardMemory:
    """A pool of host buffers for flat shards; allocating new pages takes many times as long as a copy.

    Args:
        device: returns the device for which the memory is pinned.
    """

    def __init__(self, device: Callable[[], torch.device]) -> None:
        self._device = device
        self._buffers = list[_Buffer]()
        self._prefault_thread: threading.Thread | None = None

    def prepare(self, sizes: Sequence[int]) -> None:
        """Allocate buffers of these sizes, and prefault their pages in a background thread."""
        shards = [self.empty(size, size) for size in sizes]

        def touch_all() -> None:
            while shards:
                touch_pages(shards.pop())

        self._prefault_thread = threading.Thread(target=touch_all, name="elaswave-pages")
        self._prefault_thread.start()

    def empty(self, num_bytes: int, capacity: int) -> torch.Tensor:
        """Return an uninitialized flat shard of `num_bytes` in an unused buffer, or in a new one.

        `capacity`: the size of a new buffer, and the most that an older one may keep.
        """
        if self._prefault_thread is not None:
            self._prefault_thread.join()
        if not num_bytes:
            return torch.empty(0, dtype=torch.uint8)
        buffer = next((buffer for buffer in self._buffers if not buffer.is_used), None)
        if buffer is None:
            self._buffers.append(buffer := _Buffer(self._device()))
        if not num_bytes <= len(buffer.memory) <= capacity:
            buffer.resize(capacity)
        return buffer.take(num_bytes)

    def handle_of(self, shard: torch.Tensor) -> Handle | None:
        """Return the handle by which other workers of the node can map a shard; None if they can't."""
        used = (buffer for buffer in self._buffers if buffer.is_used)
        return next((buffer.handle for buffer in used if buffer.address == shard.data_ptr()), None)

    @property
    def num_bytes(self) -> int:
        return sum(len(buffer.memory) for buffer in self._buffers)

    def free_unused(self) -> None:
        self._buffers = [buffer for buffer in self._buffers if buffer.is_used]

    def release(self) -> None:
        """Forget all buffers; their memory lives on for as long as shards use it."""
        self._buffers = []
