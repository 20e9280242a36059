"""Digests the tokens of a source, and tells which of its files has changed since a checkpoint."""

import hashlib
from collections.abc import Sequence
from os.path import basename

import numpy as np

from elaswave.engines.pipeline.data.known_files import FileArray
from elaswave.engines.pipeline.data.listing import Listing
from elaswave.state.checkpoint.manifests import FileDigests
lazy from elaswave.engines.pipeline.data.columns import IGNORED
lazy from elaswave.engines.pipeline.data.token_files import Shards

DIGEST_BLOCKS = 256
DIGEST_BLOCK_TOKENS = 1 << 16


def digest_of(tokens: np.ndarray | FileArray | Shards) -> str:
    """Return a digest of the length and of evenly spaced blocks, which cover all tokens unless there are many.

    Of shards, it covers the length of each, blocks of those that a start opens, and the start of their masks.
    """
    shards = None if isinstance(tokens, np.ndarray | FileArray) else tokens
    if shards is not None and shards.digest:
        return shards.digest
    parts = [tokens] if isinstance(tokens, np.ndarray | FileArray) else tokens.probed()
    digest = hashlib.sha256(str(shards.lengths).encode() if shards is not None and len(parts) > 1 else b"")
    for part in parts:
        digest.update(f"{part.dtype} {len(part)}".encode())
        stride = max(DIGEST_BLOCK_TOKENS, -(-len(part) * len(parts) // DIGEST_BLOCKS))
        for start in range(0, len(part), stride):
            digest.update(np.ascontiguousarray(part[start : start + DIGEST_BLOCK_TOKENS]).data)
    for labels in () if shards is None else shards.probed_labels(DIGEST_BLOCK_TOKENS):
        digest.update(np.flatnonzero(labels == IGNORED).data)
    return digest.hexdigest()[:16]


def file_digests(listing: Listing, *, as_one: bool) -> tuple[FileDigests, ...]:
    """Return what a checkpoint keeps of a source's files and masks; `as_one` keeps it small, but names no file."""
    files = tuple((file.name, file.probe, file.whole) for file in (*listing.files, *listing.masks.values()))
    return _as_one(files) if as_one else files


def _as_one(files: Sequence[FileDigests]) -> tuple[FileDigests, ...]:
    digest = hashlib.sha256(" ".join(probe for _, probe, _ in files).encode()).hexdigest()[:16]
    return (("", digest, ""),) if files[0][0] else tuple(files)


def _differ(file: FileDigests, other: FileDigests) -> bool:
    """Compare two files by their probes, and by all their bytes if both were read whole."""
    return file[1] != other[1] or bool(file[2] and other[2] and file[2] != other[2])


def changed_files(stored: Sequence[FileDigests], present: Sequence[FileDigests]) -> str:
    """Say which files of a source differ from a checkpoint's, whatever their names are; empty if none is known to."""
    if not (stored and present):
        return ""
    if not (stored[0][0] and present[0][0]):
        return "" if _as_one(stored) == _as_one(present) else "some of its files"
    if len(stored) == len(present):
        names = [new[0] for old, new in zip(stored, present, strict=True) if _differ(old, new)]
        what = "has other contents"
    else:
        fewer, more = sorted((stored, present), key=len)
        known = {probe for _, probe, _ in fewer}
        known_names = {basename(name) for name, *_ in fewer}
        names = [name for name, probe, _ in more if probe not in known]
        names = names or [name for name, *_ in more if basename(name) not in known_names] or [more[-1][0]]
        what = "is new" if more is present else "is gone"
    return f"{names[0]} {what}" + f", and {len(names) - 1:,} more differ" * (len(names) > 1) if names else ""
