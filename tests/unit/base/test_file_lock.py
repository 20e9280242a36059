"""One holder at a time, with and without `flock`."""

import errno
import fcntl
import socket

import pytest

from elaswave.base import file_lock
from elaswave.base.clock import Deadline
from elaswave.base.file_lock import locked
from elaswave.errors import DeadlineExceeded


def fail_with(number):
    def flock(*_):
        raise OSError(number, "no locks")

    return flock


@pytest.mark.parametrize("flock", [fcntl.flock, fail_with(errno.ENOSYS), fail_with(errno.ENOLCK)])
def test_a_second_holder_waits_for_the_first(flock, tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", flock)
    path = tmp_path / "lock"
    for _ in range(2):
        with locked(path, Deadline(0), "free"), pytest.raises(DeadlineExceeded, match="held"):
            locked(path, Deadline(0.1), "held").__enter__()
    assert [*tmp_path.iterdir()] == [path]


def test_the_lease_of_a_dead_holder_on_another_machine_runs_out(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", fail_with(errno.ENOSYS))
    monkeypatch.setattr(file_lock, "LEASE_S", 0.2)
    lease = tmp_path / "lock.lease"
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "elsewhere")
        with locked(tmp_path / "lock", Deadline(0), "free"):
            left_behind = lease.read_bytes()
    assert b"elsewhere" in left_behind
    lease.write_bytes(left_behind)
    with locked(tmp_path / "lock", Deadline(30), "held"):
        assert lease.read_bytes() != left_behind
