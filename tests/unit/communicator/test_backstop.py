"""NCCL is revoked while Python's lock is held, but only at a sign of a failure. `sem_post` stands for the revoke."""

import ctypes
import socket
import time
from types import SimpleNamespace

import pytest

from elaswave.communicator import backstop


@pytest.mark.parametrize("sign", ["closed link", "news", "ended", "none", "disarmed"])
def test_a_thread_that_waits_with_pythons_lock_is_freed(sign, monkeypatch):
    libc = ctypes.PyDLL(None)  # whose calls keep the lock
    semaphore = (ctypes.c_int64 * 8)()
    libc.sem_init(semaphore, 0, 0)
    monkeypatch.setattr(backstop, "POLL_MS", 1)
    monkeypatch.setattr(backstop, "_nccl_function", lambda _: libc.sem_post)
    link, peer = socket.socketpair()
    control, agent = socket.socketpair()
    with link, peer, control, agent:
        watcher = backstop.Backstop([link.fileno()], [control.fileno()])
        watcher.arm(SimpleNamespace(comm_ptr=ctypes.addressof(semaphore)))
        peer.send(b"an ordinary message")
        if sign == "disarmed":
            watcher.disarm()
        actions = {"news": lambda: agent.send(b"view"), "ended": watcher.note_group_ended, "none": str}
        actions.get(sign, peer.close)()
        should_revoke = sign not in ("none", "disarmed")
        until_ns = time.time_ns() + int(1e9 * (60 if should_revoke else 0.2))
        is_freed = libc.sem_timedwait(semaphore, (ctypes.c_long * 2)(*divmod(until_ns, 10**9))) == 0
        watcher.disarm()
    assert is_freed == watcher.has_revoked == should_revoke
