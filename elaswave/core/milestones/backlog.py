"""Finds the milestones whose command is still to run or to be reported, and starts one command at a time."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from elaswave.base import processes
from elaswave.base.clock import Deadline
from elaswave.base.files import open_for_appending
from elaswave.base.process_watch import ProcessWatch
from elaswave.core.milestones.records import Record, read_record, record_file, write_record
from elaswave.launch.bootstrap import PARENT_PID
from elaswave.state.checkpoint import folders

PATH_FIELD = "{path}"
RUNNER_MODULE = f"{__package__}.runner"
STDERR = 2
STARTS_MAX = 3  # by one worker for one milestone, if its runners end without a result
END_TIMEOUT_S = 2.0  # for a runner to kill its command
WORKER_PREFIXES = ("ELASWAVE_", "TORCHELASTIC_", "MASTER_", "ROLE_")
WORKER_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")
RUNS_VARIABLE = "ELASWAVE_RUNS"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobState:
    """What a worker knows of its job when it looks for milestones.

    Attributes:
        folder, step: where the job's checkpoints are, and the step of the newest complete one.
        origin: the checkpoint in an earlier run's folder that the job has resumed from, if any.
        newest: the checkpoint of `step`, if this run has written it there with a manifest.
        node_id, node_ids: of this worker, and of all members.
    """

    folder: Path
    step: int
    origin: Path | None
    newest: Path | None
    node_id: str
    node_ids: frozenset[str]


class Result(NamedTuple):
    """How a milestone's command has ended; `problem` is empty if it has succeeded."""

    checkpoint: Path
    problem: str
    log: str


def words_for(command: str, checkpoint: Path) -> list[str]:
    """Split a command as a shell would, and put the checkpoint's path in place of `{path}`, or else at the end."""
    words = shlex.split(command)
    if not any(PATH_FIELD in word for word in words):
        words.append(PATH_FIELD)
    return [word.replace(PATH_FIELD, str(checkpoint)) for word in words]


def without_worker(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the variables by which a program would take itself for a worker of this job."""
    return {
        name: value
        for name, value in environment.items()
        if name == RUNS_VARIABLE or not (name.startswith(WORKER_PREFIXES) or name in WORKER_VARIABLES)
    }


class Backlog:
    """The commands of a job's milestones, as one worker follows them. `advance` waits for the storage.

    Attributes:
        open: the milestones whose command has not ended, or was not reported, at the last `advance`.
        lacks_newest: the storage did not yet show the newest checkpoint, which another node may have completed.
        may_start: false once the job is ending.
    """

    def __init__(self, command: str, run: str, log_folder: Path | None) -> None:
        self._command = command
        self._run = run
        self._log_folder = log_folder
        self.open = list[Path]()
        self.lacks_newest = False
        self.may_start = True
        self._settled = set[Path]()  # checkpoints that need nothing more
        self._files = dict[Path, Path]()  # the records of open milestones
        self._starts = Counter[Path]()
        self._running: Record | None = None
        self._children = list[subprocess.Popen[bytes]]()

    def advance(self, job: JobState, reported: Collection[Path]) -> list[Result]:
        """Start the next command unless one is running, and return the results that are not yet `reported`."""
        self._children = [child for child in self._children if child.poll() is None]
        self.lacks_newest = job.newest is not None and not folders.has_manifest(job.newest)
        results = []
        running = None
        waiting = []
        still_open = []
        for checkpoint, file in self._milestones(job):
            record, is_running = self._follow(file, job)
            if record is None or record.problem is None:
                if is_running:
                    running = record
                else:
                    waiting.append((checkpoint, file))
            elif record.is_reported or checkpoint in reported:
                if not record.is_reported:
                    write_record(file, replace(record, is_reported=True))
                self._settled.add(checkpoint)
                continue
            else:
                results.append(Result(checkpoint, record.problem, record.log))
            still_open.append(checkpoint)
        self.open = still_open
        self._running = running
        if waiting and running is None and self.may_start:
            self._running = self._start(job, *waiting[0])
        return results

    def cut_off(self) -> None:
        """End the running command if it is on this machine; one on another node ends with its agent."""
        record = self._running
        is_here = record is not None and record.namespace == processes.pid_namespace()
        if record is not None and is_here and (watch := ProcessWatch.open(record.pid, record.ticks)):
            with watch:
                watch.send_signal(signal.SIGTERM)
                watch.wait(Deadline(END_TIMEOUT_S))
        self._children = [child for child in self._children if child.poll() is None]

    def _milestones(self, job: JobState) -> Iterator[tuple[Path, Path]]:
        """Yield the milestones that are not settled, oldest first, each with the file of its record."""
        places: list[tuple[Path, int, str | None]] = [(job.folder, job.step, None)]
        if job.origin is not None:
            places.insert(0, (job.origin.parent, folders.step_of(job.origin), self._command))
        for folder, last_step, command in places:
            for checkpoint in sorted(folders.named_as_checkpoints(folder), key=folders.step_of):
                is_set_aside = checkpoint != folders.path_of_step(folder, step := folders.step_of(checkpoint))
                if step > last_step or is_set_aside or checkpoint in self._settled:
                    continue
                is_whole = folders.has_manifest(checkpoint)  # a mount may show the folder first
                if (file := self._files.get(checkpoint) or record_file(checkpoint, command)) is not None:
                    self._files[checkpoint] = file
                    yield checkpoint, file
                elif is_whole:
                    self._settled.add(checkpoint)

    def _follow(self, file: Path, job: JobState) -> tuple[Record | None, bool]:
        """Return a milestone's record, and whether its command is running."""
        record = read_record(file)
        if record is None or record.problem is not None:
            return record, False
        if self._is_running(record, job):
            return record, True
        record = read_record(file)  # it may have ended since the first read
        if record is not None and record.problem is None and self._starts[file] >= STARTS_MAX:
            record = replace(record, problem=f"the process that runs it has ended {STARTS_MAX} times without a result")
        return record, False

    def _is_running(self, record: Record, job: JobState) -> bool:
        """Return whether a record's runner is alive; one on another machine is so while its node is in the job."""
        if record.namespace == processes.pid_namespace():
            return processes.is_alive(record.pid, record.ticks)
        return record.run == self._run and record.node_id in job.node_ids

    def _start(self, job: JobState, checkpoint: Path, file: Path) -> Record:
        """Start the runner of a milestone's command, and return the record that names it."""
        log = None if self._log_folder is None else self._log_folder / f"{checkpoint.name}.log"
        agent = os.environ.get(PARENT_PID) or str(os.getpid())
        with contextlib.ExitStack() as stack:
            output = STDERR
            if log is not None:
                log.parent.mkdir(exist_ok=True)
                output = open_for_appending(log)
                stack.callback(os.close, output)
            child = subprocess.Popen(
                [sys.executable, "-m", RUNNER_MODULE, agent, str(file), *words_for(self._command, checkpoint)],
                env=without_worker(os.environ),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,  # the agent kills a dead worker's session
            )
            assert child.stdin is not None
            stack.enter_context(child.stdin)
            self._children.append(child)
            record = Record(
                run=self._run,
                node_id=job.node_id,
                namespace=processes.pid_namespace(),
                pid=child.pid,
                ticks=processes.started_ticks(child.pid),
                log=str(log or ""),
            )
            write_record(file, record)
            self._starts[file] += 1
        return record
