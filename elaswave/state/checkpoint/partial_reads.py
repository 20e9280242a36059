"""Reads some elements of a stored piece, which torch would load whole for each worker that needs any of it.

A piece is what `torch.save` writes for one flat tensor: a zip archive with its bytes in one uncompressed entry.
"""

import io
import struct
import zipfile
from typing import Any

import torch

from elaswave.state.checkpoint.remote import is_remote

LOCAL_HEADER = struct.Struct("<26xHH")  # of a zip entry; it ends with the lengths of the two fields that follow
CHUNK_BYTES = 1 << 26
NEEDLESS_BYTES_MAX = 1 << 16  # of a piece that is read whole, which takes fewer requests


class _Window(io.RawIOBase):
    """A range of bytes of a file, which can be read as a file of its own."""

    def __init__(self, file: io.BufferedIOBase, start: int, length: int) -> None:
        self._file = file
        self._start = start
        self._stop = start + length

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: self._start, io.SEEK_CUR: self._file.tell(), io.SEEK_END: self._stop}
        return self._file.seek(origins[whence] + offset) - self._start

    def read(self, size: int = -1) -> bytes:
        left = max(0, self._stop - self._file.tell())
        return self._file.read(left if size < 0 else min(size, left))


def open_for_pieces(path: Any) -> io.BufferedIOBase:
    """Open a file to read pieces from it, in a store without reading ahead.

    A store would otherwise read megabytes ahead, which other workers need and this one doesn't.
    """
    return path.fs.open(path.path, "rb", cache_type="none") if is_remote(path) else path.open("rb")


def read_elements(file: io.BufferedIOBase, start: int, length: int, first: int, target: torch.Tensor) -> None:
    """Fill a flat tensor with some elements of a stored piece; of a large piece, only these are read.

    Args:
        start: the offset of the piece in the file, in bytes.
        length: the size of the piece, in bytes.
        first: the number of the first element to read.
    """
    if length <= min(CHUNK_BYTES, target.nbytes + NEEDLESS_BYTES_MAX):
        file.seek(start)
        file = io.BytesIO(file.read(length))
        start = 0
    with zipfile.ZipFile(_Window(file, start, length)) as archive:
        (entry,) = (entry for entry in archive.infolist() if entry.filename.endswith("/data/0"))
    skipped = first * target.itemsize
    if entry.compress_type != zipfile.ZIP_STORED or skipped + target.nbytes > entry.file_size:
        raise ValueError("a piece has another size than the metadata says")
    # The data follows the zip entry's header, its name and its extra field.
    file.seek(start + entry.header_offset)
    file.seek(sum(LOCAL_HEADER.unpack(file.read(LOCAL_HEADER.size))) + skipped, io.SEEK_CUR)
    for chunk in target.detach().view(torch.uint8).split(CHUNK_BYTES):
        content = bytearray(len(chunk))
        if file.readinto(content) != len(content):
            raise ValueError("a file is cut short")
        chunk.copy_(torch.frombuffer(content, dtype=torch.uint8))
