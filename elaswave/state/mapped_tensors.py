"""Tensors whose memory is a mapping of a file, as those of safetensors.

Such a tensor is an ordinary CPU tensor. Its pages are read when they are used, all processes of a node share them, and
the kernel drops them when it needs memory. So a process can have a whole model without holding it.
"""

import ctypes
import errno
import os
import shutil
import tempfile
from bisect import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch

from elaswave.base.log import log, warn_once
from elaswave.state.numerics.digests import flat

FREE_SHARE_MIN = 0.05  # of a file system, which tensors leave to others


@dataclass(frozen=True, slots=True)
class FileRegion:
    """The place in a file that the bytes of a tensor came from.

    The tensor or the file may have changed since: compare them before use.
    """

    path: Path
    offset: int
    num_bytes: int

    def read_into(self, target: torch.Tensor, start: int) -> None:
        """Fill a contiguous CPU tensor, from byte `start` of the region on; raises OSError."""
        memory = bytes_of(target).numpy().data
        with self.path.open("rb") as file:
            file.seek(self.offset + start)
            if start + len(memory) > self.num_bytes or file.readinto(memory) != len(memory):
                raise OSError(f"{self.path} is too short")


class _Mapping(NamedTuple):
    """A line of /proc/self/maps; `path` is empty for memory without a file."""

    start: int
    stop: int
    offset: int
    path: str


def regions_of(tensors: Sequence[torch.Tensor]) -> list[FileRegion | None]:
    """Return the region of the file that each tensor is mapped from; None for a tensor in ordinary memory."""
    mappings = _mappings() if any(map(_has_foreign_memory, tensors)) else []
    return [_region_of(tensor, mappings) if _has_foreign_memory(tensor) else None for tensor in tensors]


def _has_foreign_memory(tensor: torch.Tensor) -> bool:
    """Return whether something other than torch's allocator provides a tensor's memory."""
    return _is_one_block(tensor) and not tensor.untyped_storage().resizable()


def _is_one_block(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a plain, nonempty and contiguous one on the CPU."""
    is_plain = tensor.is_cpu and tensor.layout is torch.strided and not hasattr(tensor, "__tensor_flatten__")
    return is_plain and tensor.numel() > 0 and tensor.is_contiguous()


def _mappings() -> list[_Mapping]:
    """Return the memory mappings of this process, from /proc/self/maps."""
    mappings = []
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, _, offset, _, _, *path = line.split(maxsplit=5)
        start, stop = (int(address, 16) for address in addresses.split(b"-"))
        mappings.append(_Mapping(start, stop, int(offset, 16), os.fsdecode(b"".join(path))))
    return mappings


def _region_of(tensor: torch.Tensor, mappings: Sequence[_Mapping]) -> FileRegion | None:
    """Return the part of a file that a tensor's memory maps, among this process's `mappings`; None if there is none."""
    address = tensor.data_ptr()
    mapping = mappings[bisect(mappings, address, key=lambda mapping: mapping.start) - 1]
    if address + tensor.nbytes > mapping.stop or not os.path.isabs(mapping.path) or not os.path.isfile(mapping.path):
        return None
    return FileRegion(Path(mapping.path), mapping.offset + address - mapping.start, tensor.nbytes)


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements of a tensor as flat uint8; in the same memory if it is contiguous, and no conjugate."""
    if not tensor.numel():
        return tensor.new_empty(0, dtype=torch.uint8)
    return flat(tensor).view(torch.uint8)


def have_same_bytes(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether two contiguous host tensors have the same bytes; five times as fast as `torch.equal`."""
    return first.nbytes == second.nbytes and not _MEMCMP(first.data_ptr(), second.data_ptr(), first.nbytes)


_MEMCMP = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", ctypes.CDLL(None))
)


# -- from memory to files ------------------------------------------------------------------------------------------


def spill(tensor: torch.Tensor) -> torch.Tensor:
    """Return an equal tensor that is mapped from a nameless temporary file, which is gone with it.

    See `moved_to_file` for the cases in which the tensor itself is returned.
    """

    def store(tensor: torch.Tensor) -> torch.Tensor:
        with tempfile.TemporaryFile() as file:
            path = Path(f"/proc/self/fd/{file.fileno()}")
            write_bytes(tensor, path)
            return mapped_like(tensor, path)

    return moved_to_file(tensor, store)


def moved_to_file(tensor: torch.Tensor, store: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
    """Move a tensor to a file by `store`, and return the mapped tensor.

    The tensor itself is returned if it is mapped already, isn't contiguous on the CPU, or the file system has no room.
    """
    if not _is_one_block(tensor) or _has_foreign_memory(tensor):
        return tensor
    try:
        return store(tensor)
    except (OSError, RuntimeError) as error:  # torch raises the second one if it can't map a file
        why = getattr(error, "strerror", None) or "a file can't be mapped"
        warn_once(log, f"whole weights stay in memory, as {tempfile.gettempdir()} can't take them ({why}); set TMPDIR")
        return tensor


def write_bytes(tensor: torch.Tensor, path: Path) -> None:
    """Write a tensor's bytes to a file in the temporary folder, for `mapped_like`.

    Raises OSError before that file system is full.
    """
    usage = shutil.disk_usage(tempfile.gettempdir())
    if usage.free - tensor.nbytes < FREE_SHARE_MIN * usage.total:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    path.write_bytes(bytes_of(tensor).numpy().data)


def mapped_like(tensor: torch.Tensor, path: Path) -> torch.Tensor:
    """Map a file as a tensor with the shape and dtype of `tensor`; writes to it don't reach the file."""
    return torch.from_file(str(path), shared=False, size=tensor.numel(), dtype=tensor.dtype).view(tensor.shape)
