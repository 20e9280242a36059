"""The jobs of the matrix: each runs undisturbed and with a kill, by the commands that users call."""

import math
import os
import re
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from support.matrix.environments import ROOT

from elaswave.faults import checker
from elaswave.faults.run_record import read_record
from elaswave.run.events import Kind

SUPPORT = ROOT / "tests/support"
KILL = '[[fault]]\nwhat = "kill"\nranks = [0]\nstep = {}\nphase = "forward"\n'
TIMEOUT_S = 400
STOP_TIMEOUT_S = 60
OTHER_TRITON = re.compile(r"warning +patches +triton .*")  # each torch brings its own, and only one is tested


class JobFailure(Exception):
    """A job has not done what it should."""


def call(environment: Path, folder: Path, words: Sequence[str], **variables: str) -> tuple[int, str]:
    """Run `elaswave WORDS` of an environment in a new folder; returns its status and output, which stays there."""
    folder.mkdir(parents=True)
    return call_command(environment, folder, ["elaswave", *words], TIMEOUT_S, variables)


def call_command(
    environment: Path, folder: Path, words: Sequence[str], timeout_s: float, variables: Mapping[str, str]
) -> tuple[int, str]:
    """Run any command of an environment in a folder; returns its status and output, which stays there."""
    variables = {
        **os.environ,
        "PATH": f"{environment / 'bin'}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": str(SUPPORT.parent),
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


def succeed(environment: Path, folder: Path, words: Sequence[str], **variables: str) -> str:
    status, output = call(environment, folder, words, **variables)
    output = OTHER_TRITON.sub("", output)
    problems = [word for word in ("Traceback", "is not tested", "leaked") if word in output]
    if status or problems:
        raise JobFailure(f"status {status}, {problems or 'no traceback'}; see {folder / 'output.log'}")
    return output


def same_digests(killed: Path, undisturbed: Path) -> None:
    reference = checker.digests(undisturbed)
    if violations := checker.violations(checker.check(killed, reference=reference)):
        raise JobFailure(f"{violations[0]}; see {killed}")
    if not any(reference.values()) or checker.digests(killed) != reference:
        raise JobFailure(f"other steps than without the kill, or no digests; see {killed}")


def same_losses(killed: Path, undisturbed: Path) -> None:
    """DeepSpeed's own engine sums floats, whose bits depend on the number of workers."""
    losses, reference = (
        {event["step"]: event["loss"] for event in read_record(run).commits} for run in (killed, undisturbed)
    )
    if losses.keys() != reference.keys() or not all(
        math.isclose(losses[step], reference[step], abs_tol=1e-6) for step in losses
    ):
        raise JobFailure(f"other losses than without the kill; see {killed}")


@dataclass(frozen=True)
class ElasticJob:
    """Rank 0 is killed in each of some steps; if the script `awaits_replacement`, each new worker has to train, too."""

    command: str
    arguments: Sequence[str]
    steps: Sequence[int]
    awaits_replacement: bool = True
    workers: int = 2
    compare: Callable[[Path, Path], None] = same_digests

    def words(self, *options: str) -> list[str]:
        return [self.command, f"--workers={self.workers}", *options, *self.arguments]

    def __call__(self, environment: Path, folder: Path) -> None:
        expected = succeed(environment, folder / "undisturbed", self.words("--spares=0"))
        faults = folder / "kill.toml"
        faults.write_text("".join(map(KILL.format, self.steps)))
        words = self.words(f"--spares={int(self.awaits_replacement)}", f"--faults={faults}")
        output = succeed(environment, folder / "killed", words, COMPLETE_AT=str(self.steps[0] + 1))
        killed, undisturbed = (folder / name / "runs/latest" for name in ("killed", "undisturbed"))
        record = read_record(killed)
        if len(record.all(Kind.FAULT)) != len(self.steps):
            raise JobFailure(f"a kill has not happened; see {killed}")
        trained = {event["worker_id"] for event in record.commits}
        if self.awaits_replacement and len(trained) != self.workers + len(self.steps):
            raise JobFailure(f"no replacement has trained; see {killed}")
        self.compare(killed, undisturbed)
        if _results(output) != _results(expected):
            raise JobFailure(f"the script prints {_results(output)}, and without the kill {_results(expected)}")

    def expect_refusal(self, environment: Path, folder: Path) -> None:
        status, output = call(environment, folder, self.words())
        if status != 2 or len(output.splitlines()) != 1 or (folder / "runs").exists():
            raise JobFailure(f"is not refused in one line before anything starts; see {folder / 'output.log'}")


def _results(output: str) -> set[str]:
    return {line for line in output.splitlines() if line.startswith("bits ")}


def restarted_ddp(environment: Path, folder: Path) -> None:
    """A script that keeps its processes starts again from its own checkpoint."""
    for name, kills in (("undisturbed", "none"), ("killed", "backward-2-1")):
        succeed(environment, folder / name, ["run", "--workers=2", str(SUPPORT / "scripts/ddp_script.py"), ".", kills])
    if not (folder / "killed/backward-2-1").exists():
        raise JobFailure(f"nobody was killed; see {folder}")
    program = (
        "import sys, torch; weights = [torch.load(f'{name}/snapshot.pt')[0] for name in sys.argv[1:]];"
        "torch.testing.assert_close(*weights, rtol=0, atol=0)"
    )
    words = [environment / "bin/python", "-c", program, "killed", "undisturbed"]
    if subprocess.run(words, cwd=folder, timeout=TIMEOUT_S, check=False).returncode:
        raise JobFailure(f"other weights than without the kill; see {folder}")


def doctor(environment: Path, folder: Path) -> None:
    """Also that the loops are compiled, and that torchrun has the names with which single workers are replaced."""
    for line in succeed(environment, folder, ["doctor"]).splitlines():
        if line.startswith("warning") and line.split()[1] in ("python", "torch", "torchrun's", "inner", "patches"):
            raise JobFailure(line)


def _script(name: str, *arguments: str) -> list[str]:
    return [str(SUPPORT / name), *arguments]


LAYERS = [str(ROOT / "configs/train/gpt_tiny.toml"), "--training.steps=6", "--parallelism.stages=2"]
DEEPSPEED = _script("scripts/deepspeed_script.py", f"--config={SUPPORT / 'matrix/deepspeed.toml'}")
JOBS: dict[str, Callable[[Path, Path], None]] = {
    "doctor": doctor,
    "loop": ElasticJob("run", _script("matrix/loop_script.py"), [4, 10]),
    "sharded": ElasticJob("run", _script("matrix/sharded_script.py"), [3], workers=3),
    "layers": ElasticJob("launch", LAYERS, [3], awaits_replacement=False, workers=4),
    "deepspeed": ElasticJob("run", DEEPSPEED, [4], awaits_replacement=False, compare=same_losses),
    "transformers": ElasticJob("run", _script("scripts/transformers_script.py", "out"), [7]),
    "accelerate": ElasticJob("run", _script("scripts/accelerate_script.py", "out"), [8]),
    "lightning": ElasticJob("run", _script("scripts/lightning_script.py", "trainer", "out"), [12]),
    # The survivor runs the body of a loop for both, which counts by `enumerate` and ends by `break`.
    "fabric": ElasticJob("run", _script("scripts/main_lost_script.py", "fabric", "out"), [3], awaits_replacement=False),
    "ddp": restarted_ddp,
}
