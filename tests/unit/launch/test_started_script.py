"""A worker that comes later runs the script that the others run, whatever has become of the file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from elaswave.launch.agent import started_script
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.worker.script_facts import original_of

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


def run(started: StartedScript) -> subprocess.CompletedProcess[str]:
    environment = os.environ | started.variables()
    command = [sys.executable, "-u", "-m", started_script.__name__, *started.words]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("change", ["print('edited')", "a syntax error", None])
def test_an_edited_script_is_run_as_it_was(script: Path, change: str | None):
    started = StartedScript([str(script), "--lr", "1"])
    script.unlink() if change is None else script.write_text(change)
    done = run(started)
    assert done.stdout == "as it was __main__ True 7 ['--lr', '1']\n"
    assert 'raise ValueError("here")  # the line' in done.stderr
    started.close()


def test_the_copy_stands_only_for_the_script_and_not_for_programs_that_it_starts(script: Path):
    started = StartedScript([str(script)])
    script.write_text("print('edited')")
    helper = script.with_name("helper.py")
    assert original_of(str(script), started.variables()).read_text() == SCRIPT
    assert original_of(str(helper), started.variables()) == helper
    started.close()


@pytest.mark.parametrize("words", [["-c", "pass"], ["missing.py"], ["."], []])
def test_what_is_neither_a_module_nor_a_file_is_left_to_python(words: list[str]):
    assert not StartedScript(words).is_known


@pytest.mark.parametrize(
    ("words", "text", "joins_job"),
    [
        (["train.py"], "import elaswave", True),
        (["-m", "train"], "import elaswave", True),
        (["-m", "elaswave.lab.bench.parts.accelerator_checks"], "", True),
        (["train.py"], "import torch", False),
        (["train.py"], "import elaswave\ndist.init_process_group()", False),
    ],
)
def test_spares_start_with_the_workers_however_an_elastic_script_is_started(
    words: list[str], text: str, joins_job: bool, script: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(script.parent)
    script.write_text(text)
    assert StartedScript(words).joins_job is joins_job
