"""`elaswave doctor`: checks whether this machine can run jobs, and names remedies; 0 it can, 1 it cannot.

`inspect_machine` collects facts about the machine, and `judge` evaluates them.
"""

import ctypes
import json
import os
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from functools import partial
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from elaswave.base.formatting import size
from elaswave.base.kernels.library import LOOPS, SCHEDULING, load
from elaswave.cli import preflight
from elaswave.cli.arguments import Parser
from elaswave.control.protocol.messages import Address
from elaswave.control.protocol.secret import NO_FILE, secret_problem
from elaswave.control.service import tcp
from elaswave.launch.launch_settings import seeds_of
from elaswave.links.link import PROBE_BYTES

GROUPS = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")
CONNECT_TIMEOUT_S = 2.0
HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage/enabled")
CLOCK_SOURCE = Path("/sys/devices/system/clocksource/clocksource0/current_clocksource")
SHARED = Path("/dev/shm")
OUTSIDE = {"IPv4": tcp.OUTSIDE, "IPv6": tcp.OUTSIDE_6}
HANDLERS = "torchrun.handlers"
_TIMEX_BYTES = 512  # more than the kernel's structure takes on any platform
_TIME_ERROR = 5  # adjtimex(2): the clock is not synchronized
_CONNECT_TIMEOUT_S = 2.0
_READING_S = 60.0

_SHOW = "import sys; from elaswave.links.link import ReadProbe; probe = ReadProbe()\n"
_SHOW += "sys.stdout.buffer.write(probe.published); sys.stdout.flush(); sys.stdin.read()"
_READ = """
import struct, sys
import numpy as np
from elaswave.links.link import PeerMemory
probe, found = bytes.fromhex(sys.argv[2]), np.empty(16, np.uint8)
ok = PeerMemory(int(sys.argv[1])).read(struct.unpack_from("<Q", probe)[0], found)
sys.exit(not (ok and found.tobytes() == probe[-16:]))
"""
"""Two small processes that test whether one can read the other's memory."""


def _fact(look: Callable[[], Any]) -> Any:
    """A field that is found on this machine."""
    return field(default_factory=look)


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """Facts about a machine; None where the system doesn't report them, and for no limit. No problem is `''`."""

    platform: str = sys.platform
    python: tuple[int, int] = sys.version_info[:2]
    torch: str | None = None  # version of the installed one
    torch_too_old: str | None = None  # why it can't be used at all
    torch_lacks: tuple[str, ...] = ()  # names inside torch that the launcher needs and that are missing, one line each
    has_gloo: bool = False
    has_nccl: bool = False
    accelerators: tuple[tuple[str, int], ...] = ()  # kind and memory size of each that torch finds
    loads: tuple[tuple[int, int | None], ...] = ()  # free memory of each, and its utilization in percent
    unseen: str = ""  # why torch does not find the GPU that is there
    plain_kernels: str = ""  # why sums and digests on the accelerator are slower than possible
    compiled: bool = _fact(lambda: load(LOOPS) is not None and load(SCHEDULING) is not None)  # the inner loops
    handlers: tuple[str, ...] = _fact(lambda: tuple(sorted(entry.name for entry in entry_points(group=HANDLERS))))
    """Names of the rendezvous back ends that torchrun finds."""
    pidfd: bool = _fact(lambda: _works(lambda: os.pidfd_open(os.getpid())))
    memfd: bool = _fact(lambda: _works(lambda: os.memfd_create("elaswave-doctor")))
    peers_read: bool = _fact(lambda: _peers_read())  # workers can read each other's memory
    loopback: str = _fact(lambda: _problem(_connect))  # why connecting to 127.0.0.1 failed
    address: str = _fact(lambda: _problem(lambda: socket.getaddrinfo(socket.gethostname(), None)))
    """Why this host's own name can't be resolved."""
    families: tuple[str, ...] = _fact(lambda: tuple(name for name, at in OUTSIDE.items() if tcp.own_address([at])))
    endpoint: tuple[tuple[str, str], ...]  # each node in `--rdzv-endpoint`, and why it can't be reached
    secret: str = _fact(secret_problem)  # why this user has no usable secret
    port: int | None  # the port to check
    port_problem: str  # why a job can't listen on it
    huge_pages: str | None = _fact(lambda: (_text(HUGE_PAGES) or "").partition("[")[2].partition("]")[0] or None)
    """`always`, `madvise` or `never`; the chosen one has brackets."""
    clock_source: str | None = _fact(lambda: _text(CLOCK_SOURCE))
    synchronized: bool | None = _fact(lambda: _synchronized())  # the wall clock
    open_files: int = _fact(lambda: resource.getrlimit(resource.RLIMIT_NOFILE)[0])  # limit per process
    processes: int | None = _fact(lambda: processes())  # limit of processes and threads
    memory_bytes: int | None = _fact(lambda: memory_bytes())  # limit of this container or other control group
    shared_bytes: int | None = _fact(lambda: shutil.disk_usage(SHARED).total if SHARED.exists() else None)
    locked_bytes: int | None = _fact(lambda: _limit(resource.RLIMIT_MEMLOCK))  # of locked memory per process
    cores: int = _fact(
        lambda: len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    )
    quota: float | None = _fact(lambda: cores())  # CPU quota of the control group, in cores
    temporary: str = _fact(lambda: _problem(tempfile.gettempdir))  # why temporary files can't be created
    folder: str  # parent of run folders
    free_bytes: int | None  # on its disk; None when it isn't writable


