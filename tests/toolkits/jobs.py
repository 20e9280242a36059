"""Runs a toolkit's commands, and compares a run with a kill to one without."""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from elaswave.faults import checker

KILL = '[[fault]]\nwhat = "kill"\nranks = [0]\nstep = {}\nphase = "forward"\n'
STOP_TIMEOUT_S = 60


class JobFailure(Exception):
    """A job has not done what it should."""


def call_command(
    environment: Path, folder: Path, words: Sequence[str], timeout_s: float, variables: Mapping[str, str]
) -> tuple[int, str]:
    """Run any command of an environment in a folder; returns its status and output, which stays there."""
    variables = {
        **os.environ,
        "PATH": f"{environment / 'bin'}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).parents[1]),
        "CUDA_VISIBLE_DEVICES": "",
        **variables,
    }
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # each process would compile torch anew
    log = folder / "output.log"
    command = [environment / "bin" / words[0], *words[1:]]
    with log.open("w") as output:
        process = subprocess.Popen(
            command, cwd=folder, env=variables, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        raise JobFailure(f"has not ended within {timeout_s} s; see {log}") from None
    finally:
        _end(process)
    return process.returncode, log.read_text(errors="replace")


def _end(process: subprocess.Popen) -> None:
    """End a command that still runs, and its children: that of a toolkit passes no signal on to its torchrun."""
    if process.poll() is not None:
        return
    os.killpg(process.pid, signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT_S)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def same_digests(killed: Path, undisturbed: Path) -> None:
    reference = checker.digests(undisturbed)
    if violations := checker.violations(checker.check(killed, reference=reference)):
        raise JobFailure(f"{violations[0]}; see {killed}")
    if not any(reference.values()) or checker.digests(killed) != reference:
        raise JobFailure(f"other steps than without the kill, or no digests; see {killed}")
