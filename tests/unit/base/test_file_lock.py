"""One holder at a time, with and without `flock`."""

import errno
import fcntl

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


def test_the_lease_of_a_dead_holder_is_waited_for_once(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", fail_with(errno.ENOSYS))
    (tmp_path / "lock.lease-0").touch()
    for lease_s in (0.1, 1000):
        monkeypatch.setattr(file_lock, "LEASE_S", lease_s)
        with locked(tmp_path / "lock", Deadline(30), "held"):
            assert (tmp_path / "lock.lease-1").exists()
