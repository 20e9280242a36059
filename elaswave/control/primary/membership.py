"""What the primary knows about nodes and workers, and the next view: who is a member, with which rank, and why.

Pure functions of the time and of the nodes' reports. After `quorum_compute` in torchft's lighthouse: the decision takes
the clock as an argument and returns its reason.
"""

import itertools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from elaswave.base.degrees import GROUP_SIZE
from elaswave.base.formatting import counted
from elaswave.base.grouping import grouped
from elaswave.base.topology import CUT_OFF, LOOPBACK_ONLY, View, ViewMember, is_loopback
from elaswave.control.detector import NodeLiveness
from elaswave.control.primary.succession import Succession, succession_after
from elaswave.control.protocol.messages import NodeEntry, Report, Terms, Vacancy, WorkerRecord

HOST_MAX = 64  # characters of an address in the reason of a view
REASONS_SHOWN = 8  # of the changes in one view


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    entry: NodeEntry
    liveness: NodeLiveness  # whether it is alive
    report: Report  # its last one


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipState:
    view: View | None  # the newest view; None while the job forms
    nodes: Mapping[str, NodeState]  # by node id
    vacancies: tuple[Vacancy, ...] = ()  # ranks without a worker
    min_nodes: int = 1
    min_workers: int = 1
    next_epoch: int = 1
    term: int = 0
    # earliest time of a view that reports a loss, or any other change; changes until then share it
    loss_due: float = 0.0
    join_due: float = 0.0
    # ids of newcomers that must wait, because their slots are crash-looping, or for other workers of their node
    waiting: frozenset[str] = frozenset()
    unreachable: frozenset[str] = frozenset()  # live members to which others have lost their connections
    evicted: frozenset[str] = frozenset()  # those of them that others still cannot reach after reconnecting
    interruption: str = ""  # why a member has asked for a view that interrupts all
    # ids of workers that also count for the quorum, until enough of them have seen the newest view; empty: its members
    # alone decide
    electorate: frozenset[str] = frozenset()
    witness_decides: bool = False  # see `partitions.decide_partition`


class Status(StrEnum):
    ALIVE = "alive"
    LOST = "lost"
    DEPARTED = "departed"
    FINISHED = "finished"
    UNKNOWN = "unknown"


