"""Starts Python programs from a process that has imported torch already, which saves each test some seconds.

Servers are forks of each other, so that torch and transformers are imported once for a process of pytest.
"""

import atexit
import contextlib
import os
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from support.job_budget import count_job

from elaswave.launch import bootstrap
from elaswave.launch.agent.fork_server import EARLY_PREFIXES, AdoptedProcess, ForkServer, environment_at_start
from elaswave.launch.agent.started_script import StartedScript

TESTS = Path(__file__).parents[1]
TORCHRUN = str(TESTS / "support" / "torchrun.py")
TORCHRUN_THERE = str(TESTS / "support" / "torchrun_there.py")
TORCHRUN_FRAMEWORKS = str(TESTS / "support" / "torchrun_frameworks.py")
FORKED_SERVER = str(TESTS / "support" / "dist-packages" / "forked_server.py")
OF_EVERY_JOB = ("elaswave.launch.agent.local_agent", "elaswave.control.service.node")
OF_EVERY_JOB += ("elaswave.state.checkpoint.tensors",)
TRAINER = ("transformers.trainer", "deepspeed")  # accelerate imports the second one where it is installed
FRAMEWORKS = ("transformers.models.llama.modeling_llama", "datasets", "lightning")
FRAMEWORKS += (
    "trl.SFTTrainer",
    "trl.DPOTrainer",
    "trl.RewardTrainer",
    "support.frameworks.titan_on_cpu",
    "support.frameworks.titan_recipes",
)
"""Imported ahead for `TORCHRUN_FRAMEWORKS`, and so for the workers that it forks."""
ENVIRONMENT = {
    "PYTHONPATH": f"{TESTS.parent}:{TESTS}",
    "OMP_NUM_THREADS": "1",
    **bootstrap.worker_variables({}),  # as `elaswave run` sets them, so that workers are forked from their agent
}
"""What a program needs to be forked; with other such variables, its test fails."""
FIRST = {**environment_at_start(), "CUDA_VISIBLE_DEVICES": ""}
Process = subprocess.Popen[bytes] | AdoptedProcess


class ForkedServer(ForkServer):
    """A server that begins as a fork of `parent`, and so has its imports."""

    def __init__(
        self, parent: ForkServer, script: StartedScript, modules: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self._parent = parent
        super().__init__(script, modules, environment)

    def _start_process(self, server_end: socket.socket, environment: Mapping[str, str]) -> AdoptedProcess:
        with contextlib.chdir(self._folder):
            return fork(self._parent, [FORKED_SERVER], environment, 1, 2, server_end.fileno())


@cache
def _server(path: str, modules: Sequence[str]) -> ForkServer:
    """`path`: PYTHONPATH of its programs, by which torch finds a pretended device."""
    script = StartedScript([TORCHRUN])
    environment = {**FIRST, **ENVIRONMENT, "PYTHONPATH": path}
    with contextlib.chdir(TESTS.parent):  # in a test's folder, it would be taken for a process of that test
        if modules == OF_EVERY_JOB:
            server = ForkServer(script, modules, environment)
        else:
            parent = _server(path, OF_EVERY_JOB if modules == TRAINER else TRAINER)
            server = ForkedServer(parent, script, modules, environment)
    atexit.register(server.stop)
    return server


def parent_for(path: str, modules: Sequence[str]) -> ForkServer:
    """Return the server that has done most of the imports that these modules need."""
    needs_trainer = any(name.startswith(("transformers.trainer", "trl.")) for name in modules)
    return _server(path, TRAINER if needs_trainer else OF_EVERY_JOB)


def fork(server: ForkServer, words: Sequence[str], environment: Mapping[str, str], *streams: int) -> AdoptedProcess:
    """Fork a program, or fail: an interpreter in its place would cost many seconds unnoticed."""
    process = server.fork(words, environment, *streams)
    if process is None:
        changed = sorted(name for name, _ in environment.items() ^ {**FIRST, **ENVIRONMENT}.items())
        raise AssertionError(
            f"no fork for {words[0]}: imports have read one of {[*dict.fromkeys(changed)]}, or the server has failed. "
            "A test that needs a new interpreter starts one itself, such as `agents.COLD`."
        )
    return process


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
    count_job()
    server = _server(environment["PYTHONPATH"], FRAMEWORKS if words[0] == TORCHRUN_FRAMEWORKS else OF_EVERY_JOB)
    with contextlib.chdir(folder):
        return fork(server, words, environment, output, errors)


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
