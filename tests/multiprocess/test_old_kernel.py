"""Without pidfds, a failed script restarts, a stop waits for its save, and nothing outlives the job."""

import signal
import sys

import pytest
from support.agents import TORCHRUN
from support.launch_job import ToyJob

SCRIPT = """
import os, pathlib, signal, subprocess, time
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), signal.SIGKILL)
subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, lambda *_: pathlib.Path("stops").touch())
pathlib.Path("runs-again").touch()
while not os.path.exists("stops"):
    time.sleep(0.01)
time.sleep(0.5)  # the save, which an agent that doesn't wait would cut short
pathlib.Path("saved").touch()
"""
LAUNCHERS = {
    "elaswave": [sys.executable, "-m", "elaswave.cli.main", "run", "--workers=1"],
    "torchrun": [*TORCHRUN, "--rdzv-backend=elaswave", "--max-restarts=1"],
}


@pytest.mark.parametrize(
    ("launcher", "number"),
    [("elaswave", signal.SIGTERM), pytest.param("torchrun", signal.SIGKILL, marks=pytest.mark.slow)],
)
def test_a_script_restarts_and_saves_at_a_stop(launcher, number, job: ToyJob):
    (job.folder / "script.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "support.old_kernel", *LAUNCHERS[launcher], "script.py"]
    agent = job.start(command, {"ELASWAVE_FORK_SERVER": "1"})
    job.wait_until((job.folder / "runs-again").exists)
    agent.send_signal(number)
    is_stop = number == signal.SIGTERM
    assert job.ended(agent) == (128 + number if is_stop else -number), job.story()
    assert (job.folder / "saved").exists() == is_stop
