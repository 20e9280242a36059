"""Failure detection: decides from the signs of life of a worker or a node whether it is still alive (pure).

The kernel frees a killed process's memory before it closes its sockets or reports its exit, 0.15 to 0.3 s per
resident GiB. Only a robust mutex reports within milliseconds; the other signs are slower, and the lease is the slowest.
"""

from dataclasses import dataclass, fields
from enum import StrEnum
from typing import TYPE_CHECKING, Self

from elaswave.errors import ConfigError

if TYPE_CHECKING:
    from elaswave.config import Elasticity


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeouts:
    """The control plane's timeouts in seconds, and its reaction to a hang.

    All fields but the last five are the settings in `[elasticity]`.
    """

    heartbeat_s: float = 0.2  # interval of heartbeats; at most half of `suspicion_s`
    suspicion_s: float = 2.0  # silence after which a worker or a node counts as dead (the lease)
    wait_for_workers_s: float = 120.0  # how long a starting or paused job waits for missing workers
    # from the start of a worker's process until it has joined; also how long a starting or paused job waits for such
    # processes
    start_timeout_s: float = 1800.0
    rejoin_timeout_s: float = 1800.0  # how long a node that was cut off keeps looking for its job
    leave_timeout_s: float = 20.0  # how long a planned leave may take
    young_s: float = 0.0  # a worker lost within this time of joining counts as an early loss; 0: none does
    hang_s: float = 10.0
    hang_factor: float = 10.0
    collective_timeout_s: float = 600.0
    on_hang: str = "auto"
    loss_coalesce_s: float = 0.002  # losses this close together share one view
    join_coalesce_s: float = 0.03  # joins this close together share one view
    node_ready_wait_s: float = (
        30.0  # how long the ready workers of a new node wait for those that are still starting there
    )
    # least time between two decisions of the primary, for each worker: several times what a decision takes
    decision_gap_s: float = 5e-5
    # how long the first seed waits for an existing primary to contact it before it becomes the primary
    grace_s: float = 1.0

    def __post_init__(self) -> None:
        """Raise ConfigError unless at least two heartbeats fit into the failure detector's timeout."""
        if self.heartbeat_s <= 0 or self.heartbeat_s * 2 > self.suspicion_s:
            raise ConfigError(
                "elasticity.heartbeat_s",
                self.heartbeat_s,
                f"must be positive and at most half of elasticity.suspicion_s = {self.suspicion_s}",
            )

    @classmethod
    def from_settings(cls, settings: Elasticity) -> Self:
        return cls(**settings.model_dump(include={field.name for field in fields(cls)}))

    @property
    def longest_pause_s(self) -> float:
        """How long a stalled worker is spared if killing it would lose the state. The others don't wait much longer."""
        return UNKNOWN_SHARE * self.collective_timeout_s

    def heartbeat_interval_s(self, receivers: int) -> float:
        """Return the time between two heartbeats to this many nodes.

        Heartbeats are most of the primary's work, so the interval doubles for many nodes, as long as four of them still
        fit into `suspicion_s`, the silence after which a node counts as dead.
        """
        doubled_s = 2 * self.heartbeat_s
        return doubled_s if receivers > MANY_NODES and 4 * doubled_s <= self.suspicion_s else self.heartbeat_s

    @property
    def reconnect_s(self) -> float:
        """How long a broken connection may take to be reopened before its peer counts as unreachable."""
        return self.suspicion_s / 4

    @property
    def takeover_s(self) -> float:
        """How long a new primary waits for the nodes it knows: each may need `suspicion_s` to notice the failover."""
        return self.suspicion_s * 1.5

    @property
    def failover_s(self) -> float:
        """How long the nodes of a running job may have to search until they have a primary again."""
        return 3 * self.takeover_s

    @property
    def minority_wait_s(self) -> float:
        """How long the minority of a network partition waits before it tries to continue alone.

        Only the side that creates the witness file on shared storage continues. A majority that is alive must get there
        first: it has to notice the partition, find a new primary, and let its nodes reconnect.
        """
        return self.failover_s + 2 * self.takeover_s

    @property
    def claim_interval_s(self) -> float:
        """How often the primary announces itself at the seeds (`--rdzv-endpoint`) that are no nodes of its job."""
        return self.grace_s / 4


