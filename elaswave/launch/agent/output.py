"""What an agent shows: its workers' logs and errors, that the job waits, the node's events, and the monitoring page."""

import contextlib
import math
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from torch.distributed.elastic.multiprocessing import tail_log  # by module: `torch_contract` must see a missing class
from torch.distributed.elastic.multiprocessing.api import SubprocessContext

from elaswave.base.child_process import ChildProcess
from elaswave.base.log import log
from elaswave.base.topology import View
from elaswave.launch.bootstrap import SUPERVISE, SUPERVISED
from elaswave.launch.restarts.policy import error_kind_of
from elaswave.launch.worker.exit_report import ExitReport

TERMINAL = ""  # torch's value for "not redirected"
LINE_BYTES_MAX = 4096
ERROR_KINDS_MAX = (
    50  # different errors printed in full, so that a script with a new error each time doesn't fill the disk
)
FORMING_S = 15.0  # after this time, a job of several nodes that has not formed says what it lacks
PAUSED_S = 1.0  # no message for a shorter pause: the job soon resumes, or ends with a message of its own
EMPTY_S = 10.0  # the same when no worker is left: processes that end with an error may need some seconds to exit


class OutputPaths(NamedTuple):
    """The three files of one process, in torch's notation: empty is the terminal, /dev/null discards."""

    stdout: str
    stderr: str
    error_file: str


class WorkerLogs:
    """Gives replacements new log files, `stdout.r<n>.log`: torch would truncate the old ones and confuse the tails."""

    def __init__(self, context: SubprocessContext) -> None:
        self._context = context
        self._tails: list[tail_log.TailLog] = []

    def for_restart(self, local_rank: int, count: int) -> OutputPaths:
        """Return the log and error files for a rank's restart number `count`, and create the logs' folders."""
        paths = (self._context.stdouts, self._context.stderrs, self._context.error_files)
        return _with_folders_created(OutputPaths(*(_numbered(path[local_rank], count) for path in paths)))

    def for_spare(self, count: int) -> OutputPaths:
        """Return the log and error files for the node's spare number `count`, and create the logs' folders."""
        context = self._context
        error_file = Path(context.error_files[0])
        if str(error_file) != os.devnull:
            error_file = error_file.parent.parent / f"spare{count}" / "error.json"
        stdout, stderr = (error_file.with_name(name) for name in ("stdout.log", "stderr.log"))
        return _with_folders_created(
            OutputPaths(_log_of_spare(context.stdouts, stdout), _log_of_spare(context.stderrs, stderr), str(error_file))
        )

    def switch(self, local_rank: int, destination: OutputPaths) -> None:
        """Make torch's context, and the threads that echo its logs, use these files for a rank."""
        for paths, path in ((self._context.stdouts, destination.stdout), (self._context.stderrs, destination.stderr)):
            old_path = paths[local_rank]
            paths[local_rank] = path
            if old_path != path and old_path not in (TERMINAL, os.devnull):
                self._follow_new_file(local_rank, old_path, path)
        self._context.error_files[local_rank] = destination.error_file

    def stop(self) -> None:
        for tail in self._tails:
            tail.stop()

    def _follow_new_file(self, local_rank: int, old_path: str, path: str) -> None:
        """Replace each of torch's threads that echo a rank's log at `old_path` by one that echoes `path`."""
        for tail in [*self._context._tail_logs, *self._tails]:
            if tail._log_files.get(local_rank) != old_path:
                continue
            tail._finished_events[local_rank].set()
            successor = tail_log.TailLog(
                tail._name,
                {local_rank: path},
                tail._dst,
                tail._log_line_prefixes,
                log_line_filter=tail._log_line_filter,
            )
            if path != TERMINAL:
                self._tails.append(successor.start())
            if tail in self._tails:
                self._tails.remove(tail)
                tail.stop()


def _with_folders_created(destination: OutputPaths) -> OutputPaths:
    """Make the folders of the logs: those of a long job may have been cleaned away, as from /tmp after ten days."""
    for path in {destination.stdout, destination.stderr} - {TERMINAL, os.devnull}:
        with contextlib.suppress(OSError):  # the start of the process fails if it needs the file, and is tried again
            Path(path).parent.mkdir(parents=True, exist_ok=True)
    return destination


def _numbered(path: str, count: int) -> str:
    """Return a log's path with the number of a restart: `stdout.log` or `stdout.r1.log` -> `stdout.r2.log`."""
    if path in (TERMINAL, os.devnull):
        return path
    stem, _, suffix = os.path.basename(path).partition(".")
    suffix = suffix.rpartition(".")[2]
    return os.path.join(os.path.dirname(path), f"{stem}.r{count}.{suffix}")


