"""Facts about this machine that decide whether it can run jobs; `doctor` evaluates them."""

import ctypes
import fcntl
import os
import platform
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from elaswave.base import linux, processes
from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.kernels.library import LOOPS, SCHEDULING, SEAL, load
from elaswave.base.limits import cpu_quota, kernel_text, memory_limit, process_limit, soft_limit
from elaswave.communicator.link import PROBE_BYTES
from elaswave.config import Config
from elaswave.control.protocol.messages import Address
from elaswave.control.protocol.secret import secret_problem
from elaswave.control.service import tcp
from elaswave.errors import ElasWaveError
from elaswave.launch.launch_settings import with_launcher_settings
from elaswave.state.checkpoint.folders import parse_path
from elaswave.state.checkpoint.storage import Abilities, nearest_existing, try_folder
lazy from elaswave.base import device
lazy from elaswave.base.kernels import in_torch
lazy from elaswave.launch.agent import torch_contract

NOBODY_LISTENS = "its host is up; no node listens at that port"  # which is right before the job has started
CONNECT_TIMEOUT_S = 2.0
HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage/enabled")
CLOCK_SOURCE = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")
SHARED_MEMORY = Path("/dev/shm")
OUTSIDE = {"IPv4": tcp.OUTSIDE, "IPv6": tcp.OUTSIDE_6}
HANDLERS = "torchrun.handlers"
_TIMEX_BYTES = 512  # more than the kernel's structure takes on any platform
_TIME_ERROR = 5  # adjtimex(2): the clock is not synchronized
_READ_TIMEOUT_S = 60.0

_PUBLISHER_SCRIPT = """
import sys
from elaswave.communicator.link import ReadProbe
probe = ReadProbe()
sys.stdout.buffer.write(probe.published)
sys.stdout.flush()
sys.stdin.read()  # until its parent ends, or kills it
"""
_READER_SCRIPT = """
import struct, sys
import numpy as np
from elaswave.communicator.link import PeerMemory
probe, found = bytes.fromhex(sys.argv[2]), np.empty(16, np.uint8)
ok = PeerMemory(int(sys.argv[1])).read(struct.unpack_from("<Q", probe)[0], found)
sys.exit(not (ok and found.tobytes() == probe[-16:]))
"""
"""Two small processes that test whether one can read the other's memory."""


def _fact(look: Callable[[], Any]) -> Any:
    """Return a dataclass field whose default value is found by calling `look` on this machine."""
    return field(default_factory=look)


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """Facts about a machine; None where the system doesn't report them, and for no limit. No problem is `''`."""

    python: str = platform.python_version()
    torch: str | None = None  # version of the installed one
    torch_problem: str | None = None  # why it can't be used at all
    missing_torch_names: tuple[str, ...] = ()  # names inside torch that the launcher needs, one line each
    has_gloo: bool = False
    has_nccl: bool = False
    accelerators: tuple[tuple[str, int], ...] = ()  # kind and memory size of each that torch finds
    loads: tuple[tuple[int, int | None], ...] = ()  # free memory of each, and its utilization in percent
    gpu_problem: str = ""  # why torch does not find the GPU that is there
    kernels_problem: str = ""  # why sums and digests on the accelerator are slower than possible
    libraries_problem: str = _fact(lambda: _libraries_problem())  # why the package's C libraries can't be loaded
    handlers: tuple[str, ...] = _fact(lambda: tuple(sorted(entry.name for entry in entry_points(group=HANDLERS))))
    """Names of the rendezvous back ends that torchrun finds."""
    has_pidfd: bool = _fact(lambda: not _error_of(lambda: os.close(linux.pidfd_open(os.getpid()))))
    has_memfd: bool = _fact(lambda: not _error_of(lambda: os.close(linux.memfd_create("elaswave-doctor"))))
    can_read_peer_memory: bool = _fact(lambda: _can_read_peer_memory())  # workers can read each other's memory
    loopback_problem: str = _fact(lambda: _error_of(_connect_to_loopback))  # why connecting to 127.0.0.1 failed
    host_name_problem: str = _fact(lambda: _error_of(lambda: socket.getaddrinfo(socket.gethostname(), None)))
    """Why this host's own name can't be resolved."""
    families: tuple[str, ...] = _fact(lambda: tuple(name for name, at in OUTSIDE.items() if tcp.own_address([at])))
    endpoint_problems: tuple[tuple[str, str], ...]  # each node in `--rdzv-endpoint`, and why it can't be reached
    secret_problem: str = _fact(secret_problem)  # why this user has no usable secret
    port: int | None  # the port to check
    port_problem: str  # why a job can't listen on it
    huge_pages: str | None = _fact(lambda: (kernel_text(HUGE_PAGES) or "").partition("[")[2].partition("]")[0] or None)
    """The kernel's mode of huge pages: `always`, `madvise` or `never`; in the kernel's file, that one has brackets."""
    clock_source: str | None = _fact(lambda: kernel_text(CLOCK_SOURCE))
    is_clock_synchronized: bool | None = _fact(lambda: _synchronized())  # the wall clock
    open_files: int = _fact(lambda: resource.getrlimit(resource.RLIMIT_NOFILE)[1])  # a job raises the soft limit
    process_limit: int | None = _fact(lambda: process_limit())  # limit of processes and threads
    memory_bytes: int | None = _fact(lambda: memory_limit())  # limit of this container or other control group
    shared_bytes: int | None = _fact(lambda: shutil.disk_usage(SHARED_MEMORY).total if SHARED_MEMORY.exists() else None)
    locked_bytes: int | None = _fact(lambda: soft_limit(resource.RLIMIT_MEMLOCK))  # of locked memory per process
    cores: int = _fact(lambda: len(os.sched_getaffinity(0)))
    cpu_quota: float | None = _fact(lambda: cpu_quota())  # CPU quota of the control group, in cores
    temporary_problem: str = _fact(lambda: _error_of(tempfile.gettempdir))  # why temporary files can't be created
    folder: str  # parent of run folders
    free_bytes: int | None  # on its disk; None when it isn't writable
    lock_problem: str = ""  # why files there can't be locked
    abilities: Abilities | None = None  # of its storage
    checkpoint_folder: str = ""  # if the environment names one
    checkpoint_abilities: Abilities | None = None


