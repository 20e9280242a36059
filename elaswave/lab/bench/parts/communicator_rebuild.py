"""How long communication takes to work again after a rank is gone: edited in place, rebuilt in part, rebuilt whole.

The clock runs from the instant at which all survivors learn of the loss until the first all-reduce on each repaired
group is done, on the slowest of them. Then all other groups are used once, so that nothing of the repair is left for
later unseen. Rebuilds do not unblock a running operation: gloo's own timeout has to pass first. After
https://arxiv.org/abs/2510.00606, figure 11.
"""

import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, ProcessGroup, ProcessGroupGloo, Store

from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.dynamic import Communicator
from elaswave.config import Transport
from elaswave.errors import BenchError
from elaswave.lab.bench.harness.forked import ON_LOOPBACK, ForkedRank, run_ranks
from elaswave.lab.bench.harness.result import Measured, Result, Spread, Target, at_least, below, paired_ratios, spread

GRIDS = {4: (4, 1), 8: (4, 2), 16: (4, 4), 32: (8, 4)}
"""Ranks -> (data-parallel size, pipeline stages); rank = pipeline * stages + stage."""
EDIT = "edit"
EDIT_TCP = "edit over TCP"
PARTIAL = "partial rebuild (new_group)"
PARTIAL_BARE = "partial rebuild (bare ProcessGroupGloo)"
BEST_PARTIAL = "faster partial rebuild"
FULL = "full rebuild"
FULL_LAZY = "full rebuild (TORCH_GLOO_LAZY_INIT=1)"
CONTENDERS = (EDIT, EDIT_TCP, PARTIAL, PARTIAL_BARE, FULL, FULL_LAZY)
LAZY = "TORCH_GLOO_LAZY_INIT"
ELEMENTS = 1024
TIMEOUT_S = 60.0
QUIET_S = 0.05
LOOPBACK = "127.0.0.1"

Groups = Mapping[str, Sequence[int]]  # name -> ranks of the job, in order
AllReduce = Callable[[str, torch.Tensor], object]  # in a group of this rank, by name


def groups_of(size: int) -> Groups:
    """Return the data-parallel groups and then the pipeline groups of a job, without groups of a single rank."""
    replicas, stages = GRIDS[size]
    groups = {f"data {s}": [p * stages + s for p in range(replicas)] for s in range(stages)}
    groups |= {f"pipeline {p}": [p * stages + s for s in range(stages)] for p in range(replicas)}
    return {name: members for name, members in groups.items() if len(members) > 1}


def build_groups(store: Store, prefix: str, rank: int, alive: Sequence[int], groups: Groups) -> dict[str, ProcessGroup]:
    """Initialize torch.distributed among `alive` and create all groups; returns this rank's of more than one member."""
    position = {member: index for index, member in enumerate(alive)}
    timeout = timedelta(seconds=TIMEOUT_S)
    options = {"store": PrefixStore(prefix, store), "rank": position[rank], "world_size": len(alive)}
    dist.init_process_group("gloo", timeout=timeout, **options)
    created = {
        name: dist.new_group([position[member] for member in members if member in position])
        for name, members in groups.items()
    }
    return {
        name: group
        for name, group in created.items()
        if rank in groups[name] and isinstance(group, ProcessGroup) and group.size() > 1
    }


def rebuild_with_new_group(rank: int, survivors: Groups) -> dict[str, Any]:
    """Rebuild groups that have lost a member, inside torch's world, which still contains the lost rank."""
    own_groups = {name: list(members) for name, members in survivors.items() if rank in members and len(members) > 1}
    return {name: dist.new_group(members, use_local_synchronization=True) for name, members in own_groups.items()}


def rebuild_bare(store: Store, prefix: str, rank: int, survivors: Groups) -> dict[str, ProcessGroupGloo]:
    """Rebuild groups that have lost a member with gloo's bare constructor, which skips torch's bookkeeping."""
    timeout = timedelta(seconds=TIMEOUT_S)
    return {
        name: ProcessGroupGloo(PrefixStore(f"{prefix}.{name}", store), members.index(rank), len(members), timeout)
        for name, members in survivors.items()
        if rank in members and len(members) > 1
    }


