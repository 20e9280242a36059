"""Read and write flat state in the format of torch.distributed.checkpoint, without a process group.

Every parameter and its optimizer state are stored flat, as `model.<name>` and `optim.<name>.<kind>`, in as many pieces
as there are shards; any other layout can read them. Buffers of listed modules are stored whole, as `buffer.<name>`;
older checkpoints lack them. Each part lists its pieces in a JSON file beside the tensors, so that any writer can
finish the checkpoint, also when the others have ended.
Format: https://docs.pytorch.org/docs/stable/distributed.checkpoint.html
"""

import hashlib
import json
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import IO, Any, NamedTuple, TypedDict

import torch
from torch.distributed.checkpoint.filesystem import FileSystemWriter, _StorageInfo
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.storage import WriteResult

from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range
from elaswave.state.checkpoint import folders, progress, remote, storage, uploads
from elaswave.state.checkpoint.archives import check_pieces, reading
from elaswave.state.checkpoint.folders import METADATA, Outcome, PartsApart, UnseenPart, WrittenPart
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, RESUME_SETTING, Manifest
from elaswave.state.checkpoint.partial_reads import open_for_pieces, read_elements
from elaswave.state.checkpoint.verified_reads import read_metadata
from elaswave.state.zero.schema import MASTER

Span = tuple[str, int, int]  # name of a parameter, and its (start, stop) in global flat order


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """A part of one stored tensor from `offset` on, and its data in a shard; `size` is that of the whole tensor."""

    key: str
    size: int
    offset: int
    tensor: torch.Tensor


def pieces(spans: Sequence[Span], ranges: Sequence[Range], tensors: Mapping[str, torch.Tensor]) -> Iterator[Piece]:
    """Yield the pieces of stored tensors that a shard has, as views of the shard, to write or to fill.

    Args:
        spans: the name, start and stop of each parameter in the order of all elements.
        ranges: the shard's ranges in that order, ascending.
        tensors: the shard's flat tensors by kind: the master weights, and each kind of optimizer state.
    """
    shard_offset = 0
    by_start = sorted(spans, key=itemgetter(1, 2))
    for first, last in ranges:
        overlapping = slice(
            bisect_right(by_start, first, key=itemgetter(2)), bisect_left(by_start, last, key=itemgetter(1))
        )
        for name, start, stop in by_start[overlapping]:
            low = max(first, start)
            high = min(last, stop)
            if low >= high:
                continue
            offset = shard_offset + low - first
            for kind, tensor in tensors.items():
                key = f"model.{name}" if kind == MASTER else f"optim.{name}.{kind}"
                yield Piece(key=key, size=stop - start, offset=low - start, tensor=tensor[offset : offset + high - low])
        shard_offset += last - first


def buffer_pieces(buffers: Mapping[str, torch.Tensor]) -> list[Piece]:
    """Return one piece for each named buffer; a buffer that is not contiguous is copied."""
    return [
        Piece(key=f"buffer.{name}", size=buffer.numel(), offset=0, tensor=buffer.detach().reshape(-1))
        for name, buffer in buffers.items()
    ]


def read_buffers(folder: Path, buffers: Mapping[str, torch.Tensor]) -> bool:
    """Overwrite buffers with stored ones; false if the checkpoint has none of them, as older ones."""
    loaded = {name: torch.empty_like(buffer, memory_format=torch.contiguous_format) for name, buffer in buffers.items()}
    wanted = buffer_pieces(loaded)
    table = read_table(folder)
    if not any(piece.key in table["tensors"] for piece in wanted):
        return False
    read_into(folder, wanted, table)
    for name, values in loaded.items():
        buffers[name].detach().copy_(values)
    return True


class StoredPiece(NamedTuple):
    """A row of a part's JSON file. `path` leads from the checkpoint to the file, in which it has these bytes."""

    key: str
    dtype: str
    size: int
    offset: int
    length: int
    path: str
    start: int
    num_bytes: int


def write_part(folder: Path, part: int, shard: Sequence[Piece], prefix: str = "") -> int:
    """Write the pieces of one worker, then their listing; returns the number of bytes.

    `prefix` leads from the checkpoint to `folder`. OSError can also mean that others have finished the checkpoint
    without this part.
    """
    name = _tensors_file(part)
    rows = list[StoredPiece]()

    def write_pieces(file: IO[bytes]) -> None:
        for piece in shard:
            start = file.tell()
            torch.save(piece.tensor.detach().to("cpu", copy=True), file)  # of a view, it would write the whole storage
            dtype = str(piece.tensor.dtype).removeprefix("torch.")
            location = prefix + name, start, file.tell() - start
            rows.append(StoredPiece(piece.key, dtype, piece.size, piece.offset, piece.tensor.numel(), *location))

    folders.write_new_file(folder / name, write_pieces)
    folders.write_file(folder / part_file(part), json.dumps(rows))
    return sum(row.num_bytes for row in rows)


