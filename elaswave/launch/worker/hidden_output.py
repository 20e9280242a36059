"""Hides the output of a spare or a new worker until it takes part, as the other workers have printed the same."""

import contextlib
import os
import sys
from collections.abc import Callable
from functools import partial

from elaswave.base.log import terminal

STREAMS = (1, 2)

real_streams: dict[int, int] = {}  # descriptors of the real standard streams, while output is hidden


def flush_streams() -> None:
    """Flush stdout and stderr, also if the script has closed or removed one."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()


def hide_output() -> None:
    """Send the standard streams to /dev/null until `show_output` is called."""
    if not real_streams:
        flush_streams()
        sys.excepthook = partial(_show_error, sys.excepthook)
        for stream in STREAMS:
            real_streams[stream] = os.dup(stream)
            replace_descriptor(stream, os.open(os.devnull, os.O_WRONLY))
        terminal.real_stderr = real_streams[2]


def _show_error(show: Callable[..., object], *error: object) -> None:
    """Restore the hidden standard streams, then call `show`, the previous `sys.excepthook`."""
    show_output()
    show(*error)


def show_output() -> None:
    """Restore the standard streams, also within the write sandbox, as for the error that ends the process."""
    flush_streams()
    terminal.real_stderr = None
    while real_streams:
        replace_descriptor(*real_streams.popitem())


def replace_descriptor(descriptor: int, other: int) -> None:
    """Let a descriptor stand for the file of another one, which is closed."""
    os.dup2(other, descriptor, os.get_inheritable(descriptor))
    os.close(other)