MANY_NODES = 64
STOPPED_SHARE = 0.5
"""A silent process in state T counts as dead after this share of the lease: it can't resume by itself."""
BUSY_FACTOR = 2.0
"""A silent process that isn't stopped may hold the interpreter lock in a long call: it gets this many leases."""
UNKNOWN_SHARE = 0.75  # timeout for work of unknown duration, as a share of the longest wait between members
AWAITED_S = 3.0  # a blocked worker reports every second which worker blocks it; a report counts for this long
WAITERS_MAX = 64  # of one worker, whose reports and stacks its node keeps


class Evidence(StrEnum):
    """The sign by which a death was detected, fastest first."""

    MUTEX = "its process is ending"  # the kernel has released its lock
    EXIT = "its process ended"
    HANGUP = "its connection broke"
    LAUNCHER = "its launcher saw it end"
    STOPPED = "it is stopped (state T)"
    LEASE = "its heartbeats stopped"
    NEVER_JOINED = "its script did not reach the training within elasticity.start_timeout_s"
    HUNG = "it hangs: it is alive but makes no progress, and others wait for it"


def detect_worker_failure(
    timeouts: Timeouts,
    *,
    stopped: bool = False,  # its process is in state T
    joined: bool = True,  # it has joined; before that, it may import for minutes and sends no heartbeats
    suspected: bool = False,  # another worker has reported that it doesn't respond
    silence_s: float = 0.0,  # since its last message
    age_s: float = 0.0,  # since it connected to its node
    awaited: bool = False,  # other workers are blocked by it
    no_progress_s: float = 0.0,  # since it last made progress, or waited for others itself
    hang_timeout_s: float = 0.0,  # how long it may make no progress; 0: no limit
    others_overdue: int = 0,  # how many other workers of the node have made no progress for too long, too
) -> Evidence | None:
    """Return why a worker whose process still exists counts as dead, or None while it counts as alive."""
    lease = timeouts.suspicion_s
    # A stopped process gets a shorter timeout, and only two heartbeats if another worker has complained.
    limit_s = 2 * timeouts.heartbeat_s if suspected else max(2 * timeouts.heartbeat_s, lease * STOPPED_SHARE)
    if stopped and silence_s >= limit_s:
        return Evidence.STOPPED
    if joined and silence_s >= lease * BUSY_FACTOR:
        return Evidence.LEASE
    if not joined:
        return Evidence.NEVER_JOINED if age_s >= timeouts.start_timeout_s else None
    # if n workers of a node stall at once, the cause is likely something shared, such as storage, which may recover
    return Evidence.HUNG if awaited and 0 < hang_timeout_s * (1 + others_overdue) <= no_progress_s else None


class NodeLiveness(StrEnum):
    """What the primary knows about whether a node is alive."""

    LIVE = "live"
    PENDING = "pending"  # its connection broke a moment ago, or a new primary still waits for it: it may reconnect
    UNKNOWN = "unknown"  # unreachable: its workers may be alive, and may still train
    GONE = "gone"  # its process is known to be dead, and so are its workers


def node_liveness(
    timeouts: Timeouts,
    *,
    gone: bool = False,  # it has signed off, or another node on its host has seen its process end
    disconnected_s: float | None = None,  # since its connection broke; None while connected
    reconnect_timeout_s: float = 0.0,  # how long it may take to reconnect
    silence_s: float = 0.0,  # since its last message
) -> NodeLiveness:
    """Return whether a node is live, may still reconnect, is unreachable, or is known to be dead."""
    if gone:
        return NodeLiveness.GONE
    if disconnected_s is not None:
        return NodeLiveness.PENDING if disconnected_s < reconnect_timeout_s else NodeLiveness.UNKNOWN
    return NodeLiveness.LIVE if silence_s < timeouts.suspicion_s else NodeLiveness.UNKNOWN
