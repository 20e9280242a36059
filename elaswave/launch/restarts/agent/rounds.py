"""Decides whether, when and on which nodes a script that keeps its processes starts them again (pure).

A round is one start of all processes. Every node announces its state to all others, and decides from what it sees:

1. When a process fails or the nodes change, it announces the next round, and stops its processes. The others follow.
2. It is ready when they have ended. So no process of an old round still writes a snapshot when a new one reads it.
3. The round begins when all nodes are ready for the same one, and have seen the same nodes.

Processes that miss another one fail, too. So the cause is chosen only then, from the losses of all nodes.

Every node names the process that ended first. An old process that handles SIGTERM gets 30 s. A round needs more than
half of the nodes, or exactly half with a shared folder of runs, so only one side of a partition writes. The nodes agree
on ranks only when these are needed. So if the script's own file doesn't call `init_process_group`, the lines before
that call run once more at the start.
"""

import hashlib
import signal
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from elaswave.base.processes import describe_exit
from elaswave.launch.restarts.policy import JOINED_S, WorkerEnd, error_kind_of
from elaswave.launch.restarts.resumes import ResumeRecord

EXIT_WRONG_USE = 2  # exit status of a script that was called with wrong arguments, as argparse has it
RECORD_CARRIERS = 8  # nodes that announce the record: one message holds the announcements of all
EXTERNAL_SIGNALS = (
    signal.SIGKILL,
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
)  # signals that say nothing about the script


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedProcess:
    """The end of one process, for which all others have to end, too."""

    rank: int
    pid: int
    exit_code: int
    error: str = ""  # the last line of its traceback, if it has one
    failed_at: float | None = None  # wall time of that error
    is_hung: bool = False  # it still runs; `error` names its line
    is_out_of_memory: bool = False  # the kernel has killed it for that

    @property
    def how(self) -> str:
        return describe_exit(self.exit_code, is_out_of_memory=self.is_out_of_memory)

    @property
    def description(self) -> str:
        if self.is_hung:
            return f"was ended: {self.error}"
        return f"{'died' if self.exit_code < 0 else 'ended'}: {self.how}"

    @property
    def order(self) -> tuple[bool, bool, bool, float, int]:
        """The sort key by which the failure that has caused the others comes first.

        That is a hung or killed process, or else the oldest error.
        """
        return not self.is_hung, self.exit_code > 0, self.failed_at is None, self.failed_at or 0.0, self.rank


class RoundPhase(StrEnum):
    STOPPING = "stopping"  # processes of the round before still run
    READY = "ready"  # for this round; it stays so while the round runs
    DONE = "done"  # all its processes have ended with status 0
    LEAVING = "leaving"  # it has got a signal, and its processes may still save something


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """A node's report that none of its processes has begun a collective for a while."""

    collectives: int  # the fewest that one of them has begun
    is_idle: bool  # the processes with so few have done nothing all that time
    is_overdue: bool  # it lasts too long even for processes that compute


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """What a node tells the others."""

    host: str
    port: int  # free on its host, for the process group if it has rank 0
    processes: int
    round: int = 0
    phase: RoundPhase = RoundPhase.READY
    nodes_seen: str = ""  # `digest_of` the nodes with which it would begin the round, or has begun it
    loss: FailedProcess | None = None  # the first one on this node in the round before
    has_progressed: bool = False  # that round went on from a newer snapshot than the one before it
    stall: Stall | None = None  # in the round that runs
    record: ResumeRecord | None = None  # of the script's steps and checkpoints, at the end of the round before
    running_record: ResumeRecord | None = None  # the same of the round that runs, so that it outlives rank 0's node


Nodes = Mapping[str, Announcement]
"""The announcement of each node by its id, in the order of the nodes' ranks."""


def digest_of(nodes: Nodes) -> str:
    """Return a digest of the nodes' ids in their order, by which nodes check that they see the same nodes."""
    return hashlib.sha256(" ".join(nodes).encode()).hexdigest()[:16]


def is_ended_elsewhere(running: Announcement, nodes: Nodes) -> bool:
    """Return whether another node, or a change of the nodes, has ended the round that this node runs."""
    has_stopped = any(node.round > running.round or node.phase is RoundPhase.LEAVING for node in nodes.values())
    return has_stopped or digest_of(nodes) != running.nodes_seen


def caught_up(waiting: Announcement, nodes: Nodes) -> Announcement:
    """Return a waiting node's announced state, updated to the newest restart count (`round`) and the present nodes."""
    newest = max((node.round for node in nodes.values()), default=0)
    if newest > waiting.round:  # this node has missed a restart, so its failure is out of date
        waiting = replace(waiting, round=newest, loss=None, has_progressed=False)
    return replace(waiting, nodes_seen=digest_of(nodes))


