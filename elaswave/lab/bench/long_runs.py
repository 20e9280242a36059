"""A part of `growth`: the time of a resume, and of a replacement without a standby, early and late in a run.

Each is timed from the command, or from the SIGKILL, to the end of the first new step, beside the library's own resume
under torchrun.

Single runs vary much: in the manual's runs, Lightning's own resume took 13 s at step 100, and less at step 10,000.
"""

import math
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from elaswave.lab.bench.jobs import Processes
from elaswave.lab.bench.long_run_scripts import COMMON, FRONT_ENDS
from elaswave.lab.bench.result import PROGRESS, Spread, paired_ratios, spread
from elaswave.state.checkpoint import folders

GOAL = 1.2
WORKERS = 2
TIMEOUT_S = 600.0
STEP_TIMEOUT_S = 0.5  # for each step of the runs that write the checkpoints
SETTLE_STEPS = 20  # between a resume and the kill
TAIL_BYTES = 200
LIBRARY = "the library's resume_s"
METRICS = ("resume_s", "replacement_s")


class Stamp(NamedTuple):
    """The record that a worker has ended a step."""

    pid: int
    step: int
    t: float


def contender_name(front_end: str, step: int) -> str:
    return f"{front_end} at step {step:,}"


def prepare(front_end: str, steps: Sequence[int], folder: Path) -> None:
    """Train a front end's script with and without ElasWave, to write the checkpoints that `measure` resumes from.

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
        (_plain(folder), {"SAVE_AT": " ".join(map(str, steps))}),
    )
    for command, variables in runs:
        PROGRESS.tell(f"{front_end}: {last:,} steps with {command[0]}")
        with _started(command, variables) as (processes, stamps):
            is_through = _has_reached(stamps, last + SETTLE_STEPS)
            processes.wait(is_through, TIMEOUT_S + last * STEP_TIMEOUT_S, f"step {last}")


def measure(step: int, folder: Path) -> dict[str, float]:
    """Time the library's resume from the checkpoint of `step`, then our resume and a worker's replacement."""
    began = time.time()
    with _started(_plain(folder), {"RESUME_AT": str(step)}) as (processes, stamps):
        library_s = processes.wait(lambda: _first(stamps), TIMEOUT_S, "the library's resume").t - began
    checkpoint = folders.path_of_step(folder / "checkpoints", step)
    began = time.time()
    with _started(_elaswave_command(folder, f"--checkpoint.resume={checkpoint}"), {}) as (processes, stamps):
        resume_s = processes.wait(lambda: _first(stamps), TIMEOUT_S, "the resume").t - began
        processes.wait(_has_reached(stamps, step + SETTLE_STEPS), TIMEOUT_S, "the first steps")
        pids = {stamp.pid for stamp in _read(stamps)}
        processes.watch(max(pids))
        killed = processes.send(max(pids), signal.SIGKILL)
        replacement_s = processes.wait(lambda: _first(stamps, pids), TIMEOUT_S, "the replacement").t - killed
    return {"resume_s": resume_s, "replacement_s": replacement_s, LIBRARY: library_s}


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


def _plain(folder: Path) -> list[str]:
    return ["torch.distributed.run", "--standalone", f"--nproc-per-node={WORKERS}", str(folder / "plain.py")]


@contextmanager
def _started(command: Sequence[str], variables: Mapping[str, str]) -> Iterator[tuple[Processes, Path]]:
    """Start a job, and yield its processes and the file in which its workers note each finished step (a `Stamp`).

    torchrun's workers don't end with their agent, so they are watched.
    """
    with Processes() as processes:
        stamps = processes.folder / "stamps"
        stamps.touch()
        own = {"STAMPS": str(stamps), "ELASWAVE_RUNS": str(processes.folder)}
        processes.start("job", command[0], command[1:], {**own, **variables})
        try:
            yield processes, stamps
        finally:
            for pid in {stamp.pid for stamp in _read(stamps)}:
                processes.watch(pid)


def _read(stamps: Path) -> list[Stamp]:
    """Return the records of finished steps in a file, without a last line that may still be incomplete."""
    return _parse(stamps.read_text().split("\n")[:-1])


def _parse(lines: Sequence[str]) -> list[Stamp]:
    return [Stamp(int(pid), int(step), float(t)) for pid, step, t in map(str.split, lines)]


def _first(stamps: Path, known_pids: frozenset[int] | set[int] = frozenset()) -> Stamp | None:
    """Return the first record of a finished step by a worker that is not in `known_pids`, or None so far."""
    return next((stamp for stamp in _read(stamps) if stamp.pid not in known_pids), None)


def _has_reached(stamps: Path, step: int) -> Callable[[], bool | None]:
    """Return a poll for `Processes.wait` that gives True once the file `stamps` shows `step` as done, else None."""

    def has_reached() -> bool | None:
        with stamps.open("rb") as file:
            with suppress(OSError):  # a shorter file is read from its start
                file.seek(-TAIL_BYTES, 2)
            last_stamps = _parse(file.read().decode().split("\n")[1:-1])  # the first and the last line may be cut
        return any(stamp.step >= step for stamp in last_stamps) or None

    return has_reached
