"""The part of `launch/slurm.sbatch` that must outlive any node: the job's log, and how its allocation ends.

Slurm runs the batch script and its `srun` on the first node, and forwards all output through them. With `--no-kill` it
keeps the allocation when that node fails, but nothing would write the log, requeue the job or end it. So each node
appends to the log itself, and the batch script and every node keep a record with a heartbeat on the shared storage.
When all agents have exited or their nodes have failed, the first of these that is alive ends the allocation.

    python -m elaswave.launch.slurm batch STATE srun ... python -m elaswave.launch.slurm node STATE torchrun ...

Only a batch script can set a job's exit status. If the training ends after the first node has failed, the job is
therefore requeued for a few seconds, on one node if Slurm lets it shrink.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Sequence
from enum import Enum, auto
from itertools import islice
from pathlib import Path
from typing import IO

from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.files import contains, write_file
from elaswave.base.log import log
from elaswave.launch.restarts.policy import shell_status
from elaswave.launch.unedited import marks
from elaswave.run.run_folder import EVENTS_FOLDER, parent_of_runs

HEARTBEAT_S = 2.0
SILENT_POLLS = 15  # polls without a new heartbeat; unlike seconds, they don't add up while the storage stalls for all
DEPUTIES = 3  # so many at the front watch all records, and the others only these
END_MARGIN_S = 10.0  # an agent that is still saving so shortly before the time limit is killed, to requeue the job
COMMAND_TIMEOUT_S = 60.0
EXIT_S = 5.0  # for srun and for the last lines of output
LOCK_S = 1.0
LINE_BYTES_MAX = 1 << 16

BATCH = "batch"  # name of the batch script's record; those of the nodes are numbered
RUNNING = "running"
STATUS_FILE = "status"  # the exit status for the batch script, which runs once more only to report it
LOG_VARIABLES = ("ELASWAVE_SLURM_STDOUT", "ELASWAVE_SLURM_STDERR")
RUNNING_STATES = ("RUNNING", "SIGNALING", "RESIZING")  # a signal to a failed node stays pending for a while

EXIT_LEFT = 75  # `leave_status` of the recipe
EXIT_STOPPED = 128 + signal.SIGTERM
RESUMABLE = frozenset({EXIT_STOPPED, 128 + signal.SIGUSR1, os.EX_UNAVAILABLE})


class Outcome(Enum):
    FINISHED = auto()
    LEFT = auto()  # the training continues in allocations that have joined it
    INTERRUPTED = auto()  # by a notice or by failed nodes: the same command can resume it
    FAILED = auto()


def outcome_of(statuses: Collection[int | None], *, has_other_allocations: bool) -> Outcome:
    """Return how an allocation has ended, from the exit status of each agent, which is None for a failed node."""
    if 0 in statuses:
        return Outcome.FINISHED
    if RESUMABLE.intersection(statuses):  # a node that gets the notice a step before the others ends with `EXIT_LEFT`
        return Outcome.INTERRUPTED
    if EXIT_LEFT in statuses and has_other_allocations:
        return Outcome.LEFT
    if None in statuses or set(statuses) == {EXIT_LEFT}:
        return Outcome.INTERRUPTED
    return Outcome.FAILED


class Records:
    """The records of one allocation, as one participant sees them. Each has a heartbeat and a state: `17 143`."""

    def __init__(self, folder: Path, name: str, num_nodes: int) -> None:
        """Track the heartbeat files of a Slurm job's batch script and nodes, so that a survivor can end the job."""
        self._folder = folder
        self._name = name
        self._nodes = [str(index) for index in range(num_nodes)]
        self._heartbeat = 0
        self._texts: dict[str, str] = {}  # the last content of each participant's heartbeat file
        self._unchanged_polls: dict[str, int] = {}
        self._leader = BATCH  # the first living participant, which ends the allocation

    def poll(self, state: str) -> None:
        """Write this participant's heartbeat and `state`, and read the others' to find who is to end the allocation.

        Participants are the batch script and the nodes; the first living one leads. Only the first `DEPUTIES` living
        ones read all records.
        """
        self._heartbeat += 1
        with contextlib.suppress(OSError):
            write_file(self._folder / self._name, f"{self._heartbeat} {state}")
        names = iter([BATCH, *self._nodes])
        first_living = list(islice(filter(self._read, names), DEPUTIES))
        self._leader = first_living[0]
        for name in names if self._name in first_living else ():
            self._read(name)

    def _read(self, name: str) -> bool:
        """Read the record of a participant, and return whether that participant is alive."""
        text = self._texts.get(name, "")
        with contextlib.suppress(OSError):
            text = (self._folder / name).read_text()
        has_changed = text != self._texts.get(name) or name == self._name
        self._unchanged_polls[name] = 0 if has_changed else self._unchanged_polls[name] + 1
        self._texts[name] = text
        return self._unchanged_polls[name] < SILENT_POLLS

    def _status_of(self, node: str) -> int | None:
        """Return the exit status in a node's record; None if its agent has not exited, as far as the record tells."""
        state = self._texts[node].partition(" ")[2]
        return int(state) if state.isdigit() else None

    @property
    def must_end_allocation(self) -> bool:
        """Whether this participant is the leader, and every node's agent has exited or gone silent.

        At least one must have exited: before that, the silent ones may still be starting.
        """
        if self._leader != self._name:
            return False
        running = [node for node in self._nodes if self._status_of(node) is None]
        return running != self._nodes and all(self._unchanged_polls[node] >= SILENT_POLLS for node in running)

    @property
    def final_statuses(self) -> list[int | None]:
        """The exit status of each agent: None if its node has failed, and 1 if srun could not start it."""
        return [self._status_of(node) if self._texts[node] else 1 for node in self._nodes]


