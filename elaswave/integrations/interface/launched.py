"""Jobs for frameworks that must not see that torchrun has started them.

If transformers, Accelerate and Lightning find a launcher's variables, they create a process group of fixed size. So the
variables are removed from the environment before such a framework looks, and restored while a job is joined. The
framework then finds a process group that `world` serves.
"""

import itertools
import json
import os
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from accelerate.state import PartialState

from elaswave.base.clock import Deadline
from elaswave.base.file_lock import locked
from elaswave.base.files import write_file
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.config import Config, ScriptState
from elaswave.core.interim import interim_membership, leave_at_exit
from elaswave.errors import NotElastic
from elaswave.integrations.interface import accelerate_state, checkpointing
from elaswave.integrations.interface.default_group import DefaultGroup
from elaswave.integrations.interface.exchange import shares_folder_with_main
from elaswave.integrations.interface.local_ranks import LocalRanks
from elaswave.integrations.interface.process_group import OWN_GROUP_REFUSAL
from elaswave.integrations.interface.rank_loading import RankLoading
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.script_evaluations import ScriptEvaluations
from elaswave.integrations.interface.single_gpu import hide_other_gpus
from elaswave.integrations.interface.world import World, claim_last_task
from elaswave.integrations.internals import ACCELERATE_INTERNALS
from elaswave.integrations.unedited import rank_variables
from elaswave.job import Job
from elaswave.job import join as join_job
from elaswave.launch.launch_settings import elasticity_of, with_launcher_settings
from elaswave.launch.unedited import marks
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.arrival import hidden_variables, initial_workers, starts_as_main
from elaswave.launch.worker.exit_report import NODE_SOCKET, is_worker
from elaswave.launch.worker.foreign_launcher import refuse_separate_copies
from elaswave.launch.worker.node_client import LOCAL_RANK
from elaswave.launch.worker.status import this_worker
from elaswave.launch.write_sandbox.entry import sandbox_if_successor, wait_for_first_step
from elaswave.run.run_folder import current_run_folder, has_begun
from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.steps.shared_batches import has_process_group
from elaswave.script.replay.scalar_reads import call_site_of

