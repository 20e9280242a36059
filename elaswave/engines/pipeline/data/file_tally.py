"""Counts the tokens of each file of a source, although a tokenizer reads ahead over several files."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np

from elaswave.engines.pipeline.data import token_cache
lazy from elaswave.engines.pipeline.data.documents import END_OF_DOCUMENT
lazy from elaswave.engines.pipeline.data.text_files import joined_bytes


class FileTally:
    """Passes on the rows or documents of files, and then their tokens. After the last, it stores the counts."""

    def __init__(self, files: Iterable[Path], stem: Path) -> None:
        """Count for the entry `stem` of the cache."""
        self._files = files
        self._stem = stem
        self._lengths = list[int]()
        self._waiting = deque[int]()  # the file of each item whose tokens have not all come yet

    def items[T](self, read: Callable[[Path], Iterable[T]]) -> Iterator[T]:
        """Yield the rows or documents that `read` finds in each file."""
        for number, file in enumerate(self._files):
            self._lengths.append(0)
            for item in read(file):
                self._waiting.append(number)
                yield item

    def one_for_each[T: (np.ndarray, tuple[np.ndarray, np.ndarray])](self, results: Iterable[T]) -> Iterator[T]:
        """Pass on the tokens of each item, or its tokens and labels."""
        for result in results:
            self._lengths[self._waiting.popleft()] += len(result[0] if isinstance(result, tuple) else result)
            yield result
        token_cache.write_lengths(self._stem, self._lengths)

    def in_parts(self, parts: Iterable[Sequence[int]]) -> Iterator[Sequence[int]]:
        """Pass on what `encode_documents` makes of the items."""
        for part in parts:
            if part is END_OF_DOCUMENT:
                self._waiting.popleft()
            else:
                self._lengths[self._waiting[0]] += len(part)
                yield part
        token_cache.write_lengths(self._stem, self._lengths)

    def as_bytes(self, encoding: str) -> Iterator[np.ndarray]:
        """Yield the files' bytes, with a line end between two. Each file counts one behind it, also the last."""
        for part in joined_bytes(self.items(lambda file: [file]), encoding):
            self._lengths[-1] += len(part)
            yield np.frombuffer(part, np.uint8)
        self._lengths[0] += 1
        token_cache.write_lengths(self._stem, self._lengths)
