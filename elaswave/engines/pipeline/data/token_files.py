"""Reads files of token ids as their writers meant them, and joins shards into one stream.

| writer | what tells the type |
|---|---|
| `numpy.save` | the header |
| llm.c | a header of 256 int32: a magic number, a version, and the number of tokens |
| Megatron, GPT-NeoX | the `.idx` beside the `.bin` |
| datatrove | the `.ds.index`, whose last entry is the number of tokens, or else the `.ds.metadata` |
| nanoGPT, OLMo, `ndarray.tofile` | nothing, so `data.dtype` does; OLMo's files end in `.npy` all the same |

A start opens at most `PROBED_SHARDS` files. If they have one layout, the sizes of all others tell their lengths, and
each is checked when it is first read, as is its mask; see `token_folders`.
"""

import struct
from bisect import bisect_right
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import numpy as np

from elaswave.engines.pipeline.data.known_files import FileArray, Reader
from elaswave.engines.pipeline.data.listing import Listing
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.columns import IGNORED
lazy from elaswave.engines.pipeline.data.text_files import CONTROLS, SNIFFED_BYTES, wrapper_format

PROBED_SHARDS = 64
LLM_C_HEADER_BYTES = 1024
LLM_C_TYPES = {20240520: "<u2", 20240801: "<u4"}  # by magic number: GPT-2's tokens, and Llama 3's
LLM_C_EVALUATION = 20240522
MEGATRON_HEADER = struct.Struct("<9sQBQQ")  # magic, version, code of the type, number of sequences and of documents
MEGATRON_MAGIC = b"MMIDIDX\0\0"
MEGATRON_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
HIGH_HALF_MAX = 15  # of a four-byte id, as no vocabulary has more than 2**20 tokens


class Layout(NamedTuple):
    """The type of a file's tokens, and the number of bytes before them."""

    dtype: np.dtype
    offset: int = 0

    def tokens_in(self, size: int) -> int:
        return (size - self.offset) // self.dtype.itemsize


PLAIN = Layout(np.dtype("<u2"))


