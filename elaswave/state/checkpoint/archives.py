"""Verifies and loads what `torch.save` has written: a zip archive with checksums, which `torch.load` ignores."""

import io
import zipfile
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from elaswave.errors import ConfigError

CHUNK_BYTES = 1 << 24


def check_file(path: Path) -> None:
    with path.open("rb") as file:
        check_archive(file)


def check_pieces(path: Path, spans: Iterable[tuple[int, int]]) -> None:
    """Verify the archives in a distributed checkpoint's file, each at (start, length)."""
    with path.open("rb") as file:
        for start, length in spans:
            file.seek(start)
            check_archive(io.BytesIO(file.read(length)))


def check_archive(file: IO[bytes]) -> None:
    """Verify the checksums of an archive, and raise if one is wrong."""
    with zipfile.ZipFile(file) as archive:
        for entry in archive.infolist():
            if entry.CRC:  # a script may have told torch to compute none
                with archive.open(entry) as content:
                    while content.read(CHUNK_BYTES):
                        pass


@contextmanager
def reading(path: Path, key: str = "checkpoint") -> Generator[None]:
    """Turn any error in this block into a ConfigError that says that a checkpoint or its file can't be read."""
    try:
        yield
    except Exception as error:  # a damaged file can make torch's reader raise anything
        raise ConfigError(key, str(path), f"cannot be read ({error}); choose another checkpoint") from error
