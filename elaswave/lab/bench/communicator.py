"""Compares the dynamic communicator with gloo: repair after a failure, collectives, and freeing blocked survivors."""

import argparse
import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing.connection import Connection, wait
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from elaswave.base import linux
from elaswave.base.clock import Deadline
from elaswave.base.topology import View, lost_between
from elaswave.cli.arguments import int_at_least
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.dynamic import Communicator
from elaswave.config import Transport
from elaswave.control.detector import Timeouts
from elaswave.control.protocol.secret import job_secret
from elaswave.errors import BenchError, ConfigError, PeerLost
from elaswave.lab.bench.harness.forked import FORK, Child, ForkedRank, connect, run_ranks, store
from elaswave.lab.bench.harness.local_job import local_node
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Measured,
    Result,
    at_least,
    below,
    paired_ratios,
    spread,
    summary,
    values_by_contender,
)
from elaswave.lab.bench.parts import communicator_rebuild
from elaswave.lab.bench.parts.communicator_rebuild import GRIDS
from elaswave.launch.worker.node_client import NodeClient

PARTS = ("recovery", "collectives", "freed")
TIMEOUT_S = 60.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--ranks", type=int, nargs="+", default=list(GRIDS), help="sizes of the repaired job")
    parser.add_argument(
        "--repetitions", type=int_at_least(1), default=5, help="of every contender, in turns (default 5)"
    )
    about = f"some of: {', '.join(PARTS)} (all)"
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=about)


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds: its start, plus a rough time for each part in each repetition."""
    repetition_s = {"recovery": 0.1 * sum(arguments.ranks), "collectives": 4, "freed": 1}
    return 5 + arguments.repetitions * sum(repetition_s[part] for part in arguments.parts)


def run(arguments: argparse.Namespace) -> Result:
    """Run the chosen parts of the comparison with gloo, and return their figures, ratios and targets.

    Call it before this process has threads, as it forks.
    """
    for size in arguments.ranks:
        if size not in GRIDS:
            raise ConfigError("--ranks", size, f"use some of {', '.join(map(str, GRIDS))}")
    sizes = sorted(set(arguments.ranks))
    repetitions = arguments.repetitions
    timeout_s = TIMEOUT_S + 30.0 * repetitions
    result = Result(
        bench="communicator",
        ratio_metric="ms",
        config={
            "ranks": sizes,
            "grids": {str(size): list(GRIDS[size]) for size in sizes},
            "repetitions": repetitions,
            "parts": list(arguments.parts),
            "all_reduce_bytes": 4 * communicator_rebuild.ELEMENTS,
            "collective_ranks": RANKS,
            "victim_bytes": VICTIM_BYTES,
        },
        notes=[
            "recovered_ms: from when all survivors know of the loss until the slowest has used each repaired group",
            "every rebuild has a store that outlives the loss; a blocked gloo survivor would first have to time out",
        ],
    )
    PROGRESS.partial_result = lambda: result

    def add(measured: Measured, label: str = "") -> None:
        """Add these measurements to the result's contenders, with `label` appended to each metric's name."""
        for name, metrics in summary(measured).items():
            contender_metrics = result.contenders.setdefault(name, {})
            contender_metrics |= {metric + label: values for metric, values in metrics.items()}

    if "recovery" in arguments.parts:
        for size in sizes:
            PROGRESS.report(f"repair after a loss, {size} ranks")
            measured = communicator_rebuild.measure(size, repetitions, timeout_s)
            add(measured, f", {size} ranks")
            result.ratios |= communicator_rebuild.ratios_of(measured, size)
        result.targets += communicator_rebuild.targets_of(result, sizes)
    if "collectives" in arguments.parts:
        PROGRESS.report("collectives")
        measured = measure_collectives(repetitions, timeout_s)
        add(measured)
        for name in TRANSPORTS:
            for case in (f"{operation} {size}" for operation in OPERATIONS for size in SIZES):
                ratio_name = f"{GLOO} / {name}, {case}"
                result.ratios[ratio_name] = spread(
                    paired_ratios(*(measured[side][f"{case}, ms"] for side in (GLOO, name)))
                )
                # memory is faster everywhere; TCP no slower up to 1 MiB, and within 1.25 times gloo's time at 64 MiB
                goal = 0.8 if name == TCP and "64 MiB" in case else 1.0
                result.targets.append(at_least(ratio_name, result.ratios[ratio_name], goal))
    if "freed" in arguments.parts:
        measured = measure_freed(repetitions)
        add(measured)
        freed = measured[MUTEX]["freed_ms"]
        result.ratios |= {
            f"{name} / freed": spread(paired_ratios(measured[name]["seen_ms"], freed)) for name in (EOF, PIDFD)
        }
        result.targets.append(below("freed from a live silent peer, ms", spread(freed), 20))
    return result


# Collectives and messages of this communicator against gloo's: four ranks, the same tensors, in turns. gloo is warm and
# called through torch.distributed, as by a training script. P2P is a ping-pong, counted one way.

RANKS = 4
SIZES = {"4 KiB": 4 << 10, "1 MiB": 1 << 20, "64 MiB": 64 << 20}
CALLS = {"4 KiB": 50, "1 MiB": 10, "64 MiB": 1}
"""Calls that are timed together, so that the clock's resolution and the wake-up of the ranks hardly matter."""
OPERATIONS = ("all_reduce", "reduce_scatter", "all_gather", "P2P")
GLOO = "gloo"
IN_PLACE = "in place"
SHM = "shared memory"
TCP = "TCP"
TRANSPORTS = {IN_PLACE: Transport.AUTO, SHM: Transport.SHM, TCP: Transport.TCP}
"""The transport of each contender. A job reads in place by default: large tensors are read where they are, unless the
kernel forbids it."""
CONTENDERS = (GLOO, *TRANSPORTS)

