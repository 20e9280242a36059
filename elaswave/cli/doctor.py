"""`elaswave doctor`: checks whether this machine can run jobs, and names remedies; 0 it can, 1 it cannot.

`machine.inspect_machine` collects the facts, and `judge` evaluates them.
"""

import argparse
import json
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

from elaswave.base.file_lock import LEASE_S
from elaswave.base.formatting import size
from elaswave.base.patches import TRY_IT, UNTESTED, declared_patches
from elaswave.base.plugins import add_on_part
from elaswave.base.releases import installed, is_tested, requirement
from elaswave.cli import preflight
from elaswave.cli.arguments import Parser
from elaswave.cli.machine import NOBODY_LISTENS, Machine, inspect_machine
from elaswave.cli.run import default_workers, script_command
from elaswave.config.given import given_to_launcher
from elaswave.control.protocol.secret import NO_FILE
from elaswave.errors import ConfigError
from elaswave.launch.command import short_path
from elaswave.launch.launch_settings import seeds_of
from elaswave.run import run_folder
from elaswave.run.run_folder import PARENT_VARIABLE, RUNS
from elaswave.state.checkpoint.storage import Abilities
lazy from elaswave.cli import burn_in, doctor_gpus, doctor_report  # these need torch
lazy from elaswave.cli.doctor_report import REPORT_FILE, write_report  # needs torch

OPEN_FILES_MIN = 256  # with fewer, a job of some dozen workers can't connect all of them
OPEN_FILES_GOOD = 1024
PROCESSES_MIN = 100  # a worker of a small job has about 20 threads, and so has a spare
PROCESSES_GOOD = 1000
MEMORY_MIN = 512 << 20  # Python with torch needs about 300 MiB in every worker, spare and agent
MEMORY_GOOD = 2 << 30
SHARED_BYTES_MIN = 256 << 20
LOCKED_BYTES_MIN = 1 << 30
FREE_SHARE = 0.9  # of an accelerator's memory; if less is free, another process uses it
SPACE_BYTES_MIN = 256 << 20
CUDA_PATCHES = ("cuda-internals", "gpu-gate")  # other builds of torch lack their targets
WITHOUT_NCCL = "or accept far slower steps with ELASWAVE_SETTINGS=--elasticity.collectives=links"
TRIAL_TIMEOUT_S = 1800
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


def _finding_if(level: Level, what: str, problem: str, remedy: str, good: str) -> Finding:
    """Return a finding of this level if there is a `problem`, or else one that is OK, with the text `good`."""
    return Finding(what, level, problem, remedy) if problem else Finding(what, Level.OK, good)


_failure_if = partial(_finding_if, Level.FAILURE)
_warning_if = partial(_finding_if, Level.WARNING)


def judge(machine: Machine) -> tuple[Finding, ...]:
    """Evaluate the facts about a machine, and return the findings of all checks."""
    return (
        *_software(machine),
        *_kernel(machine),
        *_network(machine),
        *_limits(machine),
        *_resources(machine),
        *_storage(machine),
    )


def patch_findings() -> Iterator[Finding]:
    """Yield a warning for each installed library that doesn't fit elaswave's patches of it, or one OK finding.

    Only a release that a patch was not tested with is imported; the sources of all releases are compared.
    """
    problems = []
    patches = [(patch, version) for _, patch in declared_patches() if (version := installed(patch.package))]
    for patch, version in patches:
        if patch.is_tested_with(version):
            problem = patch.changed_source()
        else:  # CUDA's patches aren't probed, as a torch for CPUs lacks their targets
            problem = (patch.name not in CUDA_PATCHES and patch.problem()) or "is not tested"
        if problem:
            remedy = f"{TRY_IT}, or {patch.remedy}" if problem == UNTESTED else patch.remedy
            problems.append(Finding("patches", Level.WARNING, f"{patch.package} {version} {problem}", remedy))
    yield from dict.fromkeys(problems) or [
        Finding("patches", Level.OK, f"all {len(patches)} have their tested releases")
    ]