def _log_of_spare(paths: dict[int, str], path: Path) -> str:
    """Return where a spare's stream goes: to `path` if any rank logs to a file, as it may replace any of them."""
    if set(paths.values()) - {TERMINAL, os.devnull}:
        return str(path)
    return os.devnull if set(paths.values()) == {os.devnull} else TERMINAL


def last_line(path: str) -> str:
    """Return the last line of a worker's log file; empty if there is none."""
    if path in (TERMINAL, os.devnull):
        return ""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - LINE_BYTES_MAX))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1] if lines else ""


@dataclass(slots=True)
class ErrorPrinter:
    """Shows each kind of error once in full, and counts its repetitions."""

    _counts_by_kind: Counter[str] = field(default_factory=Counter)

    def line(self, who: str, report: ExitReport) -> str:
        """Count the error with which the process `who` has ended, and return the text to print for it.

        Only the first error of a kind gets its traceback.
        """
        kind = error_kind_of(report.error)
        self._counts_by_kind[kind] += 1
        count = self._counts_by_kind[kind]
        if count > 1:
            return f"{who} ended with the same error ({count} times now)"
        if len(self._counts_by_kind) > ERROR_KINDS_MAX:
            return f"{who} ended with an error: {report.error}"
        return f"{who} ended with an error:\n{report.trace or report.error}".rstrip()

    def show(self, who: str, report: ExitReport) -> None:
        log.warning(self.line(who, report))


@dataclass(slots=True)
class WaitNotice:
    """Tells the user when the job waits for workers, and when it resumes."""

    started_s: float  # when the agent started
    min_workers: int  # with fewer the job pauses
    wait_s: float  # how long the job waits for missing workers before it fails
    max_nodes: int = 1  # limit of the job
    start_timeout_s: float = 0.0  # how long it waits for workers that start up
    _next_forming_s: float = FORMING_S
    _reported_size: int | None = None  # workers at the last message about this pause
    _paused_since_s: float | None = None

    def next_line(
        self, now: float, view: View | None, waits_for: Callable[[], str] = str, *, needs_other_nodes: bool = True
    ) -> str | None:
        """Return a line for the user if the job has not formed, has paused or has resumed; otherwise None.

        A pause is reported once, and again when the number of workers changes. A job that doesn't form is reported each
        time its wait has doubled; `waits_for` returns what it lacks, or an empty string if that is unknown. Without
        `needs_other_nodes`, it only waits for the script's setup, which is not reported within `wait_s`.
        """
        if view is None:
            if now - self.started_s < max(self._next_forming_s, 0 if needs_other_nodes else self.wait_s):
                return None
            self._next_forming_s = 2 * (now - self.started_s)
            return (
                f"the job has not begun yet: {waits_for() or 'some nodes or workers are not ready'}. It waits "
                f"{self.wait_s:g} s for missing ones, and {self.start_timeout_s:g} s for those that download "
                "or load something"
            )
        self._next_forming_s = math.inf  # a node that joins again has no view for a moment, but the job has begun
        if not view.paused:
            has_resumed = self._reported_size is not None and not view.finished
            self._reported_size = None
            self._paused_since_s = None
            return f"the job resumes with {len(view.members)} workers" if has_resumed else None
        if self._paused_since_s is None:
            self._paused_since_s = now
        patience_s = PAUSED_S if view.members else EMPTY_S
        if now - self._paused_since_s < patience_s or self._reported_size == len(view.members):
            return None
        self._reported_size = len(view.members)
        node_count = len({member.node_id for member in view.members})
        remedy = "restart it with more workers"
        if self.max_nodes > 1 and node_count < self.max_nodes:
            remedy = (
                "start another torchrun with the same --rdzv-id and endpoint "
                f"(the job takes up to {self.max_nodes} nodes, --nnodes)"
            )
        return (
            f"the job is paused and waits {self.wait_s:g} s for more workers: it has {len(view.members)}, "
            f"elasticity.min_workers = {self.min_workers}; {remedy}"
        )


class MonitorProcess:
    """Runs `elaswave serve` at `listen` while the agent lives; waits while another agent of this host has the port."""

    def __init__(self, listen: str) -> None:
        self._listen = listen
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, run_folder: Path) -> None:
        """Start the server of the monitoring page for a run, replacing an earlier one; none without an address."""
        self.stop()
        if not self._listen:
            return
        command = ["-m", "elaswave.launch.start", "elaswave.cli.main", "serve", str(run_folder)]
        # These variables would turn the process into a supervisor.
        environment = {name: value for name, value in os.environ.items() if name not in (SUPERVISE, SUPERVISED)}
        self._process = subprocess.Popen(
            [sys.executable, *command, "--patient", "--listen", self._listen],
            env={**environment, "ELASWAVE_PARENT_PID": str(os.getpid())},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )

    def stop(self) -> None:
        """Kill the process that serves the job's monitoring page, if it runs."""
        if self._process is not None:
            ChildProcess(self._process).kill()
            self._process = None
