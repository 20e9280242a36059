"""Who is a worker, whatever stands between it and its launcher, or if there is none."""

import os
import subprocess
import sys

import pytest

from elaswave.launch.bootstrap import PARENT_PID, WORKER_PID
from elaswave.launch.worker.node_client import rank_variables

LOOK = "from elaswave.launch import bootstrap as b, start; start.start(); print(b.is_worker_itself(), flush=True)"
WRAPPER = '"$@"; exit $?'
"""A script of the user's own, which sets something up and starts the worker as a child."""


def environment(**more: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in (PARENT_PID, WORKER_PID)} | more


def test_a_script_may_stand_between_agent_and_worker():
    command = ["bash", "-c", WRAPPER, "wrapper", sys.executable, "-c", LOOK]
    done = subprocess.run(command, env=environment(**{PARENT_PID: str(os.getpid())}), capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout == b"True\n", done.stderr


def test_a_process_without_a_launcher_outlives_the_shell_that_started_it():
    """As with `nohup python script.py &` and a log-out."""
    code = f"{LOOK}; import os, sys; sys.stdin.read(); print('still here', os.getppid())"
    command = ["bash", "-c", '"$@" <&0 & wait', "shell", sys.executable, "-c", code]
    shell = subprocess.Popen(command, env=environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert shell.stdout.readline() == b"False\n"
    shell.kill()
    shell.wait()
    shell.stdin.close()
    assert shell.stdout.read().startswith(b"still here")


@pytest.mark.parametrize(
    ("given", "changed"),
    [
        ({"LOCAL_RANK": "0", "RANK": "4"}, {"LOCAL_RANK": "2", "RANK": "6"}),
        ({"ELASWAVE_LOCAL_RANK": "0"}, {"ELASWAVE_LOCAL_RANK": "2"}),
        (
            {"LOCAL_RANK": "0", "RANK": "7", "ELASWAVE_LOCAL_RANK": "3", "ELASWAVE_GPUS_OF_RANKS": "0,1,2,3"},
            {"ELASWAVE_LOCAL_RANK": "2", "RANK": "6"},
        ),
        ({}, {}),
    ],
)
def test_a_spare_gets_the_variables_of_the_place_that_it_takes(given, changed):
    assert rank_variables(2, given) == changed
