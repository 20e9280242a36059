"""What all scenarios share: servers that end with them, waits with deadlines, and the events and results of jobs."""

import contextlib
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from elaswave.base.clock import Deadline
from elaswave.base.processes import kill_session
from elaswave.run.event_files import Follower

ROOT = Path(__file__).parents[3]
TIMEOUT_S = 400.0
POLL_S = 1.0
RESULT = re.compile(r"^(?:bits|loss) \S+$", re.MULTILINE)

SCRIPTS = {
    "own-loop": [str(Path(__file__).with_name("loop_script.py"))],
    "trainer": [str(Path(__file__).with_name("trainer_script.py"))],
    "unedited-ddp": [str(ROOT / "tests/support/scripts/resharding_script.py"), "ddp", "500"],
}
"""Each prints `step N ...` lines and a last line with its result, and is slow until its folder has a file `hurry`."""


class Scenario(NamedTuple):
    group: str
    name: str
    variant: str
    run: Callable[[Path], str]  # given an empty folder; returns what it has seen, or raises


def until(condition, what: str, timeout_s: float = TIMEOUT_S):
    """The first value of `condition()` that is true."""
    deadline = Deadline(timeout_s)
    while not (value := condition()):
        assert not deadline.passed(), f"waited {timeout_s:.0f} s for {what}"
        time.sleep(POLL_S)
    return value


def output_of(*command: object, **options) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S, check=False, **options)
    assert not done.returncode, f"{' '.join(words)} has failed: {done.stdout[-1000:]}{done.stderr[-2000:]}"
    return done.stdout.strip()


@contextlib.contextmanager
def running(command: Sequence[object], log: Path, variables: Mapping[str, str] = {}) -> Iterator[subprocess.Popen]:
    """A process in the folder of its log, which is killed at the end of the block."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            list(map(str, command)),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=log.parent,
            env={**os.environ, **variables},
            start_new_session=True,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            kill_session(process.pid)
        process.wait()


def text_of(log: Path) -> str:
    return log.read_text(errors="replace") if log.exists() else ""


def events_of(folder: Path, kind: str) -> list[list[dict]]:
    """For each run that was started in a folder, oldest first, its events of a kind."""
    runs = sorted(path for path in folder.glob("runs/2*") if path.is_dir())
    return [[event for event in Follower(run).drain() if event["kind"] == kind] for run in runs]


def committed_steps(folder: Path) -> list[list[int]]:
    return [sorted({event["step"] for event in events}) for events in events_of(folder, "step_committed")]


class References:
    """The last line of each script after a run in which nothing happens."""

    def __init__(self) -> None:
        self._results: dict[str, set[str]] = {}
        self._lock = threading.Lock()

    def check(self, kind: str, log: Path) -> None:
        with self._lock:
            if kind not in self._results:
                folder = log.parent / "reference"
                folder.mkdir()
                (folder / "hurry").touch()
                command = [sys.executable, "-m", "elaswave", "run", "--workers=2", "--spares=0", *SCRIPTS[kind]]
                self._results[kind] = set(RESULT.findall(output_of(*command, cwd=folder)))
        results = set(RESULT.findall(text_of(log)))
        assert results, "the log lacks the last line of the script"
        assert results == self._results[kind], f"it ends with {results}, a healthy run with {self._results[kind]}"


references = References()