Call = Callable[[], object]

# torch's group of all ranks, with the methods of `Group`
_GLOO_GROUP = SimpleNamespace(
    send=dist.send,
    recv=dist.recv,
    all_reduce=dist.all_reduce,
    reduce_scatter=lambda whole, part: dist.reduce_scatter_single(part, whole),
    all_gather=lambda part, whole: dist.all_gather_single(whole, part),
)


def measure_collectives(repetitions: int, timeout_s: float) -> dict[str, dict[str, list[float]]]:
    """Time the collectives, and return the milliseconds per call by contender, metric and repetition.

    Wall time is that of the slowest rank; CPU time is that of all ranks.
    """
    with store() as environment:
        ranks = run_ranks(RANKS, lambda process: _time_collectives(process, environment, repetitions), timeout_s)
    measured: dict[str, dict[str, list[float]]] = {name: {} for name in CONTENDERS}
    for operation in OPERATIONS:
        timed_ranks, num_messages = (ranks[:2], 2) if operation == "P2P" else (ranks, 1)  # a ping-pong is two messages
        for size in SIZES:
            for name in CONTENDERS:
                timings = list(zip(*(rank[f"{operation} {size} {name}"] for rank in timed_ranks), strict=True))
                metrics = measured[name]
                case = f"{operation} {size}"
                metrics[f"{case}, ms"] = [1e3 * max(wall for wall, _ in timing) / num_messages for timing in timings]
                metrics[f"{case}, cpu_ms"] = [1e3 * sum(cpu for _, cpu in timing) / num_messages for timing in timings]
    return measured