def all_ready(waiting: Announcement, nodes: Nodes) -> bool:
    """Return whether all nodes are ready for the same restart (round) as the `waiting` one, and see the same nodes.

    Nodes that were faster may have begun that round, or even finished it.
    """
    expected = waiting.round, digest_of(nodes)
    return bool(nodes) and all(
        (node.round, node.nodes_seen) == expected and node.phase in (RoundPhase.READY, RoundPhase.DONE)
        for node in nodes.values()
    )


def carries_record(node_id: str, old_nodes: Nodes, nodes: Nodes) -> bool:
    """Return whether a node is one of the few that send the record of the script's checkpoints to the others.

    These are the first `RECORD_CARRIERS` survivors of `old_nodes`, the nodes before the restart, in the order of their
    ranks. If none has survived, they are the first of the present `nodes`.
    """
    survivors = [old_id for old_id in old_nodes if old_id in nodes] or list(nodes)
    return node_id in survivors[:RECORD_CARRIERS]


def all_done(nodes: Nodes) -> bool:
    return all(node.phase is RoundPhase.DONE for node in nodes.values())


def node_that_hangs(nodes: Nodes) -> str | None:
    """Return the id of the node that hangs if no node has begun a collective for too long; otherwise None.

    It is the first one with a process that has begun the fewest collectives.
    """
    running = {node_id: node for node_id, node in nodes.items() if node.phase is not RoundPhase.DONE}
    stalls = {node_id: node.stall for node_id, node in running.items() if node.stall is not None}
    if not stalls or len(stalls) < len(running):
        return None
    fewest = min(stall.collectives for stall in stalls.values())
    lagging = [node_id for node_id, stall in stalls.items() if stall.collectives == fewest]
    is_hung = all(stalls[node_id].is_idle for node_id in lagging) or all(stall.is_overdue for stall in stalls.values())
    return lagging[0] if is_hung else None


def cause_of(old_nodes: Nodes, nodes: Nodes) -> FailedProcess | None:
    """Return the process failure that has caused a restart of all processes; None if a node has come or gone.

    `old_nodes` are the nodes before the restart, and `nodes` the present ones.
    """
    if old_nodes.keys() != nodes.keys():
        return None
    losses = [node.loss for node in nodes.values() if node.loss is not None]
    return min(losses, key=lambda loss: loss.order, default=None)


def describe_change(old_nodes: Nodes, nodes: Nodes) -> str:
    gone = [f"the node on {node.host} is gone" for node_id, node in old_nodes.items() if node_id not in nodes]
    new = [f"a node on {node.host} has joined" for node_id, node in nodes.items() if node_id not in old_nodes]
    return ", ".join([*gone, *new]) or "another node has stopped its processes"


def variables_of(nodes: Nodes, node_id: str, local_rank: int) -> dict[str, str]:
    """Return torchrun's variables that depend on the nodes, such as `RANK` and `WORLD_SIZE`, for one process."""
    announcements = list(nodes.values())
    index = list(nodes).index(node_id)
    rank = sum(node.processes for node in announcements[:index]) + local_rank
    size = sum(node.processes for node in announcements)
    values = {
        "RANK": rank,
        "ROLE_RANK": rank,
        "WORLD_SIZE": size,
        "ROLE_WORLD_SIZE": size,
        "GROUP_RANK": index,
        "GROUP_WORLD_SIZE": len(nodes),
        "MASTER_ADDR": announcements[0].host,
        "MASTER_PORT": announcements[0].port,
    }
    return {name: str(value) for name, value in values.items()}


def worker_end_of(loss: FailedProcess, *, lived_s: float, has_progressed: bool) -> WorkerEnd:
    """Describe the failure that has stopped all processes, for `policy.decide` to choose whether they start again.

    They do unless the script is wrong. `lived_s` is how long they ran, and `has_progressed` whether they got further
    than the ones before.
    """
    is_from_outside = -loss.exit_code in EXTERNAL_SIGNALS
    return WorkerEnd(
        exit_code=loss.exit_code,
        has_joined=has_progressed or lived_s >= JOINED_S,
        error_kind="" if is_from_outside else error_kind_of(loss.error) or describe_exit(loss.exit_code),
        has_progressed=has_progressed,
        is_wrong_use=not loss.error and loss.exit_code == EXIT_WRONG_USE,
    )
