"""The command line: dispatch, help, and errors as one line instead of a traceback."""

import os
import subprocess
import sys
import types

import pytest

from elaswave.cli.main import COMMANDS, main
from elaswave.errors import ConfigError, LaunchError


def install(monkeypatch: pytest.MonkeyPatch, run: object) -> None:
    module = types.ModuleType("elaswave.cli.report")
    module.run = run  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "elaswave.cli.report", module)


def test_help_names_every_command(capsys: pytest.CaptureFixture[str]):
    assert main(["--help"]) == 0
    shown = capsys.readouterr().out
    assert all(f"  {name} " in shown for name in COMMANDS)
    assert "torchrun --rdzv-backend=elaswave" in shown


def test_no_command_shows_the_help_and_fails(capsys: pytest.CaptureFixture[str]):
    assert main([]) == 2
    assert "commands:" in capsys.readouterr().out


def test_version(capsys: pytest.CaptureFixture[str]):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("elaswave ")


def test_unknown_command_names_the_known_ones(capsys: pytest.CaptureFixture[str]):
    assert main(["lunch"]) == 2
    assert "did you mean launch? use one of run, launch" in capsys.readouterr().err


def test_the_rest_of_the_line_goes_to_the_command(monkeypatch: pytest.MonkeyPatch):
    seen: list[list[str]] = []
    install(monkeypatch, lambda argv: seen.append(argv) or 3)
    assert main(["report", "x", "--lose", "3"]) == 3
    assert seen == [["x", "--lose", "3"]]


@pytest.mark.parametrize(
    ("error", "status"), [(ConfigError("a.b", 3, "use 4"), 2), (LaunchError("no room"), 1), (KeyboardInterrupt(), 130)]
)
def test_our_errors_become_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: BaseException, status: int
):
    def run(argv: list[str]) -> int:
        raise error

    install(monkeypatch, run)
    assert main(["report"]) == status
    err = capsys.readouterr().err
    assert "Traceback" not in err
    assert str(error) in err


def test_output_is_utf8_whatever_the_locale():
    words = [sys.executable, "-m", "elaswave.cli.main", "plan", "configs/train/gpt_tiny.toml"]
    ascii_only = {"PATH": os.environ["PATH"], "LC_ALL": "C", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run(words, capture_output=True, timeout=60, check=True, env=ascii_only, cwd="/")
    assert "█ 100 %" in done.stdout.decode("utf-8")


def test_a_reader_that_went_away_is_no_traceback():
    code = "import sys; from elaswave.cli.main import main; sys.stdin.read(); sys.exit(main(['--help']))"
    child = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    child.stdout.close()
    child.stdout = None
    _, err = child.communicate(timeout=30)
    assert child.returncode == 1
    assert err == b""


def test_ctrl_c_while_a_dataclass_is_made_ends_with_its_status(tmp_path):
    (tmp_path / "interrupted.py").write_text(
        "import sys\nfrom elaswave.cli import main\n"
        "main._dispatch = lambda argv: exec('raise KeyboardInterrupt')\nsys.exit(main.main([]))\n"
    )
    done = subprocess.run([sys.executable, "-m", "interrupted"], cwd=tmp_path, check=False, timeout=60)
    assert done.returncode == 130