def inspect_machine(folder: Path, port: int | None, seeds: Sequence[Address] = ()) -> Machine:
    """Collect the facts about this machine that `elaswave doctor` evaluates.

    `folder` is the parent of run folders, `port` one to try listening on, and `seeds` are nodes to try to reach.
    """
    checkpoint_folder = with_launcher_settings(Config(), os.environ).checkpoint.folder
    return Machine(
        **_torch_facts(),
        endpoint_problems=tuple((f"{host}:{port}", _problem_of_seed((host, port))) for host, port in seeds),
        port=port,
        port_problem="" if port is None else _error_of(lambda: socket.create_server(("", port)).close()),
        folder=str(folder),
        free_bytes=_free_bytes(folder),
        lock_problem=_error_of(lambda: _lock_file_in(folder)),
        abilities=try_folder(folder),
        checkpoint_folder=checkpoint_folder,
        checkpoint_abilities=try_folder(parse_path(checkpoint_folder)) if checkpoint_folder else None,
    )


def _torch_facts() -> dict[str, Any]:
    """Return the fields of `Machine` that describe torch and its devices, as far as torch can be imported."""
    try:
        import torch
        import torch.distributed as dist
    except ModuleNotFoundError:
        return {}
    except (ImportError, OSError) as error:
        return {"torch_problem": str(error)}
    facts: dict[str, Any] = {"torch": torch.__version__, "torch_problem": torch_contract.why_too_old()}
    if dist.is_available():
        facts |= {"has_gloo": dist.is_gloo_available(), "has_nccl": dist.is_nccl_available()}
    if facts["torch_problem"]:
        return facts
    facts["missing_torch_names"] = tuple(torch_contract.problems())
    if not (accelerators := tuple(device.kinds_and_sizes())):
        return {**facts, "gpu_problem": device.why_gpu_is_not_found()}
    chosen = device.choose(device.AUTO, 0)
    why_no_triton = in_torch.why_not(chosen) if chosen.type in in_torch.KINDS else ""
    return {
        **facts,
        "accelerators": accelerators,
        "loads": tuple(device.free_memory_and_utilization()),
        "kernels_problem": why_no_triton,
    }


def _lock_file_in(folder: Path) -> None:
    """Try `flock` on a temporary file in the folder, or its nearest existing parent. Raises OSError if that fails."""
    with tempfile.NamedTemporaryFile(prefix=".elaswave-", dir=nearest_existing(folder)) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _free_bytes(folder: Path) -> int | None:
    """Return the free bytes on the disk of a folder, which need not exist yet; None if it can't be written."""
    existing = nearest_existing(folder)
    with suppress(OSError):
        if existing.is_dir() and os.access(existing, os.W_OK | os.X_OK):
            return shutil.disk_usage(existing).free
    return None


def _error_of(action: Callable[[], object]) -> str:
    """Call `action`, and return the text of its OSError, or an empty text if it succeeds."""
    try:
        action()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _connect_to_loopback() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        socket.create_connection(server.getsockname(), timeout=CONNECT_TIMEOUT_S).close()


def _problem_of_seed(seed: Address) -> str:
    """Return why a rendezvous address can't be reached, or an empty text if something listens there."""
    if problem := _error_of(lambda: socket.getaddrinfo(*seed, type=socket.SOCK_STREAM)):
        return f"its name has no address: {problem}"
    if not tcp.own_address([seed]):
        return "this host has no route to its address"
    try:
        socket.create_connection(seed, CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return NOBODY_LISTENS
    except OSError as error:
        return f"no answer ({error.strerror or error}): the host is down, or a firewall drops the packets"
    return ""


def _libraries_problem() -> str:
    try:
        for library in (LOOPS, SCHEDULING, SEAL):
            load(library)
    except (ElasWaveError, OSError) as error:
        return str(error)
    return ""


def _can_read_peer_memory() -> bool:
    """Return whether one process may read another's memory here, as workers do, by trying it with two new ones."""
    deadline = Deadline(_READ_TIMEOUT_S)
    pipe = subprocess.PIPE
    silent = subprocess.DEVNULL
    publisher = subprocess.Popen([sys.executable, "-c", _PUBLISHER_SCRIPT], stdin=pipe, stdout=pipe, stderr=silent)
    assert publisher.stdin is not None
    assert publisher.stdout is not None
    with publisher.stdin, publisher.stdout as output, ExitStack() as cleanup:
        cleanup.callback(ChildProcess(publisher).kill)
        if not processes.is_readable(output.fileno(), deadline.left_s()):
            return False
        probe = os.read(output.fileno(), PROBE_BYTES)
        command = [sys.executable, "-c", _READER_SCRIPT, str(publisher.pid), probe.hex()]
        reader = ChildProcess(subprocess.Popen(command, stderr=silent))
        reader.wait(deadline)
        return reader.kill() == 0


def _synchronized() -> bool | None:
    """Return whether the kernel considers the wall clock synchronized, or None if it doesn't tell."""
    try:
        state = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except AttributeError, OSError:
        return None
    return None if state < 0 else state != _TIME_ERROR
