"""A job runs each milestone's command once, also if the worker that has started it is killed."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.training import TINY, WAIT_TIMEOUT_S

from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

# Its first call kills the worker that has started it, which is the parent of its own parent.
COMMAND = """
import os, pathlib, sys, psutil
assert pathlib.Path(sys.argv[1], "elaswave.json").is_file()
is_first = not os.path.exists("calls")
with open("calls", "a") as calls:
    print(pathlib.Path(sys.argv[1]).name, file=calls)
if is_first:
    psutil.Process().parent().parent().kill()
sys.exit(3 if is_first else 0)
"""
# Steps go on until the command has had its effect, however busy the machine is.
CALLBACK = """
import os, time

class Patient:
    def on_step_committed(self, event):
        if event["step"] > 8 and not os.path.exists("calls"):
            time.sleep(1)
"""


@pytest.mark.slow
def test_commands_run_once_through_a_kill(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(TINY.format(steps=40))
    (tmp_path / "patient.py").write_text(CALLBACK)
    (tmp_path / "command.py").write_text(COMMAND)
    settings = {
        "checkpoint.every_steps": 4,
        "checkpoint.save_retain_interval": 8,
        "checkpoint.on_milestone": shlex.join([sys.executable, "command.py", "{path}"]),
        "run.callbacks": json.dumps(["patient:Patient"]),
    }
    options = [
        "--workers=2",
        "--spares=0",
        "--run.folder=runs",
        *(f"--{key}={value}" for key, value in settings.items()),
    ]
    command = [sys.executable, "-m", "elaswave", "launch", "run.toml", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=4 * WAIT_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "calls").read_text().split() == [f"step-{step:08d}" for step in range(8, 41, 8)]
    assert "step-00000008, and is not repeated: exit code 3" in done.stdout + done.stderr
    kinds = [event["kind"] for event in Follower(tmp_path / "runs/latest").drain()]
    assert Kind.RECOVERY in kinds
    assert kinds.count(Kind.MILESTONE_COMMAND) == 5
