"""Finds damage before a checkpoint is loaded: files that are missing, cut short, changed since, or of several saves."""

import json
import zipfile
from pathlib import Path

from elaswave.base.grouping import grouped
from elaswave.base.log import log
from elaswave.config import LOOP_MODEL_NAME
from elaswave.state.checkpoint import folders, remote
from elaswave.state.checkpoint.archives import check_file, check_pieces
from elaswave.state.checkpoint.manifests import FORMAT, MANIFEST_FILE, digest_of_bytes
lazy from elaswave.state.checkpoint.tensors import why_incomplete  # these imports take a second
lazy from elaswave.state.checkpoint.verified_reads import read_metadata


def report_damage(folder: Path) -> str:
    """Read all of a checkpoint, and return what is wrong with it, with a warning to the user; empty if nothing is."""
    is_ours = folders.is_remote(folder) or (folder / MANIFEST_FILE).exists()
    damage = _damage_of(folder) if is_ours else _damage_of_deepspeed(folder)
    if damage:
        log.warning(f"skipping {folder}, which is damaged: {damage}")
    return damage


def refuse_damaged(folder: Path) -> None:
    """Read all of one of elaswave's checkpoints, and raise ConfigError if it is damaged."""
    folders.undamaged(folder, _damage_of)


def _damage_of(folder: Path) -> str:
    """Verify the files of one of elaswave's checkpoints, and return what is wrong; empty if nothing is.

    A newer format or a failing storage is no damage: loading reports these.
    """
    file = MANIFEST_FILE  # always the file that is being checked, for the messages below
    try:
        manifest = json.loads((folder / file).read_text())
        if manifest["format"] not in range(1, FORMAT + 1):
            return ""  # a newer release has written it; loading reports that
        is_sharded = manifest["num_parts"] > 0
        is_from_training_loop = manifest["config"].get("model", {}).get("name") == LOOP_MODEL_NAME
        file = folders.KEPT_FILE
        if not is_sharded or is_from_training_loop or (folder / file).exists():
            check_file(folder / file)
        for file, digest in manifest.get("files", {}).items():
            if digest_of_bytes((folder / Path(file).name).read_bytes()) != digest:
                return f"{file} was changed"
        file = folders.METADATA
        for file, spans in _pieces_by_file(folder).items() if is_sharded else ():
            check_pieces(folder / file, spans)
    except FileNotFoundError:
        return f"{file} is missing"
    except OSError:
        return ""  # the storage has failed, which is no reason to fall back to an older checkpoint
    except Exception as error:  # a damaged file can make its reader raise anything
        if folders.is_remote(folder):  # and so can a store that has become unreachable
            with remote.accessing(folder):
                (folder / file).stat()  # raises StoreError in that case
        return f"{file} cannot be read ({error})"
    return ""


def _damage_of_deepspeed(folder: Path) -> str:
    """Describe the first corrupt `.pt` file of a DeepSpeed checkpoint; return an empty string if there is none."""
    for file in sorted(folder.rglob("*.pt")):
        try:
            check_file(file)
        except (zipfile.BadZipFile, EOFError, ValueError) as error:
            return f"{file.relative_to(folder)} cannot be read ({error})"
    return ""


def _pieces_by_file(folder: Path) -> dict[str, list[tuple[int, int]]]:
    """Return by file the start and length of the stored pieces; raises ValueError unless they cover each tensor."""
    metadata = read_metadata(folder)
    if why := why_incomplete(metadata):
        raise ValueError(why)
    return grouped((piece.relative_path, (piece.offset, piece.length)) for piece in metadata.storage_data.values())
