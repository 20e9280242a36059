"""A file appears whole or not at all, with its mode, and shows other users no secret."""

import json
import os
from pathlib import Path

import pytest

from elaswave.base.files import make_private_folder, removing_unfinished, write_file, write_result
from elaswave.base.log import log
from elaswave.engines.pipeline.data import token_cache
from elaswave.engines.pipeline.data.known_files import know
from elaswave.launch.worker.exit_report import TEXT_MAX, report_of
from elaswave.reports.runs import write_report
from elaswave.run.event_files import JsonlSink
from elaswave.run.run_folder import write_config
from elaswave.state.checkpoint.kept_file import save


def test_a_writer_that_fails_leaves_the_old_file_and_nothing_else(tmp_path: Path):
    path = tmp_path / "config.json"
    write_file(path, "old", is_durable=True)

    def write_half(hidden: Path) -> None:
        hidden.write_text("ne")
        assert path.read_text() == "old"
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="full"):
        write_file(path, write_half)
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"config.json": "old"}


@pytest.mark.parametrize(("overwrites", "winner"), [(True, "slow"), (False, "fast")])
def test_writers_with_the_same_pid_do_not_mix_their_texts(tmp_path: Path, overwrites: bool, winner: str):
    path = tmp_path / "victims"

    def write_slowly(hidden: Path) -> None:
        hidden.write_text("slow")
        write_file(path, "fast", overwrites=overwrites)

    write_file(path, write_slowly, overwrites=overwrites)
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"victims": winner}


def test_a_save_removes_the_files_of_other_writers_and_none_of_them_fails(tmp_path: Path):
    (tmp_path / ".a[1].backup").touch()
    with removing_unfinished(path := tmp_path / "a[1]"):
        write_file(path, lambda hidden: (hidden.touch(), save(path, 7)), is_durable=True)
    assert sorted(path.stat().st_size > 0 for path in tmp_path.iterdir()) == [False, True]


PASSWORD = "madeUpPassword123"


@pytest.fixture(params=[0o002, 0o077])
def umask(request, monkeypatch):
    """Set a umask, and give this process a URL with a password."""
    monkeypatch.setattr("sys.orig_argv", ["python", "train.py", "--upload", f"https://me:{PASSWORD}@store.invalid/a"])
    before = os.umask(request.param)
    yield request.param
    os.umask(before)


def mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_results_follow_the_umask_and_have_no_secret(tmp_path: Path, umask: int, capfd):
    message = f"upload failed: https://me:{PASSWORD}@store.invalid/a/b; wrong password {PASSWORD}"
    sink = JsonlSink(tmp_path, node_id="a")
    sink.emit({"t": 1.0, "kind": "error", "message": message})
    sink.close()
    write_config(tmp_path, {"run": {"name": message}})
    write_result(tmp_path / "error", ["first ", message])
    write_report(tmp_path)
    log.error(message)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) == 6
    assert {mode_of(path) for path in files} == {0o666 & ~umask}
    assert not any(PASSWORD in text for text in (*map(Path.read_text, files), capfd.readouterr().err))
    assert json.loads(sink.path.read_text())["message"].startswith("upload failed: [elaswave-secret:SECRET_UPLOAD]/b")
    report = report_of(OSError("x" * (TEXT_MAX - 20) + PASSWORD))
    assert PASSWORD[:6] not in report.error + report.trace


def test_a_working_file_is_exact_and_private_if_it_has_a_secret(tmp_path: Path, umask: int):
    for text, mode in ((PASSWORD, 0o600), ("public", 0o666 & ~umask)):
        write_file(path := tmp_path / "answer", text)
        assert (path.read_text(), mode_of(path)) == (text, mode)


def test_the_cache_of_tokens_is_private_although_it_was_public(tmp_path: Path, umask: int, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "elaswave/tokens").mkdir(parents=True)
    file = token_cache.cached("", [know(Path(__file__))], lambda stem: token_cache.write_stream(stem, ".uint8", [[1]]))
    make_private_folder(tmp_path / "new")
    assert mode_of(file.parent) == mode_of(tmp_path / "new") == 0o700