def inspect_machine(folder: Path, port: int | None, seeds: Sequence[Address] = ()) -> Machine:
    return Machine(
        **_torch(),
        endpoint=tuple((f"{host}:{port}", _problem_of_seed((host, port))) for host, port in seeds),
        port=port,
        port_problem="" if port is None else _problem(lambda: socket.create_server(("", port)).close()),
        folder=str(folder),
        free_bytes=_free_bytes(folder),
    )


def _torch() -> dict[str, Any]:
    """What is known of torch and its devices."""
    try:
        import torch
        import torch.distributed as dist
    except ModuleNotFoundError:
        return {}
    except (ImportError, OSError) as error:
        return {"torch_too_old": str(error)}
    from elaswave.launch.launcher import torch_contract

    facts: dict[str, Any] = {"torch": torch.__version__, "torch_too_old": torch_contract.too_old()}
    if dist.is_available():
        facts |= {"has_gloo": dist.is_gloo_available(), "has_nccl": dist.is_nccl_available()}
    if facts["torch_too_old"]:
        return facts
    from elaswave.base import device
    from elaswave.base.kernels import in_torch

    facts["torch_lacks"] = tuple(torch_contract.problems())
    if not (accelerators := tuple(device.kinds_and_sizes())):
        return {**facts, "unseen": device.why_gpu_is_not_found()}
    chosen = device.choose(device.AUTO, 0)
    plain = in_torch.why_not(chosen) if chosen.type in in_torch.KINDS else ""
    return {
        **facts,
        "accelerators": accelerators,
        "loads": tuple(device.free_memory_and_utilization()),
        "plain_kernels": plain,
    }


# -- limits of this process: those of its user, and those of its control groups, for example, of a container -------


def memory_bytes() -> int | None:
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(
        (limit for limit in _cgroup_numbers("memory.max", "memory.limit_in_bytes") if limit < total), default=None
    )


def cores() -> float | None:
    """CPU quota of the control group, in cores; None without one."""
    quotas = []
    for folder in _cgroup_folders():
        words = (_text(folder / "cpu.max") or "").split()
        words = words or [_text(folder / f"cpu.cfs_{name}_us") or "" for name in ("quota", "period")]
        if len(words) == 2 and all(word.isdigit() for word in words) and int(words[1]):
            quotas.append(int(words[0]) / int(words[1]))
    return min(quotas, default=None)