class Allocation:
    """The Slurm job that this process runs in.

    `state` is the folder with the secret and the seeds of the training, which this job may have joined.
    """

    def __init__(self, state: Path, name: str) -> None:
        """Identify this Slurm job from the environment, and locate the shared folder of its heartbeat files."""
        self._id = os.environ["SLURM_JOB_ID"]
        self._state = state
        self._training_id = os.environ.get("JOIN") or self._id  # JOIN names the job whose training this one joins
        self._folder = state.with_name(f"{state.name}.{self._id}")
        self.records = Records(self._folder, name, int(os.environ["SLURM_JOB_NUM_NODES"]))

    def end(self) -> int:
        """End the allocation from the batch script, requeueing the job if it can resume; return the exit status."""
        status = self._conclude()
        _remove(self._folder)
        return status

    def end_without_batch_script(self) -> None:
        """End the allocation from a node, as the node of the batch script has failed.

        Only a batch script can give a job its exit status, so Slurm runs it once more, briefly and on one node.
        """
        status = self._conclude()
        if not (self._is_running() and self._requeue_to_exit(status)):
            _remove(self._folder)

    @property
    def has_ended(self) -> bool:
        return not self._folder.exists() or (self._folder / STATUS_FILE).exists()

    def _conclude(self) -> int:
        """Work out the job's exit status from those of its agents, and return it.

        This also requeues the job if it can resume, and removes the training's state folder if no other allocation
        needs it.
        """
        statuses = self.records.final_statuses
        others = [folder for folder in self._state.parent.glob(f"{self._state.name}.*") if folder != self._folder]
        outcome = outcome_of(statuses, has_other_allocations=bool(others))
        if len(set(statuses)) > 1:
            listed = ", ".join("node failure" if status is None else str(status) for status in statuses)
            log.warning(f"exit status of the agents, in the order of the nodes: {listed}")
        has_joined = self._training_id != self._id
        if outcome is Outcome.FINISHED or not (has_joined or outcome is Outcome.LEFT):
            _remove(self._state)
        if outcome is not Outcome.INTERRUPTED:
            return int(outcome is Outcome.FAILED)
        if not has_joined and self._can_resume() and self._is_running():
            log.warning(f"requeueing job {self._id}")
            _ask_slurm("scontrol", "requeue", self._id)
        return EXIT_STOPPED

    def _requeue_to_exit(self, status: int) -> bool:
        """Requeue the job only to exit with `status`; return False if it had to be cancelled instead."""
        log.warning(
            f"job {self._id} releases its nodes; as its first one has failed, it is requeued to exit with {status}"
        )
        with contextlib.suppress(OSError):
            write_file(self._folder / STATUS_FILE, str(status), is_durable=True)
            if _ask_slurm("scontrol", "requeue", self._id) is not None:
                smallest = "TimeLimit=2", "NumNodes=1-1", "NumTasks=1", "NumCPUs=1"
                _ask_slurm("scontrol", "update", f"JobId={self._id}", *smallest)  # if refused, it only waits longer
                return True
        _ask_slurm("scancel", self._id)
        return False

    def _is_running(self) -> bool:
        """Return whether the job still runs, which it doesn't once Slurm ends it.

        Check this before `scontrol requeue`, which would revive a cancelled job.
        """
        return self._squeue("%T") in RUNNING_STATES

    def time_limit(self) -> Deadline | None:
        """Return the deadline of the job's time limit; None if there is none, or if Slurm ends the job already."""
        state, _, time_left = self._squeue("%T %L").partition(" ")
        fields = time_left.replace("-", ":").split(":")  # squeue writes days-hours:minutes:seconds
        if state not in RUNNING_STATES or not all(field.isdigit() for field in fields):
            return None
        units_s = (1, 60, 3600, 86400)
        return Deadline(sum(int(field) * unit_s for field, unit_s in zip(reversed(fields), units_s, strict=False)))

    def _squeue(self, columns: str) -> str:
        return _ask_slurm("squeue", "--noheader", "--states=all", f"--jobs={self._id}", f"--format={columns}") or ""

    def _can_resume(self) -> bool:
        """Return whether the job is worth requeueing: one that has saved nothing would start over, again and again.

        It is if it has a checkpoint, or if its script has a process group of its own and requeues are left.
        """
        runs = list(parent_of_runs(os.environ).glob(f"*-slurm-{self._training_id}"))
        event_files = (file for run in runs for file in run.glob(f"{EVENTS_FOLDER}/*.jsonl"))
        if any(contains(file, '"kind":"checkpoint"') for file in event_files):
            return True
        is_unedited = any(contains(file, marks.GROUP) for run in runs for file in run.glob(f"{marks.FOLDER}/*"))
        return is_unedited and int(os.environ.get("SLURM_RESTART_COUNT", 0)) < int(os.environ.get("MAX_REQUEUES", 20))