class Shards:
    """The tokens of some files, one after the other. A slice gives them as int64.

    Attributes:
        lengths: the number of tokens in each file.
        masks: of each file, the one that says which tokens are targets; empty if all are.
        digest: that of the listing; empty if it has none.
    """

    def __init__(self, listing: Listing, dtype: str) -> None:
        """Find the files' lengths, opening only a few; `dtype` is `data.dtype`."""
        files = [file for file in listing.files if file.size]
        self.digest = listing.digest
        self._dtype = dtype
        if not files:
            raise ValueError("it is empty")
        self.masks = {file.path: listing.masks[file.name].path for file in files if file.name in listing.masks}
        if self.masks and (bare := [file.name for file in files if file.name not in listing.masks]):
            raise ValueError(f"{bare[0]} lacks the mask that others have; copy that, or give it a place in data.blend")
        self._readers = [Reader(file) for file in files]
        self._mask_readers = [Reader(listing.masks[file.name]) for file in files if self.masks]
        last = len(files) - 1
        self._probed = sorted({number * last // (PROBED_SHARDS - 1) for number in range(PROBED_SHARDS)})
        self._arrays = {number: _tokens_in(self._readers[number], dtype) for number in self._probed}
        if len(layouts := {Layout(array.dtype, array.offset) for array in self._arrays.values()}) > 1:
            self._arrays = {number: _tokens_in(reader, dtype) for number, reader in enumerate(self._readers)}
        self._mask_arrays = dict[int, FileArray]()
        self._layout = layout = layouts.pop()  # of the files that are not opened yet
        self.lengths = [
            len(self._arrays[number]) if number in self._arrays else layout.tokens_in(file.size)
            for number, file in enumerate(files)
        ]
        self._starts = list(accumulate(self.lengths, initial=0))
        self.probed_labels(1)  # a mask that doesn't fit is refused before the workers start

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, span: slice) -> np.ndarray:
        return self._joined(span, self._shard)

    def labels(self, span: slice) -> np.ndarray:
        """Return the tokens of a span of shards with masks, with `IGNORED` in place of those that are no targets."""
        return self._joined(span, self._labels)

    def _joined(self, span: slice, read: Callable[[int, slice], np.ndarray]) -> np.ndarray:
        """Read a span across shards as one int64 array; `read(shard number, span within it)` gives each part."""
        start, stop, _ = span.indices(len(self))
        parts = [np.empty(0, np.int64)]
        while start < stop:
            number = bisect_right(self._starts, start) - 1
            first = self._starts[number]
            parts.append(read(number, slice(start - first, stop - first)).astype(np.int64))
            start = self._starts[number + 1]
        return np.concatenate(parts)

    def probed(self) -> list[FileArray]:
        """Return the tokens of a few evenly spaced files."""
        return [self._arrays[number] for number in self._probed]

    def probed_labels(self, count: int) -> list[np.ndarray]:
        """Return the first `count` labels of the same files; none if they have no masks."""
        return [self._labels(number, slice(count)) for number in self._probed if self.masks]

    def _shard(self, number: int, span: slice) -> np.ndarray:
        """Read a span of shard `number`; at its first read, check that it has the layout that was assumed."""
        if number not in self._arrays:
            array = _tokens_in(self._readers[number], self._dtype)
            if Layout(array.dtype, array.offset) != self._layout:
                why = "it has another header or type than the other shards; give it a place in data.blend"
                raise ConfigError("data.path", array.reader.file.name, f"cannot be read: {why}")
            self._arrays[number] = array
        return self._arrays[number][span]

    def _labels(self, number: int, span: slice) -> np.ndarray:
        """Return a span of a shard's tokens, with `IGNORED` where its mask is false, or its .bin of labels negative."""
        reader = self._mask_readers[number]
        if number not in self._mask_arrays:
            self._mask_arrays[number] = _mask_in(reader, self.lengths[number])
        mask = self._mask_arrays[number][span]
        is_target = mask >= 0 if reader.file.name.endswith(".bin") else mask != 0
        return np.where(is_target, self._shard(number, span).astype(np.int64), IGNORED)


def _tokens_in(reader: Reader, dtype: str) -> FileArray:
    """Open a shard as its header or index says, or else as `dtype` does."""
    file = reader.check()
    try:
        layout = layout_of(file.path, dtype)
    except OSError as error:
        raise ConfigError("data.path", file.name, f"cannot be read: {error}") from error
    return FileArray(reader, layout.dtype, (layout.tokens_in(file.size),), layout.offset)


def _mask_in(reader: Reader, length: int) -> FileArray:
    """Open a shard's loss mask or labels; raise ConfigError unless it has an entry for each of the `length` tokens."""
    file = reader.check()
    try:
        if _read_at(file.path, 0, len(np.lib.format.MAGIC_PREFIX)) == np.lib.format.MAGIC_PREFIX:
            array = np.load(file.path, mmap_mode="r")  # only its header is read
            if not array.flags.c_contiguous:
                raise ValueError("its rows are not stored one by one; save it in C order")
            layout = Layout(array.dtype, array.offset)
        else:
            layout = Layout(layout_of(file.path, "int32").dtype if file.name.endswith(".bin") else np.dtype(bool))
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError("data.path", file.name, f"cannot be read as a mask: {error}") from error
    if (count := layout.tokens_in(file.size)) != length:
        remedy = "copy it again, set the right data.dtype, or move it away to train all tokens"
        raise ConfigError("data.path", file.name, f"masks {count:,} tokens, but there are {length:,}; {remedy}")
    return FileArray(reader, layout.dtype, (length,), layout.offset)


def layout_of(file: Path, dtype: str) -> Layout:
    """Return how a file stores its tokens: as its header or index says, or else as `dtype` does.

    Raises ConfigError if the file has no token ids, or not as many as it should.
    """
    with file.open("rb") as opened:
        start = opened.read(SNIFFED_BYTES)
    try:
        layout = _numpy_layout(file, start) or _llm_c_layout(file, start) or _megatron_layout(file)
        layout = layout or _datatrove_layout(file) or _raw_layout(file, start, dtype)
        if (file.stat().st_size - layout.offset) % layout.dtype.itemsize:
            raise ValueError(f"its size is no multiple of {layout.dtype.itemsize} bytes, that of a token")
    except (ValueError, struct.error) as error:
        raise ConfigError("data.path", str(file), f"cannot be read as tokens: {error}") from error
    return layout


def _numpy_layout(file: Path, start: bytes) -> Layout | None:
    """Return the layout that a .npy header gives; None if `start`, the file's first bytes, is no such header."""
    if not start.startswith(np.lib.format.MAGIC_PREFIX):
        return None
    array = np.load(file, mmap_mode="r")
    if array.dtype.kind not in "iu" or not array.flags.c_contiguous:
        raise ValueError(f"it holds {array.dtype}, or its rows are not stored one by one; save integers in C order")
    return _check_size(Layout(array.dtype, array.offset), file, array.size, "header")


def _llm_c_layout(file: Path, start: bytes) -> Layout | None:
    """Return the layout that llm.c's header gives; None if `start`, the file's first bytes, is no such header."""
    magic = int.from_bytes(start[:4], "little")
    if magic == LLM_C_EVALUATION:
        raise ValueError("it has llm.c's questions for an evaluation")
    if magic not in LLM_C_TYPES:
        return None
    (count,) = struct.unpack_from("<i", start, 8)
    return _check_size(Layout(np.dtype(LLM_C_TYPES[magic]), LLM_C_HEADER_BYTES), file, count, "header")


def _megatron_layout(file: Path) -> Layout | None:
    """Return the layout that Megatron's .idx beside the file gives; None if there is no .idx."""
    index = file.with_suffix(".idx")
    if file == index:
        raise ValueError(f"it is an index; name {file.with_suffix('.bin').name}")
    if not index.exists():
        return None
    magic, _, code, sequences, _ = MEGATRON_HEADER.unpack(_read_at(index, 0, MEGATRON_HEADER.size))
    if magic != MEGATRON_MAGIC or code not in MEGATRON_TYPES or not sequences:
        raise ValueError(f"{index.name} is no index of Megatron for token ids")
    dtype = np.dtype(MEGATRON_TYPES[code])
    # The header is followed by the length of each sequence in tokens, and then by its start in bytes.
    (last_length,) = struct.unpack("<i", _read_at(index, MEGATRON_HEADER.size + 4 * sequences - 4, 4))
    (last_start,) = struct.unpack("<q", _read_at(index, MEGATRON_HEADER.size + 12 * sequences - 8, 8))
    return _check_size(Layout(dtype), file, last_start // dtype.itemsize + last_length, "index")


def _datatrove_layout(file: Path) -> Layout | None:
    """Return the layout, with two or four bytes a token, from datatrove's token count beside the file; or None."""
    index = Path(f"{file}.index")
    metadata = Path(f"{file}.metadata")
    if index.exists():
        (count,) = struct.unpack("<Q", _read_at(index, max(0, index.stat().st_size - 8), 8))
    elif metadata.exists():
        count = int(metadata.read_text("utf-8").partition("\n")[2].partition("\n")[0])  # below the tokenizer's name
    else:
        return None
    return _check_size(Layout(np.dtype("<u2" if file.stat().st_size == 2 * count else "<u4")), file, count, "index")


def _raw_layout(file: Path, start: bytes, dtype: str) -> Layout:
    """Return the layout of a file that doesn't describe itself. Without `dtype`, it must look like two-byte ids."""
    if max(start) == 1 and b"\1\1" in start:
        raise ValueError("it has only the bytes 0 and 1, as a mask does; name the file of its tokens")
    if dtype:
        return Layout(np.dtype(dtype).newbyteorder("<"))
    remedy = "if it does hold two-byte ids, set data.dtype = 'uint16'"
    if wrapping := wrapper_format(file):
        raise ValueError(f"it is {wrapping}; unpack it, or {remedy}")
    if start.startswith((b"PAR1", b"\xff\xff\xff\xff")):
        raise ValueError(f"it is a table of Parquet or Arrow, for data.source = 'datasets'; {remedy}")
    has_byte_order_mark = start.startswith((b"\xff\xfe", b"\xfe\xff"))
    if has_byte_order_mark or len(start.translate(None, CONTROLS)) == len(start):
        raise ValueError(f"it looks like text, for data.source = 'text' or 'datasets'; {remedy}")
    # Wider ids, read as uint16, have (almost) only zeros at every other position.
    halves = np.frombuffer(start[: len(start) // 8 * 8], "<u2").reshape(-1, 4)
    largest = halves.max(0, initial=0)
    high = max(largest[1], largest[3])
    has_larger_low_halves = 4 * np.count_nonzero(halves[:, 0] > HIGH_HALF_MAX) > len(halves)
    if (largest[0] and not high) or (has_larger_low_halves and high <= HIGH_HALF_MAX):
        size, wider = ("four", "uint32") if largest[2] else ("eight", "int64")
        raise ValueError(f"it looks like {size}-byte ids, so set data.dtype = '{wider}'; {remedy}")
    return PLAIN


def _check_size(layout: Layout, file: Path, count: int, told_by: str) -> Layout:
    """Return the layout if the file has the number of tokens that its header or index tells."""
    size = file.stat().st_size
    if size != layout.offset + count * layout.dtype.itemsize:
        raise ValueError(f"its {told_by} tells of {count:,} tokens, which don't fit its {size:,} bytes; copy it again")
    return layout


def _read_at(file: Path, offset: int, size: int) -> bytes:
    with file.open("rb") as opened:
        opened.seek(min(offset, file.stat().st_size))
        return opened.read(size)