def _tensors_file(part: int) -> str:
    return f"__{part}_0.distcp"


def part_file(part: int) -> str:
    return f"part-{part}.json"


def read_part(folder: Path, part: int) -> list[StoredPiece]:
    """Return the listing of a part; raises UnseenPart unless its pieces are there, too."""
    progress.note()
    try:
        with remote.accessing(folder):
            listing = (folder / part_file(part)).read_bytes()
        rows = [StoredPiece(*row) for row in json.loads(listing)]
        storage.check_files(folder, {Path(row.path).name: row.start + row.num_bytes for row in rows})
    except FileNotFoundError, ValueError:  # a mount may upload the small file first, or show it while it grows
        raise UnseenPart(part, folder) from None
    return rows


def metadata_of(rows: Sequence[StoredPiece]) -> Metadata:
    """Return torch's metadata for the pieces of all parts; raises ValueError if they don't fit together."""
    tensors: dict[str, Any] = {}
    places = {}
    for row in rows:
        properties = TensorProperties(dtype=getattr(torch, row.dtype))
        entry = tensors.setdefault(row.key, TensorStorageMetadata(properties, torch.Size([row.size]), []))
        if (entry.properties.dtype, entry.size[0]) != (properties.dtype, row.size):
            raise ValueError(f"the parts differ in the type or size of {row.key}")
        entry.chunks.append(ChunkStorageMetadata(torch.Size([row.offset]), torch.Size([row.length])))
        places[MetadataIndex(row.key, [row.offset])] = _StorageInfo(row.path, row.start, row.num_bytes)
    return Metadata(tensors, storage_data=places)


def write_metadata(folder: Path, metadata: Metadata) -> None:
    """Write torch's `.metadata` file. torch's writer renames it, so `folder` must allow that."""
    results = [WriteResult(index, place.length, place) for index, place in metadata.storage_data.items()]
    FileSystemWriter(folder).finish(metadata, [results])


def why_incomplete(metadata: Metadata, spans: Sequence[Span] = ()) -> str:
    """Return why the stored tensors are incomplete, or an empty string.

    They are complete if every element of every tensor is in exactly one piece, and the parameters of `spans` are among
    them.
    """
    stored = metadata.state_dict_metadata
    for name, start, stop in spans:
        if start < stop and f"model.{name}" not in stored:
            return f"model.{name} is missing"
    for key, entry in stored.items():
        assert isinstance(entry, TensorStorageMetadata)
        covered = 0
        for offset, length in (
            *sorted((chunk.offsets[0], chunk.sizes[0]) for chunk in entry.chunks),
            (entry.size[0], 0),  # an empty piece at the end reveals missing last elements
        ):
            if offset > covered:
                return f"{key} is incomplete: elements {covered} to {offset} are missing"
            if offset < covered:
                return f"{key} has pieces that overlap at element {offset}"
            covered += length
    return ""


class PieceTable(TypedDict):
    """The places of a checkpoint's pieces. Unlike torch's metadata, this can be sent to other workers without pickle.

    Attributes:
        tensors: by key, the type, the size, and a row for each piece: its first element, its number of elements, the
            index of its file, and its start and length there in bytes.
    """

    files: list[str]
    tensors: dict[str, tuple[str, int, torch.Tensor]]


def read_table(folder: Path) -> PieceTable:
    """Read where the pieces of a checkpoint are; raises ConfigError."""
    files: dict[str, int] = {}
    tensors = {}
    with reading(folder, RESUME_SETTING):
        metadata = read_metadata(folder)
        for key, entry in metadata.state_dict_metadata.items():
            assert isinstance(entry, TensorStorageMetadata)
            rows = []
            for chunk in entry.chunks:
                stored = metadata.storage_data[MetadataIndex(key, chunk.offsets)]
                file_index = files.setdefault(stored.relative_path, len(files))
                rows.append((chunk.offsets[0], chunk.sizes[0], file_index, stored.offset, stored.length))
            tensors[key] = str(entry.properties.dtype), entry.size[0], torch.tensor(rows, device="cpu")
    return PieceTable(files=[*files], tensors=tensors)


