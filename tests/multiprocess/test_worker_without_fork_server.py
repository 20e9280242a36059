"""A worker with an interpreter of its own begins as a forked one does."""

import os
import signal
import subprocess
import sys

from elaswave.launch.bootstrap import PARENT_PID

SCRIPT = """
import ctypes
number = ctypes.c_int()
ctypes.CDLL(None).prctl(2, ctypes.byref(number))  # PR_GET_PDEATHSIG
print(number.value)
"""


def test_it_dies_with_its_agent_from_the_first_line_of_its_script_on(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "elaswave.launch.agent.started_script", str(tmp_path / "train.py")]
    environment = os.environ | {PARENT_PID: str(os.getpid())}
    assert int(subprocess.check_output(command, env=environment, timeout=60)) == signal.SIGKILL
