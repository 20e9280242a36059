"""The job's secret: where it comes from, and who may read it."""

import os
import stat
import threading

import pytest

from elaswave.control.protocol.secret import FILE_VARIABLE, VARIABLE, job_secret, secret_problem
from elaswave.errors import LaunchError


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.delenv(FILE_VARIABLE, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def test_it_is_made_once_and_only_its_owner_can_read_it(home):
    first = job_secret("job")
    path = home / ".config" / "elaswave" / "secret"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert job_secret("job") == first
    assert len(first) == 32
    assert list(path.parent.iterdir()) == [path]


def test_each_job_has_its_own():
    assert job_secret("a") != job_secret("b")


def test_the_environment_wins(home, monkeypatch):
    own = job_secret("a")
    monkeypatch.setenv(VARIABLE, "x" * 16)
    assert job_secret("a") != own


def test_a_file_can_be_named(home, monkeypatch):
    path = home / "s"
    path.write_text("x" * 32)
    path.chmod(0o600)
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    from_file = job_secret("a")
    monkeypatch.setenv(VARIABLE, "x" * 32)
    assert job_secret("a") == from_file


def test_the_group_of_a_file_of_root_may_read_it(home, monkeypatch):
    """As Kubernetes makes the files of a Secret."""
    path = home / "s"
    path.write_text("x" * 32)
    path.chmod(0o440)
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    if path.stat().st_uid:
        with pytest.raises(LaunchError, match="chmod 600"):
            job_secret("a")
    else:
        assert job_secret("a")


@pytest.mark.parametrize(
    ("content", "mode", "complaint"),
    [("x" * 32, 0o644, "chmod 600"), ("short", 0o600, "at least 16"), (None, 0, "cannot read")],
)
def test_a_bad_file_is_an_error_with_a_remedy(home, monkeypatch, content, mode, complaint):
    path = home / "s"
    if content is not None:
        path.write_text(content)
        path.chmod(mode)
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    with pytest.raises(LaunchError, match=complaint):
        job_secret("a")


@pytest.mark.parametrize("place", ["/proc/nobody", None])
def test_a_home_where_none_can_be_made_is_told(place, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, _: not str(path).startswith("/proc"))  # root may write anywhere
    if place is None:
        monkeypatch.delenv("HOME")
        monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    else:
        monkeypatch.setenv("HOME", place)
    assert secret_problem()
    monkeypatch.setenv(VARIABLE, "x" * 32)
    assert not secret_problem()


def test_many_that_start_at_once_agree():
    found = []
    threads = [threading.Thread(target=lambda: found.append(job_secret("a"))) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    assert len(found) == 8
    assert len(set(found)) == 1