def processes() -> int | None:
    """Limit of processes and threads for the control group, and for the user unless it is root; None without one."""
    of_user = _limit(resource.RLIMIT_NPROC)
    limits = [] if of_user is None or os.geteuid() == 0 else [of_user]
    return min([*limits, *_cgroup_numbers("pids.max")], default=None)


def _limit(kind: int) -> int | None:
    soft_limit, _ = resource.getrlimit(kind)
    return None if soft_limit == resource.RLIM_INFINITY else soft_limit


def _cgroup_numbers(*names: str) -> Iterator[int]:
    texts = (_text(folder / name) or "" for folder in _cgroup_folders() for name in names)
    return (int(text) for text in texts if text.isdigit())


def _cgroup_folders() -> Iterator[Path]:
    """Folders of this process's control groups and their parents; the lowest limit of any of them applies."""
    for line in (_text(OWN_GROUPS) or "").splitlines():
        _, controllers, path = line.split(":", 2)
        for top in [GROUPS / name for name in controllers.split(",")] if controllers else [GROUPS, GROUPS / "unified"]:
            folder = top / path.lstrip("/")
            if not folder.is_dir():
                folder = top  # in a container, its own group is mounted there
            yield from (ancestor for ancestor in (folder, *folder.parents) if ancestor.is_relative_to(top))


def _text(path: Path) -> str | None:
    with suppress(OSError):
        return path.read_text().strip()
    return None


def _free_bytes(folder: Path) -> int | None:
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    with suppress(OSError):
        if existing.is_dir() and os.access(existing, os.W_OK | os.X_OK):
            return shutil.disk_usage(existing).free
    return None


def _works(opens: Callable[[], int]) -> bool:
    try:
        os.close(opens())
    except (AttributeError, OSError):
        return False
    return True


def _problem(action: Callable[[], object]) -> str:
    try:
        action()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _connect() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        socket.create_connection(server.getsockname(), timeout=_CONNECT_TIMEOUT_S).close()


