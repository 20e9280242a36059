"""Begin and end the write sandbox of this process, and hide its output meanwhile."""

import contextlib
import errno
import os
import sys
from collections.abc import Callable, Generator, Sequence
from functools import cache, wraps
from pathlib import Path
from typing import Any

from elaswave.base.kernels import library
from elaswave.base.log import worker_log
from elaswave.base.patches import Patch
from elaswave.launch.worker.hidden_output import STREAMS, hide_output, real_streams, replace_descriptor, show_output
from elaswave.launch.worker.import_hooks import AfterImport, replace_everywhere
from elaswave.launch.worker.sandbox_hooks import FOLDER_VARIABLE
from elaswave.launch.write_sandbox import descriptors, stale_files
from elaswave.launch.write_sandbox.folder import WHOLE_JOB_VARIABLE, SandboxFolder

WRITE_SANDBOX = Patch(
    name="write-sandbox",
    reads=("gc:get_objects",),
    reason=(
        "A standby, a replacement or a resumed run repeats code of the script. Until it takes part, its calls of "
        "libc's functions for files go to a library of ElasWave, and the heap is searched for open files to flush."
    ),
    tested="python",
    switch="None: without the write sandbox, processes that repeat code would overwrite the script's files.",
)

SANDBOXED_SAFETENSORS = Patch(
    name="sandboxed-safetensors",
    replaces=("safetensors:serialize_file",),
    reason="It renames its file by a system call of its own, which the sandbox and the file history miss.",
    tested="safetensors",
    switch="None: without the write sandbox, processes that repeat code would overwrite the script's files.",
)

TIMEOUT_VARIABLE = "ELASWAVE_SEAL_TIMEOUT_S"  # `base/kernels/seal.c` reads it
PRELOAD_VARIABLE = "LD_PRELOAD"

on_change: Callable[[], None] = lambda: None  # noqa: E731 (called when this process is sandboxed, or takes part)

_folder = SandboxFolder.after_exec(os.environ.get(FOLDER_VARIABLE, ""))
_is_sandboxed = _folder is not None  # also without the library, and so without a folder
_may_create_in_replay: bool | None = None  # None before the replay
_on_wrong_result: Callable[[str], None] | None = None  # likewise
_job_paths: Sequence[str] = ()
_preloaded = ""  # the entry that this process has added to LD_PRELOAD


def is_sandboxed() -> bool:
    return _is_sandboxed


def begin(job_paths: Sequence[str], began_file: Path | None = None, timeout_s: float = 0.0) -> None:
    """Enter the write sandbox: this process and its children change no existing file, but may create missing ones.

    Args:
        job_paths: prefixes of the paths that elaswave itself writes.
        began_file: a file that must exist before anything is created, as the first workers may not expect another
            process to create files.
        timeout_s: how long to wait for that file; after that, a new file is redirected into the sandbox, too.
    """
    global _is_sandboxed, _may_create_in_replay, _job_paths
    _is_sandboxed = True
    _may_create_in_replay = None
    _job_paths = job_paths
    # In a sandbox of its own, a worker of a sandboxed job would miss the files that the others have written.
    if WHOLE_JOB_VARIABLE not in os.environ:
        WRITE_SANDBOX.check()
        os.environ[TIMEOUT_VARIABLE] = str(round(timeout_s))
        _use_folder(SandboxFolder.create(job_paths, may_create=True, began_file=began_file))
        watch_safetensors()
    on_change()
    hide_output()


def tighten(
    job_paths: Sequence[str], *, may_create: bool = False, on_wrong_result: Callable[[str], None] | None = None
) -> None:
    """Tighten the write sandbox before each replayed step: new files and writes to open logs are redirected, too.

    Otherwise the script would save untrained weights under names that the other workers have removed since. With
    `may_create` it may still create real files, as the main worker's setup is not over yet. `on_wrong_result` gets a
    message if the script reads a temporary file of the replay after that has ended.
    """
    global _may_create_in_replay, _on_wrong_result
    _on_wrong_result = on_wrong_result
    if not _is_sandboxed:
        begin(job_paths)
    if _folder is None:
        return
    if _may_create_in_replay != may_create:
        _may_create_in_replay = may_create
        _folder.begin_replay(job_paths, may_create=may_create)
        descriptors.divert_open_logs(real_streams.values())
    _folder.prune()