PLANNED_ENDS = (Status.DEPARTED, Status.FINISHED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """What has changed since the newest view, and what is needed to decide about a partition."""

    statuses: Mapping[str, Status]  # of its members, by worker id
    joiners: tuple[tuple[NodeState, WorkerRecord], ...]  # workers that will become members, with their nodes
    # statuses of `MembershipState.electorate`; empty: the members alone decide
    electors: Mapping[str, Status] = field(default_factory=dict)
    unreachable: frozenset[str] = frozenset()  # members that must reconnect
    interruption: str = ""
    addresses: Mapping[str, Mapping[str, object]] = field(default_factory=dict)  # new ones of members, by worker id
    has_main_changed: bool = False  # it has become known, or so has that its successor doesn't come
    witness_decides: bool = False  # see `partitions.decide_partition`
    may_diverge: bool = False  # see `_may_diverge`

    @property
    def lost(self) -> bool:
        """Whether some member has failed or is unreachable."""
        return any(status in (Status.LOST, Status.UNKNOWN) for status in self.statuses.values())

    @property
    def interrupts(self) -> bool:
        """Whether all members must enter the next view at once, even if none has failed."""
        return bool(self.unreachable or self.interruption)

    @property
    def any(self) -> bool:
        return bool(self.joiners or self.interrupts or self.addresses or self.has_main_changed) or any(
            status is not Status.ALIVE for status in self.statuses.values()
        )

    def count(self, status: Status) -> int:
        return sum(actual is status for actual in self.statuses.values())


def changes_in(state: MembershipState) -> Changes:
    """Return what has changed since the newest view, such as failed and joining workers; the next view applies it."""
    view = state.view
    if view is None:
        return Changes(statuses={}, joiners=())
    statuses = {member.worker_id: status_of(member, state) for member in view.members}
    electors = {worker_id: statuses.get(worker_id, Status.UNKNOWN) for worker_id in state.electorate}
    member_changes = Changes(
        statuses=statuses,
        joiners=(),
        electors=electors,
        witness_decides=state.witness_decides,
        may_diverge=_may_diverge(view, state),
    )
    if view.finished or Status.FINISHED in statuses.values():
        return member_changes
    joiners = tuple(
        (node, worker)
        for node, worker in _ready_workers(state)
        if not (worker.member or worker.worker_id in statuses or worker.worker_id in state.waiting)
    )
    unreachable = frozenset(worker_id for worker_id in state.unreachable if statuses.get(worker_id) is Status.ALIVE)
    addresses = _new_addresses(view, state)
    return replace(
        member_changes,
        joiners=joiners,
        unreachable=unreachable,
        interruption=state.interruption,
        addresses=addresses,
        has_main_changed=_succession(state, view.members) != (view.main, view.successor),
    )


def _may_diverge(view: View, state: MembershipState) -> bool:
    """Return whether the job may split in two, or may have done so, even if no member is unreachable.

    The next view then needs the witness file, where that decides partitions. An evicted worker's node may miss the next
    view, a new primary may not know all nodes, and a node that has ended may have continued as a minority before, while
    this one was suspended.
    """
    ended_nodes = {node_id for node_id, node in state.nodes.items() if node.liveness is NodeLiveness.GONE}
    has_lost_node = any(
        member.node_id in ended_nodes and status_of(member, state) is Status.LOST for member in view.members
    )
    return bool(state.evicted) or state.term != view.term or has_lost_node


def _succession(state: MembershipState, members: Sequence[ViewMember]) -> Succession:
    """Return the main worker, which writes the script's logs, and if it has ended, where its replacement starts.

    `members` are those of the membership view that is being built.
    """
    reports = {node_id: node.report for node_id, node in state.nodes.items()}
    usable_nodes = {
        node_id
        for node_id, node in state.nodes.items()
        if node.liveness is NodeLiveness.PENDING
        or (node.liveness is NodeLiveness.LIVE and node.report.expected_workers)
    }
    return succession_after(state.view, members, reports, usable_nodes)


def _new_addresses(view: View, state: MembershipState) -> dict[str, Mapping[str, object]]:
    """Return the members' changed addresses, by worker id.

    A worker's address never changes, but a node that is a member itself uses its address to tell the others its state.
    """
    known = {member.worker_id: member.address for member in view.members}
    reported = {worker.worker_id: worker.join.address for node in _live_nodes(state) for worker in node.report.workers}
    return {worker_id: address for worker_id, address in reported.items() if known.get(worker_id, address) != address}


def _live_nodes(state: MembershipState) -> list[NodeState]:
    """Return the live nodes, in the order that determines the first ranks."""
    live = [node for node in state.nodes.values() if node.liveness is NodeLiveness.LIVE]
    return sorted(live, key=lambda node: node.entry.index)


def _ready_workers(state: MembershipState) -> list[tuple[NodeState, WorkerRecord]]:
    """Return the live nodes' workers that are ready to train, each with its node, by node and local rank."""
    return [
        (node, worker)
        for node in _live_nodes(state)
        for worker in sorted(node.report.workers, key=lambda worker: worker.local_rank)
    ]


def lacks_processes(state: MembershipState) -> bool:
    """Return whether a job with too few workers lacks processes, rather than waiting for some to get ready."""
    reports = [node.report for node in _live_nodes(state) if node.report.expected_workers]  # 0 if a node leaves
    if state.view is not None:
        return len(state.view.members) + sum(report.coming for report in reports) < state.min_workers
    is_incomplete = any(len(report.workers) + report.coming < report.expected_workers for report in reports)
    return len(reports) < state.min_nodes or is_incomplete


def status_of(member: ViewMember, state: MembershipState) -> Status:
    """Return whether a member of the newest view is alive, has failed, has ended as planned, or is unreachable."""
    node = state.nodes.get(member.node_id)
    if node is None:
        return Status.UNKNOWN
    fate = node.report.fates.get(member.worker_id)
    if fate is not None:
        return Status(str(fate))
    if member.worker_id in state.evicted:
        return Status.LOST
    match node.liveness:
        case NodeLiveness.GONE:
            return Status.LOST
        case NodeLiveness.UNKNOWN:
            return Status.UNKNOWN
        case NodeLiveness.PENDING:
            return Status.ALIVE
        case NodeLiveness.LIVE:
            is_reported = any(worker.worker_id == member.worker_id for worker in node.report.workers)
            return Status.ALIVE if is_reported else Status.LOST


@dataclass(frozen=True, slots=True, kw_only=True)
class JobLimits:
    """The nodes that the job needs to form, the workers it needs to run, and its terms if this node forms it."""

    min_nodes: int = 1
    min_workers: int = 1
    terms: Terms = field(default_factory=Terms)
    open_files: int | None = None  # how many this agent may have


def next_view(now: float, state: MembershipState) -> tuple[View | None, str]:
    """Return the next view and its reason; or None, and what the job waits for."""
    if state.view is None:
        return _first_view(state)
    changes = changes_in(state)
    if not changes.any:
        return None, "nothing has changed"
    if now < (state.loss_due if changes.lost else state.join_due):
        return None, "waiting for changes that may share the view"
    view = _view_after(state.view, state, changes)
    return view, view.reason


def missing_to_form(state: MembershipState) -> str | None:
    """Return what a job waits for before its first view; None if it can start."""
    live = [node for node in _live_nodes(state) if node.report.expected_workers]
    ready = sum(len(node.report.workers) for node in live)
    expected = sum(node.report.expected_workers for node in live)
    if len(live) < state.min_nodes:
        hint = f" ({LOOPBACK_ONLY})" if live and all(is_loopback(node.entry.address[0]) for node in live) else ""
        return f"{len(live)} of {state.min_nodes} nodes and {ready} of their {expected} workers are here{hint}"
    incomplete = [node for node in live if len(node.report.workers) < node.report.expected_workers]
    if incomplete or not ready:
        names = ", ".join(_progress_of(node) for node in incomplete)
        hint = "" if ready else "; a worker is here when its script has reached the training"
        return f"{ready} of {expected} workers are here ({names}){hint}"
    return None


def _progress_of(node: NodeState) -> str:
    report = node.report
    coming = f", {report.coming} starting" if report.coming else ""
    return f"node {node.entry.node_id}: {len(report.workers)} of {report.expected_workers}{coming}"


def _first_view(state: MembershipState) -> tuple[View | None, str]:
    """Return a new job's first view and its reason; or None, and what the job still waits for."""
    missing = missing_to_form(state)
    if missing is not None:
        return None, missing
    ready = _ready_workers(state)
    ranks = assign_ranks(ready, (), ())
    joined = (_member(ranks[worker.worker_id], node, worker) for node, worker in ready)
    members = tuple(sorted(joined, key=lambda member: member.rank))
    reason = f"formed with {counted(len(members), 'worker')} on {counted(len(_live_nodes(state)), 'node')}"
    paused = len(members) < state.min_workers
    main, _ = _succession(state, members)
    view = View(epoch=state.next_epoch, members=members, reason=reason, paused=paused, term=state.term, main=main)
    return view, reason


def _view_after(old: View, state: MembershipState, changes: Changes) -> View:
    """Return the view that follows `old` once the changes are applied."""
    staying = [
        replace(member, address=changes.addresses[member.worker_id])
        if member.worker_id in changes.addresses
        else member
        for member in old.members
        if changes.statuses[member.worker_id] is Status.ALIVE
    ]
    free = vacancies_after(state, staying)
    ranks = assign_ranks(changes.joiners, free, staying)
    joined = [_member(ranks[worker.worker_id], node, worker, state.next_epoch) for node, worker in changes.joiners]
    left = {worker_id for worker_id, status in changes.statuses.items() if status in PLANNED_ENDS}
    filled_ranks = set(ranks.values())
    still_free = [vacancy for vacancy in free if vacancy.rank not in filled_ranks]
    finished = old.finished or Status.FINISHED in changes.statuses.values()
    members = tuple(sorted([*staying, *joined], key=lambda member: member.rank))
    main, successor = (old.main, None) if finished else _succession(state, members)
    # A successor joins only when the others have finished their step, so they must not pause for lack of it.
    awaits_successor = successor is not None and len(members) + 1 >= state.min_workers
    return replace(
        old,
        epoch=state.next_epoch,
        members=members,
        reason=reason_for(old, state, changes, joined) or _main_change_reason(main, members),
        departed=old.departed | left,
        paused=len(members) < state.min_workers and not (finished or awaits_successor),
        main=main,
        successor=successor,
        finished=finished,
        term=state.term,
        coming=() if finished else ranks_with_replacement(state, members, still_free),
        relinks=old.relinks + changes.interrupts,
    )


def _main_change_reason(main: str, members: Sequence[ViewMember]) -> str:
    """Return the reason of a view in which only the main worker or its successor changes."""
    if (rank := next((member.rank for member in members if member.worker_id == main), None)) is not None:
        return f"rank {rank} is the main worker"
    return "the main worker's successor starts on another node" if main else "the main worker gets no successor"


def _member(rank: int, node: NodeState, worker: WorkerRecord, joined_epoch: int = 0) -> ViewMember:
    """Return a worker's entry in a membership view, with this rank."""
    return ViewMember(
        rank=rank,
        worker_id=worker.worker_id,
        node_id=node.entry.node_id,
        host_id=node.entry.host_id,
        pid=worker.pid,
        joined_epoch=joined_epoch,
        address=worker.join.address,
    )


def vacancies_after(state: MembershipState, staying: Sequence[ViewMember]) -> tuple[Vacancy, ...]:
    """Return the ranks that are free when only the `staying` members remain, in ascending order."""
    taken_ranks = {member.rank for member in staying}
    free = {vacancy.rank: vacancy for vacancy in state.vacancies if vacancy.rank not in taken_ranks}
    members = state.view.members if state.view else ()
    for member in members:
        if member.rank not in taken_ranks:
            free[member.rank] = Vacancy(rank=member.rank, worker_id=member.worker_id, node_id=member.node_id)
    return tuple([free[rank] for rank in sorted(free)])


def assign_ranks(
    joiners: Sequence[tuple[NodeState, WorkerRecord]], free: Sequence[Vacancy], staying: Sequence[ViewMember]
) -> dict[str, int]:
    """Return a rank for each joiner, by worker id.

    A joiner gets its predecessor's rank, or else the lowest one lost on its own node, or else the lowest free one that
    keeps its group on one host.
    """
    rank_of_lost = {vacancy.worker_id: vacancy.rank for vacancy in free}
    ranks: dict[str, int] = {}
    for _, worker in joiners:
        if worker.replaces and worker.replaces in rank_of_lost:
            ranks[worker.worker_id] = rank_of_lost.pop(worker.replaces)
    taken = set(ranks.values())
    free_by_node = grouped((vacancy.node_id, vacancy.rank) for vacancy in free if vacancy.rank not in taken)
    for node, worker in joiners:
        if worker.worker_id not in ranks and (of_its_node := free_by_node.get(node.entry.node_id)):
            ranks[worker.worker_id] = of_its_node.pop(0)
    hosts = {member.rank: member.host_id for member in staying}
    hosts |= {ranks[worker.worker_id]: node.entry.host_id for node, worker in joiners if worker.worker_id in ranks}
    lowest = 0
    for node, worker in joiners:
        if worker.worker_id not in ranks:
            lowest = next(rank for rank in itertools.count(lowest) if rank not in hosts)
            rank = next(rank for rank in itertools.count(lowest) if _may_take(rank, node, worker, hosts))
            ranks[worker.worker_id] = rank
            hosts[rank] = node.entry.host_id
    return ranks


def _may_take(rank: int, node: NodeState, worker: WorkerRecord, hosts: Mapping[int, str]) -> bool:
    """Return whether a rank is free, and its group has no member on another host; `hosts` has those of the others.

    The workers of a node that is too small for a group of its own may complete any.
    """
    size = worker.join.address.get(GROUP_SIZE)
    if not (isinstance(size, int) and 1 < size <= node.report.expected_workers):
        return rank not in hosts
    mates = range(rank - rank % size, rank - rank % size + size)
    return rank not in hosts and all(hosts[mate] == node.entry.host_id for mate in mates if mate in hosts)


def ranks_with_replacement(
    state: MembershipState, members: Sequence[ViewMember], vacancies: Sequence[Vacancy]
) -> tuple[int, ...]:
    """Return the free ranks for which a replacement is coming, so that the members can decide to wait for it.

    One is coming if some node has a local rank without a member, and still starts processes for it.

    As in `assign_ranks`, a node fills the ranks that it has lost, and then the lowest of the others.
    """
    if not vacancies:
        return ()
    reports = {
        node_id: node.report
        for node_id, node in state.nodes.items()
        if node.liveness in (NodeLiveness.LIVE, NodeLiveness.PENDING)
    }
    # A retired local rank gets no further process; `retired` has the id of its last worker.
    unreplaced = {worker_id for report in reports.values() for worker_id in report.retired}
    open_slots = Counter(
        {node_id: report.expected_workers - len(report.retired) for node_id, report in reports.items()}
    )
    open_slots.subtract(member.node_id for member in members if member.worker_id not in unreplaced)
    coming = []
    left_to_others = []
    for vacancy in sorted(vacancies, key=lambda vacancy: vacancy.worker_id in unreplaced):
        if open_slots[vacancy.node_id] > 0:
            open_slots[vacancy.node_id] -= 1
            coming.append(vacancy.rank)
        else:
            left_to_others.append(vacancy.rank)
    num_unused_slots = sum(max(0, num_slots) for num_slots in open_slots.values())
    return tuple(sorted(coming + sorted(left_to_others)[:num_unused_slots]))


def reason_for(old: View, state: MembershipState, changes: Changes, joined: Sequence[ViewMember]) -> str:
    """Return a new view's reason: one line that says which ranks failed, left, joined or must reconnect."""
    parts: list[str] = []
    absent = [member for member in old.members if changes.statuses[member.worker_id] is not Status.ALIVE]
    for status, verb in (
        (Status.LOST, "lost"),
        (Status.UNKNOWN, CUT_OFF),
        (Status.DEPARTED, "left"),
        (Status.FINISHED, "finished"),
    ):
        gone = [member for member in absent if changes.statuses[member.worker_id] is status]
        parts += [f"{verb} rank {member.rank}{_cause_of_absence(member, state)}" for member in gone]
    parts += [f"joined rank {member.rank}" for member in joined]
    parts += [
        f"connections to rank {member.rank} broke" for member in old.members if member.worker_id in changes.unreachable
    ]
    parts += [changes.interruption] if changes.interruption else []
    parts += [f"news of rank {member.rank}" for member in old.members if member.worker_id in changes.addresses]
    if len(parts) > REASONS_SHOWN:
        parts[REASONS_SHOWN:] = [f"and {len(parts) - REASONS_SHOWN} more"]
    return "; ".join(parts)


def _cause_of_absence(member: ViewMember, state: MembershipState) -> str:
    """Return why a member is missing from the next view, as a suffix for that view's reason; empty if unknown."""
    node = state.nodes.get(member.node_id)
    if member.worker_id in state.evicted:
        match member.address.get("tcp"):
            case [str(host), *_] if not is_loopback(host):
                return f": others cannot reach it at {host[:HOST_MAX]}"
        return ": others cannot reach it"
    if node is not None and (evidence := node.report.evidence.get(member.worker_id)):
        return f": {evidence}"
    if node is None or node.liveness is NodeLiveness.UNKNOWN:
        return f": node {member.node_id} does not respond"
    return f": node {member.node_id} has ended" if node.liveness is NodeLiveness.GONE else ""


def lowest_free(taken: Collection[int]) -> int:
    return next(number for number in itertools.count() if number not in taken)


def all_resume(state: MembershipState) -> bool:
    """Return whether all ready workers go back to a checkpoint by themselves if the state is lost."""
    return all(worker.join.resumes for _, worker in _ready_workers(state))
