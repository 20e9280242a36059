"""A supervisor never waits long for storage; what must be read or written is, once the storage is back."""

import errno
import threading
from unittest.mock import Mock

import pytest

from elaswave.base import outages, patient_reads
from elaswave.base.background_writes import BackgroundWrites

DOWN = OSError(errno.EIO, "down")


def test_an_attempt_hides_only_errors_of_the_storage():
    assert outages.attempt(lambda: None, "default") is None
    assert outages.attempt(Mock(side_effect=DOWN), "default") == "default"
    with pytest.raises(KeyError):
        outages.attempt(Mock(side_effect=KeyError), "default")


def test_storage_that_stalls_is_waited_for_once(monkeypatch):
    is_back = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(outages, "PATIENCE_S", 0.01)
        assert outages.attempt(lambda: is_back.wait(60), "default") == "default"
    access = Mock(return_value="read")
    assert outages.attempt(access, "default") == "default"
    access.assert_not_called()
    is_back.set()
    for thread in outages._stalled:
        thread.join(60)
    assert outages.attempt(access, "default") == "read"


def test_an_outage_is_waited_out_but_not_for_ever(monkeypatch):
    monkeypatch.setattr(patient_reads, "RETRY_S", 0)
    assert patient_reads.wait_out(Mock(side_effect=[DOWN, OSError(errno.ESTALE, "stale"), "read"])) == "read"
    with pytest.raises(PermissionError):
        patient_reads.wait_out(Mock(side_effect=[OSError(errno.EACCES, "denied"), "read"]))
    monkeypatch.setattr(patient_reads, "OUTAGE_MAX_S", 0)
    with pytest.raises(OSError, match="down"):
        patient_reads.wait_out(Mock(side_effect=DOWN))


def test_an_error_is_not_taken_for_a_missing_file(tmp_path, monkeypatch):
    assert patient_reads.exists(tmp_path) is True
    assert patient_reads.exists(tmp_path / "missing") is False
    with monkeypatch.context() as patch:
        patch.setattr("os.stat", Mock(side_effect=DOWN))
        with pytest.raises(OSError, match="down"):
            patient_reads.exists(tmp_path)


def test_a_failed_write_is_repeated_until_it_succeeds_or_is_outdated():
    writes = BackgroundWrites()
    is_written = threading.Event()
    errors = [DOWN, DOWN]

    def write():
        if errors:
            raise errors.pop()
        is_written.set()

    outdated = Mock(side_effect=DOWN)
    writes.write("other", outdated, retries=True)
    writes.write("other", Mock())
    assert writes.flush()
    calls = outdated.call_count
    writes.write("file", write, retries=True)
    assert is_written.wait(60)
    assert outdated.call_count == calls
