"""What a worker leaves behind when it ends with an error, and how its agent shows that."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from elaswave.launch.agent.output import ErrorPrinter
from elaswave.launch.bootstrap import EXIT_REFUSED, PARENT_PID
from elaswave.launch.mailbox import VARIABLE, Mailbox
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.exit_report import ERROR_FILE, NODE_SOCKET, ExitReport

BUG = "import elaswave\nnothing_of_that_name"
SETTING = "import elaswave\nelaswave.load_config(None, ['--training.steps=0'])"


@pytest.fixture
def worker_mailbox(monkeypatch: pytest.MonkeyPatch):
    opened = Mailbox()
    monkeypatch.setenv(VARIABLE, opened.variables[VARIABLE])
    yield opened
    opened.close()


def run(code: str, file: Path, parent: int | None = None) -> subprocess.CompletedProcess[str]:
    variables = {NODE_SOCKET: "@x", ERROR_FILE: str(file), PARENT_PID: str(parent or os.getpid())}
    return subprocess.run([sys.executable, "-c", code], env={**os.environ, **variables}, stderr=None, text=True)


@pytest.mark.parametrize(
    ("code", "status", "error"), [(BUG, 1, "NameError: name"), (SETTING, EXIT_REFUSED, "training.steps")]
)
def test_importing_elaswave_is_enough(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], code: str, status: int, error: str, worker_mailbox: Mailbox
):
    file = tmp_path / "error.json"
    assert run(code, file).returncode == status
    words = exit_report.read(worker_mailbox)
    assert words.error.startswith(error)
    assert words.trace.startswith("Traceback") == (status == 1)
    assert json.loads(file.read_text())["message"] == words.error, "torch reads it, too"
    assert not capfd.readouterr().err, "it is left to the agent"


def test_the_error_is_shown_where_torch_has_a_process_group(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    group = "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1)"
    file = tmp_path / "error.json"  # without a mailbox, the worker has to say it itself
    assert run(f"import elaswave, torch.distributed as dist\n{group}\n{SETTING}", file).returncode == EXIT_REFUSED
    assert "elaswave: error: training.steps" in capfd.readouterr().err


def test_a_process_that_a_worker_starts_speaks_for_itself(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    file = tmp_path / "error.json"
    assert run(BUG, file, parent=(1 << 22) + 1).returncode == 1
    assert not file.exists()
    assert "NameError" in capfd.readouterr().err


def test_a_script_between_agent_and_worker_changes_nothing(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    file = tmp_path / "error.json"
    inner = f"import os, subprocess, sys; subprocess.run([sys.executable, '-c', {BUG!r}])"
    code = f"import elaswave, subprocess, sys\nsubprocess.run([sys.executable, '-c', {BUG!r}])"
    assert run(inner, file).returncode == 0
    assert file.exists()
    file.unlink()
    assert run(code, file).returncode == 0
    assert not file.exists(), "what a worker starts is none"
    assert "NameError" in capfd.readouterr().err


def test_the_report_needs_no_storage(worker_mailbox: Mailbox):
    assert exit_report.read(worker_mailbox) is None
    assert run(BUG, Path("/proc/nowhere/error.json")).returncode == 1
    assert exit_report.read(worker_mailbox).error.startswith("NameError")


def test_errors_that_differ_in_numbers_are_shown_once():
    told = ErrorPrinter()
    first = told.line(
        "rank 0", ExitReport(error="OSError: row 7 at 0xab1", trace="Traceback\nOSError: row 7 at 0xab1\n")
    )
    assert first == "rank 0 ended with an error:\nTraceback\nOSError: row 7 at 0xab1"
    assert told.line("rank 1", ExitReport(error="OSError: row 8 at 0xff", trace="x")) == (
        "rank 1 ended with the same error (2 times now)"
    )
    assert "KeyError" in told.line("rank 1", ExitReport(error="KeyError: 'a'"))


@pytest.mark.parametrize(
    ("exit_code", "words", "failed"),
    [
        (1, ExitReport(error="x", trace="x", has_finished=True), True),
        (1, ExitReport(error="x", trace="x"), False),  # it failed at work, and the others have finished without it
        (3, None, True),
        (EXIT_REFUSED, None, False),
        (-9, None, False),
    ],
)
def test_only_an_error_behind_the_loop_fails_a_job_that_is_done(exit_code: int, words: ExitReport | None, failed: bool):
    assert exit_report.failed_after_loop(exit_code, words) is failed