class RebuildTimer:
    """One forked rank, which times every way of repairing its groups after the last rank has failed."""

    def __init__(self, process: ForkedRank, listener: socket.socket) -> None:
        """Work out this rank's groups before and after the failure, and open its store and meshes. Collective.

        Rank 0 hosts torch's TCP store on `listener`, as the store itself would listen on all interfaces.
        """
        torch.set_num_threads(1)
        os.environ.update(ON_LOOPBACK)
        self.process = process
        self.failed_rank = process.size - 1
        self.groups = groups_of(process.size)
        self.survivors = {
            name: [rank for rank in members if rank != self.failed_rank] for name, members in self.groups.items()
        }
        self.affected_groups = {
            name: members for name, members in self.survivors.items() if self.failed_rank in self.groups[name]
        }
        # This rank's groups, beginning with those that lose a member.
        self.own_groups = sorted(
            (n for n, members in self.groups.items() if process.rank in members),
            key=lambda n: n not in self.affected_groups,
        )
        timeout = timedelta(seconds=TIMEOUT_S)
        self.store = dist.TCPStore(
            LOOPBACK,
            listener.getsockname()[1],
            None,
            process.rank == 0,
            timeout,
            wait_for_workers=False,
            master_listen_fd=listener.detach() if process.rank == 0 else None,
        )
        self.timings: dict[str, list[tuple[float, float, float]]] = {name: [] for name in CONTENDERS}
        self.meshes = {name: mesh(process, kind) for name, kind in ((EDIT, Transport.SHM), (EDIT_TCP, Transport.TCP))}
        self.addresses = {
            name: self.process.all_gather(communicator.address) for name, communicator in self.meshes.items()
        }
        self._numbers = count(1)  # unique numbers for mesh epochs and store prefixes

    def run(self, repetitions: int) -> dict[str, list[tuple[float, float, float]]]:
        """Time every way of repair, and return the timings of each contender.

        A timing has the seconds to repair groups and use them, the seconds to use all other groups, and the CPU seconds
        of the former.
        """
        for name in self.meshes:
            self._prepare_edit(name, self.groups)()
        for repetition in range(repetitions + 1):  # the first warms everything up
            first = repetition % len(CONTENDERS)
            for name in CONTENDERS[first:] + CONTENDERS[:first]:
                (self._time_edit if name in self.meshes else self._time_rebuild)(name)
        for communicator in self.meshes.values():
            communicator.close()
        return {name: timings[-repetitions:] for name, timings in self.timings.items()}

    def _time_repair(self, name: str, repair: Callable[[], AllReduce]) -> None:
        """Time one repair of the process groups with their first all-reduce, then an all-reduce in the other groups.

        `repair` returns a function that all-reduces in a group. All ranks call this; the lost one only waits. Raises
        BenchError if a sum is wrong.
        """
        tensors = {group: torch.ones(ELEMENTS) for group in self.own_groups}
        live_groups = [group for group in self.own_groups if len(self.survivors[group]) > 1]
        start = self.process.barrier()
        if self.process.rank == self.failed_rank:
            self._delayed_barrier()
            self.process.barrier()
            return
        cpu_s = time.process_time()
        all_reduce = repair()
        for group in live_groups:
            if group in self.affected_groups:
                all_reduce(group, tensors[group])
        repaired_s = time.monotonic() - start
        cpu_s = time.process_time() - cpu_s
        start = self._delayed_barrier()
        for group in live_groups:
            if group not in self.affected_groups:
                all_reduce(group, tensors[group])
        self.timings[name].append((repaired_s, time.monotonic() - start, cpu_s))
        self._delayed_barrier()
        for group in live_groups:
            if float(tensors[group][0]) != len(self.survivors[group]):
                raise BenchError(f"{name}: the sum in group {group} is wrong: {float(tensors[group][0])}")

    def _delayed_barrier(self) -> float:
        """Pause briefly, then wait at a barrier with the other ranks.

        Without the pause, ranks that are done would wake the parent, which takes CPU time from ranks that are still
        timed.
        """
        time.sleep(QUIET_S)
        return self.process.barrier()

    def _time_rebuild(self, name: str) -> None:
        """Time a rebuild of torch's process groups, which have been used and still contain the lost rank."""
        os.environ[LAZY] = str(int(name == FULL_LAZY))  # gloo reads it when it makes a device
        rank = self.process.rank
        everyone = range(self.process.size)
        first, second = (f"attempt-{next(self._numbers)}" for _ in range(2))
        groups: dict[str, Any] = {**build_groups(self.store, first, rank, everyone, self.groups)}
        for group in self.own_groups:
            dist.all_reduce(torch.ones(ELEMENTS), group=groups[group])
        if name in (FULL, FULL_LAZY):
            groups.clear()

        def repair() -> AllReduce:
            if name == PARTIAL:
                groups.update(rebuild_with_new_group(rank, self.affected_groups))
            elif name == PARTIAL_BARE:
                groups.update(rebuild_bare(self.store, second, rank, self.affected_groups))
            else:
                dist.destroy_process_group()
                groups.update(build_groups(self.store, second, rank, everyone[:-1], self.groups))
            return lambda group, x: groups[group].allreduce([x]).wait()

        self._time_repair(name, repair)
        groups.clear()
        dist.destroy_process_group()
        self.process.barrier()

    def _prepare_edit(self, name: str, groups: Groups) -> Callable[[], None]:
        """Return a call that reconfigures our communicator in place to these groups, with its arguments prepared."""
        members = {member for group in groups.values() for member in group}
        specs = {
            group: GroupSpec(tuple(map(worker_id, ranks)))
            for group, ranks in groups.items()
            if self.process.rank in ranks
        }
        addresses = {worker_id(member): self.addresses[name][member] for member in members}
        return partial(self.meshes[name].edit, next(self._numbers), addresses, specs)

    def _time_edit(self, name: str) -> None:
        """Time the in-place removal of the failed rank from our communicator, then add it again for the next round."""
        communicator = self.meshes[name]
        shrink = self._prepare_edit(name, self.survivors)

        def repair() -> AllReduce:
            shrink()
            return lambda group, x: communicator.group(group).all_reduce(x)

        self._time_repair(name, repair)
        grow = self._prepare_edit(name, self.groups)
        communicator.poll()
        if self.process.rank == self.failed_rank:
            communicator.wait(lambda: not communicator.links)  # the survivors have closed them
        self.process.barrier()
        grow()
        for group in self.own_groups:
            communicator.group(group).all_reduce(torch.ones(ELEMENTS))
        self.process.barrier()


