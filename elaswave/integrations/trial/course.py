"""Decides how far a worker goes in a trial of `elaswave doctor SCRIPT`, and holds it there.

Beyond the updates that are compared, a script must not come to its end, where it may publish its model.
"""

import os
import sys
import threading
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.base.patches import Patch
from elaswave.base.topology import is_loopback
from elaswave.integrations.trial import training_lines
from elaswave.integrations.trial.observers import append_line, read_lines
from elaswave.integrations.trial.written_files import CheckpointWatch
from elaswave.launch.worker.status import this_worker

TRIAL_GUARD = Patch(
    name="trial-guard",
    reads=("sys:addaudithook",),
    reason=(
        "A trial that trains on to a checkpoint stops the script when it connects to another host, or when it opens "
        "a file or starts a program after its training loop."
    ),
    tested="python",
    switch="Only with `elaswave doctor SCRIPT`.",
)

STEPS = 12  # updates that are compared
SEARCHED_STEPS_MAX = 2000  # updates within which a checkpoint must come
PAUSES_S = (0.5, 1.0, 2.0, 4.0, 8.0, 8.0, 8.0)  # for a replacement, one in each update; longer ones count as hangs
POLL_S = 0.05
REPLACED_MARK = "replaced"
EFFECTS = ("open", "socket.", "http.client.", "subprocess.", "os.system", "os.exec", "os.posix_spawn", "os.fork")
"""Name prefixes of the audit events for files, sockets and new processes; one of them precedes any upload."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    """The plan of a trial run in which a worker is killed.

    That run follows the healthy one by the job's steps, as a new worker has not counted the updates.
    """

    rank: int
    step: int
    guarded_from: int | None  # the step after which the compared updates are over; None if the script ends before
    last_step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialPlan:
    folder: str  # for the measurements
    timeout_s: float
    seeks_checkpoint: bool = False
    kill: Kill | None = None


class Reached(StrEnum):
    CHECKPOINT = "checkpoint"
    LINES = "lines"  # the text names those that are still ahead
    LAST_STEP = "last step"  # a worker stops at this one and the following
    END_OF_LOOP = "end of the loop"
    NETWORK = "network"


STOPS = (Reached.LAST_STEP, Reached.END_OF_LOOP, Reached.NETWORK)


@dataclass(frozen=True, slots=True, kw_only=True)
class Milestone:
    what: str
    step: int  # the job's last committed one
    text: str = ""


def read_milestones(folder: Path) -> list[Milestone]:
    milestones = (Milestone(**fields) for fields in read_lines(folder, "milestones-*.jsonl"))
    return sorted(milestones, key=lambda milestone: milestone.step)


def other_host(event: str, arguments: tuple[Any, ...]) -> str:
    """Return the host that an audit event is about to reach, unless that is this machine."""
    # The arguments are (connection, data) for "http.client.send", and (socket, address) for "socket.connect".
    host = arguments[0].host if event == "http.client.send" else ""
    if event == "socket.connect" and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    return host if isinstance(host, str) and not is_loopback(host) else ""


class TrialProgress:
    """Holds a worker back where its trial ends, and records the milestones that it reaches.

    Create it before the script's first line: an elastic framework hides the rank later.
    """

    def __init__(self, plan: TrialPlan) -> None:
        """Set up the control of one worker in a short trial run of a script, which stops it where `plan` says."""
        self._plan = plan
        self._is_reporter = plan.seeks_checkpoint and os.environ.get("RANK") == "0"  # it watches for checkpoints
        self._watch: CheckpointWatch | None = None
        self._first_saved: int | None = None  # updates before the first checkpoint
        self._pauses_s = iter(PAUSES_S)  # after a kill, one pause in each step lets the replacement join
        self._paused_step = 0
        self._is_guarded = False  # the audit hook that prevents uploads is installed
        self._stopping = threading.local()  # has an attribute in a thread that is within `_stop`

    def _observe(self, updates: int) -> None:
        """Record for `elaswave doctor` each new checkpoint of the script, and the lines that the trial won't reach.

        `updates` is how many optimizer steps are done.
        """
        if self._watch is None:
            self._watch = CheckpointWatch(os.environ)
            training_lines.mark_calls()
        elif path := self._watch.new_file():
            self._first_saved = self._first_saved or updates
            self._record(Reached.CHECKPOINT, path)
        if updates == STEPS:
            self._record(Reached.LINES, "\n".join(training_lines.lines_ahead()))

    def before_update(self, updates: int) -> None:
        """Let the next optimizer update begin, or block for good if the trial ends here, after `updates` updates.

        A trial ends after `STEPS` updates. One that looks for a checkpoint goes on until `STEPS` after the first save.
        """
        if self._is_reporter:
            self._observe(updates)
        if self._plan.kill is not None and this_worker.epoch >= 0:
            self._follow_healthy_run(self._plan.kill)
        elif updates >= STEPS:
            last_update = SEARCHED_STEPS_MAX if self._first_saved is None else self._first_saved + STEPS
            is_seeking = self._plan.seeks_checkpoint and this_worker.epoch >= 0
            if not is_seeking or (self._is_reporter and updates >= last_update):
                self._stop(Reached.LAST_STEP)
            self._guard()

    def _follow_healthy_run(self, kill: Kill) -> None:
        """Pace a trial run in which a worker is killed: stop at the step at which the run without a kill has stopped.

        After the kill, pause in each step, so that the replacement has time to join.
        """
        if kill.guarded_from is not None and this_worker.step >= kill.guarded_from:
            if this_worker.step >= kill.last_step:
                self._stop(Reached.LAST_STEP)
            self._guard()
        replaced = Path(self._plan.folder, REPLACED_MARK)
        if this_worker.has_joined_late:
            replaced.touch()
        elif this_worker.step > max(kill.step, self._paused_step):
            self._paused_step = this_worker.step
            deadline = Deadline(next(self._pauses_s, 0.0))
            while not (replaced.exists() or deadline.passed()):
                time.sleep(POLL_S)

    def _guard(self) -> None:
        """Keep a trial from publishing anything: stop the worker when it connects to another host.

        It also stops when it opens a file or socket, or starts a program, after its training loop.
        """
        if self._is_guarded:
            return
        self._is_guarded = True
        loop = training_lines.outermost_loop()
        if loop is None:  # nothing would tell that the training is over
            self._stop(Reached.LAST_STEP)
            return
        training_thread = threading.get_native_id()  # no thread of a fork has this id

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            """Stop the worker at an audit event that follows the training loop, or that reaches another host."""
            if not event.startswith(EFFECTS) or vars(self._stopping):
                return
            if threading.get_native_id() == training_thread and (this_worker.has_finished or not loop.is_running()):
                self._stop(Reached.END_OF_LOOP)
            elif host := other_host(event, arguments):
                self._stop(Reached.NETWORK, host)

        TRIAL_GUARD.check()
        sys.addaudithook(on_event)

    def _stop(self, where: Reached, text: str = "") -> None:
        """Record where the trial ends for this worker, and block until `elaswave doctor` ends the process."""
        self._stopping.at = where  # turns the audit hook off in this thread, as `_record` opens a file
        self._record(where, text)
        time.sleep(self._plan.timeout_s)  # `doctor` ends this process
        os._exit(1)

    def _record(self, what: Reached, text: str) -> None:
        append_line(self._plan.folder, "milestones-*.jsonl", Milestone(what=what, step=this_worker.step, text=text))