ACCELERATE_ROLES = Patch(
    name="accelerate-roles",
    replaces=(
        "accelerate.state:PartialState.is_main_process",
        "accelerate.state:PartialState.is_local_main_process",
        "accelerate.state:PartialState.is_last_process",
        "accelerate.state:PartialState.main_process_first",
        "accelerate.state:PartialState.local_main_process_first",
    ),
    reason="The worker that logs changes after a failure, and a new worker would wait alone for its turn.",
    tested="accelerate",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

LAUNCHER_VARIABLES = (
    *("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"),
    *("ROLE_RANK", "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
)
VISIBLE_VARIABLES = ("RANK", "WORLD_SIZE")  # scripts derive sizes from these; Accelerate is kept from reading them

_held_job: Job | None = None
device_index: int | None = None  # of this worker's GPU, if it sees those of others, too
is_hiding_deferred = False  # true until an Accelerator is made, if only another package has imported accelerate
unedited_script = ""  # name of a script that doesn't import elaswave, and that `unedited.frameworks` has made elastic
_is_announced = False  # the user has been told about `unedited_script`


def has_launcher() -> bool:
    """Return whether an agent of elaswave has started this process."""
    return NODE_SOCKET in os.environ


def hide_launcher() -> None:
    """Hide torchrun's variables and the other workers' GPUs, so that frameworks create no process group.

    The script still sees `RANK` and `WORLD_SIZE`, and `world` answers its collectives. Adapters call this for a script
    that is elastic, and so doesn't keep its own processes. Further calls change nothing.
    """
    global device_index, is_hiding_deferred
    is_hiding_deferred = False
    if not has_launcher() and "WORLD_SIZE" not in os.environ and initial_workers() > 1:
        arrival.is_size_declared = True
        _show_world("0")
    if not has_launcher() or is_launcher_hidden():
        return
    marks.note_elastic()
    sandbox_if_successor()
    successor.setup.is_explicit |= elasticity_of({}, os.environ).script_state is ScriptState.EXPLICIT
    device_index = hide_other_gpus()
    hidden_variables.update({name: os.environ.pop(name) for name in LAUNCHER_VARIABLES if name in os.environ})
    # with torchrun's --virtual-local-rank the agent has set it, as LOCAL_RANK is 0 for all
    hidden_variables["LOCAL_RANK"] = os.environ.setdefault(LOCAL_RANK, hidden_variables.get("LOCAL_RANK", "0"))
    this_worker.knows_rank = bool(unedited_script)
    _show_world(hidden_variables.get("RANK", "0"))
    rank_variables.follow_reads(lambda: successor.note_answer(role.is_main(), is_of_script=True))


def _show_world(rank: str) -> None:
    """Set `RANK` and `WORLD_SIZE` for the script, and let `world` answer torch and Accelerate."""
    os.environ.update(RANK=rank, WORLD_SIZE=str(initial_workers()))
    _install_world()


def show_size(workers: int) -> None:
    """Set the world size that the script sees during a training; pass 0 when the training is over.

    A training keeps the world size of the run that it continues.
    """
    world.resumed_size = workers
    if workers > 1:
        _install_world()


@cache
def _install_world() -> None:
    """Give torch and Accelerate the process group that `world` serves, once."""
    default_group.install()
    accelerate_state.install(world, default_group, local_ranks, evaluations)


def is_launcher_hidden() -> bool:
    return bool(hidden_variables)


@contextmanager
def launcher_variables_restored() -> Generator[None]:
    """Restore the launcher's environment in this context."""
    is_shown = is_launcher_hidden() or arrival.is_size_declared
    script_variables = {name: os.environ.pop(name) for name in VISIBLE_VARIABLES if is_shown and name in os.environ}
    os.environ.update(hidden_variables)
    try:
        yield
    finally:
        for name in hidden_variables:
            os.environ.pop(name, None)
        os.environ.update(script_variables)


def check_launcher() -> None:
    """Refuse workers that a launcher has started without a common job, or that have a process group already."""
    hide_launcher()
    has_own_group = has_process_group() and _held_job is None  # a job with sharded models provides one
    if unedited_script and has_launcher() and has_own_group:
        raise NotElastic("torch.distributed", "the default process group", *OWN_GROUP_REFUSAL)
    refuse_separate_copies(allows_children=False)


def join(seed: int | None) -> Job:
    """Join the job of this process, with defaults for all other settings; see `elaswave.join`."""
    role.end_main_tasks()
    if _held_job is not None and has_launcher() and not _held_job._has_begun:
        return _take_unused_job(_held_job, seed)
    if _held_job is not None and _held_job.member.is_in_job:
        release_job(_held_job)  # the script begins another training, and has not ended this one
    global _is_announced
    if unedited_script and not _is_announced and starts_as_main() and not successor.is_successor():
        log.info(f"{unedited_script} starts as an elastic job; `elaswave doctor` tests whether it survives a failure")
    _is_announced = True
    with launcher_variables_restored():
        job = join_job(_with_seed(Config(), seed))
    checkpointing.advise(job, "Start the job again, from the script's newest checkpoint if it has one")
    return job


def _with_seed(config: Config, seed: int | None) -> Config:
    """Return the config with this seed. With None it is unchanged, and the seed that the script gave torch counts."""
    if seed is None:
        return config
    return config.model_copy(update={"training": config.training.model_copy(update={"seed": seed})})


def _take_unused_job(job: Job, seed: int | None) -> Job:
    """Reuse the job that an `Accelerator` has joined without training, and give it this seed.

    A worker has only one connection to its agent.
    """
    global _held_job
    _held_job = None
    member = job.member
    member.set_config(with_launcher_settings(_with_seed(member.config, seed), os.environ, member.training_index))
    return job


def review_broadcast(broadcasts_buffers: bool | None) -> None:
    """Let the loop refuse buffers that change, if the script has set DDP's `broadcast_buffers` to False."""
    Hints.expects_own_buffers |= broadcasts_buffers is False


def loading_as_rank(number: int, group_size: int = 1) -> AbstractContextManager[None]:
    """Return the context in which a data set and a collator see the rank that gets the batch with this number.

    `group_size` ranks get the same batch, which is loaded as the first of them.
    """
    return rank_loading.loading_as(number * group_size % world.job_size)


def check_joined(job: Job, package: str, entry: str) -> None:
    """Raise NotElastic if a finished training has bypassed the job, so that each worker has trained on its own.

    `package` and `entry` name the framework and its class in the message.
    """
    if not job.member.is_in_job:
        reason = "has trained in each worker alone, past the classes of elaswave"
        raise NotElastic(package, entry, reason, "look whether something is replaced in the script")


def _has_framework() -> bool:
    """Return whether the present job is a framework's, or the script has ended its training."""
    return role.has_followed_job or _held_job is not None or interim_membership() is not None


role = Role(starts_as_main)
world = World(role)
local_ranks = LocalRanks(world, role)
rank_loading = RankLoading(world)
evaluations = ScriptEvaluations(world, role)
default_group = DefaultGroup(world, has_framework=_has_framework)


def hold_job(job: Job | None, seed: int | None) -> Job:
    """Return the given job, or else join a new one and keep it open, as no `with` block of the script does that.

    All workers end such a held job together when their scripts end, or by `release_job`.
    """
    global _held_job
    if job is None:
        job = join(seed)
        _held_job = job
        job.__enter__()
        leave_at_exit(_end_script)
    return job


def held_job() -> Job | None:
    """Return the job that `hold_job` has joined and keeps open for the script, or None."""
    return _held_job


def release_job(job: Job) -> None:
    """End the training of a job that `hold_job` has opened. A job that has trained nothing stays for the next."""
    if job is _held_job and (job._has_begun or not has_launcher()):
        _release_held_job()


def _end_script() -> None:
    """End the held job at the script's exit, and warn if a failed rank may have left work unfinished."""
    _release_held_job()
    if (membership := interim_membership()) is not None and getattr(sys, "last_exc", None) is None:
        world.tasks.review_at_exit(membership)


world.tasks.on_open = lambda: leave_at_exit(_end_script)


def _release_held_job() -> None:
    """End the job that `hold_job` keeps open, as leaving its `with` block would.

    This also runs as an exit hook, and then passes on the uncaught error that has ended the script, if any.
    """
    global _held_job
    job, _held_job = _held_job, None
    if job is None:
        return
    error = getattr(sys, "last_exc", None)  # the error that ended the script, if any
    membership = job.member.interim_membership
    if error is None and membership is not None and membership.has_state and not job._has_begun:
        membership.client.finish()  # the training before was the script's last
    job.__exit__(type(error) if error else None, error, None)


PATIENCE_S = 12 * 3600.0  # longest time that a process waits for another one, which may download for hours
MAIN_TIMEOUT_S = 60.0  # how long a worker waits for the main one before it acts in its place
POLL_S = 0.05
PREPARED_FOLDER = "prepared"  # in the run folder

_preparation_numbers = itertools.count(1)


@contextmanager
def prepare_once(*, everywhere: bool = False, patience_s: float = PATIENCE_S) -> Generator[bool]:
    """Let one process do the block, and the others wait until it is done; then they enter it, too.

    Every worker must call this equally often. Yields whether the work is still to be done, such as a download; with
    `everywhere`, one process does it for all machines that share the run folder, not one on each.

    A framework's barrier would be blocked by a lost process, and a new one would wait alone. Here the lock of a file
    decides who works: the kernel frees it if that process dies. The file tells later processes that the work is done.
    """
    role.end_main_tasks()
    run = current_run_folder()
    number = next(_preparation_numbers)
    if run is None:
        yield True
        return
    lock_path = run / PREPARED_FOLDER / (f"{number}" if everywhere else f"{number}-{socket.gethostname()}")
    lock_path.parent.mkdir(exist_ok=True)
    begun = lock_path.with_name(f"begun-{lock_path.name}")  # the lock's own file exists before anyone holds the lock
    if arrival.is_spare():  # it is sandboxed, and could not do the work for the others
        wait_for_first_step()
    if is_worker() and hidden_variables.get("GROUP_RANK") == "0":
        _let_main_go_first(begun, run)
    why_late = f"another process still prepares data after {patience_s:g} s; prepare it before the job starts"
    with locked(lock_path, Deadline(patience_s), why_late) as file:
        if not lock_path.stat().st_size:
            begun.touch()
            # Scripts expect the first process to be the main one: `download=is_main`.
            with role.working_alone(as_main=True):
                yield True
            file.write("done\n")
            return
    yield False


_loading = threading.local()


@contextmanager
def _one_loader_at_a_time(*, everywhere: bool) -> Generator[None]:
    """Let the processes that load data run a block one after the other, each as the main worker.

    They enter it different numbers of times, and any of them may be the first to need what the block prepares.
    """
    run = current_run_folder()
    if run is None or getattr(_loading, "has_lock", False):
        yield
        return
    path = run / PREPARED_FOLDER / ("loading" if everywhere else f"loading-{socket.gethostname()}")
    path.parent.mkdir(exist_ok=True)
    why_late = f"another process still loads data in main_process_first after {PATIENCE_S:g} s"
    with locked(path, Deadline(PATIENCE_S), why_late), role.working_alone(as_main=True):
        _loading.has_lock = True
        try:
            yield
        finally:
            _loading.has_lock = False


def _let_main_go_first(begun: Path, run: Path) -> None:
    """Wait a limited time until the main worker has taken the data preparation's lock and created the file `begun`.

    Otherwise two processes would do the block as the main worker.
    """
    deadline = Deadline(MAIN_TIMEOUT_S)
    while not (begun.exists() or has_begun(run) or role.is_main() or deadline.passed()):
        time.sleep(POLL_S)


_name_numbers = Counter[str]()


def name_of_main_worker(own_name: str) -> str:
    """Return the folder name that the main worker has chosen at this line of the script, in place of `own_name`.

    A name with the time in it would otherwise differ between the workers. Within a training, this returns `own_name`.
    """
    run = current_run_folder()
    is_training = not successor.setup.is_running and interim_membership() is None
    if run is None or not is_worker() or is_training or successor.setup.is_explicit:
        return own_name
    call_site = call_site_of(sys._getframe(1))
    _name_numbers[call_site] += 1
    key = f"{call_site}-{_name_numbers[call_site]}"
    must_wait = shares_folder_with_main(run) and not role.is_main() and not has_begun(run)
    deadline = Deadline(MAIN_TIMEOUT_S if must_wait else 0.0)
    while stored_value(key, None, may_store=False) is None and not deadline.passed():
        time.sleep(POLL_S)
    return stored_value(key, own_name, may_store=not arrival.is_spare())


def stored_value(name: str, value: Any, *, may_store: bool) -> Any:
    """Return the JSON value that a process of this job has first stored under a name; `value` if none has.

    With `may_store`, this process stores `value` if it is the first.
    """
    if (run := current_run_folder()) is None or not is_worker():
        return value
    path = run / PREPARED_FOLDER / f"{name}.json"
    with suppress(OSError, ValueError):  # a mounted bucket may show a file before it is whole
        if may_store and not path.exists():
            path.parent.mkdir(exist_ok=True)
            write_file(path, json.dumps(value), overwrites=False)
        return json.loads(path.read_text(encoding="utf-8"))
    return value


@contextmanager
def main_process_first(_: Any, local: bool = True, desc: str = "") -> Generator[None]:
    """Let one process run the block before the others.

    This replaces `PartialState.main_process_first` and `TrainingArguments.main_process_first`.
    """
    if world.is_loading:
        with _one_loader_at_a_time(everywhere=not local):
            yield
        return
    with ExitStack() as contexts:
        if world.loop is not None or world.interim_membership is not None:
            is_first = world.rank % (local_ranks.node_size if local else world.size) == 0
            contexts.enter_context(world.barriers.going_first(is_first, PATIENCE_S))
        if not world.has_real_ranks:  # no replacement would finish the block of a first worker that fails
            contexts.enter_context(prepare_once(everywhere=not local))
        yield


def replace_roles(kind: Any, roles: tuple[str, ...], **barriers: Any) -> None:
    """Patch a framework's class `kind`, so that properties such as `is_main_process` are true on the main worker.

    That holds whatever batch the worker computes. `roles` names these properties, and `barriers` has the replacements
    for further attributes, mostly methods that wait for other processes.
    """
    for name in roles:
        setattr(kind, name, property(lambda _: role.claim_main_task()))
    for name, method in barriers.items():
        setattr(kind, name, method)


ACCELERATE_INTERNALS.check()
ACCELERATE_ROLES.check()
replace_roles(
    PartialState,
    ("is_main_process",),
    is_last_process=property(lambda _: claim_last_task(world, role)),
    is_local_main_process=property(lambda _: local_ranks.claim_local_task()),
    local_main_process_first=main_process_first,
    main_process_first=lambda state: main_process_first(state, local=False),
)
