"""The control plane of a simulated job: the production detector and membership, fed by a virtual clock."""

import heapq
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any

import numpy as np

from elaswave.base.topology import View
from elaswave.control.detector import NodeLiveness, Timeouts, detect_worker_failure, node_liveness
from elaswave.control.primary.membership import MembershipState, NodeState, next_view, vacancies_after
from elaswave.control.protocol.messages import Fate, Join, NodeEntry, Report, WorkerRecord
from elaswave.control.size import SUPPORTED_NODES, SUPPORTED_WORKERS, why_too_large
from elaswave.errors import ConfigError, ElasWaveError
from elaswave.faults.spot_trace import Trace
from elaswave.state.zero import snapshot_ring

# What goes wrong in a cluster, and when: drawn once from rates, the same for every policy. Failures of devices and
# racks, and slow phases, are Poisson processes; repairs take an exponential time.

HOUR_S = 3600.0
BEYOND_LIMIT = f"beyond the supported size of {SUPPORTED_WORKERS:,} workers and {SUPPORTED_NODES:,} nodes"


def is_beyond_limit(workers: int, per_node: int) -> bool:
    """Return whether a real job of this size would be refused."""
    return bool(why_too_large(math.ceil(workers / per_node), workers))


class FailureKind(IntEnum):
    DOWN = 0
    HANGS = 1
    RACK_DOWN = 2
    SLOW = 3


