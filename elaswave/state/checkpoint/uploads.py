"""Publishes a checkpoint where there is no rename, as in object stores and some mounts of them.

Writers upload only to a subfolder that belongs to their attempt, so they change no complete checkpoint. One that finds
all parts there copies the files with fixed names up, and writes the manifest last.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from elaswave.state.checkpoint import folders, lease, progress, remote
from elaswave.state.checkpoint.folders import DATA_PREFIX
from elaswave.state.checkpoint.manifests import MANIFEST_BYTES_MAX, MANIFEST_FILE

NO_FILES: Mapping[str, bytes] = {}


def data_folder(final: Path, attempt: str) -> Path:
    return final / f"{DATA_PREFIX}{attempt}"


def publish(
    data: Path,
    names: Collection[str],
    manifest_text: str,
    contents: Mapping[str, bytes] = NO_FILES,
    bring_up: Callable[[Path, Path], None] = remote.copy,
) -> bool:
    """Complete a checkpoint in an object store: copy files up from the attempt's folder `data`, then add the manifest.

    It replaces an older checkpoint of the same name.

    Return false if another worker was faster.

    Args:
        names: the files of `data` that belong in the checkpoint's own folder.
        contents: the contents of further files to write there, by name.
        bring_up: copies or moves a file there. Only a single writer may move: of several, each may get here.
    """
    final = data.parent
    manifest = manifest_text.encode()
    lease.confirm(final)
    older = _manifest_in(final)
    outdated = list[str]()
    if older == manifest:
        return False
    if older is not None:
        outdated = [name for name in remote.files_below(final) if not name.startswith(f"{data.name}/")]
        if not _set_aside(final, outdated, older) and _manifest_in(final) == manifest:
            return False
    for name in names:
        _note_copying(data / name)
        bring_up(data / name, final / name)
    for name, content in contents.items():
        remote.write_bytes(final / name, content)
    lease.confirm(final)
    remote.write_bytes(final / MANIFEST_FILE, manifest)
    for name in {*outdated} - {*names, *contents, MANIFEST_FILE}:
        with suppress(OSError):
            remote.delete(final / name)
    folders.remove_replaced(final)
    return True


def _note_copying(file: Path) -> None:
    """Allow for the size of a file that the store is about to copy, which shows no progress."""
    with remote.accessing(file):
        progress.note(file.stat().st_size)


def _manifest_in(folder: Path) -> bytes | None:
    try:
        return remote.read_start(folder / MANIFEST_FILE, MANIFEST_BYTES_MAX)
    except FileNotFoundError:
        return None


def _set_aside(final: Path, names: Collection[str], manifest: bytes) -> bool:
    """Copy the checkpoint at `final` to a name beside it, then delete its manifest, so that a new one can replace it.

    `names` are its files. Return false if its manifest is not `manifest` any more, as another worker was faster.
    """
    aside = folders.replaced_path(final)
    for name in names:
        if name != MANIFEST_FILE:
            with suppress(FileNotFoundError):
                _note_copying(final / name)
                remote.copy(final / name, aside / name)
    if _manifest_in(final) != manifest:
        folders.remove(aside)
        return False
    lease.confirm(final)
    remote.write_bytes(aside / MANIFEST_FILE, manifest)
    remote.delete(final / MANIFEST_FILE)
    return True