class _Read(NamedTuple):
    """The elements from `first` on of the stored piece that has `length` bytes from `start` on in its file."""

    start: int
    length: int
    first: int
    target: torch.Tensor


def read_into(folder: Path, shard: Sequence[Piece], table: PieceTable | None = None, *, verifies: bool = False) -> None:
    """Fill a shard from a checkpoint of any layout; raises ConfigError if something is missing or damaged.

    With `verifies`, the checksums of its pieces are verified, for a checkpoint that `damage` has not read.
    """
    table = table or read_table(folder)
    with reading(folder, RESUME_SETTING):
        reads_by_file = grouped((name, read) for piece in shard for name, read in _reads_for(piece, table))
        for name, reads in reads_by_file.items():
            if verifies:
                check_pieces(folder / name, {(read.start, read.length) for read in reads})
            with open_for_pieces(folder / name) as file:
                for read in reads:
                    read_elements(file, *read)


def _reads_for(piece: Piece, table: PieceTable) -> Iterator[tuple[str, _Read]]:
    """Yield the file and the read for each stored piece that overlaps the wanted `piece`.

    Raises ValueError if the checkpoint has another dtype or size, or lacks some of the elements.
    """
    dtype, size, rows = table["tensors"].get(piece.key, ("", 0, None))
    if rows is None or size != piece.size:
        raise ValueError(f"{piece.key} is missing or has another size")
    if dtype != str(piece.tensor.dtype):
        raise ValueError(f"{piece.key} is {dtype}, not {piece.tensor.dtype}")
    stop = piece.offset + piece.tensor.numel()
    num_covered = 0
    for offset, count, file_index, start, length in rows.tolist():
        low = max(offset, piece.offset)
        high = min(offset + count, stop)
        if low < high:
            num_covered += high - low
            target = piece.tensor.narrow(0, low - piece.offset, high - low)
            yield table["files"][file_index], _Read(start, length, low - offset, target)
    if num_covered != piece.tensor.numel():
        raise ValueError(f"{piece.key} is incomplete: some of elements {piece.offset} to {stop} are missing")


# Every worker writes its part, and none waits for another. `core.checkpoint_outcomes` decides who finishes the
# checkpoint, unless a writer sees all parts at once: workers that end with an error can tell each other nothing.


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointPart:
    """One worker's part of a checkpoint.

    Attributes:
        writers: a name for the job, its view and its layout; only parts that agree in it ever meet.
        buffers: the constant buffers; they, and `files` by name, are written with the first part.
        amend: for some kinds of state, what makes the values to write from the ranges and the given tensor.
    """

    index: int
    writers: str
    spans: Sequence[Span]
    ranges: Sequence[Range]
    manifest: Manifest
    buffers: Mapping[str, torch.Tensor] = field(default_factory=dict)
    files: Mapping[str, Callable[[IO[bytes]], object]] = field(default_factory=dict)
    amend: Mapping[str, Callable[[Sequence[Range], torch.Tensor], torch.Tensor]] = field(default_factory=dict)


def write(part: CheckpointPart, tensors: Mapping[str, torch.Tensor], final: Path) -> Outcome:
    """Write one worker's part of the checkpoint `final`, and complete that checkpoint if all parts are there.

    The flat `tensors` are given by kind. The outcome has a path only if this call has completed the checkpoint.
    """
    amended = {kind: amend(part.ranges, tensors[kind]) for kind, amend in part.amend.items()}
    shard = [*pieces(part.spans, part.ranges, {**tensors, **amended})]
    if part.index == 0:
        shard += buffer_pieces(part.buffers)
    step = part.manifest.step
    attempt = _attempt_of(part, final)
    part = replace(part, manifest=replace(part.manifest, attempt=attempt))
    if storage.renames(final.parent):
        folder, prefix, publish = folders.unfinished_path(final.parent, step, attempt), "", _publish_by_rename
    else:
        folder = uploads.data_folder(final, attempt)
        prefix, publish = f"{folder.name}/", _publish_in_place
    num_bytes = 0
    if not (folder / part_file(part.index)).exists():  # a part that others may count is never written again
        for name, content in part.files.items() if part.index == 0 else ():
            folders.write_new_file(folder / name, content)
        num_bytes = write_part(folder, part.index, shard, prefix)
    try_publish = partial(publish, part, folder, final)
    published = Outcome(step=step, num_bytes=num_bytes, path=final)
    with suppress(UnseenPart):
        if _has_all_parts(part, folder) and try_publish():
            return published

    def complete() -> Outcome:
        try_publish()
        return published

    def listing(number: int) -> str:
        return (folder / part_file(number)).read_text()

    apart = None if prefix else PartsApart(folder, listing, partial(_complete_apart, part, folder))
    written = WrittenPart(attempt, part.index, part.manifest.num_parts, complete, apart=apart)
    return Outcome(step=step, num_bytes=num_bytes, part=written)