def worker_id(rank: int) -> str:
    return f"{rank:012x}"


def mesh(process: ForkedRank, transport: Transport) -> Communicator:
    """Create this rank's end of a communicator between forked ranks."""
    return Communicator(
        worker_id=worker_id(process.rank), host_id="bench", secret=bytes(32), transport=transport, timeout_s=TIMEOUT_S
    )


def world(process: ForkedRank, transport: Transport) -> Communicator:
    """Create this rank's end of a communicator with one group of all ranks, named `world`."""
    communicator = mesh(process, transport)
    ids = tuple(map(worker_id, range(process.size)))
    communicator.edit(
        1, dict(zip(ids, process.all_gather(communicator.address), strict=True)), {"world": GroupSpec(ids)}
    )
    return communicator


def measure(size: int, repetitions: int, timeout_s: float) -> dict[str, dict[str, list[float]]]:
    """Time the repairs among `size` ranks, and return milliseconds by contender, metric and repetition.

    Wall times are those of the slowest survivor; CPU time is the survivors' mean.
    """
    measured = {}
    # The last rank plays the failed one, and has no times.
    with socket.create_server((LOOPBACK, 0)) as listener:
        survivors = run_ranks(size, lambda process: RebuildTimer(process, listener).run(repetitions), timeout_s)[:-1]
    for name in CONTENDERS:
        # Each of the three is (ranks, repetitions).
        repaired, others, cpu = np.moveaxis(1e3 * np.array([timings[name] for timings in survivors]), 2, 0)
        measured[name] = {
            "recovered_ms": repaired.max(0).tolist(),
            "every_group_used_ms": (repaired.max(0) + others.max(0)).tolist(),
            "cpu_per_rank_ms": cpu.mean(0).tolist(),
        }
    return measured


def ratios_of(measured: Measured, size: int) -> dict[str, Spread]:
    """Return the time of each rebuild of process groups, relative to the in-place edit of our communicator."""
    repaired = {name: measured[name]["recovered_ms"] for name in CONTENDERS}
    repaired[BEST_PARTIAL] = list(map(min, repaired[PARTIAL], repaired[PARTIAL_BARE], strict=True))
    ratios = {
        f"{contender} / {EDIT}, {size} ranks": spread(paired_ratios(times_ms, repaired[EDIT]))
        for contender, times_ms in repaired.items()
        if contender != EDIT
    }
    used = {name: measured[name]["every_group_used_ms"] for name in (EDIT, FULL, FULL_LAZY)}
    for name in (FULL, FULL_LAZY):
        ratios[f"{name} / {EDIT}, every group used, {size} ranks"] = spread(paired_ratios(used[name], used[EDIT]))
    return ratios


def targets_of(result: Result, sizes: Sequence[int]) -> list[Target]:
    """Return the targets: from 16 ranks on, an edit beats rebuilds by the paper's factors; at 32 it is below 15 ms."""
    targets = []
    for size in (size for size in sizes if size >= 16):
        for name, goal in ((FULL, 82), (BEST_PARTIAL, 3.6)):
            ratio_name = f"{name} / {EDIT}, {size} ranks"
            targets.append(at_least(ratio_name, result.ratios[ratio_name], goal))
    if 32 in sizes:
        targets.append(below("edit at 32 ranks, ms", result.contenders[EDIT]["recovered_ms, 32 ranks"], 15))
    return targets
