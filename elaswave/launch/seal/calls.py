"""What takes the place of the functions that change files; an audit hook could only refuse them, and misses some.

Each function here gets the rules, the real function and its arguments.
"""

import contextlib
import fcntl
import os
import posix
import shutil
import stat
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from elaswave.launch.seal import descriptors, programs
from elaswave.launch.seal.rules import SealRules, absolute, is_special

Function = Callable[..., Any]
WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

_thread = threading.local()  # `is_making_temporary`: within a call that makes a temporary file
_lock_descriptors: dict[int, int] = {}  # descriptors of real files that are locked, by that of their stand-in


def _open_descriptor(rules: SealRules, real: Function, path: Any, flags: int, *more: Any, **options: Any) -> int:
    if not flags & WRITE_FLAGS:
        return real(descriptors.path_to_read(path, options.get("dir_fd")), flags, *more, **options)
    if not getattr(_thread, "is_making_temporary", False):
        full_path = absolute(path, options.get("dir_fd"))
        if not is_special(full_path) and not rules.allows(full_path):
            return descriptors.open_stand_in(full_path, flags)
    return real(path, flags, *more, **options)


def _read_path(_: SealRules, real: Function, *arguments: Any, **options: Any) -> Any:
    if not options.get("follow_symlinks", True):  # as `lstat` does, this tells what is on the disk
        return real(*arguments, **options)
    paths = [descriptors.path_to_read(path, options.get("dir_fd")) for path in arguments[:1]]
    return real(*paths, *arguments[1:], **options)


def _open_file(rules: SealRules, real: Function, *arguments: Any, **options: Any) -> Any:
    if options.get("opener") is None:  # that of a script calls `os.open`
        options["opener"] = lambda path, flags: _open_descriptor(rules, posix.open, path, flags, 0o666)
    return real(*arguments, **options)


def _make_folder(rules: SealRules, real: Function, path: Any, *more: Any, **options: Any) -> None:
    if getattr(_thread, "is_making_temporary", False) or rules.allows(absolute(path, options.get("dir_fd"))):
        real(path, *more, **options)


def _make_link(rules: SealRules, real: Function, src: Any, dst: Any, *more: Any, **options: Any) -> None:
    if rules.allows(absolute(dst, options.get("dir_fd") or options.get("dst_dir_fd"))):
        real(src, dst, *more, **options)


def _change_metadata_or_size(rules: SealRules, real: Function, path: Any, *more: Any, **options: Any) -> None:
    if isinstance(path, int) or rules.owns(absolute(path, options.get("dir_fd"))):
        real(path, *more, **options)


def _remove(rules: SealRules, real: Function, path: Any, *, dir_fd: int | None = None) -> None:
    full_path = absolute(path, dir_fd)
    descriptors.forget_stand_ins([full_path])
    if rules.owns(full_path):
        real(path, dir_fd=dir_fd)
        rules.forget(full_path)


def _rename(rules: SealRules, real: Function, src: Any, dst: Any, **options: Any) -> None:
    source = absolute(src, options.get("src_dir_fd"))
    if not rules.owns(source):
        return
    if rules.allows(absolute(dst, options.get("dst_dir_fd"))):
        real(src, dst, **options)
    elif os.path.isdir(source):
        shutil.rmtree(source, ignore_errors=True)
    else:
        posix.unlink(source)
    rules.forget(source)


def _make_temporary(rules: SealRules, real: Function, *arguments: Any, **options: Any) -> Any:
    _thread.is_making_temporary = True
    try:
        temporary = real(*arguments, **options)
    finally:
        _thread.is_making_temporary = False
    rules.temporary.add(absolute(temporary[1] if isinstance(temporary, tuple) else temporary))
    return temporary


def _lock(_: SealRules, real: Function, file: Any, operation: int) -> None:
    """Lock the real file: new workers of a machine take turns in filling a cache."""
    descriptor = file if isinstance(file, int) else file.fileno()
    path = descriptors.real_path(descriptor)
    if path is None or not os.path.lexists(path):
        real(descriptor, operation)
        return
    with contextlib.suppress(KeyError):
        os.close(_lock_descriptors.pop(descriptor))
    if not operation & fcntl.LOCK_UN:
        _lock_descriptors[descriptor] = posix.open(path, os.O_RDONLY)
        real(_lock_descriptors[descriptor], operation)


def _file_status(_: SealRules, real: Function, fd: int) -> os.stat_result:
    """A stand-in looks like a file with a name: filelock opens its file again and again while that seems deleted."""
    status = real(fd)
    if status.st_nlink or descriptors.real_path(fd) is None:
        return status
    fields, named_fields = status.__reduce__()[1]
    return os.stat_result((*fields[: stat.ST_NLINK], 1, *fields[stat.ST_NLINK + 1 :]), named_fields)


def _start_program(rules: SealRules, real: Function, *arguments: Any, **options: Any) -> Any:
    return programs.start_restricted(rules, partial(real, *arguments, **options))


def _open_torch_archive(rules: SealRules, real: Function, target: Any) -> Any:
    is_denied = isinstance(target, str | os.PathLike) and not rules.allows(absolute(target))
    return real(os.devnull if is_denied else target)


def _write_safetensors(
    rules: SealRules, real: Function, tensors: Any, filename: Any, *more: Any, **options: Any
) -> None:
    if rules.allows(absolute(filename)):
        real(tensors, filename, *more, **options)


SEALED_FUNCTIONS: dict[str, dict[str, Function]] = {
    "io": {"open": _open_file},
    "os": {
        "open": _open_descriptor,
        "stat": _read_path,
        "fstat": _file_status,
        "mkdir": _make_folder,
        **dict.fromkeys(("system", "posix_spawn", "posix_spawnp"), _start_program),
        **dict.fromkeys(("link", "symlink"), _make_link),
        **dict.fromkeys(("truncate", "chmod", "chown", "utime", "setxattr"), _change_metadata_or_size),
        **dict.fromkeys(("remove", "unlink", "rmdir"), _remove),
        **dict.fromkeys(("rename", "replace"), _rename),
    },
    "tempfile": dict.fromkeys(("mkdtemp", "_mkstemp_inner"), _make_temporary),
    "fcntl": {"flock": _lock},
    "subprocess": {"_fork_exec": _start_program},
    "torch.serialization": {"_open_zipfile_writer": _open_torch_archive},  # these two write from native code
    "safetensors": {"serialize_file": _write_safetensors},
    "pyarrow": dict.fromkeys(("memory_map", "input_stream"), _read_path),
}
"""By module and name."""
