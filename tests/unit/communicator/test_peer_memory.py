"""Another process's memory is read in place, and only when it is the right one."""

import os
import signal
import socket

import numpy as np
import pytest

from elaswave.communicator import link
from elaswave.communicator.link import PROBE_BYTES, PeerMemory, ReadProbe, address_of, attach_peer_memory


def test_memory_of_another_process_is_read_until_it_is_gone():
    there, here = np.zeros(100_000, np.uint8), np.zeros(100_000, np.uint8)
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        there[:] = 7
        os.write(writer, b"1")
        signal.pause()
    memory = PeerMemory(pid)
    try:
        os.read(reader, 1)
        assert memory.read(address_of(there), here)
        assert set(here.tolist()) == {7}
        assert set(there.tolist()) == {0}
        assert not memory.read(0, here)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(reader)
        os.close(writer)
    assert not memory.read(address_of(there), here)


@pytest.mark.parametrize(("count", "size"), [(3 * link.PIECES_MAX + 1, 7), (32, (1 << 26) + 5)])
def test_more_is_copied_than_the_kernel_takes_in_one_call(count: int, size: int):
    """That is 1,024 pieces and 2 GiB. To save memory, all but the last piece are copied to the same place."""
    there = np.arange(size, dtype=np.uint8)
    here = np.zeros((2, size), np.uint8)
    transfers = [(address_of(there), address_of(here[int(number == count - 1)]), size) for number in range(count)]
    assert PeerMemory(os.getpid()).copy([(0, 0, 0), *transfers])
    assert (here == there).all()
    assert not PeerMemory(os.getpid()).copy([*transfers[:2], (0, address_of(here), 1)])


def test_a_read_probe_tells_whether_the_peers_memory_can_be_read(monkeypatch: pytest.MonkeyPatch):
    near, far = socket.socketpair()
    with near, far:
        probe = ReadProbe()
        assert len(probe.published) == PROBE_BYTES
        assert attach_peer_memory(near, probe.published) is not None
        assert attach_peer_memory(near, probe.published[:-1] + bytes([probe.published[-1] ^ 1])) is None
        assert attach_peer_memory(near, bytes(PROBE_BYTES)) is None
        assert attach_peer_memory(near, b"") is None
        monkeypatch.setattr(link, "_PROCESS_VM_READV", None)
        assert attach_peer_memory(near, probe.published) is None
