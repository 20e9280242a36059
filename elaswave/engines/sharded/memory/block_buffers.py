"""Memory for FSDP2's gathers and reductions.

On a host, the kernel takes a large buffer back when it is freed, and must clear new pages for the next block.
"""

import weakref

import numpy as np
import torch

from elaswave.base.allocation import MMAP_BYTES, allocate, scratch
from elaswave.base.device import CPU


class BlockBuffers:
    """Reuses large host buffers from one block of a model to the next, between `open` and `close`."""

    def __init__(self) -> None:
        self._is_open = False
        # Each buffer has a weak reference that is dead once no tensor uses the buffer.
        self._buffers = dict[torch.Tensor, weakref.ref[np.ndarray]]()

    def open(self) -> None:
        self._is_open = True

    def close(self) -> None:
        self._is_open = False
        self._buffers = {}

    def empty(self, num_elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return an uninitialized flat tensor. If no unused buffer has its size, the unused ones are freed."""
        num_bytes = num_elements * dtype.itemsize
        if not self._is_open or device != CPU or num_bytes < MMAP_BYTES:
            return scratch(num_elements, dtype, device)
        unused = (memory for memory, user in self._buffers.items() if user() is None)
        memory = next((memory for memory in unused if len(memory) == num_bytes), None)
        if memory is None:
            self._buffers = {memory: user for memory, user in self._buffers.items() if user() is not None}
            memory = allocate(num_bytes, torch.uint8)
        array = memory.numpy()  # lives as long as the result or any view of it, and so tells that the buffer is in use
        self._buffers[memory] = weakref.ref(array)
        return torch.from_numpy(array).view(dtype)
