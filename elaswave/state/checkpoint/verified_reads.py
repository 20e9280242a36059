"""Loads files of `torch.save` and distributed checkpoints, with their checksums verified and none of their code run."""

import io
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner
from torch.futures import Future
from torch.utils._pytree import tree_leaves

from elaswave.base.unpickling import RestrictedUnpickler, allowed_global, refusal_of
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.archives import check_archive, check_file, reading

ARRAY_TYPES = [*{type(np.dtype(code)) for code in "?bBhHiIlLefdFD"}]  # which torch's unpickler must know by class


class Unread:
    """Stands in for an object that may not be unpickled, such as DeepSpeed's loss scaler."""

    name = ""  # of its class

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, _: Any) -> None:
        pass


def without_unread[T](value: T) -> T:
    """Return a part of what `load_leniently` has loaded; raises NotElastic if an object in it was left unread."""
    for leaf in tree_leaves(value):
        if isinstance(leaf, Unread) or (isinstance(leaf, type) and issubclass(leaf, Unread)):
            raise refusal_of(leaf.name)
    return value


def load_leniently(path: Path) -> Any:
    """Map a file of `torch.save`, with `Unread` for each object that could run code; raises ConfigError.

    This verifies no checksum, as it reads only a part of the file.
    """
    with reading(path), _allowing(path):
        return torch.load(path, map_location="cpu", mmap=True, weights_only=True)


def load_file(path: Path) -> Any:
    """Verify and map a file of `torch.save`; raises ConfigError."""
    with reading(path):
        check_file(path)
    return without_unread(load_leniently(path))


def _allowing(file: Path | IO[bytes]) -> torch.serialization.safe_globals:
    """Return a context in which `torch.load` makes the allowed objects of this file, and `Unread` for the others."""
    allowed: list[Any] = [*ARRAY_TYPES]
    for name in torch.serialization.get_unsafe_globals_in_checkpoint(file):
        module, _, attribute = name.rpartition(".")
        allowed.append((allowed_global(module, attribute) or type("Unread", (Unread,), {"name": name}), name))
    # The context ends by removing its entries, which must not be the script's own.
    return torch.serialization.safe_globals([*{*allowed} - {*torch.serialization.get_safe_globals()}])


def read_metadata(folder: Path) -> Metadata:
    """Read the `.metadata` of a distributed checkpoint."""
    return RestrictedUnpickler(io.BytesIO((folder / folders.METADATA).read_bytes())).load()


class _VerifyingReader(dcp.FileSystemReader):
    """A reader for `dcp.load` that verifies each piece that it reads, in a folder or a store."""

    def __init__(self, folder: Path) -> None:
        super().__init__("")
        self._folder = folder
        with reading(folder):
            self._metadata = read_metadata(folder)

    def read_metadata(self, *_: Any, **__: Any) -> Metadata:
        return self._metadata

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        for item in plan.items:
            place = self._metadata.storage_data[item.storage_index]
            with reading(path := self._folder / place.relative_path):
                with path.open("rb") as file:
                    file.seek(place.offset)
                    content = file.read(place.length)
                check_archive(io.BytesIO(content))
                with _allowing(io.BytesIO(content)):
                    value = without_unread(torch.load(io.BytesIO(content), map_location="cpu", weights_only=True))
            if item.type is LoadItemType.BYTE_IO:
                torch.save(value, harmless := io.BytesIO())  # the planner unpickles anything
                harmless.seek(0)
                planner.load_bytes(item, harmless)
                continue
            for dimension, (start, length) in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
                value = value.narrow(dimension, start, length)
            planner.commit_tensor(item, planner.resolve_tensor(item).detach().copy_(value))
        done = Future[None]()
        done.set_result(None)
        return done


def load_distributed(state: dict[str, Any], folder: str | Path, **options: Any) -> None:
    """Fill `state` as `dcp.load` does with these options; raises ConfigError if the checkpoint is damaged."""
    try:
        dcp.load(state, storage_reader=_VerifyingReader(folders.parse_path(folder)), **options)
    except dcp.CheckpointException as failure:
        for error, _ in failure.failures.values():
            if isinstance(error, ConfigError):
                raise error from None
        raise
