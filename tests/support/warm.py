"""Starts Python programs from a process that has imported torch already, which saves each test some seconds."""

import atexit
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from elaswave.launch import bootstrap
from elaswave.launch.agent.fork_server import EARLY_PREFIXES, AdoptedProcess, ForkServer, environment_at_start
from elaswave.launch.agent.started_script import StartedScript

TESTS = Path(__file__).parents[1]
TORCHRUN = str(TESTS / "support" / "torchrun.py")
TORCHRUN_THERE = str(TESTS / "support" / "torchrun_there.py")
TORCHRUN_FRAMEWORKS = str(TESTS / "support" / "torchrun_frameworks.py")
FRAMEWORKS = ("transformers.trainer", "transformers.models.llama.modeling_llama", "datasets", "deepspeed", "lightning")
FRAMEWORKS += ("trl.SFTTrainer", "trl.DPOTrainer", "trl.RewardTrainer", "support.titan_on_cpu", "support.titan_recipes")
"""Imported ahead for that one, and so for the workers that it forks."""
ENVIRONMENT = {
    "PYTHONPATH": f"{TESTS.parent}:{TESTS}",
    "OMP_NUM_THREADS": "1",
    **bootstrap.worker_variables({}),  # as `elaswave run` sets them, so that workers are forked from their agent
}
"""What a program needs to be forked; those with other such variables get an interpreter of their own."""
FIRST = {**environment_at_start(), "CUDA_VISIBLE_DEVICES": ""}
Process = subprocess.Popen[bytes] | AdoptedProcess


@cache
def _server(path: str, modules: Sequence[str] = ()) -> ForkServer:
    """`path`: PYTHONPATH of its programs, by which torch finds a pretended device."""
    server = ForkServer(StartedScript([TORCHRUN]), modules, environment={**FIRST, **ENVIRONMENT, "PYTHONPATH": path})
    atexit.register(server.stop)
    return server


def inherited() -> dict[str, str]:
    """Variables of this process, without those of its imports: with scikit-learn's, no program would be forked."""
    return {name: value for name, value in os.environ.items() if name in FIRST or not name.startswith(EARLY_PREFIXES)}


def start(words: Sequence[str], environment: Mapping[str, str], folder: Path, output: int, errors: int) -> Process:
    """Start `python WORDS...` in a session of its own.

    Args:
        words: `SCRIPT ...` or `-m MODULE ...`.
        environment: the whole environment.
        folder: working directory.
        output, errors: descriptors for what it prints.
    """
    server = _server(environment["PYTHONPATH"], FRAMEWORKS if words[0] == TORCHRUN_FRAMEWORKS else ())
    with contextlib.chdir(folder):
        process = server.fork(words, environment, output, errors)
        if process is None:
            process = subprocess.Popen(
                [sys.executable, "-u", *words], env=environment, stdout=output, stderr=errors, start_new_session=True
            )
        return process


def run(words: Sequence[str], timeout_s: float, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `python WORDS...` to its end, as `subprocess.run` does with captured text."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        environment = {**inherited(), **ENVIRONMENT, **variables}
        process = start(words, environment, Path.cwd(), output.fileno(), errors.fileno())
        try:
            status = process.wait(timeout_s)
        finally:
            process.kill()
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(words, status, output.read(), errors.read())
