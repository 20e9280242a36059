"""What a worker needs before torch is imported: its variables, its exit statuses, and to die with its agent."""

import contextlib
import ctypes
import gc
import os
import signal
from collections.abc import Generator, Mapping

EXIT_REFUSED = 65  # the job refused the worker, or the whole job has failed: restarting the worker would not help
EXIT_FENCED = 66  # no longer a member; a new worker may join in its place
EXIT_ORPHAN = 67  # the parent had already exited when the worker started

EXIT_DIFFERS = 68
"""Exit status of a worker that does something else than the others, which go on; a replacement would do the same."""

EXIT_GOES_BACK = 71
"""Exit status with which all workers end, to be restarted from an older checkpoint: see `core/restart.py`."""

PARENT_PID = "ELASWAVE_PARENT_PID"
WORKER_PID = "ELASWAVE_WORKER_PID"
"""The environment variable with the worker's process id. The worker is the first process below an agent that uses
ElasWave; its children inherit the variable."""
WORKER_ID = "ELASWAVE_WORKER_ID"  # new for every process, also for one that takes over a rank
SUPERVISE = "ELASWAVE_SUPERVISE"
SUPERVISED = "ELASWAVE_SUPERVISED"
EMULATED = "ELASWAVE_EMULATED_HOSTS"  # set where several hosts are emulated on one machine

_PR_SET_PDEATHSIG = 1

# Turns glibc's per-thread cache off: its small freed blocks keep the free memory around them from being merged. Without
# it a worker's heap is smaller by about a tenth of the training state, and steps take as long.
# https://sourceware.org/glibc/manual/latest/html_node/Memory-Allocation-Tunables.html
TUNABLES = "GLIBC_TUNABLES"
_THREAD_CACHE = "glibc.malloc.tcache_count"

# The order of a set of strings depends on this seed, and scripts number their labels by `list(set(names))`. A constant
# is the same on all hosts, and in a run that resumes.
HASH_SEED = "PYTHONHASHSEED"


def die_with_parent(pid: int | None = None, number: int = signal.SIGKILL) -> None:
    """Have the kernel kill this process when the thread that started it ends, so that no worker outlives its agent.

    Exits with 67 when the parent has already exited: the kernel only reports deaths that come after the request.

    Args:
        pid: the expected parent, or an ancestor above it, as where a shell script lies between. Without one here or in
            the environment, nothing is done.
        number: the signal to get; 0 withdraws an earlier request.
    """
    parent = os.environ.get(PARENT_PID, "") if pid is None else str(pid)
    if not parent.isdigit():
        return
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if not _descends_from(int(parent)):
        os._exit(EXIT_ORPHAN)


def is_worker_itself() -> bool:
    """Return whether this process is the worker itself, and not a child process of it."""
    worker_pid = os.environ.get(WORKER_PID)
    parent = os.environ.get(PARENT_PID, "")
    if worker_pid is None and parent.isdigit() and _descends_from(int(parent)):
        # The first process below the agent that asks is the worker; its children inherit the variable.
        worker_pid = str(os.getpid())
        os.environ[WORKER_PID] = worker_pid
    return worker_pid == str(os.getpid())


def _descends_from(ancestor: int) -> bool:
    from elaswave.base.processes import ancestors  # late, so that no import delays `die_with_parent`

    return ancestor in ancestors()


@contextlib.contextmanager
def without_garbage_collection() -> Generator[None]:
    """Turn garbage collection off in this context.

    This is for imports: what they make is no garbage, and to look for some would take a sixth of their time.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def worker_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add to the environment that a worker inherits; what the user has set stays."""
    added = {} if environment.get(HASH_SEED) else {HASH_SEED: "0"}
    tunables = environment.get(TUNABLES, "")
    if _THREAD_CACHE not in tunables:
        added[TUNABLES] = ":".join(filter(None, (tunables, f"{_THREAD_CACHE}=0")))
    return added


def without_tunable(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the glibc tunable that `worker_variables` adds."""
    plain = dict(environment)
    if other_tunables := plain.pop(TUNABLES, "").removesuffix(f"{_THREAD_CACHE}=0").rstrip(":"):
        plain[TUNABLES] = other_tunables
    return plain
