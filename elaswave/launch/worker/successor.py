"""Only a process that has run the script's setup as the main worker can be the main worker.

The setup is the code before the first batch. A script that asks `is_main` there may open, create or configure anything
on the answer. So when that worker ends, its launcher starts a *successor*: a process that runs the script from its
first line, sandboxed, and is told "yes". `script/loop/main_worker/succession.py` brings it to where the others are.

Imports no torch: frameworks ask before the script has joined its job.

Network calls are repeated. If the main worker's node is gone, the last rank exits, and the successor takes its device.
Its open files, and its runs of W&B and MLflow, continue. A framework's own checks for the main worker count as setup
only with `elasticity.script_state=explicit`.

Even a `print` under `if is_main` counts as setup, and so does an unedited script's read of `RANK` or `LOCAL_RANK`.
Under a framework, the replacement of rank 0 becomes the main worker also without such a setup.
"""

import json
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from elaswave.base.patches import Patch
from elaswave.base.plugins import add_on
from elaswave.base.user_code import behind_relays
from elaswave.launch import mailbox
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import SUCCESSION_FOLDER, of_first_training

MAIN_WORKER_QUESTIONS = Patch(
    name="main-worker-questions",
    reads=("sys:_getframe",),
    reason=(
        "Only the script's own questions for the main worker need a successor, not those of a framework; and that "
        "finds the place at which the others wait for it by the lines that ask."
    ),
    tested="python",
    switch="`elasticity.script_state=explicit`: every question before the first batch counts as the script's.",
)

ATTEMPT = "ELASWAVE_SUCCESSOR"  # set in a successor: its number among those in a row, from 1
TRACKER_RUNS = "ELASWAVE_SUCCESSOR_RUNS"  # JSON: by training, the variables from which trackers take their runs
ATTEMPTS_MAX = 3  # successors in a row that end before they take part; then all workers restart
NO_SUCCESSOR = (
    "no successor of the main worker can join, and no other worker has run the script's setup as the main one"
)
WITHOUT_SETUP = (
    "no successor of the main worker can do this, so rank {rank} takes over: it lacks what the script has set up only "
    "in the main process before its first batch"
)

PASSING_ON = (
    *("is_", "<lambda>", "__bool__", "claim", "note_answer"),
    *("process_index", "local_process_index", "global_rank", "local_rank", "distributed_sampler_kwargs"),
)
"""Name prefixes of the frameworks' functions that only relay the question whether this is the main worker."""


@dataclass(slots=True, kw_only=True)
class Setup:
    """What this process knows of the setup of its script's present training."""

    is_running: bool = True
    is_of_main: bool = False  # this process is the main worker in it
    is_explicit: bool = False  # no frame may be read
    has_skipped: bool = False  # the script was told "no" in a setup
    needs_successor: bool = False
    tell_node: Callable[[], None] | None = None
    tracker_runs: dict[str, dict[str, str]] = field(default_factory=dict)


setup = Setup()


def is_successor() -> bool:
    """Return whether this worker was started to replace the main worker, and to run the setup as that one."""
    return ATTEMPT in os.environ and is_worker()


def has_main_setup() -> bool:
    """Return whether this process has run the script's setup as the main worker."""
    return setup.needs_successor or is_successor()


# -- in a worker -----------------------------------------------------------------------------------------------


def begin_setup(training_index: int) -> None:
    """Note that the script's setup begins: its code before the first batch of the training with this index.

    A replacement of the main worker (a successor) gets the variables with which experiment trackers, such as W&B,
    continue the earlier runs.
    """
    setup.is_running = True
    if is_successor():
        runs = json.loads(os.environ.get(TRACKER_RUNS, "{}"))
        setup.tracker_runs = runs | setup.tracker_runs
        if variables := runs.get(str(training_index)):
            os.environ.update({"WANDB_RESUME": "allow", **variables})


