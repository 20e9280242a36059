"""Decides what happens to a sharded job that is short of memory, and finds which option would fit (pure).

Only a lower bound refuses a job. Warnings, advice and the choice of sums go by the expected peak.

Every step after the first one reaches the lower bound. All workers decide alike, by the smallest device.

A run keeps its numerics: new workers and resumed runs take compact sums if it has begun with them, and never switch by
themselves.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from elaswave.base.formatting import counted, size
from elaswave.base.grouping import grouped
from elaswave.config import Numerics
from elaswave.engines.sharded.memory.estimates import ModelSize, device_bytes, host_bytes, least_device_bytes
from elaswave.errors import with_remedy

SHARDS_MAX = 1 << 17
Routes = Sequence[tuple[int, int]]  # ranks of the owner and of a holder of each copy


class Outcome(Enum):
    FITS = auto()
    USES_COMPACT = auto()  # the job switches from exact to compact gradient sums
    DOUBTFUL = auto()
    REFUSED = auto()


class Verdict(NamedTuple):
    outcome: Outcome
    problem: str = ""
    remedy: str = ""

    @property
    def text(self) -> str:
        return self.problem and with_remedy(self.problem, self.remedy)


def judge_devices(
    model: ModelSize,
    shards: int,
    numerics: Numerics,
    capacity: int,
    *,
    may_use_compact: bool,
    is_resumed: bool,
    nccl_bytes: int = 0,
) -> Verdict:
    """Return the verdict on whether a step fits in device memory, with a remedy if it may not.

    Args:
        capacity: the bytes of the smallest device.
        may_use_compact: the job may take compact sums in place of exact ones.
        is_resumed: the run resumes from a checkpoint, and so keeps its numerics.
        nccl_bytes: the estimated `connection_bytes`, which are no part of the lower bound.
    """
    needed = device_bytes(model, shards, numerics) + nccl_bytes
    if needed <= capacity:
        return Verdict(Outcome.FITS)
    problem = f"needs about {_size(needed)} on each device before any activation, and one has {_size(capacity)}"
    exceeds_lower_bound = least_device_bytes(model, shards, numerics) > capacity
    remedy = _advise_more_shards(model, numerics, capacity - nccl_bytes)
    if numerics is Numerics.EXACT and not is_resumed:
        with_compact = device_bytes(model, shards, Numerics.COMPACT) + nccl_bytes
        compact = f"--training.numerics=compact, which is reproducible, too, and needs about {_size(with_compact)}"
        if may_use_compact and least_device_bytes(model, shards, Numerics.COMPACT) <= capacity:
            return Verdict(Outcome.USES_COMPACT, problem, f"so this run takes {compact}")
        if with_compact <= capacity:
            remedy = f"use {compact}"
    return Verdict(Outcome.REFUSED if exceeds_lower_bound else Outcome.DOUBTFUL, problem, remedy)


def _advise_more_shards(model: ModelSize, numerics: Numerics, capacity: int) -> str:
    """Return the advice for a model that doesn't fit: the fewest shards with which it would, if there are any."""
    shard_counts = range(1, SHARDS_MAX)
    index = bisect_left(shard_counts, True, key=lambda shards: device_bytes(model, shards, numerics) <= capacity)
    if index == len(shard_counts):
        return "shard it in smaller blocks, or use devices with more memory"
    return f"use workers for at least {shard_counts[index]} shards, or freeze parameters"


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The node and machine on which a worker runs, with their memory limits.

    The workers of a node share its control group, and several nodes may share a machine.
    """

    node: str
    machine: str
    machine_bytes: int
    container_bytes: int | None
    is_pinned: bool

    def limits(self) -> Mapping[tuple[str, str], int]:
        """Return the memory limits in bytes that apply here, keyed by ("container" or "machine", its name)."""
        container_limit = {("container", self.node): self.container_bytes} if self.container_bytes else {}
        return container_limit | {("machine", self.machine): self.machine_bytes}


def judge_hosts(
    model: ModelSize, shards: int, hosts: Sequence[Host], copies: int, routes_of: Callable[[int], Routes]
) -> Verdict:
    """Return the verdict on whether the snapshots fit in host memory, with a remedy if they don't.

    `hosts` is indexed by rank. Given a number of copies, `routes_of` returns the (owner, holder) ranks of each copy.
    """
    if not (problem := _describe_shortage(model, shards, hosts, routes_of(copies))):
        return Verdict(Outcome.FITS)
    remedy = "give the job more memory or more nodes, or freeze parameters"
    for fewer_copies in range(min(copies, len(hosts)) - 1, 0, -1):
        if not _describe_shortage(model, shards, hosts, routes_of(fewer_copies)):
            remedy = f"use --snapshot.copies={fewer_copies}, or give the job more memory"
            break
    return Verdict(Outcome.REFUSED, problem, remedy)


def _describe_shortage(model: ModelSize, shards: int, hosts: Sequence[Host], routes: Routes) -> str:
    """Describe the first container or machine that is too small; empty if there is none."""
    remote_copies = Counter(holder for owner, holder in routes if hosts[owner].node != hosts[holder].node)
    usage = grouped(
        (scope, host_bytes(model, shards, remote_copies[rank], is_pinned=host.is_pinned))
        for rank, host in enumerate(hosts)
        for scope in host.limits()
    )
    for rank, host in enumerate(hosts):
        for scope, limit in host.limits().items():
            if (needed := sum(usage[scope])) > limit:
                what = "state and snapshots" if model.is_offloaded else "snapshots"
                return (
                    f"needs {_size(needed)} of host memory for the {what} of {counted(len(usage[scope]), 'worker')} "
                    f"in the {scope[0]} of rank {rank}, which has {_size(limit)}"
                )
    return ""


def _size(num_bytes: float) -> str:
    return size(round(num_bytes))
