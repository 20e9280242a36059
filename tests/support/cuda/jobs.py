"""Jobs on the stand-in for CUDA, started from a process that has done their imports."""

import atexit
import contextlib
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import pytest
from support import warm
from support.cuda.course import STEPS, WORKERS
from support.cuda.machine import BUILT, HAS_CUDA, MISUSES, NEEDS_CUDA, Machine

from elaswave.faults import checker
from elaswave.faults.run_record import read_record
from elaswave.launch.agent.fork_server import ForkServer
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.launch_settings import COUNTS_WITH_NVML, GRACE_VARIABLE, free_port

TIMEOUT_S = 240
KILL = '[[fault]]\nwhat = "kill"\nranks = [1]\nstep = {}\nphase = "forward"\n'
MARKS = [pytest.mark.slow, pytest.mark.skipif(not HAS_CUDA, reason=NEEDS_CUDA)]
LATE_DRIVER = {"ELASWAVE_SETTINGS": "--elasticity.recheck=0"}  # or a loop's standby starts it before a GPU is lost
TRANSFORMERS = ("transformers.trainer", "transformers.models.llama.modeling_llama", "peft")
TRL = ("datasets", "trl.SFTTrainer")
LIGHTNING = ("lightning",)


def _environment(machine: Machine) -> dict[str, str]:
    return {**warm.inherited(), **warm.ENVIRONMENT, **machine.variables(), COUNTS_WITH_NVML: "1"}


@cache
def _server(imports: Sequence[str], keeps_lock: bool, packages: Sequence[Path]) -> ForkServer:
    machine = Machine(BUILT / "imports", keeps_lock=keeps_lock, packages=packages)
    script, environment = StartedScript([warm.TORCHRUN]), _environment(machine)
    if imports:
        parent = _server(TRANSFORMERS if imports == TRL else (), keeps_lock, packages)
        server = warm.ForkedServer(parent, script, imports, environment)
    else:
        server = ForkServer(script, warm.OF_EVERY_JOB, environment)
    atexit.register(server.stop)
    return server


@dataclass(frozen=True)
class Run:
    machine: Machine
    folder: Path
    output: str

    @property
    def commits(self) -> list[dict]:
        return list(read_record(self.folder / "run").commits)

    @property
    def losses(self) -> dict[int, float]:
        return {commit["step"]: commit["loss"] for commit in self.commits}

    @property
    def workers_at_end(self) -> int:
        return sum(commit["step"] == STEPS for commit in self.commits)

    @property
    def gpus_used(self) -> list[int]:
        """One entry for each context that a process has had."""
        return sorted(entry.number for entry in self.machine.log("context"))

    @property
    def recomputed_steps(self) -> list[int]:
        return [*map(int, re.findall(r"the snapshot of step (\d+) had not arrived", self.output))]

    def check_same_bits(self, healthy: Run) -> None:
        reference = checker.digests(healthy.folder / "run")
        assert any(reference.values())
        assert checker.digests(self.folder / "run") == reference, self.output
        for path in healthy.folder.glob("final/*.safetensors"):
            assert (self.folder / "final" / path.name).read_bytes() == path.read_bytes()


def in_window(folder: Path, mishap: str) -> dict[str, str]:
    """Variables for a kill while a snapshot travels; see `window_kills`."""
    (folder / mishap).mkdir()
    return {"MISHAPS": mishap, "MARKS": str(folder / mishap), "CHUNK_BYTES": "4096"}


def run_job(
    folder, words, *, imports=(), kill_at=0, spares=0, machine=None, status=0, workers=WORKERS, **variables
) -> Run:
    """`machine` has fields of `Machine`."""
    machine = replace(Machine(folder / "machine"), **machine or {})
    environment = _environment(machine) | variables | {"COURSE_WORKERS": str(workers)}
    environment |= {"ELASWAVE_RUN_FOLDER": str(folder / "run"), "ELASWAVE_SPARES": str(spares), GRACE_VARIABLE: "0.05"}
    environment.setdefault("ELASWAVE_SPARE_DELAY_S", "1000")
    environment["ELASWAVE_FALLBACK"] = variables.get("ELASWAVE_FALLBACK", "0")
    (folder / "run").mkdir()
    if kill_at:
        (folder / "faults.toml").write_text(KILL.format(kill_at))
        environment["ELASWAVE_FAULTS"] = str(folder / "faults.toml")
    options = ["--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--max-restarts=2"]
    command = [warm.TORCHRUN, *options, f"--nproc-per-node={workers}", *map(os.fspath, words)]
    server = _server(imports, machine.keeps_lock, machine.packages)
    with contextlib.chdir(folder), open("output.log", "w") as log:
        agent = warm.fork(server, command, environment, log.fileno(), log.fileno())
    try:
        exit_code = agent.wait(TIMEOUT_S)
    finally:
        agent.kill()
    output = (folder / "output.log").read_text()
    assert exit_code == status, output
    assert not machine.log(*MISUSES)
    return Run(machine, folder, output)
