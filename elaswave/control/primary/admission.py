"""Decides whom a primary refuses or delays: nodes beyond the limit or not ready, incompatible and late workers.

A new node's workers join together, so that the work is shared out only once: the first that is ready waits up to 30 s
for the others. A replacement never waits, nor does any worker while the job has too few.
"""

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from elaswave.base.formatting import counted
from elaswave.base.topology import View
from elaswave.control.detector import NodeLiveness
from elaswave.control.primary.actions import Send
from elaswave.control.primary.compatibility import mismatch
from elaswave.control.primary.membership import MembershipState, Status, changes_in
from elaswave.control.primary.roster import KnownNode, NodeRegistry, ReplicatedState, nodes_of
from elaswave.control.protocol import messages as msg
from elaswave.control.size import why_too_large

NEWCOMERS_MAX = 1024  # limit of new nodes whose first request is remembered


def _nodes_counting_for_limit(now: float, hello: msg.NodeHello, registry: NodeRegistry) -> list[KnownNode]:
    """Return the nodes that count towards the job's node limit.

    An earlier node of the newcomer's process doesn't count, nor do nodes that are leaving. If all are leaving, they do
    count: the job is being stopped, and the newcomer belongs to another one.
    """
    process = (hello.node.host_id, hello.node.pid, hello.node.started_ticks)
    live = [
        node
        for node in registry.nodes.values()
        if registry.liveness(now, node) not in (NodeLiveness.GONE, NodeLiveness.UNKNOWN)
        and (node.entry.host_id, node.entry.pid, node.entry.started_ticks) != process
    ]
    # A node that is leaving expects no workers.
    return [node for node in live if not node.connected or node.report.expected_workers] or live


def _node_limit_message(hello: msg.NodeHello, terms: msg.Terms, nodes: int, primary: msg.NodeEntry) -> str:
    """Return the message for a node that can't join because of `--nnodes`."""
    host, port = primary.address
    shown_host = f"[{host}]" if ":" in host else host
    other_port = port + 1 if port < 65535 else port - 1
    if nodes >= terms.max_nodes:
        why = f"it has {counted(nodes, 'node')}, and its --nnodes allows no more"
    else:
        why = f"it has {counted(nodes, 'node')}, and --nnodes of this node allows at most {hello.max_nodes}"
    return (
        f"another job runs at {shown_host}:{port}, and this node cannot join it: {why}. That job started "
        f"{_start_time_text(terms.started)}, its agent is process {primary.pid}, its run folder "
        f"{terms.folder or 'is not known'}. To start a separate job, use another port, such as "
        f"--rdzv-endpoint={shown_host}:{other_port}. To start several nodes of one job, give all of them a range, "
        "such as --nnodes=1:8"
    )


def _start_time_text(stamp: str) -> str:
    """Return a job's start time, such as `20260131-235959`, in words for a message; "earlier" if it is unknown."""
    if len(stamp) != len("20260131-235959"):
        return "earlier"
    day, time = stamp.split("-")
    return f"at {day[:4]}-{day[4:6]}-{day[6:]} {time[:2]}:{time[2:4]}:{time[4:]} UTC"


def _is_partly_ready(report: msg.Report) -> bool:
    """Return whether a node has ready workers, and is starting a process for one that it still lacks."""
    return (
        bool(report.workers and report.coming) and len(report.workers) + len(report.retired) < report.expected_workers
    )


