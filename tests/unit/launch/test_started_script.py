"""A worker that comes later runs the script that the others run, whatever has become of the file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from elaswave.launch.launcher import started_script
from elaswave.launch.launcher.started_script import SCRIPT_TEXT, StartedScript

SCRIPT = """import sys, traceback, helper
print("as it was", __name__, __file__ == sys.argv[0], helper.VALUE, sys.argv[1:])
try:
    raise ValueError("here")  # the line
except ValueError:
    traceback.print_exc()
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    (tmp_path / "helper.py").write_text("VALUE = 7")
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


def run(started: StartedScript, words: list[str]) -> subprocess.CompletedProcess[str]:
    environment = dict(os.environ)
    started.tell(environment)
    command = [sys.executable, "-u", "-m", started_script.__name__, *words[1:]]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("change", ["print('edited')", "a syntax error", None])
def test_an_edited_script_is_run_as_it_was(script: Path, change: str | None):
    words = ["-u", str(script), "--lr", "1"]
    started = StartedScript(words)
    script.unlink() if change is None else script.write_text(change)
    done = run(started, words)
    assert done.stdout == "as it was __main__ True 7 ['--lr', '1']\n"
    assert 'raise ValueError("here")  # the line' in done.stderr
    started.close()


def test_a_script_that_nobody_has_touched_is_run_as_ever(script: Path):
    environment = {SCRIPT_TEXT: "an older one"}
    StartedScript(["-u", str(script), "x"]).tell(environment)
    assert environment == {}


@pytest.mark.parametrize("words", [["-u", "-m", "this", "x"], ["x.sh", "y"], []])
def test_modules_and_other_programs_are_left_alone(words: list[str]):
    environment: dict[str, str] = {}
    StartedScript(words).tell(environment)
    assert environment == {}