def _remove(folder: Path) -> None:
    """Remove a folder, after renaming it, as other nodes may still write to it."""
    with contextlib.suppress(OSError):
        shutil.rmtree(folder.rename(folder.with_name(f".gone{folder.name}")), ignore_errors=True)


def _ask_slurm(*command: str) -> str | None:
    """Run a command of Slurm, and return its output, or None if it has failed.

    Slurm's SIGTERM to the whole job doesn't interrupt it.
    """
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        return subprocess.run(
            command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=True
        ).stdout.strip()
    except (OSError, subprocess.SubprocessError) as error:
        log.warning(f"{' '.join(command)} has failed: {getattr(error, 'stderr', None) or error}".strip())
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


# -- the log ---------------------------------------------------------------------------------------------------


def _write_to_log_directly() -> None:
    """Point stdout and stderr to the files of the batch script; where this node doesn't see them, srun forwards."""
    for descriptor, variable in enumerate(LOG_VARIABLES, start=1):
        with contextlib.suppress(KeyError, OSError):
            os.dup2(os.open(os.environ[variable], os.O_WRONLY | os.O_APPEND), descriptor)


def _copy_lines(pipe: IO[bytes], descriptor: int) -> None:
    """Copy a pipe to a log in whole lines, so that those of several nodes don't mix.

    A carriage return ends a line, too, as in a progress bar.
    """
    pending = b""
    while chunk := os.read(pipe.fileno(), LINE_BYTES_MAX):
        pending += chunk
        end = max(pending.rfind(b"\n"), pending.rfind(b"\r")) + 1
        if len(pending) - end >= LINE_BYTES_MAX:
            end = len(pending)
        _append(descriptor, pending[:end])
        pending = pending[end:]
    _append(descriptor, pending)