@dataclass(slots=True)
class Admission:
    min_nodes: int = 1  # how many nodes the job needs to form
    open_files: int | None = None  # how many the primary's agent may have
    refused: set[str] = field(default_factory=set)  # ids of the workers that were refused, fenced or dismissed
    partly_ready_since: dict[str, float] = field(default_factory=dict)  # by new node; see `with_delayed_joiners`
    _reference: msg.Join | None = None
    _checked: set[str] = field(default_factory=set)
    _first_asked_at: dict[str, float] = field(default_factory=dict)  # when a new node has first asked to join

    def answer(
        self, now: float, hello: msg.NodeHello, replicated: ReplicatedState, registry: NodeRegistry
    ) -> msg.Turned | msg.Redirect | None:
        """Return the reply to a node that is not admitted, or not yet; None if it is admitted.

        The upper end of `--nnodes` holds as the job's first node has it, and as the new node has it. A dead node may
        count as alive for a while, and its replacement must not be refused during that time. So a new node is refused
        only after all current nodes have sent a heartbeat since its first request; until then it asks again.
        The same goes for a node with which the job would exceed the supported size.
        """
        node_id = hello.node.node_id
        roster = replicated.roster
        if hello.roster is not None and replicated.view is not None and hello.roster.lineage != roster.lineage:
            reason = f"node {node_id} belongs to another job of this name; stop it, or use another --rdzv-id"
            return msg.Turned(turn=msg.Turn.REFUSED, reason=reason)
        listed = hello.roster.nodes if hello.roster is not None else ()
        was_admitted = node_id in registry.nodes or any(entry.node_id == node_id for entry in listed)
        limit = min(roster.terms.max_nodes, hello.max_nodes)

        def has_room(nodes: Collection[KnownNode]) -> bool:
            return len(nodes) < limit and not self._why_too_large(hello, nodes)

        if (
            was_admitted
            or has_room(registry.nodes.values())
            or has_room(_nodes_counting_for_limit(now, hello, registry))
        ):
            self._first_asked_at.pop(node_id, None)
            return None
        if len(self._first_asked_at) >= NEWCOMERS_MAX:
            del self._first_asked_at[next(iter(self._first_asked_at))]
        first_asked_at = self._first_asked_at.setdefault(node_id, now)
        primary = registry.nodes[registry.primary_id].entry
        counted_nodes = _nodes_counting_for_limit(now, hello, registry)
        if has_room([node for node in counted_nodes if registry.heard_since(node, first_asked_at)]):
            return msg.Redirect(hint=primary.address)
        del self._first_asked_at[node_id]
        if len(counted_nodes) < limit:
            reason = f"this node cannot join: {self._why_too_large(hello, counted_nodes)}"
        else:
            reason = _node_limit_message(hello, roster.terms, len(counted_nodes), primary)
        return msg.Turned(turn=msg.Turn.REFUSED, reason=reason)

    def _why_too_large(self, hello: msg.NodeHello, nodes: Collection[KnownNode]) -> str:
        """Return why the job would be too large with `nodes` and the sender of `hello`; empty if it wouldn't."""
        workers = hello.report.expected_workers + sum([node.report.expected_workers for node in nodes])
        return why_too_large(len(nodes) + 1, workers, self.open_files)

    def with_delayed_joiners(self, now: float, state: MembershipState, wait_max_s: float) -> MembershipState:
        """Delay the ready workers of a new node by up to `wait_max_s`, so that all its workers join in the same view.

        Returns the state with these workers marked as waiting. The members enter every view, one at each step, so a
        view for each worker would move state back and forth. Nobody waits on a node that has had members, or while the
        members can't train without newcomers.
        """
        known_nodes = nodes_of(state.view) | {vacancy.node_id for vacancy in state.vacancies}
        self.partly_ready_since = {
            node_id: self.partly_ready_since.get(node_id, now)
            for node_id, node in state.nodes.items()
            if node_id not in known_nodes and _is_partly_ready(node.report)
        }
        if not self.partly_ready_since or state.view is None or state.view.successor is not None:
            return state
        if changes_in(state).count(Status.ALIVE) < state.min_workers:
            return state
        delayed = [state.nodes[node_id] for node_id, at in self.partly_ready_since.items() if now < at + wait_max_s]
        return replace(state, waiting=state.waiting | {w.worker_id for node in delayed for w in node.report.workers})

    def refuse_incompatible(self, registry: NodeRegistry, *, formed: bool) -> list[Send]:
        """Refuse workers that are incompatible with the members, or with the first worker while there are none.

        A node without members is refused as a whole, and marked as gone. If the job has not formed yet and can't
        without that node, all are refused, so that the user sees the error at once.
        """
        reported = registry.workers()
        if self._reference is None:
            ordered = sorted((worker for _, worker in reported), key=lambda worker: not worker.member)
            self._reference = ordered[0].join if ordered else None
        self._checked &= {worker.worker_id for _, worker in reported}  # keeps the set from growing for ever
        member_nodes = {node_id for node_id, worker in reported if worker.member}
        refusals = list[Send]()
        reasons = dict[str, str]()
        for node_id, worker in reported:
            if worker.member or worker.worker_id in self._checked or self._reference is None:
                continue
            self._checked.add(worker.worker_id)
            reason = mismatch(self._reference, worker.join, worker.worker_id, formed=formed)
            if reason is None:
                continue
            self.refused.add(worker.worker_id)
            if node_id in member_nodes:
                turned = msg.Turned(turn=msg.Turn.REFUSED, reason=reason, worker_id=worker.worker_id)
                refusals.append(Send(node_id, turned))
            else:
                reasons.setdefault(node_id, reason)
        if reasons and not formed and _too_few_without(registry, reasons.keys(), self.min_nodes):
            reasons = dict.fromkeys((node_id for node_id, _ in registry.connected()), next(iter(reasons.values())))
        for node_id in reasons.keys() - {registry.primary_id}:
            registry.gone(node_id)  # so that nothing waits for its workers
        return refusals + [
            Send(node_id, msg.Turned(turn=msg.Turn.REFUSED, reason=reason)) for node_id, reason in reasons.items()
        ]

    def turn_away(self, view: View, reported: list[tuple[str, msg.WorkerRecord]]) -> list[Send]:
        """Return the rejections for evicted members that reconnect, and for workers that join after the last step."""
        members = set(view.worker_ids())
        refusals = []
        for node_id, worker in reported:
            worker_id = worker.worker_id
            if worker_id in members or worker_id in self.refused or not (worker.member or view.finished):
                continue
            self.refused.add(worker_id)
            turn = msg.Turn.DISMISSED
            reason = "the job has done its last step"
            if worker.member:
                turn = msg.Turn.FENCED
                reason = f"view {view.epoch} does not contain worker {worker_id}"
            refusals.append(Send(node_id, msg.Turned(turn=turn, reason=reason, worker_id=worker_id)))
        return refusals


def _too_few_without(registry: NodeRegistry, refused: Collection[str], min_nodes: int) -> bool:
    """Return whether the live nodes are enough to form the job, but only with the refused ones."""
    live = [node_id for node_id, liveness in registry.liveness_by_node.items() if liveness is NodeLiveness.LIVE]
    return len(live) >= min_nodes > len(set(live) - set(refused))
