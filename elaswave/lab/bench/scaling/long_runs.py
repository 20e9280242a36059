"""A part of `growth`: the time of a resume, and of a replacement without a standby, early and late in a run.

Each is timed from the command, or from the SIGKILL, to the end of the first new step, and compared with the library's
own resume under torchrun. The steps after a resume are timed, too. The model is so small that they show the fixed
cost of a healthy step.
"""

import math
import signal
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from elaswave.lab.bench.harness.jobs import Processes
from elaswave.lab.bench.harness.result import PROGRESS, Spread, paired_ratios, spread
from elaswave.lab.bench.scaling.long_run_scripts import COMMON, FRONT_ENDS
from elaswave.state.checkpoint import folders

GOAL = 1.2
WORKERS = 2
TIMEOUT_S = 600.0
STEP_TIMEOUT_S = 0.5  # for each step of the runs that write the checkpoints
SETTLE_STEPS = 100  # between a resume and the kill
TAIL_BYTES = 200
LIBRARY = "the library's resume_s"
METRICS = ("resume_s", "replacement_s")


class StepRecord(NamedTuple):
    """The record that a worker has ended a step."""

    pid: int
    step: int
    t: float


def contender_name(front_end: str, step: int) -> str:
    return f"{front_end} at step {step:,}"


def prepare(front_end: str, steps: Sequence[int], folder: Path) -> None:
    """Train a framework's script with and without ElasWave, to write the checkpoints that `measure` resumes from.

    There is a checkpoint for each of the `steps`, in `folder`.
    """
    scripts = FRONT_ENDS[front_end]
    folder.mkdir(parents=True)
    for name, text in (("elastic", scripts.elastic), ("plain", scripts.plain)):
        (folder / f"{name}.py").write_text(f"{COMMON}os.chdir({str(folder)!r})\n{text}")
    last = max(steps)
    # The job saves on until it is stopped, and must prune nothing meanwhile.
    saving = [f"--checkpoint.every_steps={math.gcd(*steps)}", "--checkpoint.keep=1000000"]
    runs = (
        (_elaswave_command(folder, *saving, f"--checkpoint.folder={folder / 'checkpoints'}"), {}),
        (_torchrun_command(folder), {"SAVE_AT": " ".join(map(str, steps))}),
    )
    for command, variables in runs:
        PROGRESS.report(f"{front_end}: {last:,} steps with {command[0]}")
        with _running_job(command, variables) as (processes, step_log):
            is_done = _has_reached(step_log, last + SETTLE_STEPS)
            processes.wait(is_done, TIMEOUT_S + last * STEP_TIMEOUT_S, f"step {last}")


def measure(step: int, folder: Path) -> dict[str, float]:
    """Time the library's resume from the checkpoint of `step` and its steps, then ours and a worker's replacement."""
    began = time.time()
    with _running_job(_torchrun_command(folder), {"RESUME_AT": str(step)}) as (processes, step_log):
        library_s = processes.wait(lambda: _first_record(step_log), TIMEOUT_S, "the library's resume").t - began
        library_ms = _time_steps(processes, step_log, step + SETTLE_STEPS)
    checkpoint = folders.path_of_step(folder / "checkpoints", step)
    began = time.time()
    with _running_job(_elaswave_command(folder, f"--checkpoint.resume={checkpoint}"), {}) as (processes, step_log):
        resume_s = processes.wait(lambda: _first_record(step_log), TIMEOUT_S, "the resume").t - began
        step_ms = _time_steps(processes, step_log, step + SETTLE_STEPS)
        pids = {record.pid for record in _read_records(step_log)}
        processes.watch(max(pids))
        killed_t = processes.send(max(pids), signal.SIGKILL)
        replacement_s = processes.wait(lambda: _first_record(step_log, pids), TIMEOUT_S, "the replacement").t - killed_t
    return {
        "resume_s": resume_s,
        "replacement_s": replacement_s,
        LIBRARY: library_s,
        "step_ms": step_ms,
        "the library's step_ms": library_ms,
    }


def ratios_of(
    measured: Mapping[str, Mapping[str, Sequence[float]]], front_ends: Sequence[str], steps: Sequence[int]
) -> dict[str, Spread]:
    """Return the ratios of the times at the latest step to those at the earliest step, and to the library's resume."""
    ratios = dict[str, Spread]()
    for front_end in front_ends:
        early, late = (measured.get(contender_name(front_end, step)) for step in (min(steps), max(steps)))
        if not (early and late):
            continue
        for metric in METRICS:
            name = f"{contender_name(front_end, max(steps))}, {metric}"
            ratios[f"{name} / at step {min(steps):,}"] = spread(paired_ratios(late[metric], early[metric]))
            ratios[f"{name} / the library's resume"] = spread(paired_ratios(late[metric], late[LIBRARY]))
    return ratios


def _elaswave_command(folder: Path, *options: str) -> list[str]:
    return ["elaswave.cli.main", "run", f"--workers={WORKERS}", "--spares=0", *options, str(folder / "elastic.py")]


def _torchrun_command(folder: Path) -> list[str]:
    return ["torch.distributed.run", "--standalone", f"--nproc-per-node={WORKERS}", str(folder / "plain.py")]


@contextmanager
def _running_job(command: Sequence[str], variables: Mapping[str, str]) -> Generator[tuple[Processes, Path]]:
    """Start a job, and yield its processes and the file in which its workers note each finished step (a `StepRecord`).

    torchrun's workers don't end with their agent, so they are watched.
    """
    with Processes() as processes:
        step_log = processes.folder / "stamps"
        step_log.touch()
        log_variables = {"STAMPS": str(step_log), "ELASWAVE_RUNS": str(processes.folder)}
        processes.start("job", command[0], command[1:], {**log_variables, **variables})
        try:
            yield processes, step_log
        finally:
            for pid in {record.pid for record in _read_records(step_log)}:
                processes.watch(pid)


def _time_steps(processes: Processes, step_log: Path, last_step: int) -> float:
    """Wait until a job has ended `last_step`, and return the median time of one worker's steps in milliseconds."""
    processes.wait(_has_reached(step_log, last_step), TIMEOUT_S, "the first steps")
    records = _read_records(step_log)
    ends = [record.t for record in records if record.pid == records[0].pid]
    return 1000 * median(later - earlier for earlier, later in pairwise(ends))


def _read_records(step_log: Path) -> list[StepRecord]:
    """Return the records of finished steps in a file, without a last line that may still be incomplete."""
    return _parse(step_log.read_text().split("\n")[:-1])


def _parse(lines: Sequence[str]) -> list[StepRecord]:
    return [StepRecord(int(pid), int(step), float(t)) for pid, step, t in map(str.split, lines)]


def _first_record(step_log: Path, known_pids: frozenset[int] | set[int] = frozenset()) -> StepRecord | None:
    """Return the first record of a finished step by a worker that is not in `known_pids`, or None so far."""
    return next((record for record in _read_records(step_log) if record.pid not in known_pids), None)


def _has_reached(step_log: Path, step: int) -> Callable[[], bool | None]:
    """Return a poll for `Processes.wait` that gives True once the file `step_log` shows `step` as done, else None."""

    def has_reached() -> bool | None:
        with step_log.open("rb") as file:
            with suppress(OSError):  # a shorter file is read from its start
                file.seek(-TAIL_BYTES, 2)
            last_stamps = _parse(file.read().decode().split("\n")[1:-1])  # the first and the last line may be cut
        return any(record.step >= step for record in last_stamps) or None

    return has_reached
