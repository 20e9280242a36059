"""Begin and end the seal of this process, and hide its output meanwhile."""

import contextlib
import os
import posix
import sys
from collections.abc import Callable, Sequence
from functools import partial, update_wrapper
from typing import Any

from elaswave.launch.import_hooks import AfterImport, replace_everywhere
from elaswave.launch.seal import descriptors
from elaswave.launch.seal.calls import SEALED_FUNCTIONS, Function
from elaswave.launch.seal.rules import SealRules

STREAMS = (1, 2)

_rules: SealRules | None = None
_is_installed = False
_real_streams: dict[int, int] = {}  # descriptors of the real standard streams, while output is hidden


class _Guarded:
    """Stands for a function for good, and is that function while the process isn't sealed.

    It is an object, as a function of Python would become a method where a class has it as an attribute.
    """

    def __init__(self, real: Function, sealed: Function) -> None:
        update_wrapper(self, real)
        self._real = real
        self._sealed = sealed

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        if _rules is None:
            return self._real(*arguments, **options)
        return self._sealed(_rules, self._real, *arguments, **options)


def _guard_module(module_name: str) -> None:
    """Replace the functions of a module, also where other modules have imported them by name."""
    module = sys.modules[module_name]
    wanted = SEALED_FUNCTIONS[module_name].items()
    guarded = {id(real): _Guarded(real, sealed) for name, sealed in wanted if (real := getattr(module, name, None))}
    replace_everywhere(guarded)
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):  # shutil looks there
        functions.update([guarded[id(real)] for real in functions if id(real) in guarded])


def is_sealed() -> bool:
    return _rules is not None


def install_guards() -> None:
    """Replace the functions that change files, once; they work as before while the process isn't sealed."""
    global _is_installed
    if not _is_installed:
        _is_installed = True
        AfterImport([*SEALED_FUNCTIONS], _guard_module).begin()


def begin(job_paths: Sequence[str], before_creating: Callable[[], None] = lambda: None) -> None:
    """From now on this process changes no file that exists; see `SealRules` for the arguments."""
    global _rules
    install_guards()
    _rules = SealRules(tuple(map(os.path.realpath, job_paths)), before_creating)
    _hide_output()


def tighten(job_paths: Sequence[str]) -> None:
    """The script repeats steps from here on: it creates no files either, and open ones stay as they are."""
    if _rules is None:
        begin(job_paths)
    rules = _rules
    assert rules is not None
    if rules.may_create:
        rules.may_create = False
        rules.created.clear()
        descriptors.divert_open_logs(lambda descriptor, path: descriptor in _real_streams.values() or rules.owns(path))


def end() -> None:
    """This process takes part from now on."""
    global _rules
    if _rules is not None:
        _rules = None
        descriptors.forget_stand_ins()
        descriptors.restore_real_files()
        show_output()


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()


def _hide_output() -> None:
    """Send the standard streams to /dev/null: the other workers have printed the same."""
    if not _real_streams:
        _flush_streams()
        sys.excepthook = partial(_show_error, sys.excepthook)
        for stream in STREAMS:
            _real_streams[stream] = os.dup(stream)
            descriptors.replace_descriptor(stream, posix.open(os.devnull, os.O_WRONLY))


def _show_error(show: Callable[..., object], *error: object) -> None:
    show_output()
    show(*error)


def show_output() -> None:
    """Print again, also in a sealed process, such as the error that ends it."""
    _flush_streams()
    while _real_streams:
        descriptors.replace_descriptor(*_real_streams.popitem())


def begin_copy(stdout: int, stderr: int) -> None:
    """In the fork of a sealed process: own none of its files, and print to these descriptors once output is shown."""
    if _rules is not None:
        _rules.temporary.clear()
        _rules.created.clear()
    for stream, descriptor in zip(STREAMS, (stdout, stderr), strict=True):
        descriptors.replace_descriptor(_real_streams.get(stream, stream), descriptor)


def print_line(text: str) -> None:
    """Print a line of elaswave's own, which a sealed process doesn't hide."""
    if _real_streams:
        os.write(_real_streams[2], f"elaswave: {text}\n".encode(errors="replace"))
    else:
        sys.stderr.write(f"elaswave: {text}\n")
