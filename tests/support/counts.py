"""The gate by counts: runs a counted job, and compares what its workers did with a record."""

import importlib.metadata
import json
import os
import platform
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from support import counts_course as course
from support.training import LOOK_S, ROOT, MiniJob

from elaswave.base.clock import Deadline
from elaswave.lab.bench.harness.local_job import WAIT_TIMEOUT_S, Starter
from elaswave.launch.bootstrap import WORKER_ID
from elaswave.launch.worker.arrival import SPARE
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

Counts = dict[str, dict[str, int]]
"""By window and figure, the sum over the workers."""

SCRIPT = "support.scripts.counts_script"
RECORD = ROOT / "tests/equivalence/counts.json"
RECORDS_ANEW = "RECORD_COUNTS"
HOW_TO_RECORD = f"{RECORDS_ANEW}=1 .venv/bin/python -m pytest tests/equivalence/test_counts.py"


class Room(NamedTuple):
    """By how much a figure may exceed its record. It may fall short of it by twice as much."""

    share: float = 0.0
    absolute: int = 0


ROOM = {
    # A newcomer gets losses and digests as text, whose digits depend on the processor.
    "bytes": Room(absolute=256),
    "blocking_bytes": Room(absolute=256),
    # Notes have these, too, and measured times.
    "note_bytes": Room(0.02, 256),
    # A few depend on what else is installed, or on whether a write has stalled.
    "calls": Room(0.02, 100),
    # Which freed block serves the next tensor depends on when messages arrive.
    "touched_bytes": Room(0.15, 16 << 20),
}
"""All other figures must equal their record."""
BY_RELEASE = ("calls", "touched_bytes")


def make_starter() -> Starter:
    """Start the process that counted workers are forked from.

    It is their own, so that they order sets alike in every run, and have no imports of other tests.
    """
    path = f"{ROOT}:{ROOT / 'tests'}:{os.environ.get('PYTHONPATH', '')}"
    return Starter("support.counts_warm", PYTHONPATH=path, PYTHONHASHSEED="0")


class CountedJob(MiniJob):
    """Its workers have the same ids in every run, as these break ties."""

    num_spawned = 0

    def spawn(self, local_rank: int, **env: str) -> int:
        self.num_spawned += 1
        return super().spawn(local_rank, **{WORKER_ID: f"{self.num_spawned:012x}"}, **env)

    def run_until(self, is_ready: Callable[[], bool]) -> None:
        deadline = Deadline(WAIT_TIMEOUT_S)
        while not is_ready():
            assert self.running, self.log()
            assert not deadline.passed(), self.log()
            self.ended(LOOK_S)
            assert {*self.statuses} <= {0, -signal.SIGKILL}, self.log()


def count(starter: Starter, folder: Path, case: str, *options: str) -> Counts:
    """Run a case of `counts_script`."""
    cues = folder / course.FOLDER
    cues.mkdir(parents=True)
    with CountedJob(starter, folder, script=["-m", SCRIPT, case, *options], suspicion_s=course.PATIENCE_S) as job:
        if "migration" not in case:
            _launch_newcomers(job, cues)
        job.run_until(lambda: not job.running)
    sums = defaultdict[str, Counter[str]](Counter)
    for path in cues.glob("*.jsonl"):
        for line in map(json.loads, path.read_text().splitlines()):
            sums[line["window"]] += line["counts"]
    return {window: dict(sorted(figures.items())) for window, figures in sorted(sums.items())}


def _launch_newcomers(job: CountedJob, cues: Path) -> None:
    # Before the loss: survivors that expect a replacement ask each other for it, in a round every 20 ms.
    job.service.set_retired(frozenset([course.LOST_RANK]))
    job.run_until((cues / course.WANTS_WORKER).exists)
    job.service.set_retired(frozenset())
    job.spawn(course.LOST_RANK)
    job.run_until((cues / course.WANTS_STANDBY).exists)
    job.spawn(course.WORKERS, **{SPARE: "1"})
    events = Follower(job.folder)
    job.run_until(lambda: any(event["kind"] == Kind.SPARE for event in events.poll()))
    (cues / course.HAS_STANDBY).touch()


def releases_for(case: str) -> dict[str, str]:
    """Those on which the Python calls and the touched bytes of a case depend."""
    packages = ["torch", *["deepspeed"] * (case == "deepspeed")]
    # Without the build, such as `+cpu`: all have the same Python code.
    versions = {package: importlib.metadata.version(package).partition("+")[0] for package in packages}
    return {"python": platform.python_version(), **versions}


def read_record() -> dict[str, dict]:
    return json.loads(RECORD.read_text())


def write_record(case: str, counts: Counts) -> None:
    record = read_record() | {case: {"releases": releases_for(case), "counts": counts}}
    RECORD.write_text(json.dumps(record, indent=1, sort_keys=True) + "\n")


class Difference(NamedTuple):
    window: str
    figure: str
    recorded: int
    counted: int

    def __str__(self) -> str:
        change = "risen" if self.counted > self.recorded else "fallen"
        return f"{self.window}: {self.figure} have {change} from {self.recorded:,} to {self.counted:,}"


def differences(recorded: Counts, counted: Counts, *, has_same_releases: bool) -> Iterator[Difference]:
    """Yield the figures that have left their room; one that is missing is zero."""
    for window in sorted(recorded.keys() | counted.keys()):
        before, now = Counter(recorded.get(window)), Counter(counted.get(window))
        for figure in sorted(before.keys() | now.keys()):
            share, absolute = ROOM.get(figure, Room())
            room = share * before[figure] + absolute
            if (has_same_releases or figure not in BY_RELEASE) and not -2 * room <= now[figure] - before[
                figure
            ] <= room:
                yield Difference(window, figure, before[figure], now[figure])


def differences_from_record(case: str, counted: Counts) -> list[Difference]:
    entry = read_record()[case]
    return [*differences(entry["counts"], counted, has_same_releases=entry["releases"] == releases_for(case))]
