"""The temporary folder with a sandbox's private copies of files (stand-ins); `base/kernels/seal.c` has its layout.

Its process holds a lock on it. So the folder of a killed process can be told from the others, and is removed.
"""

import atexit
import contextlib
import errno
import fcntl
import getpass
import os
import re
import shutil
import tempfile
from collections.abc import Generator, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Self

from elaswave.base.kernels import library

PREFIX = "elaswave-sandbox-"
WHOLE_JOB_VARIABLE = "ELASWAVE_SEAL_WHOLE_JOB"  # all processes share one sandbox, which none of them leaves
STAND_IN = re.compile(rf"/{PREFIX}[^/]+/stand-ins(/.*?)(?: \(deleted\))?$")
KEPT_BYTES_MAX = 256 << 20  # of the stand-ins that a replay has written, besides the newest
KEPT_FILES_MAX = 256
SHARING_ATTEMPTS = 5


def original_of(path: str) -> Path | None:
    """Return the real file's path if `path` is the write sandbox's private copy of it; None for any other path."""
    match = STAND_IN.search(path)
    return None if match is None else Path(match[1])


def compiler_caches(environ: Mapping[str, str]) -> list[str]:
    """Return the cache folders that a process may write to from within the write sandbox.

    They are those of Triton, Inductor, torch's extensions, CUDA and the Hugging Face Hub. A framework may download
    kernels at the first `model.train()`, and take others without a word if that fails.
    """
    home = environ.get("HOME") or os.path.expanduser("~")
    caches = environ.get("XDG_CACHE_HOME") or f"{home}/.cache"
    try:
        user = re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except KeyError, OSError:
        user = f"uid_{os.getuid()}"
    hugging_face = environ.get("HF_HOME") or f"{caches}/huggingface"
    hub = environ.get("HF_HUB_CACHE") or environ.get("HUGGINGFACE_HUB_CACHE") or f"{hugging_face}/hub"
    defaults = {
        "KERNELS_CACHE": hub,
        "HF_XET_CACHE": f"{hugging_face}/xet",
        "TRITON_CACHE_DIR": f"{environ.get('TRITON_HOME') or home}/.triton",
        "TORCHINDUCTOR_CACHE_DIR": f"{_temporary_folder()}/torchinductor_{user}",
        "TORCH_EXTENSIONS_DIR": f"{caches}/torch_extensions",
        "PYTORCH_KERNEL_CACHE_PATH": f"{caches}/torch/kernels",
        "CUDA_CACHE_PATH": f"{home}/.nv",
    }
    folders = (os.path.realpath(environ.get(name) or default) for name, default in defaults.items())
    # A folder that contains the working directory stays protected, as it would hold the script's results, too.
    return [f"{folder}/" for folder in folders if not Path.cwd().is_relative_to(folder)]


def _temporary_folder() -> str:
    """Return the temporary folder of `tempfile`, without letting that remember it: the script may yet set TMPDIR."""
    chosen = tempfile.tempdir
    try:
        return os.path.realpath(tempfile.gettempdir())
    finally:
        tempfile.tempdir = chosen


@cache
def _name_prefix() -> str:
    """Return the prefix of the sandbox folders' names, which identifies the running kernel.

    Hosts may share the temporary folder without seeing each other's locks.
    """
    try:
        return f"{PREFIX}{Path('/proc/sys/kernel/random/boot_id').read_text()[:8]}-"
    except OSError:
        return f"{PREFIX}{os.uname().nodename}-"


def remove_abandoned_folders() -> None:
    """Remove the temporary folders of write sandboxes whose processes have ended, and so hold no lock on them."""
    with contextlib.suppress(OSError):
        for path in Path(_temporary_folder()).glob(f"{_name_prefix()}*"):
            with contextlib.suppress(OSError):
                descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(path)
                finally:
                    os.close(descriptor)


def shared_folder(name: str) -> Path:
    """Return a temporary folder that all processes with this `name` share, and that is removed when they have ended.

    Call it outside of the sandbox; raises OSError.
    """
    path = Path(_temporary_folder(), f"{_name_prefix()}{os.getuid()}-{name}")
    for _ in range(SHARING_ATTEMPTS):  # until it is locked, another process may take it for abandoned
        path.mkdir(mode=0o700, exist_ok=True)
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as unless_used:
            lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            unless_used.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_SH)
            if os.path.samestat(os.fstat(lock), path.lstat()) and os.fstat(lock).st_uid == os.getuid():
                atexit.register(remove_abandoned_folders)
                atexit.register(unless_used.pop_all().close)
                return path
    raise PermissionError(errno.EACCES, f"{path} belongs to another user")