def option(default: float, about: str) -> Any:
    """Return a dataclass field that is also an option of a command, with `about` as its help text."""
    return field(default=default, metadata={"about": about})


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Devices in nodes in racks, and how often they fail; all hours are means."""

    ranks: int
    per_node: int = option(8, "devices per node (8)")
    nodes_per_rack: int = option(8, "nodes per rack, which fail together (8)")
    mtbf_h: float = option(50_000.0, "hours between failures of a device (50000)")
    hang_share: float = option(0.1, "share of failures that only missing heartbeats show (0.1)")
    rack_mtbf_h: float = option(0.0, "hours between failures of a rack (0: never)")
    slow_mtbf_h: float = option(0.0, "hours between slow phases of a device (0: none)")
    slowdown: float = option(1.3, "factor by which a slow device takes longer (1.3)")
    slow_h: float = option(4.0, "mean hours of a slow phase (4)")
    repair_h: float = option(6.0, "mean hours until a device is repaired (6)")

    def __post_init__(self) -> None:
        """Raise ConfigError for a size, failure rate or slowdown that is out of range."""
        for name in ("ranks", "per_node", "nodes_per_rack"):
            if getattr(self, name) < 1:
                raise ConfigError(f"--{name.replace('_', '-')}", getattr(self, name), "give at least 1")
        for name in ("mtbf_h", "rack_mtbf_h", "slow_mtbf_h", "slow_h", "repair_h"):
            if not getattr(self, name) >= 0:
                raise ConfigError(f"--{name.replace('_', '-')}", getattr(self, name), "give hours, or 0 for never")
        if not 0 <= self.hang_share <= 1:
            raise ConfigError("--hang-share", self.hang_share, "give a share from 0 to 1")
        if self.slowdown < 1:
            raise ConfigError("--slowdown", self.slowdown, "give at least 1")

    def node_of(self, rank: int) -> int:
        return rank // self.per_node

    @property
    def racks(self) -> int:
        return math.ceil(self.ranks / (self.per_node * self.nodes_per_rack))


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    at_s: float
    kind: FailureKind
    ranks: range
    lasts_s: float


def failures(cluster: Cluster, hours: float, rng: np.random.Generator) -> tuple[Failure, ...]:
    """Draw the failures and slow phases that the cluster has within `hours`, and return them in order of time."""
    drawn: list[Failure] = []
    for kind, mtbf_h, num_units, lasts_h in (
        (FailureKind.DOWN, cluster.mtbf_h, cluster.ranks, cluster.repair_h),
        (FailureKind.RACK_DOWN, cluster.rack_mtbf_h, cluster.racks, cluster.repair_h),
        (FailureKind.SLOW, cluster.slow_mtbf_h, cluster.ranks, cluster.slow_h),
    ):
        if not mtbf_h:
            continue
        num_failures = rng.poisson(num_units * hours / mtbf_h)
        for at in np.sort(rng.random(num_failures)):
            unit = int(rng.integers(num_units))
            size = cluster.per_node * cluster.nodes_per_rack if kind is FailureKind.RACK_DOWN else 1
            ranks = range(unit * size, min((unit + 1) * size, cluster.ranks))
            hangs = kind is FailureKind.DOWN and rng.random() < cluster.hang_share
            at_s = float(at) * hours * HOUR_S
            lasts_s = rng.exponential(lasts_h) * HOUR_S
            drawn.append(Failure(at_s=at_s, kind=FailureKind.HANGS if hangs else kind, ranks=ranks, lasts_s=lasts_s))
    return tuple(sorted(drawn, key=lambda failure: (failure.at_s, failure.kind, failure.ranks.start)))


def detected_s(kind: FailureKind, timeouts: Timeouts) -> float:
    """Return the seconds from a failure until the detector reports it, in whole heartbeat intervals.

    Raises ElasWaveError if the detector never does.
    """
    for beat in range(round(10 * timeouts.suspicion_s / timeouts.heartbeat_s) + 1):
        passed_s = beat * timeouts.heartbeat_s
        if _is_detected(kind, passed_s, timeouts):
            return passed_s
    raise ElasWaveError(f"the detector does not see that a worker is {kind.name}")


def _is_detected(kind: FailureKind, passed_s: float, timeouts: Timeouts) -> bool:
    """Return whether the detector has noticed a failure of this kind `passed_s` seconds after it happened."""
    if kind is FailureKind.RACK_DOWN:
        patience_s = timeouts.reconnect_s
        liveness = node_liveness(timeouts, disconnected_s=passed_s, reconnect_timeout_s=patience_s, silence_s=passed_s)
        return liveness is NodeLiveness.UNKNOWN
    return kind is not FailureKind.HANGS or detect_worker_failure(timeouts, silence_s=passed_s) is not None


class ControlPlane:
    """The membership of a simulated job: all nodes as the primary sees them, and the newest view."""

    def __init__(self, cluster: Cluster, min_workers: int) -> None:
        """Start with all the cluster's nodes live and a worker on every rank, and form the first view."""
        self._cluster = cluster
        size = cluster.per_node
        self._replacements = [0] * cluster.ranks  # by rank: how often its worker has been replaced
        nodes = [range(first, min(first + size, cluster.ranks)) for first in range(0, cluster.ranks, size)]
        self._nodes = {
            f"node {number}": NodeState(
                entry=NodeEntry(node_id=f"node {number}", host_id=f"node {number}", index=number),
                liveness=NodeLiveness.LIVE,
                report=Report(expected_workers=len(ranks), workers=tuple(self._record(rank) for rank in ranks)),
            )
            for number, ranks in enumerate(nodes)
        }
        self._state = MembershipState(view=None, nodes=self._nodes, min_workers=min_workers)
        self._next_view(0.0)

    def lose(self, ranks: Collection[int], kind: FailureKind, now_s: float) -> View:
        """Remove the workers of these ranks from their nodes after a failure, and return the new membership."""
        for number in {self._cluster.node_of(rank) for rank in ranks}:
            name = f"node {number}"
            is_node_down = kind is FailureKind.RACK_DOWN
            failed = {self._worker_id(rank) for rank in ranks if self._cluster.node_of(rank) == number}
            node = self._nodes[name]
            survivors = tuple(worker for worker in node.report.workers if worker.worker_id not in failed)
            report = replace(
                node.report, workers=survivors, fates={} if is_node_down else dict.fromkeys(failed, Fate.LOST)
            )
            self._nodes[name] = replace(
                node, liveness=NodeLiveness.UNKNOWN if is_node_down else node.liveness, report=report
            )
        return self._next_view(now_s)

    def join(self, ranks: Iterable[int], now_s: float) -> View:
        """Add a new worker to its node for each of these ranks, and return the new membership."""
        for rank in ranks:
            self._replacements[rank] += 1
            name = f"node {self._cluster.node_of(rank)}"
            node = self._nodes[name]
            report = replace(node.report, workers=(*node.report.workers, self._record(rank)))
            self._nodes[name] = replace(node, liveness=NodeLiveness.LIVE, report=report)
        return self._next_view(now_s)

    def _next_view(self, now_s: float) -> View:
        """Run the real membership logic on the simulated nodes' reports, and adopt and return the new membership.

        Raises ElasWaveError if it forms none.
        """
        view, reason = next_view(now_s, self._state)
        if view is None:
            raise ElasWaveError(f"no view at {now_s:.3f} s: {reason}")
        vacancies = vacancies_after(self._state, list(view.members))
        for name, node in self._nodes.items():
            if node.report.fates:
                self._nodes[name] = replace(node, report=replace(node.report, fates={}))
        epoch = self._state.next_epoch + 1
        self._state = replace(self._state, view=view, nodes=self._nodes, vacancies=vacancies, next_epoch=epoch)
        return view

    def _worker_id(self, rank: int) -> str:
        """Return the id of a rank's present worker, which changes with every replacement."""
        return f"{rank:06x}{self._replacements[rank]:06x}"

    def _record(self, rank: int) -> WorkerRecord:
        """Return a node's record of a rank's present worker, with the id of the worker that it replaces, if any."""
        return WorkerRecord(
            worker_id=self._worker_id(rank),
            pid=0,
            local_rank=rank % self._cluster.per_node,
            join=Join(),
            replaces=f"{rank:06x}{self._replacements[rank] - 1:06x}" if self._replacements[rank] else "",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipChange:
    """A change of the workers or of their speed. `alive` and `slow` are (ranks,) bool, and hold after the change."""

    at_s: float
    noticed_s: float  # until it was noticed; 0 for joins
    alive: np.ndarray
    slow: np.ndarray
    lost: int
    state_lost: bool  # all copies of some shard of ours were
    has_notice: bool = False  # the workers that are gone have left in time


def membership_changes(
    cluster: Cluster, min_workers: int, copies: int, drawn_failures: Sequence[Failure], hours: float, timeouts: Timeouts
) -> Iterator[MembershipChange]:
    """Yield each change of the live or slow workers that the failures in `drawn_failures` and their repairs cause.

    The product's membership decides who is a member. `copies` is the number of snapshots of each shard, which decides
    whether a failure destroys state.

    Repairs after the end of the `hours` are left out.
    """
    control_plane = ControlPlane(cluster, min_workers)
    all_ranks = np.arange(cluster.ranks)
    slow_until = np.zeros(cluster.ranks)
    # Events are (time, 1 for a failure's beginning or 0 for its end, a unique number, the failure).
    queue = [(failure.at_s, 1, order, failure) for order, failure in enumerate(drawn_failures)]
    heapq.heapify(queue)
    alive = np.ones(cluster.ranks, bool)
    order = len(drawn_failures)
    repairs: dict[int, tuple[int, ...]] = {}  # the ranks that come back, by the number of the repair's event
    while queue and queue[0][0] < hours * HOUR_S:
        at_s, is_beginning, number, failure = heapq.heappop(queue)
        lost = 0
        noticed_s = 0.0
        state_lost = False
        if not is_beginning:
            if failure.kind is not FailureKind.SLOW:
                alive = np.isin(all_ranks, control_plane.join(repairs.pop(number), at_s).ranks())
        else:
            failed_ranks = tuple(rank for rank in failure.ranks if alive[rank])
            if not failed_ranks:
                continue
            if failure.kind is FailureKind.SLOW:
                slow_until[list(failed_ranks)] = at_s + failure.lasts_s
            else:
                noticed_s = detected_s(failure.kind, timeouts)
                lost = len(failed_ranks)
                state_lost = _state_lost(cluster, copies, alive, failed_ranks)
                slow_until[list(failed_ranks)] = 0.0
                alive = np.isin(all_ranks, control_plane.lose(failed_ranks, failure.kind, at_s + noticed_s).ranks())
                repairs[order] = failed_ranks
            heapq.heappush(queue, (at_s + failure.lasts_s, 0, order, failure))
            order += 1
        slow = alive & (slow_until > at_s)
        yield MembershipChange(at_s=at_s, noticed_s=noticed_s, alive=alive, slow=slow, lost=lost, state_lost=state_lost)


@dataclass(frozen=True, slots=True, kw_only=True)
class SpotCapacity:
    """Spot capacity: nodes come and go as in a trace whose peak is the whole cluster. `seed` chooses the nodes."""

    trace: Trace
    has_notice: bool
    seed: int = 0

    @property
    def hours(self) -> float:
        return len(self.trace.counts) * self.trace.gap_s / HOUR_S

    def periods(self, cluster: Cluster) -> Iterator[tuple[float, np.ndarray]]:
        """Yield the seconds of each period of the trace, and the workers that are present in it, (ranks,) bool."""
        nodes = np.arange(cluster.ranks) // cluster.per_node
        for period in self.trace.periods(int(nodes[-1]) + 1, self.seed):
            yield period.ticks * self.trace.gap_s, np.isin(nodes, [*period.machines])

    def membership_changes(self, cluster: Cluster, copies: int, timeouts: Timeouts) -> Iterator[MembershipChange]:
        """Yield the change of workers at the beginning of each period of the trace."""
        before = np.ones(cluster.ranks, bool)
        at_s = 0.0
        for seconds, alive in self.periods(cluster):
            failed_ranks = np.flatnonzero(before & ~alive).tolist()
            is_sudden = bool(failed_ranks) and at_s > 0 and not self.has_notice
            yield MembershipChange(
                at_s=at_s,
                noticed_s=detected_s(FailureKind.RACK_DOWN, timeouts) if is_sudden else 0.0,
                alive=alive,
                slow=np.zeros(cluster.ranks, bool),
                lost=len(failed_ranks) if at_s else 0,
                state_lost=_state_lost(cluster, copies, before, failed_ranks) if is_sudden else not alive.any(),
                has_notice=self.has_notice,
            )
            before = alive
            at_s += seconds


def _state_lost(cluster: Cluster, copies: int, alive: np.ndarray, failed_ranks: Sequence[int]) -> bool:
    """Return whether the failure of the ranks `failed_ranks` destroys some shard together with all its snapshots.

    Snapshots lie on other nodes than their shard.
    """
    if len({cluster.node_of(rank) for rank in failed_ranks}) <= copies and len(failed_ranks) < int(alive.sum()):
        return False
    ranks = np.flatnonzero(alive)
    failed = np.isin(ranks, failed_ranks)
    holders = snapshot_ring.holders([f"node {cluster.node_of(rank)}" for rank in ranks.tolist()], copies)
    return any(failed[owner] and failed[list(others)].all() for owner, others in enumerate(holders))