def end() -> None:
    """Leave the write sandbox, as this worker now trains: reopen redirected files as the real ones, and show output."""
    global _is_sandboxed
    if not _is_sandboxed:
        return
    _is_sandboxed = False
    if (folder := _folder) is not None:
        _use_folder(None)
        for path, new_path in descriptors.restore_real_files().items():
            worker_log.warning(
                f"{path} is open in a way that can't be continued: it stays as it is, the rest goes to {new_path}"
            )
        if _on_wrong_result is not None and (paths := folder.temporary_files_of_replay()):
            stale_files.watch(paths, _on_wrong_result)
        folder.remove()
    on_change()
    show_output()


@contextlib.contextmanager
def for_whole_job(job_paths: Sequence[str]) -> Generator[dict[str, str]]:
    """Create one write sandbox for all processes of a dry run, and yield the variables that put programs into it.

    The programs create no real file, and must end within this context. `job_paths` are prefixes of the paths that stay
    writable.
    """
    folder = SandboxFolder.create(job_paths, may_create=False)
    preloaded = ":".join(filter(None, (os.environ.get(PRELOAD_VARIABLE), folder.library_to_preload())))
    try:
        yield {FOLDER_VARIABLE: str(folder.path), WHOLE_JOB_VARIABLE: "1", PRELOAD_VARIABLE: preloaded}
    finally:
        folder.remove_temporary_files()
        folder.remove()


def enter_whole_job() -> None:
    """Enter the dry run's write sandbox that the environment names, in place of any inherited from the fork server."""
    _compiled().elaswave_seal(os.fsencode(os.environ[FOLDER_VARIABLE]))


def has_temporary_files() -> bool:
    """Return whether this process has made temporary files in the write sandbox.

    A fork of it would be unsafe then, as this process may change or remove them.
    """
    return _folder is not None and any(_folder.temporary_files())


def _use_folder(folder: SandboxFolder | None) -> None:
    """Turn the sandbox on or off, for this process and for the programs that it starts."""
    global _folder, _preloaded
    _folder = folder
    others = [entry for entry in os.environ.pop(PRELOAD_VARIABLE, "").split(":") if entry not in ("", _preloaded)]
    _preloaded = "" if folder is None else folder.library_to_preload()
    if entries := [entry for entry in (*others, _preloaded) if entry]:
        os.environ[PRELOAD_VARIABLE] = ":".join(entries)
    if folder is None:
        os.environ.pop(FOLDER_VARIABLE, None)
        os.environ.pop(TIMEOUT_VARIABLE, None)
    else:
        os.environ[FOLDER_VARIABLE] = str(folder.path)
    _compiled().elaswave_seal(b"" if folder is None else bytes(folder.path))


def _compiled() -> Any:
    return library.load(library.SEAL)


@cache
def watch_safetensors() -> None:
    """Make safetensors' writes visible to the write sandbox and to the record of changed files, once it is imported."""
    AfterImport(["safetensors"], _patch_safetensors).begin()


def _patch_safetensors(module_name: str) -> None:
    """Wrap safetensors' `serialize_file`, so that it writes to the path that the write sandbox chooses."""
    SANDBOXED_SAFETENSORS.check()
    plain_serialize_file = sys.modules[module_name].serialize_file

    @wraps(plain_serialize_file)
    def serialize_file(tensor_dict: Any, filename: Any, *arguments: Any, **options: Any) -> Any:
        routed = _compiled().elaswave_seal_route(path := os.fsencode(filename))
        if routed is None:
            raise OSError(errno.ENOSPC, "no stand-in can be made in the temporary folder", os.fsdecode(path))
        return plain_serialize_file(tensor_dict, os.fsdecode(routed), *arguments, **options)

    replace_everywhere({id(plain_serialize_file): serialize_file})


def begin_copy(stdout: int, stderr: int) -> None:
    """Give the fork of a sandboxed process a sandbox of its own, so that it owns none of that process's files.

    The fork prints to `stdout` and `stderr` once its output is shown.
    """
    if _folder is not None:
        _folder.release()
        _use_folder(SandboxFolder.create(_job_paths, may_create=False))
    for stream, descriptor in zip(STREAMS, (stdout, stderr), strict=True):
        replace_descriptor(real_streams.get(stream, stream), descriptor)