class SandboxFolder:
    def __init__(self, path: Path, lock: int | None) -> None:
        self.path = path
        self._lock = lock
        self._replay_began_ns: int | None = None  # by the clock of the file system

    @classmethod
    def create(cls, job_paths: Sequence[str], *, may_create: bool, began_file: Path | None = None) -> Self:
        """Create and lock the temporary folder of a new write sandbox.

        Args:
            job_paths: prefixes of the paths that stay writable, as elaswave itself writes them.
            may_create: whether the sandboxed processes may create real files that are missing.
            began_file: a file that must exist before they create any.
        """
        with outside_of_sandbox():
            remove_abandoned_folders()
            hidden = Path(tempfile.mkdtemp(prefix=f".{PREFIX}", dir=_temporary_folder()))
            lock = os.open(hidden, os.O_RDONLY)
            os.set_inheritable(lock, True)  # the script may start itself again by exec
            with contextlib.suppress(OSError):  # without locks, nobody takes it for abandoned
                fcntl.flock(lock, fcntl.LOCK_SH)
            folder = cls(hidden.rename(hidden.with_name(f"{_name_prefix()}{os.urandom(4).hex()}-{os.getpid()}")), lock)
            for name in ("private", "removed", "created") if may_create else ("private", "removed"):
                (folder.path / name).mkdir()
            if began_file is not None:
                (folder.path / "began").symlink_to(began_file)
            folder._list_writable(job_paths)
        return folder

    @classmethod
    def after_exec(cls, inherited: str) -> Self | None:
        """Return the inherited folder if this very process has made it before an exec; None if a parent has.

        The folder is that of a write sandbox, and its name ends with its creator's pid.
        """
        return cls(Path(inherited), None) if inherited.endswith(f"-{os.getpid()}") else None

    def _list_writable(self, job_paths: Sequence[str]) -> None:
        """Write the list of path prefixes that the sandbox leaves writable: `job_paths` and the compilers' caches."""
        paths = [*map(os.path.realpath, job_paths), *compiler_caches(os.environ)]
        (self.path / "writable").write_bytes(b"".join(os.fsencode(path) + b"\0" for path in paths))

    def library_to_preload(self) -> str:
        """Return the path of the sandbox's library for LD_PRELOAD; a link if that path has spaces or colons."""
        path = str(library.path(library.SEAL))
        if not re.search(r"[\s:]", path):
            return path
        link = self.path / "library.so"  # LD_PRELOAD has no quotes
        with outside_of_sandbox():
            link.symlink_to(path)
        return str(link)

    def begin_replay(self, job_paths: Sequence[str], *, may_create: bool) -> None:
        """Note when this sandboxed worker begins to replay earlier steps, and set if it may create real files."""
        with outside_of_sandbox():
            shutil.rmtree(self.path / "created", ignore_errors=True)
            if may_create:
                (self.path / "created").mkdir()  # the sandbox's library creates real files only if this folder exists
            self._list_writable(job_paths)  # the script may have chosen other caches
        self._replay_began_ns = (self.path / "writable").stat().st_mtime_ns

    def prune(self) -> None:
        """Delete the oldest files that a replay of steps has written into the sandbox, beyond the limits.

        A replay may save a thousand checkpoints.
        """
        # The sandbox's library creates this file when it adds a file to the sandbox.
        if not os.path.lexists(grown := self.path / "grown"):
            return
        with outside_of_sandbox():
            grown.unlink()
            newest_first = sorted(self._written_in_replay(files_in(self.path / "stand-ins")), reverse=True)
            kept_bytes = 0
            for count, (_, size, path) in enumerate(newest_first[1:], 2):  # the newest file always stays
                kept_bytes += size
                if kept_bytes > KEPT_BYTES_MAX or count > KEPT_FILES_MAX:
                    path.unlink(missing_ok=True)
                    with contextlib.suppress(OSError):
                        path.parent.rmdir()

    def _written_in_replay(self, paths: Iterator[Path], tolerance_ns: int = 0) -> Iterator[tuple[int, int, Path]]:
        """Yield the time, size and path of each of these files that was modified since the replay of steps began.

        With `tolerance_ns`, a file must be newer by at least that much.
        """
        for path in paths if self._replay_began_ns is not None else ():
            with contextlib.suppress(OSError):
                status = path.lstat()
                if status.st_mtime_ns >= (self._replay_began_ns or 0) + tolerance_ns:
                    yield status.st_mtime_ns, status.st_size, path

    def temporary_files(self) -> Iterator[Path]:
        """Yield the temporary files that the sandbox's processes have made, also those in their temporary folders."""
        for mark in (self.path / "private").iterdir():  # a symlink for each temporary file or folder
            path = mark.readlink()
            yield from [path] if path.is_file() else files_in(path)

    def temporary_files_of_replay(self) -> list[Path]:
        """Return the temporary files that the replay has written and that are still there.

        They are this process's own, so nobody can compare them with those of another worker.
        """
        with contextlib.suppress(OSError):
            return [path for _, size, path in self._written_in_replay(self.temporary_files(), 1) if size]
        return []

    def remove_temporary_files(self) -> None:
        """Remove the temporary files of the sandbox's processes, which were killed and could not do so."""
        for path in [mark.readlink() for mark in (self.path / "private").iterdir()]:
            shutil.rmtree(path, ignore_errors=True)
            with contextlib.suppress(OSError):
                path.unlink()

    def release(self) -> None:
        """Close this process's lock on the folder, without removing the folder."""
        if self._lock is not None:
            with contextlib.suppress(OSError):
                os.close(self._lock)
            self._lock = None

    def remove(self) -> None:
        """Remove the folder, which ends the sandbox for the programs that were started in it."""
        with contextlib.suppress(OSError):
            shutil.rmtree(self.path.rename(f"{self.path}-ended"), ignore_errors=True)
        self.release()


def files_in(folder: Path) -> Iterator[Path]:
    return (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)


@contextlib.contextmanager
def outside_of_sandbox() -> Generator[None]:
    """Exempt this thread, and no other, from the write sandbox in this context.

    That is needed to change the sandbox's own folder, which it protects, as from `rm -r /tmp/*`.
    """
    compiled = library.load(library.SEAL)
    if WHOLE_JOB_VARIABLE in os.environ:  # there is no way out
        yield
        return
    compiled.elaswave_seal_exempt(True)
    try:
        yield
    finally:
        compiled.elaswave_seal_exempt(False)
