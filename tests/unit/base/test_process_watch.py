"""The end of a process is awaited, and signals reach it, with and without pidfds."""

import errno
import os
import signal
import subprocess
import sys

import pytest

from elaswave.base import linux, processes
from elaswave.base.clock import Deadline
from elaswave.base.process_watch import ProcessWatch

MAIN_THREAD_ENDS = """
import ctypes, os, sys, threading
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.fixture(autouse=True, params=[0, errno.ENOSYS, errno.EPERM], ids=["pidfd", "old kernel", "seccomp"])
def _kernel(request, monkeypatch):
    def refuse(*_):
        raise OSError(request.param, os.strerror(request.param))

    if request.param:
        monkeypatch.setattr(linux, "pidfd_open", refuse)
        monkeypatch.setattr(linux, "pidfd_send_signal", refuse)


def test_a_process_is_awaited_and_signalled():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, ProcessWatch.open(child.pid) as watch:
        assert not os.get_inheritable(watch.fileno())
        deadline = Deadline(0.05)
        assert not watch.wait(deadline)
        assert deadline.passed()
        watch.send_signal(signal.SIGTERM)
        assert watch.wait(Deadline(60)), "before it is reaped"
        assert processes.is_readable(watch.fileno(), 60)
        assert child.wait() == -signal.SIGTERM
        watch.send_signal(signal.SIGKILL)
        assert watch.has_ended()
    assert ProcessWatch.open(child.pid) is None


def test_another_process_with_the_same_pid_is_not_watched():
    assert ProcessWatch.open(os.getpid(), processes.started_ticks(os.getpid()) + 1) is None


def test_a_process_lives_as_long_as_any_of_its_threads():
    command = [sys.executable, "-S", "-c", MAIN_THREAD_ENDS]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as child, ProcessWatch.open(child.pid) as watch:
        deadline = Deadline(60)
        while processes._stat(child.pid)[0] != "Z":
            assert not watch.wait(Deadline(0.01))
            assert not deadline.passed()
        assert not watch.has_ended()
        child.stdin.close()
        assert watch.wait(deadline)