def _time_collectives(
    process: ForkedRank, environment: Mapping[str, str], repetitions: int
) -> dict[str, list[list[float]]]:
    """Time every collective, size and backend on one rank; each timing is [wall seconds, CPU seconds] of one call."""
    torch.set_num_threads(1)
    os.environ.update(environment)
    connect(process.rank, process.size)
    meshes = {name: communicator_rebuild.world(process, transport) for name, transport in TRANSPORTS.items()}
    groups = {GLOO: _GLOO_GROUP, **{name: mesh.group("world") for name, mesh in meshes.items()}}

    def time_calls(call: Call, calls: int) -> list[float]:
        start = process.barrier()
        cpu_s = time.process_time()
        for _ in range(calls):
            call()
        return [(time.monotonic() - start) / calls, (time.process_time() - cpu_s) / calls]

    timings: dict[str, list[list[float]]] = {}
    for size, size_bytes in SIZES.items():
        full_tensor = torch.ones(size_bytes // 4)
        shard = torch.ones(size_bytes // 4 // process.size)
        for operation in OPERATIONS:
            calls = {
                name: _operation_call(group, operation, full_tensor, shard, process.rank)
                for name, group in groups.items()
            }
            for repetition in range(-1, repetitions):  # the first one is not counted
                first = repetition % len(CONTENDERS)
                for name in CONTENDERS[first:] + CONTENDERS[:first]:
                    full_tensor.zero_()
                    times = time_calls(calls[name], CALLS[size] if repetition >= 0 else 1)
                    if repetition >= 0:
                        timings.setdefault(f"{operation} {size} {name}", []).append(times)
    process.barrier()  # others may still read from this rank
    for mesh in meshes.values():
        mesh.close()
    dist.destroy_process_group()
    return timings


def _operation_call(group: Any, operation: str, full_tensor: torch.Tensor, shard: torch.Tensor, rank: int) -> Call:
    """Return a function that runs `operation` once in the group, for timing.

    `full_tensor` and `shard`, one rank's share of it, are the buffers. P2P is a ping-pong of ranks 0 and 1; the others
    do nothing.
    """
    if operation == "P2P":
        transfers = {0: (group.send, group.recv), 1: (group.recv, group.send)}.get(rank, ())
        return lambda: [transfer(full_tensor, 1 - rank) for transfer in transfers]
    return {
        "all_reduce": lambda: group.all_reduce(full_tensor),
        "reduce_scatter": lambda: group.reduce_scatter(full_tensor, shard),
        "all_gather": lambda: group.all_gather(shard, full_tensor),
    }[operation]


# How soon a blocked survivor is freed when a rank dies that it does not even talk to. The victim holds 1 GiB, as the
# kernel frees its memory before it closes its sockets; what these or a pidfd would have shown is measured, too.

SURVIVORS = 3
VICTIM_BYTES = 1 << 30
RUN_ID = "bench-freed"
FREED_TIMEOUT_S = 30.0
SETTLE_S = 0.05  # from the moment all survivors are about to wait until the kill: all of them are blocked by then
MUTEX = "freed by the control plane"
EOF = "socket end of file"
PIDFD = "pidfd"


def measure_freed(repetitions: int) -> dict[str, dict[str, list[float]]]:
    """Time how soon a rank's death is noticed; return ms since the SIGKILL by contender, metric and repetition."""
    runs = []
    for repetition in range(repetitions):
        PROGRESS.report(f"interrupting blocked operations: {repetition + 1} of {repetitions}")
        with local_node(RUN_ID, SURVIVORS + 1, Timeouts()) as environment:
            *survivors, killer = run_ranks(SURVIVORS + 1, partial(_run_rank, environment), FREED_TIMEOUT_S)
        noticed_at = {name: max(survivor[name] for survivor in survivors) for name in ("freed", "recovered")} | killer
        ms = {name: 1e3 * (instant - killer["killed"]) for name, instant in noticed_at.items()}
        freed = {"freed_ms": ms["freed"], "recovered_ms": ms["recovered"]}
        runs.append({MUTEX: freed, EOF: {"seen_ms": ms["eof"]}, PIDFD: {"seen_ms": ms["pidfd"]}})
    return values_by_contender(runs)


def _run_rank(environment: Mapping[str, str], process: ForkedRank) -> dict[str, float]:
    """Run one forked rank of `measure_freed`: a blocked survivor, or, as the last rank, the victim's killer."""
    os.environ.update(environment)
    torch.set_num_threads(1)
    return _run_survivor(process) if process.rank < SURVIVORS else _run_killer(process)


class MinimalMember:
    """A minimal member of a job, without an engine, whose blocked operations are interrupted when a member fails."""

    def __init__(self) -> None:
        """Join the job at the local node, and connect to the other members of the first view."""
        deadline = Deadline(FREED_TIMEOUT_S)
        self.client = client = NodeClient.connect(deadline=deadline)
        secret = job_secret(RUN_ID)
        self.mesh = Communicator(
            worker_id=client.worker_id, host_id=client.host_id, secret=secret, timeout_s=FREED_TIMEOUT_S
        )
        self.applied: View | None = None
        client.on_view = self._on_view
        view = client.join(address=self.mesh.address, config_digest="bench", versions={}, deadline=deadline)
        self.mesh.attach(client.fileno(), client.on_readable)
        self.apply_view(view)

    def _on_view(self, view: View) -> None:
        if self.applied is not None and lost_between(self.applied, view):
            self.mesh.interrupt(view.epoch)

    def apply_view(self, view: View) -> None:
        """Reconfigure the communicator for the members of `view`, and check it with one all-reduce."""
        self.applied = view
        addresses = {member.worker_id: member.address for member in view.members}
        self.mesh.edit(view.epoch, addresses, {"world": GroupSpec(view.worker_ids())})
        self.mesh.group("world").all_reduce(torch.ones(1024))


def _run_survivor(process: ForkedRank) -> dict[str, float]:
    """Block in a receive until another worker is killed; return when this rank was unblocked, and had recovered."""
    worker = MinimalMember()
    group = worker.mesh.group("world")
    worker_ids = process.all_gather(worker.client.worker_id)
    peer = group.members.index(worker_ids[(process.rank + 1) % SURVIVORS])
    process.barrier()
    try:
        group.recv(torch.empty(1024), peer)
    except PeerLost:
        freed = time.monotonic()
    else:
        raise BenchError("a silent peer has sent something")
    worker.apply_view(worker.client.newest_view)
    recovered = time.monotonic()
    process.barrier()
    return {"freed": freed, "recovered": recovered}


def _run_killer(process: ForkedRank) -> dict[str, float]:
    """Start the victim and kill it; return the times of the kill, of its socket's end of file, and of its pidfd."""
    own_end, victim_end = FORK.Pipe()
    with own_end, Child(_run_victim, victim_end) as victim:
        victim_end.close()
        if not own_end.poll(FREED_TIMEOUT_S):
            raise BenchError("the victim did not join")
        own_end.recv()
        process.all_gather()
        time.sleep(max(0.0, process.barrier() + SETTLE_S - time.monotonic()))
        pidfd = linux.pidfd_open(victim.ident or 0)
        names: dict[Any, str] = {pidfd: "pidfd", own_end: "eof"}
        times = {"killed": time.monotonic()}
        deadline = Deadline(FREED_TIMEOUT_S)
        victim.kill()
        while names and not deadline.passed():
            for ready in wait(list(names), deadline.left_s()):
                times[names.pop(ready)] = time.monotonic()
        os.close(pidfd)
    process.barrier()
    return times


def _run_victim(pipe: Connection) -> None:
    """Be the worker that is killed: fill `VICTIM_BYTES` of memory, join the job, report that on `pipe`, and wait."""
    memory: Any = bytearray(VICTIM_BYTES)
    # Touch every page, so that the kernel has to free it when this process dies.
    memory[:: os.sysconf("SC_PAGE_SIZE")] = bytes(len(memory[:: os.sysconf("SC_PAGE_SIZE")]))
    worker = MinimalMember()
    pipe.send("joined")
    worker.mesh.wait(lambda: False)
