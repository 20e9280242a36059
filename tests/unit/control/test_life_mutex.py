"""The life mutex: a death is told, an orderly end is not, and watchers always end."""

import ctypes
import os
import signal
import threading

import pytest

from elaswave.base import linux
from elaswave.base.life_mutex import PAGE_BYTES, DeathWatch, LifeMutex
from elaswave.errors import ProtocolError


def fork_owner(end):
    """A child that holds a life mutex and then ends as `end` does; returns its pid and the descriptor."""
    receive, send = os.pipe()
    # the child makes the memfd; the parent opens it through /proc, as if it had been sent
    pid = os.fork()
    if pid == 0:
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)
        life = LifeMutex()
        os.write(send, str(life.descriptor).encode())
        end(life)
        os._exit(0)
    number = int(os.read(receive, 16))
    os.close(receive)
    os.close(send)
    return pid, os.open(f"/proc/{pid}/fd/{number}", os.O_RDWR)


def test_a_killed_owner_is_reported():
    pid, descriptor = fork_owner(lambda life: signal.pause())
    died = threading.Event()
    watch = DeathWatch(descriptor, died.set)
    assert not died.is_set()
    os.kill(pid, signal.SIGKILL)
    assert died.wait(10)
    assert watch.join(10)
    os.waitpid(pid, 0)


@pytest.mark.parametrize(("before_exit", "is_death"), [(lambda life: None, True), (LifeMutex.release, False)])
def test_an_owner_that_exits_is_reported_unless_it_has_released_the_mutex(before_exit, is_death):
    gate_r, gate_w = os.pipe()
    pid, descriptor = fork_owner(lambda life: (os.read(gate_r, 1), before_exit(life)))
    died = threading.Event()
    watch = DeathWatch(descriptor, died.set)
    os.write(gate_w, b"x")
    assert watch.join(10)
    assert died.is_set() is is_death
    os.waitpid(pid, 0)
    os.close(gate_r)
    os.close(gate_w)


def test_a_death_before_the_watch_is_reported():
    pid, descriptor = fork_owner(lambda life: signal.pause())
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    died = threading.Event()
    watch = DeathWatch(descriptor, died.set)
    assert died.wait(10)
    assert watch.join(10)


def test_a_cancelled_watch_ends_though_the_owner_lives():
    pid, descriptor = fork_owner(lambda life: signal.pause())
    watch = DeathWatch(descriptor, lambda: None)
    watch.cancel()
    assert watch.join(10)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


@pytest.mark.parametrize("size", [0, PAGE_BYTES, PAGE_BYTES * 2])
def test_a_page_that_its_sender_could_take_away_is_refused(size):
    descriptor = linux.memfd_create("bad")
    os.ftruncate(descriptor, size)
    with pytest.raises(ProtocolError, match="sealed"):
        DeathWatch(descriptor, lambda: None)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


def test_only_the_main_thread_may_hold_it():
    found = []

    def hold():
        try:
            LifeMutex()
        except RuntimeError as error:
            found.append(error)

    thread = threading.Thread(target=hold)
    thread.start()
    thread.join(10)
    assert "main thread" in str(found[0])