def _append(descriptor: int, lines: bytes) -> None:
    """Append lines to a log under a lock, which alone keeps hosts on NFS from overwriting each other.

    A failed node may still hold the lock, so the lines are written without it after `LOCK_S`.
    """
    deadline = Deadline(LOCK_S)
    with contextlib.suppress(OSError):  # this file system has no locks
        while lines and not deadline.passed():
            try:
                fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError, PermissionError:
                time.sleep(LOCK_S / 100)
    with contextlib.suppress(OSError):  # a full disk must not stop the training
        while lines:
            lines = lines[os.write(descriptor, lines) :]
    with contextlib.suppress(OSError):
        fcntl.lockf(descriptor, fcntl.LOCK_UN)


# -- the two programs ------------------------------------------------------------------------------------------


def run_batch(allocation: Allocation, srun_command: Sequence[str]) -> int:
    """Run srun for the batch script until the allocation must end, and return the script's exit status.

    This doesn't wait for srun, which waits for a failed node until Slurm gives that up: by default for five minutes.
    """
    logs = {variable: os.readlink(f"/proc/self/fd/{fd}") for fd, variable in enumerate(LOG_VARIABLES, start=1)}
    srun = ChildProcess(subprocess.Popen(srun_command, env=os.environ | logs))
    while True:
        has_srun_exited = srun.wait(Deadline(HEARTBEAT_S))
        allocation.records.poll(RUNNING)
        if has_srun_exited or allocation.records.must_end_allocation:
            break
    status = allocation.end()
    srun.wait(Deadline(EXIT_S))
    return status


def run_node(allocation: Allocation, agent_command: Sequence[str], notice: threading.Event) -> int:
    """Run this node's agent, then publish its exit status until the allocation has ended, or end it from here.

    `notice` is set when Slurm has signalled the job to stop.
    """
    _write_to_log_directly()
    status = EXIT_STOPPED if notice.is_set() else _run_agent(allocation, agent_command, notice)
    records = allocation.records
    while not allocation.has_ended:
        records.poll(str(status))
        if records.must_end_allocation:
            allocation.end_without_batch_script()
            break
        time.sleep(HEARTBEAT_S)
    return 0  # the record has the status; srun would report any other as an error


def _run_agent(allocation: Allocation, command: Sequence[str], notice: threading.Event) -> int:
    """Run the agent with a heartbeat, copy its output to the log, and return its exit status.

    After a notice, the agent is killed shortly before the job's time limit.
    """
    try:
        agent = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    except OSError as error:
        log.error(f"error: cannot start the agent: {error}")
        return 1
    pipes = (agent.stdout, 1), (agent.stderr, 2)
    copiers = [threading.Thread(target=_copy_lines, args=pipe, daemon=True) for pipe in pipes]
    for copier in copiers:
        copier.start()
    time_limit = None
    child = ChildProcess(agent)
    while not child.wait(Deadline(HEARTBEAT_S)):
        allocation.records.poll(RUNNING)
        if notice.is_set():
            notice.clear()
            time_limit = allocation.time_limit()
        if time_limit is not None and time_limit.left_s() < END_MARGIN_S:
            log.error("error: the time limit leaves no more time to save; ask for more notice: --signal=TERM@SECONDS")
            child.begin_kill()
            return EXIT_STOPPED  # the time that is left is needed to requeue the job
    for copier in copiers:
        copier.join(EXIT_S)
    return shell_status(child.kill())


def main(role: str, state: str, *command: str) -> int:
    """Run `command` as the batch script's srun or as a node's agent, as `role` says; return the exit status.

    `state` is the training's folder on the shared storage.
    """
    notice = threading.Event()
    for number in (signal.SIGTERM, signal.SIGUSR1):  # Slurm signals every process of a step, so the agent has its own
        signal.signal(number, lambda *_: notice.set())
    if role == BATCH:
        return run_batch(Allocation(Path(state), BATCH), command)
    return run_node(Allocation(Path(state), os.environ["SLURM_PROCID"]), command, notice)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
