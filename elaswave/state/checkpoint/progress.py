"""Writers note here all that the storage takes, so that whoever waits for them can tell slow storage from stalled."""

from collections.abc import Buffer, Callable
from contextvars import ContextVar
from typing import IO, Any

CHUNK_BYTES = 16 << 20

listener = ContextVar[Callable[[int], None]]("listener", default=lambda _: None)
"""Gets each `note` of the present thread; what it raises ends the write."""


def note(flushes_bytes: int = 0) -> None:
    """Note that this thread's write has made progress; `flushes_bytes` are those that its next call waits for."""
    listener.get()(flushes_bytes)


class _NotingFile:
    """A binary file that notes the progress of its writes, also within a large one."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.num_bytes = 0

    def write(self, data: Buffer) -> int:
        view = memoryview(data)
        for start in range(0, view.nbytes, CHUNK_BYTES):
            self._file.write(view.cast("B")[start : start + CHUNK_BYTES])
            note()
        self.num_bytes += view.nbytes
        return view.nbytes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


def write_into(file: IO[bytes], content: Callable[[IO[bytes]], object]) -> None:
    """Let `content` write into a file, and note its progress. Caches may have it all until the file is closed."""
    noting: Any = _NotingFile(file)
    content(noting)
    note(noting.num_bytes)
