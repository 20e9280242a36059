"""Tells whether the files of a source have changed."""

import contextlib
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from elaswave.base.bundled import path_or_bundled
from elaswave.config import Config, settings_in
from elaswave.config.loading import trained_sources
from elaswave.engines.pipeline.data.columns import IGNORED
from elaswave.engines.pipeline.data.files import TRAIN, files_of, ignore
from elaswave.engines.pipeline.data.token_files import PROBED_SHARDS, Shards
from elaswave.errors import ConfigError
from elaswave.launch.command import MAY_DIFFER, may_differ
from elaswave.state.checkpoint import folders, migrate
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, read_manifest

DIGEST_BLOCKS = 256

DIGEST_BLOCK_TOKENS = 1 << 16


def digest_of(tokens: np.ndarray | Shards) -> str:
    """Return a digest of the length and of evenly spaced blocks, which cover all tokens unless there are many.

    Of shards, it covers the length of each, blocks of those that a start opens, and the start of their masks.
    """
    parts = tokens.probed() if isinstance(tokens, Shards) else [tokens]
    digest = hashlib.sha256(str(tokens.lengths).encode() if isinstance(tokens, Shards) and len(parts) > 1 else b"")
    for part in parts:
        digest.update(f"{part.dtype} {len(part)}".encode())
        stride = max(DIGEST_BLOCK_TOKENS, -(-len(part) * len(parts) // DIGEST_BLOCKS))
        for start in range(0, len(part), stride):
            digest.update(np.ascontiguousarray(part[start : start + DIGEST_BLOCK_TOKENS]).data)
    for labels in tokens.probed_labels(DIGEST_BLOCK_TOKENS) if isinstance(tokens, Shards) else ():
        digest.update(np.flatnonzero(labels == IGNORED).data)
    return digest.hexdigest()[:16]


def refuse_newer_files(config: Config, run_folder: Path | None) -> None:
    """Raise ConfigError for files of tokens that are newer than the checkpoint, if `digest_of` may miss a change."""
    paths = [path_or_bundled(source.path) for source in trained_sources(config) if source.kind == "tokens"]
    checkpoint = checkpoint_with_same_files(config, run_folder) if paths else None
    if checkpoint is None or may_differ("contents", os.environ):
        return
    try:
        saved_s = (checkpoint / MANIFEST_FILE).stat().st_mtime
        files = [file for path in paths for file in files_of("tokens", path, TRAIN, ignore)]
        stats = {file: file.stat() for file in files}
    except ConfigError, OSError:  # reported when the data are opened
        return
    size_max = DIGEST_BLOCKS * DIGEST_BLOCK_TOKENS // max(1, len(files))
    is_covered = len(files) <= PROBED_SHARDS and all(stat.st_size <= size_max for stat in stats.values())
    if not is_covered and (newer := [file for file, stat in stats.items() if stat.st_mtime > saved_s]):
        which = f"{newer[0]} and {len(newer) - 1:,} more files were" if newer[1:] else f"{newer[0]} was"
        remedy = f"copy such files with their times, or set {MAY_DIFFER}=contents to go on with them"
        raise ConfigError("checkpoint.resume", str(checkpoint), f"{which} modified after it was saved; {remedy}")


def checkpoint_with_same_files(config: Config, run_folder: Path | None) -> Path | None:
    """Return the checkpoint that the run is to resume from, if its training began with files of the same names."""
    present = config.model_dump(mode="json")
    # Among earlier runs, only those of the same training count.
    is_searched = config.checkpoint.resume == folders.AUTO and not config.checkpoint.folder
    with contextlib.suppress(ConfigError, OSError):  # reported when the checkpoint is loaded
        for checkpoint in folders.candidates(config.checkpoint.resume, config.checkpoint.folder, run_folder):
            with contextlib.suppress(ConfigError):
                stored = settings_in(read_manifest(checkpoint).config)
                is_same_training = not is_searched or _marks_of_training(stored) == _marks_of_training(present)
                if is_same_training and migrate.names_of_files(stored["data"]) == migrate.names_of_files(
                    present["data"]
                ):
                    return checkpoint
    return None


def _marks_of_training(settings: Mapping[str, Any]) -> list[Any]:
    """Return the settings by which `checkpoint.resume = "auto"` tells trainings apart before it has their data."""
    optimizer = settings["optimizer"]
    return [settings["model"], settings["training"]["seed"], optimizer["name"], optimizer["lr"]]
