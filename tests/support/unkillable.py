"""Imitates a process in a hung driver: while this one traces it, its parent can't reap it."""

import contextlib
import ctypes
import os
import signal
from collections.abc import Iterator

import pytest

PTRACE_SEIZE = 0x4206


@contextlib.contextmanager
def held(pid: int) -> Iterator[None]:
    """Hold a process that is no child of this one; it is killed and let go at the end."""
    if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, pid, None, None):
        pytest.skip("this process may not trace another")
    try:
        yield
    finally:
        os.kill(pid, signal.SIGKILL)
        while os.WIFSTOPPED(os.waitpid(pid, 0)[1]):
            pass
