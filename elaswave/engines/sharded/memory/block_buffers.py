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
        """Return an uninitialized flat tensor; a large host tensor reuses an unused buffer of the same size.

        If no unused buffer has that size, the unused ones are freed.
        """
        num_bytes = num_elements * dtype.itemsize
        if not self._is_open or device != CPU or num_bytes < MMAP_BYTES:
            return scratch(num_elements, dtype, device)
        unused = (buffer for buffer, array_ref in self._buffers.items() if array_ref() is None)
        buffer = next((buffer for buffer in unused if len(buffer) == num_bytes), None)
        if buffer is None:
            self._buffers = {
                buffer: array_ref for buffer, array_ref in self._buffers.items() if array_ref() is not None
            }
            buffer = allocate(num_bytes, torch.uint8)
        array = buffer.numpy()  # lives as long as the result or any view of it, and so tells that the buffer is in use
        self._buffers[buffer] = weakref.ref(array)
        return torch.from_numpy(array).view(dtype)