def write_parts(parts: Sequence[tuple[CheckpointPart, Mapping[str, torch.Tensor]]], final: Path) -> Outcome:
    """Write several parts of a checkpoint with their tensors, as a survivor does for failed workers; see `write`."""
    outcomes = [write(part, tensors, final) for part, tensors in parts]
    first = next((outcome for outcome in outcomes if outcome.path), outcomes[0])
    written = first.part and first.part._replace(further=tuple(part.index for part, _ in parts[1:]))
    return replace(first, part=written, num_bytes=sum(outcome.num_bytes for outcome in outcomes))


def _attempt_of(part: CheckpointPart, final: Path) -> str:
    """Return the name that all writers of a checkpoint derive, and by which they meet in one folder."""
    return hashlib.sha256(repr((part.writers, part.manifest.step, final.name)).encode()).hexdigest()[:12]


def is_begun(part: CheckpointPart, final: Path) -> bool:
    """Return whether some worker has begun to write this part, or has completed its checkpoint."""
    attempt = _attempt_of(part, final)
    places = (
        folders.unfinished_path(final.parent, part.manifest.step, attempt),
        uploads.data_folder(final, attempt),
        final,
    )
    return any(_tensors_file(part.index) in remote.names_in(place) for place in places)


def _complete_apart(part: CheckpointPart, folder: Path, listings: Iterable[str]) -> None:
    """Write the metadata and the manifest of a checkpoint whose other parts this node doesn't see."""
    metadata = metadata_of([StoredPiece(*row) for listing in listings for row in json.loads(listing)])
    if why := why_incomplete(metadata, part.spans):
        raise ValueError(why)
    write_metadata(folder, metadata)
    folders.write_file(folder / MANIFEST_FILE, part.manifest.to_json())


def _has_all_parts(part: CheckpointPart, folder: Path) -> bool:
    return {*map(part_file, range(part.manifest.num_parts))} <= {*remote.names_in(folder)}


def _whole_metadata(part: CheckpointPart, folder: Path) -> Metadata:
    """Return the metadata of the whole checkpoint, from the listings of all parts.

    Raises UnseenPart, or ValueError if the parts don't make a checkpoint.
    """
    metadata = metadata_of([row for number in range(part.manifest.num_parts) for row in read_part(folder, number)])
    try:
        storage.check_files(folder, dict.fromkeys(part.files, 1))  # each must have at least one byte
    except FileNotFoundError:
        raise UnseenPart(0, folder) from None  # part 0 writes these files
    if why := why_incomplete(metadata, part.spans):
        raise ValueError(why)
    return metadata


def _publish_by_rename(part: CheckpointPart, unfinished: Path, final: Path) -> bool:
    """Complete a checkpoint with its metadata and manifest, and rename it to its final name.

    Raises UnseenPart if a part is missing, and also if another worker has taken the folder.
    """
    metadata = _whole_metadata(part, unfinished)
    taken = folders.unfinished_path(final.parent, part.manifest.step, folders.unique_name())
    try:  # of several workers that see all parts, one gets the folder
        unfinished.rename(taken)
    except FileNotFoundError:
        raise UnseenPart(part.index, unfinished) from None
    write_metadata(taken, metadata)
    folders.write_file(taken / MANIFEST_FILE, part.manifest.to_json())
    folders.publish(taken, final)
    return True


def _publish_in_place(part: CheckpointPart, data: Path, final: Path) -> bool:
    """Complete a checkpoint where folders can't be renamed; return false if it is complete already.

    The tensors stay in the attempt's folder, to which `.metadata` refers.
    """
    metadata = _whole_metadata(part, data)
    with folders.temporary_folder() as local:
        write_metadata(local, metadata)
        content = (local / METADATA).read_bytes()
    return uploads.publish(data, [*part.files], part.manifest.to_json(), {METADATA: content})