def _software(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about Python, torch, the torchrun plug-in, the compiled parts, and the accelerators."""
    yield Finding("python", Level.OK, machine.python)
    remedy = f"pip install '{requirement('torch')}'"
    if machine.torch is None:
        why = machine.torch_problem
        if why is None:
            yield Finding("torch", Level.FAILURE, "is not installed", remedy)
        else:
            yield Finding("torch", Level.FAILURE, f"cannot be imported: {why}", f"fix that, or {remedy}")
        return
    if machine.torch_problem is not None:
        yield Finding("torch", Level.FAILURE, machine.torch, machine.torch_problem)
        return
    problem = "" if is_tested("torch", machine.torch) else f"{machine.torch}, not tested; fully_shard is refused"
    yield _warning_if("torch", problem, remedy, machine.torch)
    problem = "" if "elaswave" in machine.handlers else "torchrun does not find it"
    remedy = "run `pip install .` in ElasWave's clone, with the pip of torchrun's environment"
    yield _failure_if("torchrun plug-in", problem, remedy, "--rdzv-backend=elaswave")
    remedy = "nothing to do: every worker gets a supervisor process instead"
    yield _warning_if("torchrun's agent", "; ".join(machine.missing_torch_names), remedy, "restarts single workers")
    yield _failure_if("C libraries", machine.libraries_problem, "install ElasWave again", "compiled")
    for name, is_available in (("gloo", machine.has_gloo), ("NCCL", machine.has_nccl)):
        state = (
            f"available for elasticity.collectives = {name.lower()!r}"
            if is_available
            else "not in this torch; not needed"
        )
        problem = "not in this torch" if name == "NCCL" and not is_available and _needs_nccl(machine) else ""
        yield _failure_if(name, problem, f"install a torch that is built with it, {WITHOUT_NCCL}", state)
    yield from _accelerators(machine)


def _num_gpus(machine: Machine) -> int:
    return sum(kind.startswith("cuda") for kind, _ in machine.accelerators)


def _needs_nccl(machine: Machine) -> bool:
    """Return whether the machine has several GPUs, and the user has chosen no other transport for them."""
    if _num_gpus(machine) < 2:
        return False
    settings = {given.key: given.value for given in given_to_launcher(os.environ)}
    return settings.get("elasticity.collectives") not in ("links", "gloo")


def _accelerators(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about accelerators: mixed kinds, memory in use, Triton, and a GPU that torch doesn't find."""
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
        yield _warning_if("accelerator", state if len({kind for kind, _ in accelerators}) > 1 else "", remedy, state)
    for number, ((_, num_bytes), (free, busy)) in enumerate(zip(accelerators, machine.loads, strict=False)):
        if free < FREE_SHARE * num_bytes:
            state = f"number {number} has {size(free)} of {size(num_bytes)} free" + (f", {busy}% busy" if busy else "")
            remedy = "end the processes that use it, such as those of an earlier job; for CUDA, nvidia-smi lists them"
            yield Finding("accelerator", Level.WARNING, state, remedy)
    if machine.kernels_problem:
        remedy = "install the Triton version that this torch needs; results are identical without it"
        yield Finding("Triton", Level.WARNING, machine.kernels_problem, remedy)
    if machine.gpu_problem or not accelerators:
        problem = f"torch does not find the GPU: {machine.gpu_problem}" if machine.gpu_problem else ""
        remedy = "install the torch that fits the driver, which nvidia-smi shows, or a newer driver; for jobs on the "
        remedy += "CPU, set training.device = 'cpu', or CUDA_VISIBLE_DEVICES= to hide the GPU"
        yield _failure_if("accelerator", problem, remedy, "torch finds none; jobs compute on the CPU")


def _kernel(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about the kernel: the system calls that jobs use, huge pages, and clocks."""
    problem = "" if machine.has_pidfd else "pidfd_open fails"
    remedy = "nothing to do, but the ends of processes are polled; to avoid that, use Linux 5.3 and allow it in seccomp"
    yield _warning_if("pidfd", problem, remedy, "dead processes are detected at once")
    remedy = "allow it in seccomp: no worker can join a job without it"
    yield _failure_if("shared memory", "" if machine.has_memfd else "memfd_create fails", remedy, "memfd")
    problem = "" if machine.can_read_peer_memory else "workers cannot read each other's memory"
    remedy = "nothing to do, but tensors are copied once more; to avoid that, allow process_vm_readv in seccomp"
    yield _warning_if("workers' memory", problem, remedy, "read in place")
    pages = machine.huge_pages or "unknown"
    remedy = "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled; without, large workers take long to die"
    yield _warning_if("huge pages", "" if pages in ("always", "madvise") else pages, remedy, pages)
    clock = machine.clock_source or "unknown"
    slow = machine.clock_source is not None and clock not in FAST_CLOCKS
    yield _warning_if("clock", clock if slow else "", f"slow to read; use {FAST_CLOCKS[0]} if available", clock)
    remedy = "with several hosts, run chrony or ntpd: events are ordered by the wall clock"
    good = "synchronized" if machine.is_clock_synchronized else "unknown"
    yield _warning_if("wall clock", "not synchronized" if machine.is_clock_synchronized is False else "", remedy, good)


def _network(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about loopback, the host's name, routes, the endpoint's nodes, the secret and the port."""
    remedy = "ip link set lo up; allow 127.0.0.1 in the firewall"
    yield _failure_if("loopback", machine.loopback_problem, remedy, "127.0.0.1 answers")
    remedy = "with several hosts, add it to /etc/hosts, or use an address in --rdzv-endpoint"
    yield _warning_if("host name", machine.host_name_problem, remedy, "has an address")
    problem = "" if machine.families else "no route to other hosts"
    remedy = "with several hosts, connect this one; jobs on a single host need only loopback"
    yield _warning_if("network", problem, remedy, " and ".join(machine.families))
    # a job needs to reach one node; others may not have been started yet
    is_any_host_up = any(problem in ("", NOBODY_LISTENS) for _, problem in machine.endpoint_problems)
    check = _warning_if if is_any_host_up else _failure_if
    for node, problem in machine.endpoint_problems:
        remedy = "use a name that all hosts know (pods get theirs when they start), and open the port in the firewall"
        if problem == NOBODY_LISTENS:
            remedy = "nothing, before the job has started; otherwise compare the port with that of --rdzv-endpoint"
        yield check(f"node {node}", problem, remedy, "a program listens at that port")
    remedy = "set ELASWAVE_SECRET or ELASWAVE_SECRET_FILE, the same for all processes of a job"
    check = _warning_if if machine.secret_problem.startswith(NO_FILE) and not machine.endpoint_problems else _failure_if
    yield check("secret", machine.secret_problem, remedy, "exists, or is created on first use")
    if machine.port is not None:
        yield _failure_if(f"port {machine.port}", machine.port_problem, "use another one in --rdzv-endpoint", "free")


def _resources(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about temporary and open files, and the space and locks of the run folders' disk."""
    remedy = "set TMPDIR to a writable folder: torchrun stores the workers' errors there"
    yield _failure_if("temporary files", machine.temporary_problem, remedy, "writable")
    files = f"{machine.open_files:,}"
    check = _failure_if if machine.open_files < OPEN_FILES_MIN else _warning_if
    remedy = f"ulimit -Hn {OPEN_FILES_GOOD}, or more: one node has a connection to each other node"
    yield check("open files", files if machine.open_files < OPEN_FILES_GOOD else "", remedy, files)
    if machine.free_bytes is None:
        unwritable = f"{machine.folder}/ is not writable"
        yield Finding("run folder", Level.FAILURE, unwritable, "set run.folder to another folder")
        return
    problem = (
        f"{machine.free_bytes >> 20} MiB free for {machine.folder}/" if machine.free_bytes < SPACE_BYTES_MIN else ""
    )
    remedy = f"free {SPACE_BYTES_MIN >> 20} MiB, or set run.folder to another disk"
    yield _warning_if(
        "run folder", problem, remedy, f"{machine.free_bytes / 2**30:,.1f} GiB free for {machine.folder}/"
    )
    problem = machine.lock_problem and f"flock fails in {machine.folder}/: {machine.lock_problem}"
    remedy = f"mount it with locks; until then, a worker that dies with a lock delays the others by {LEASE_S:g} s"
    yield _warning_if("file locks", problem, remedy, "flock")


def _storage(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about what the storage of runs and of checkpoints can do.

    Whether other nodes see these folders can only be tried by a job, which does so before its first step.
    """
    if machine.abilities is not None and machine.free_bytes is not None:
        yield _judge_storage("storage of runs", machine.folder, machine.abilities)
    if machine.checkpoint_abilities is not None:
        yield _judge_storage("checkpoint.folder", machine.checkpoint_folder, machine.checkpoint_abilities)


def _judge_storage(what: str, folder: str, abilities: Abilities) -> Finding:
    """Return the finding, titled `what`, about whether a folder's storage can write, rename, link and delete."""
    if abilities.problem:
        return Finding(what, Level.FAILURE, f"{folder} can't be written: {abilities.problem}", "name another folder")
    operations = {
        "rename folders": abilities.renames,
        "link": abilities.links,
        "overwrite": abilities.overwrites,
        "delete": abilities.deletes,
    }
    lacking = " or ".join(operation for operation, is_possible in operations.items() if not is_possible)
    description = f"{folder} can't {lacking}" if lacking else f"{folder} can {', '.join(operations)}"
    if not (abilities.overwrites and abilities.deletes):
        remedy = "allow overwriting and deleting there: no lease can be renewed without, and old checkpoints stay"
        return Finding(what, Level.WARNING, description, remedy)
    return Finding(
        what, Level.OK, description if abilities.renames else f"{description}, so checkpoints are written in place"
    )


def _limits(machine: Machine) -> Iterator[Finding]:
    """Yield the findings about the limits of processes, memory, /dev/shm, locked memory and CPU time."""
    limits = (
        ("processes", machine.process_limit, PROCESSES_MIN, PROCESSES_GOOD, "ulimit -u, or docker run --pids-limit"),
        ("memory", machine.memory_bytes, MEMORY_MIN, MEMORY_GOOD, "resources.limits.memory, or docker run --memory"),
    )
    for what, limit, least, good, where in limits:
        if limit is None:
            yield Finding(what, Level.OK, "no limit")
            continue
        shown, enough = (size(value) if what == "memory" else f"{value:,}" for value in (limit, good))
        problem = f"at most {shown} for all workers together" if limit < good else ""
        check = _failure_if if limit < least else _warning_if
        yield check(what, problem, f"allow {enough}: {where}", f"at most {shown}")
    shared = "" if machine.shared_bytes is None else size(machine.shared_bytes)
    if machine.shared_bytes is None:
        problem = "missing"
    else:
        problem = f"only {shared}" if machine.shared_bytes < SHARED_BYTES_MIN else ""
    remedy = (
        f"docker run --shm-size=1g: NCCL, and a DataLoader with num_workers, need at least {size(SHARED_BYTES_MIN)}"
    )
    yield _warning_if("/dev/shm", problem, remedy, shared)
    if machine.accelerators and machine.locked_bytes is not None and machine.locked_bytes < LOCKED_BYTES_MIN:
        remedy = "ulimit -l unlimited, or docker run --ulimit memlock=-1, if NCCL uses InfiniBand"
        yield Finding("locked memory", Level.WARNING, f"only {size(machine.locked_bytes)}", remedy)
    is_throttled = machine.cpu_quota is not None and machine.cpu_quota < machine.cores
    problem = f"{machine.cores}, with a CPU quota of {machine.cpu_quota:.3g}" if is_throttled else ""
    remedy = "start no more workers than that: the kernel pauses all of them when the quota of a period is used up"
    yield _warning_if("cores", problem, remedy, f"{machine.cores}")


def _burn_in(seconds: float) -> Iterator[Finding]:
    """Test the cores and accelerators for silent data corruption for `seconds`, and yield a finding for each kind."""
    for kind, results in burn_in.run_rounds(seconds).items():
        wrong = burn_in.count_wrong(results)
        problem = ", ".join(f"{name} in {count} of {len(results[name])} rounds" for name, count in wrong.items())
        good = f"{len(results)} x {kind}: bitwise identical in {sum(map(len, results.values())):,} rounds"
        yield _failure_if("burn-in", problem and f"silent data corruption: {problem}", "take it out of service", good)


def _check_gpus(
    machine: Machine, folder: Path, args: argparse.Namespace, *, can_run: bool
) -> tuple[list[Finding], dict[str, Any]]:
    """Try NCCL if jobs need it and `can_run`; return the findings, and the report's entry about the GPUs.

    The drill is a small job over NCCL in which one worker is killed. `has_carried` means that NCCL has worked before
    the kill.
    """
    gpus = doctor_gpus.describe_gpus()
    workers = min(_num_gpus(machine), args.workers or _num_gpus(machine))
    if not (can_run and workers > 1 and _needs_nccl(machine)):
        return [], gpus
    drill = doctor_gpus.run_drill(folder, workers, args.timeout)
    remedy = f"run this again with NCCL_DEBUG=INFO, and read nccl/output.log beside the report; {WITHOUT_NCCL}"
    good = f"its results on {workers} GPUs agree with the built-in transport"
    findings = [_failure_if("NCCL job", "" if drill.has_carried else drill.problem, remedy, good)]
    if drill.has_carried:
        findings.append(
            _failure_if("NCCL abort", drill.problem, remedy, "survivors of a kill go on, and use NCCL again")
        )
    return findings, gpus | {"output": doctor_report.lines_to_report(drill.run)}


def _print_findings(findings: Sequence[Finding]) -> None:
    width = max((len(finding.what) for finding in findings), default=0)
    for finding in findings:
        print(f"{finding.level:<7}  {finding.what:<{width}}  {finding.found}")
        if finding.remedy:
            print(f"{'':<7}  {'':<{width}}  -> {finding.remedy}")


def _script_words(args: argparse.Namespace) -> Sequence[str]:
    """Return the command of the script to try, or nothing without a script. Raises ConfigError for wrong use."""
    if args.workers is not None and args.script is None:
        raise ConfigError("--workers", args.workers, "needs a SCRIPT to try")
    if args.workers is not None:
        preflight.check_size(args.workers, None)
    if args.timeout < 1:
        raise ConfigError("--timeout", args.timeout, "give at least 1")
    if args.script is None:
        return ()
    return (program, *args.script_arguments) if (program := _program_of(args)) else script_command(args)


def _program_of(args: argparse.Namespace) -> str | None:
    """Return the path of SCRIPT if it is a program, such as a toolkit's command; None for a module or a Python file.

    It is looked up as a shell with this environment activated would.
    """
    if args.module or args.script.lower().endswith((".py", ".toml")):
        return None
    name = os.path.abspath(args.script) if os.path.isfile(args.script) else args.script
    program = shutil.which(name, path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))
    return program and os.path.abspath(program)


def _try_script(
    args: argparse.Namespace,
    words: Sequence[str],
    folder: Path,
    findings: Sequence[Finding],
    entries: Mapping[str, Any],
) -> int:
    """Print the machine's warnings, try the script's first steps in `folder`, and return the exit status.

    `entries` go into the report.
    """
    if (trial := add_on_part("trial")) is None:
        raise ConfigError(
            "doctor", args.script, "trying a script needs the add-on; give no script to check the machine"
        )

    if not args.json:
        _print_findings([finding for finding in findings if finding.level is not Level.OK])
    text, is_ok = trial.run_trial(
        trial.Trial(words=words, workers=args.workers or default_workers(), folder=folder, timeout_s=args.timeout),
        entries,
        is_command=_program_of(args) is not None,
        workers=args.workers,
        as_json=args.json,
    )
    print(text)
    return int(not is_ok)


def _conclude(args: argparse.Namespace, words: Sequence[str], machine: Machine, findings: Sequence[Finding]) -> int:
    """Try the GPUs and the script as far as the findings allow, print the verdict, and return the exit status."""
    can_run = not any(finding.level is Level.FAILURE for finding in findings)
    folder = None
    entries = dict[str, Any]()
    if (words and can_run) or (_num_gpus(machine) and (machine.free_bytes or 0) >= run_folder.SPACE_BYTES):
        name = Path(args.script or "gpus").stem
        folder = run_folder.create(Path(args.runs, "doctor"), name, option="--runs").resolve()
    if folder is not None and _num_gpus(machine):
        nccl_findings, entries["gpus"] = _check_gpus(machine, folder, args, can_run=can_run)
        findings = [*findings, *nccl_findings]
    entries["findings"] = [*map(asdict, findings)]
    failures = sum(finding.level is Level.FAILURE for finding in findings)
    warnings = sum(finding.level is Level.WARNING for finding in findings)
    if folder is not None and words and not failures:
        return _try_script(args, words, folder, findings, entries)
    report = {"ok": not failures, **entries}
    verdict = f"no job can run here; failures: {failures}" if failures else "jobs can run here"
    verdict += f"; warnings: {warnings}" if warnings else ""
    if folder is not None:
        report = write_report(folder / REPORT_FILE, report, words, os.environ)
        verdict += f"\nto attach to a bug report: {short_path(folder / REPORT_FILE)}"
    if args.json:
        print(json.dumps(report))
    else:
        _print_findings(findings)
        print(f"\n{verdict}")
    return int(failures > 0)


EPILOG = """\
The rows of the table for SCRIPT compare it with torchrun. The number of updates
and the learning rate must be equal. Losses, evaluations and the size of an
update, the root mean square of a step's change to the weights, must be within
5 %. A row with several numbers shows the one that agrees least. The first steps
have extra checks, so later steps can be faster.

A script that names `devices` itself, or uses Fabric, must ask for the number of
workers. In report.json, is_compared is false for a row that was not compared.

Exit status: 0 all is well, 1 machine or SCRIPT has a problem, 2 wrong use."""


def run(argv: Sequence[str]) -> int:
    about = "Check whether this machine can run jobs, and name remedies. With SCRIPT, also try its first steps."
    parser = Parser("doctor", about, EPILOG)
    parser.add_integer("--port", "P", "also check whether a job can listen on this port")
    about = "also check whether this host reaches these nodes, as --rdzv-endpoint"
    parser.add_argument("--endpoint", metavar="HOST:PORT,...", help=about)
    parent = os.environ.get(PARENT_VARIABLE) or RUNS
    parser.add_argument(
        "--runs", default=parent, metavar="FOLDER", help="parent of all run folders (default: $ELASWAVE_RUNS, or runs)"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_integer("--burn-in", "SECONDS", "also test for so long whether all cores and accelerators compute right")
    parser.add_integer("--workers", "N", "number of workers for SCRIPT (default: a toolkit's own, or as for `run`)")
    parser.add_integer("--timeout", "SECONDS", f"for each run of SCRIPT (default {TRIAL_TIMEOUT_S})", TRIAL_TIMEOUT_S)
    parser.add_argument("-m", dest="module", action="store_true", help="SCRIPT is a module, as for python -m")
    about = "or a toolkit's command, to run under torchrun, under elaswave, and with kills; its files stay untouched"
    parser.add_argument("script", nargs="?", metavar="SCRIPT", help=about)
    parser.add_argument("script_arguments", nargs=argparse.REMAINDER, metavar="...", help="arguments for the script")
    args = parser.parse_args(list(argv))
    words = _script_words(args)
    if args.port is not None:
        preflight.check_port(args.port)
    seeds = [] if args.endpoint is None else seeds_of(args.endpoint, 2)  # parsed as for a job of several nodes
    machine = inspect_machine(Path(args.runs).absolute(), args.port, seeds)
    findings = [*judge(machine), *patch_findings()]
    if args.burn_in is not None and not any(
        finding.level is Level.FAILURE for finding in findings if finding.what == "torch"
    ):
        findings += _burn_in(args.burn_in)
    return _conclude(args, words, machine, findings)