def _problem_of_seed(seed: Address) -> str:
    """Why a node can't be reached. A host that refuses the connection is reached: its node may not have started yet."""
    if problem := _problem(lambda: socket.getaddrinfo(*seed, type=socket.SOCK_STREAM)):
        return f"its name has no address: {problem}"
    if not tcp.own_address([seed]):
        return "this host has no route to its address"
    try:
        socket.create_connection(seed, CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return ""
    except OSError as error:
        return f"no answer ({error.strerror or error}): the host is down, or a firewall drops the packets"
    return ""


def _peers_read() -> bool:
    pipe = subprocess.PIPE
    silent = subprocess.DEVNULL
    with subprocess.Popen([sys.executable, "-c", _SHOW], stdin=pipe, stdout=pipe, stderr=silent) as shown:
        assert shown.stdin is not None
        assert shown.stdout is not None
        probe = shown.stdout.read(PROBE_BYTES)
        try:
            command = [sys.executable, "-c", _READ, str(shown.pid), probe.hex()]
            return subprocess.run(command, stderr=silent, timeout=_READING_S).returncode == 0
        except subprocess.TimeoutExpired:
            return False
        finally:
            shown.stdin.close()


def _synchronized() -> bool | None:
    try:
        state = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except (AttributeError, OSError):
        return None
    return None if state < 0 else state != _TIME_ERROR


OLDEST_PYTHON = (3, 11)
NEWEST_PYTHON = (3, 13)
OPEN_FILES_MIN = 256  # with fewer, a job of some dozen workers can't connect all of them
OPEN_FILES_GOOD = 4096
PROCESSES_MIN = 100  # a worker of a small job has about 20 threads, and so has a spare
PROCESSES_GOOD = 1000
MEMORY_MIN = 512 << 20  # Python with torch needs about 300 MiB in every worker, spare and agent
MEMORY_GOOD = 2 << 30
SHARED_BYTES = 256 << 20
LOCKED_BYTES = 1 << 30
FREE_SHARE = 0.9  # of an accelerator's memory; if less is free, another process uses it
SPACE_BYTES = 256 << 20
FAST_CLOCKS = ("tsc", "kvm-clock", "arch_sys_counter", "hyperv_clocksource_tsc_page")


class Level(StrEnum):
    OK = "ok"
    WARNING = "warning"  # jobs run, but slower or with fewer features
    FAILURE = "failure"  # a job cannot run


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check: its name, the state of the machine, and what to do about it; empty if all is well."""

    what: str
    level: Level
    found: str
    remedy: str = ""


def _judged(level: Level, what: str, problem: str, remedy: str, good: str) -> Finding:
    return Finding(what, level, problem, remedy) if problem else Finding(what, Level.OK, good)


_fails = partial(_judged, Level.FAILURE)
_warns = partial(_judged, Level.WARNING)


def judge(machine: Machine) -> tuple[Finding, ...]:
    return (*_software(machine), *_kernel(machine), *_network(machine), *_resources(machine))


def _software(machine: Machine) -> Iterator[Finding]:
    version = ".".join(map(str, machine.python))
    tested = "" if OLDEST_PYTHON <= machine.python <= NEWEST_PYTHON else f"{version}, not tested"
    check = _fails if machine.python < OLDEST_PYTHON else _warns
    yield check("python", tested, "use Python 3.11, 3.12 or 3.13", version)
    if machine.torch is None:
        why = machine.torch_too_old
        remedy = "pip install torch==2.13.0"
        if why is None:
            yield Finding("torch", Level.FAILURE, "is not installed", remedy)
        else:
            yield Finding("torch", Level.FAILURE, f"cannot be imported: {why}", f"fix that, or {remedy}")
        return
    if machine.torch_too_old is not None:
        yield Finding("torch", Level.FAILURE, machine.torch, machine.torch_too_old)
        return
    yield Finding("torch", Level.OK, machine.torch)
    problem = "" if "elaswave" in machine.handlers else "torchrun does not find it"
    remedy = "pip install elaswave into the environment of torchrun"
    yield _fails("torchrun plug-in", problem, remedy, "--rdzv-backend=elaswave")
    remedy = "nothing to do: every worker gets a supervisor process instead"
    yield _warns("torchrun's agent", "; ".join(machine.torch_lacks), remedy, "restarts single workers")
    remedy = "install gcc, then pip install elaswave again; until then numpy gives the same bits, but slower"
    yield _warns("inner loops", "" if machine.compiled else "not compiled", remedy, "compiled")
    for name, is_available in (("gloo", machine.has_gloo), ("NCCL", machine.has_nccl)):
        state = (
            f"available for elasticity.collectives = {name.lower()!r}"
            if is_available
            else "not in this torch; not needed"
        )
        yield Finding(name, Level.OK, state)
    yield from _accelerators(machine)


def _accelerators(machine: Machine) -> Iterator[Finding]:
    accelerators = machine.accelerators
    for kind, num_bytes in dict.fromkeys(accelerators):
        state = f"{accelerators.count((kind, num_bytes))} x {kind}" + (f", {size(num_bytes)} each" if num_bytes else "")
        busy = [
            load
            for other, (_, load) in zip(accelerators, machine.loads, strict=False)
            if other == (kind, num_bytes) and load
        ]
        state += f", up to {max(busy)}% busy" if busy else ""
        remedy = "different kinds give different bits: select one kind in CUDA_VISIBLE_DEVICES"
        yield _warns("accelerator", state if len({kind for kind, _ in accelerators}) > 1 else "", remedy, state)
    for number, ((_, num_bytes), (free, busy)) in enumerate(zip(accelerators, machine.loads, strict=False)):
        if free < FREE_SHARE * num_bytes:
            state = f"number {number} has {size(free)} of {size(num_bytes)} free" + (f", {busy}% busy" if busy else "")
            remedy = "end the processes that use it, such as those of an earlier job; for CUDA, nvidia-smi lists them"
            yield Finding("accelerator", Level.WARNING, state, remedy)
    if machine.plain_kernels:
        remedy = "install the Triton version that this torch needs; the bits are the same without it"
        yield Finding("Triton", Level.WARNING, machine.plain_kernels, remedy)
    if machine.unseen or not accelerators:
        problem = f"torch does not find the GPU: {machine.unseen}" if machine.unseen else ""
        remedy = "install the torch that fits the driver, which nvidia-smi shows, or a newer driver; for jobs on the "
        remedy += "CPU, set training.device = 'cpu', or CUDA_VISIBLE_DEVICES= to hide the GPU"
        yield _fails("accelerator", problem, remedy, "torch finds none; jobs compute on the CPU")


def _kernel(machine: Machine) -> Iterator[Finding]:
    if not machine.platform.startswith("linux"):
        yield Finding("system", Level.FAILURE, machine.platform, "use Linux: failure detection needs pidfd")
        return
    remedy = "use Linux 5.3 or newer, and allow it in seccomp"
    yield _fails("pidfd", "" if machine.pidfd else "pidfd_open fails", remedy, "dead processes are detected at once")
    remedy = "allow it in seccomp: no worker can join a job without it"
    yield _fails("shared memory", "" if machine.memfd else "memfd_create fails", remedy, "memfd")
    problem = "" if machine.peers_read else "workers cannot read each other's memory"
    remedy = "nothing to do, but tensors are copied once more; to avoid that, allow process_vm_readv in seccomp"
    yield _warns("workers' memory", problem, remedy, "read in place")
    pages = machine.huge_pages or "unknown"
    remedy = "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled; without, large workers take long to die"
    yield _warns("huge pages", "" if pages in ("always", "madvise") else pages, remedy, pages)
    clock = machine.clock_source or "unknown"
    slow = machine.clock_source is not None and clock not in FAST_CLOCKS
    yield _warns("clock", clock if slow else "", f"slow to read; use {FAST_CLOCKS[0]} if available", clock)
    remedy = "with several hosts, run chrony or ntpd: events are ordered by the wall clock"
    good = "synchronized" if machine.synchronized else "unknown"
    yield _warns("wall clock", "not synchronized" if machine.synchronized is False else "", remedy, good)


def _network(machine: Machine) -> Iterator[Finding]:
    remedy = "ip link set lo up; allow 127.0.0.1 in the firewall"
    yield _fails("loopback", machine.loopback, remedy, "127.0.0.1 answers")
    remedy = "with several hosts, add it to /etc/hosts, or use an address in --rdzv-endpoint"
    yield _warns("host name", machine.address, remedy, "has an address")
    problem = "" if machine.families else "no route to other hosts"
    remedy = "with several hosts, connect this one; jobs on a single host need only loopback"
    yield _warns("network", problem, remedy, " and ".join(machine.families))
    # a job needs to reach one node; others may not have been started yet
    check = _fails if all(problem for _, problem in machine.endpoint) else _warns
    for node, problem in machine.endpoint:
        remedy = "use a name that all hosts know (pods get theirs when they start), and open the port in the firewall"
        yield check(f"node {node}", problem, remedy, "its host answers at that port")
    remedy = "set ELASWAVE_SECRET or ELASWAVE_SECRET_FILE, the same for all processes of a job"
    check = _warns if machine.secret.startswith(NO_FILE) and not machine.endpoint else _fails
    yield check("secret", machine.secret, remedy, "exists, or is created on first use")
    if machine.port is not None:
        yield _fails(f"port {machine.port}", machine.port_problem, "use another one in --rdzv-endpoint", "free")


def _resources(machine: Machine) -> Iterator[Finding]:
    yield from _limits(machine)
    remedy = "set TMPDIR to a writable folder: torchrun stores the workers' errors there"
    yield _fails("temporary files", machine.temporary, remedy, "writable")
    files = f"{machine.open_files:,}"
    check = _fails if machine.open_files < OPEN_FILES_MIN else _warns
    remedy = f"ulimit -n {OPEN_FILES_GOOD}: each worker has a connection to each other worker"
    yield check("open files", files if machine.open_files < OPEN_FILES_GOOD else "", remedy, files)
    if machine.free_bytes is None:
        unwritable = f"{machine.folder}/ is not writable"
        yield Finding("run folder", Level.FAILURE, unwritable, "set run.folder to another folder")
        return
    problem = f"{machine.free_bytes >> 20} MiB free for {machine.folder}/" if machine.free_bytes < SPACE_BYTES else ""
    remedy = f"free {SPACE_BYTES >> 20} MiB, or set run.folder to another disk"
    yield _warns("run folder", problem, remedy, f"{machine.free_bytes / 2**30:,.1f} GiB free for {machine.folder}/")


def _limits(machine: Machine) -> Iterator[Finding]:
    limits = (
        ("processes", machine.processes, PROCESSES_MIN, PROCESSES_GOOD, "ulimit -u, or docker run --pids-limit"),
        ("memory", machine.memory_bytes, MEMORY_MIN, MEMORY_GOOD, "resources.limits.memory, or docker run --memory"),
    )
    for what, limit, least, good, where in limits:
        if limit is None:
            yield Finding(what, Level.OK, "no limit")
            continue
        shown, enough = (size(value) if what == "memory" else f"{value:,}" for value in (limit, good))
        problem = f"at most {shown} for all workers together" if limit < good else ""
        check = _fails if limit < least else _warns
        yield check(what, problem, f"allow {enough}: {where}", f"at most {shown}")
    shared = "" if machine.shared_bytes is None else size(machine.shared_bytes)
    if machine.shared_bytes is None:
        problem = "missing"
    else:
        problem = f"only {shared}" if machine.shared_bytes < SHARED_BYTES else ""
    remedy = f"docker run --shm-size=1g if a DataLoader has num_workers: they need at least {size(SHARED_BYTES)}"
    yield _warns("/dev/shm", problem, remedy, shared)
    if machine.accelerators and machine.locked_bytes is not None and machine.locked_bytes < LOCKED_BYTES:
        remedy = "ulimit -l unlimited, or docker run --ulimit memlock=-1, if NCCL uses InfiniBand"
        yield Finding("locked memory", Level.WARNING, f"only {size(machine.locked_bytes)}", remedy)
    few = machine.quota is not None and machine.quota < machine.cores
    problem = f"{machine.cores}, with a CPU quota of {machine.quota:.3g}" if few else ""
    remedy = "start no more workers than that: the kernel pauses all of them when the quota of a period is used up"
    yield _warns("cores", problem, remedy, f"{machine.cores}")


def run(argv: Sequence[str]) -> int:
    about = "Check whether this machine can run jobs, and name remedies."
    parser = Parser("doctor", about, "Exit status: 0 jobs can run here, 1 they cannot, 2 wrong use.")
    parser.number("--port", "P", "also check whether a job can listen on this port")
    about = "also check whether this host reaches these nodes, as --rdzv-endpoint"
    parser.add_argument("--endpoint", metavar="HOST:PORT,...", help=about)
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help="parent of all run folders (default: runs)")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    args = parser.parse_args(list(argv))
    if args.port is not None:
        preflight.check_port(args.port)
    seeds = [] if args.endpoint is None else seeds_of(args.endpoint, 2)
    findings = judge(inspect_machine(Path(args.runs).absolute(), args.port, seeds))
    failures = sum(finding.level is Level.FAILURE for finding in findings)
    warnings = sum(finding.level is Level.WARNING for finding in findings)
    if args.json:
        print(json.dumps({"ok": not failures, "findings": [asdict(finding) for finding in findings]}))
        return int(failures > 0)
    width = max(len(finding.what) for finding in findings)
    for finding in findings:
        print(f"{finding.level:<7}  {finding.what:<{width}}  {finding.found}")
        if finding.remedy:
            print(f"{'':<7}  {'':<{width}}  -> {finding.remedy}")
    verdict = f"no job can run here; failures: {failures}" if failures else "jobs can run here"
    print(f"\n{verdict}" + (f"; warnings: {warnings}" if warnings else ""))
    return int(failures > 0)