def note_answer(is_main: bool, *, is_of_script: bool = False) -> bool:
    """Answer the question "is this the main worker?", and note if the script asks it in its setup.

    A script that is told "yes" before its first batch may open logs or trackers. If this worker fails, it then needs a
    successor: a new process that runs the setup as the main worker, too.

    `is_main` is the job's answer. It is False in a replay, but a process that runs the setup as the main worker still
    gets "yes" until that setup is over. `is_of_script` skips the check of who is asking.
    """
    this_worker.is_main = is_main
    if not setup.is_running or not (is_of_script or is_script_asking()):
        return is_main
    if not (is_main or setup.is_of_main):
        setup.has_skipped = is_worker()
        return False
    # A successor makes its request when it takes part: until then, its launcher counts the attempts.
    if is_worker() and not (setup.needs_successor or setup.has_skipped or is_successor()):
        request_successor()
        if setup.tell_node is not None:
            setup.tell_node()
    return True


def is_script_asking() -> bool:
    """Return whether the present question for the main worker is the script's, and not a framework's own."""
    caller = find_caller(1, _is_relay_frame)
    return caller is None or not (package_of(caller) in add_on().packages or _is_c10d_frame(caller))


def _is_c10d_frame(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") in ("torch.distributed.distributed_c10d", "torch.distributed.c10d_logger")


def _is_relay_frame(frame: FrameType) -> bool:
    """Return whether a frame is a framework's function that only relays the question for the main worker."""
    if frame.f_code.co_name in ("get_rank", "new_subgroups", "new_subgroups_by_enumeration"):
        return _is_c10d_frame(frame)
    return package_of(frame) in add_on().packages and frame.f_code.co_name.startswith(PASSING_ON)


def find_caller(depth: int, is_relay: Callable[[FrameType], bool] = lambda _: False) -> FrameType | None:
    """Return the frame `depth` above the caller, or the next above it that is no relay; None if none may be read."""
    if setup.is_explicit:
        return None
    MAIN_WORKER_QUESTIONS.check()
    return behind_relays(sys._getframe(depth + 1), is_relay)


def package_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "").partition(".")[0]


class Answer(int):
    """An answer to "is this the main worker?" that notes the question when its truth is tested.

    It is for a framework's attribute that scripts read in place of asking.
    """

    def __bool__(self) -> bool:
        return note_answer(self != 0)


def on_connected(tell_node: Callable[[], None]) -> None:
    """Keep the function by which this process tells its node that no spare can replace it.

    It is called at once if the process has run the setup as the main worker.
    """
    setup.tell_node = tell_node
    if has_main_setup():
        tell_node()


def note_tracker_runs(training_index: int, variables: Mapping[str, str]) -> None:
    """Keep the variables with which a replacement of this main worker continues its runs in W&B or MLflow.

    If this worker has asked for a successor already, its launcher gets them, too.
    """
    setup.tracker_runs[str(training_index)] = dict(variables)
    if setup.needs_successor:
        request_successor()


def request_successor() -> None:
    """Ask the launcher to start a successor in this process's place when this process ends."""
    setup.needs_successor = True
    if is_worker():
        mailbox.post(Topic.SUCCESSOR, setup.tracker_runs)


def folder_in(run_folder: Path) -> Path:
    """Return the folder in which the main worker and a survivor leave files for the main worker's successor."""
    return of_first_training(run_folder) / SUCCESSION_FOLDER


def values_folder_in(run_folder: Path) -> Path:
    """Return the folder in which a worker leaves the large values that only it has, for whoever takes its place."""
    return folder_in(run_folder) / "values"


# -- in a launcher ---------------------------------------------------------------------------------------------


def variables_after(worker_mailbox: Mailbox, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make an ended worker's next process the main worker (its successor); else none.

    It is one if that worker has asked for it in its mailbox, or was a successor with attempts left. `variables` are
    those that the worker was given.
    """
    if (runs := worker_mailbox.newest(Topic.SUCCESSOR)) is not None:
        return {ATTEMPT: "1", TRACKER_RUNS: json.dumps(runs)}
    attempt = int(variables.get(ATTEMPT, ATTEMPTS_MAX))  # an ordinary worker has no attempts left
    return {**variables, ATTEMPT: str(attempt + 1)} if attempt < ATTEMPTS_MAX else {}
