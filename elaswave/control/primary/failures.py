"""Failures that repeat: steps that always fail, crash loops, deadlocks, and links that stay broken (pure).

A single failed worker is replaced. The job ends when every member has failed, or when members fail in the same step in
several views in a row: then the cause is the step, not the worker.

A replacement that can't start never ends a job. After five failures in a row it is given up.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from elaswave.base.grouping import grouped
from elaswave.base.topology import View, ViewMember, absent_from
from elaswave.control.detector import AWAITED_S, NodeLiveness, Timeouts
from elaswave.control.primary.actions import RecordEvent
from elaswave.control.primary.membership import MembershipState, NodeState, Status, changes_in
from elaswave.control.protocol.messages import Await, Failed, WorkerRecord
from elaswave.control.size import SUPPORTED_WORKERS
from elaswave.run.event_fields import Rest

ROUNDS_MAX = 3  # the job ends after the same step has failed in this many views in a row
VIEWS_REMEMBERED_MAX = 16  # views whose members are remembered
WORKERS_MAX = 2 * ROUNDS_MAX * SUPPORTED_WORKERS  # whose failures are remembered


@dataclass(slots=True)
class Failures:
    """The errors and kills of workers in the step that failed last."""

    _members_by_epoch: dict[int, frozenset[str]] = field(default_factory=dict)
    _step: int = -1
    _errors: dict[str, Failed] = field(default_factory=dict)
    _killed: set[str] = field(default_factory=set)
    _start_errors: dict[str, str] = field(default_factory=dict)
    _reported: dict[str, None] = field(default_factory=dict)

    def published(self, view: View) -> None:
        """Remember the members of a newly published view, to tell later whether all of them have failed."""
        if view.members:
            self._members_by_epoch[view.epoch] = frozenset(view.worker_ids())
            self._start_errors.clear()
            if len(self._members_by_epoch) > VIEWS_REMEMBERED_MAX:
                del self._members_by_epoch[min(self._members_by_epoch)]

    def add(self, view: View | None, failed: Failed, expected: int) -> str | None:
        """Record how one of `expected` workers has ended; return why the job must end, or None if it can go on."""
        if failed.worker_id in self._reported or (view is not None and view.finished):
            return None
        self._reported[failed.worker_id] = None  # both the worker and its launcher may report it
        if len(self._reported) > WORKERS_MAX:
            del self._reported[next(iter(self._reported))]
        if any(failed.worker_id in members for members in self._members_by_epoch.values()):
            return self._on_member_failure(view, failed)
        if view is not None and view.members:
            return None  # a newcomer that can't start doesn't affect the members
        return self._on_newcomer_failure(failed, expected)

    def _on_newcomer_failure(self, failed: Failed, expected: int) -> str | None:
        """Record the failure of a worker that has not joined; return why the job must end, or None.

        It must if a restart would fail alike (`lasting`), or if all `expected` workers have raised errors.
        """
        if failed.lasting:
            return failed.error
        if not failed.error:
            return None
        self._start_errors[failed.worker_id] = failed.error
        if len(self._start_errors) < expected:
            return None
        return f"every worker has failed before it could join: {failed.error}"

    def _on_member_failure(self, view: View | None, failed: Failed) -> str | None:
        """Record a member's failure; return why the job must end, or None.

        It must if a restart would fail alike (`lasting`), if all members of a view have failed, or if the same step has
        failed in `ROUNDS_MAX` views. `failed.step` is the last committed step, or -1.
        """
        if failed.lasting:
            return failed.error
        # A crash may overtake the worker's first report of its step.
        is_other_step = failed.step != self._step and bool(failed.error or failed.step >= 0)
        if is_other_step or len(self._errors) + len(self._killed) >= WORKERS_MAX:
            self._step = failed.step
            self._errors = {}
            self._killed = set()
        if not failed.error:
            self._killed.add(failed.worker_id)
            return self._all_killed(view)
        self._errors[failed.worker_id] = failed
        epochs = {error.epoch for error in self._errors.values()}
        rounds = len(epochs)
        all_have_failed = any(
            members <= self._errors.keys() for epoch, members in self._members_by_epoch.items() if epoch >= min(epochs)
        )
        if not all_have_failed and (failed.step < 0 or rounds < ROUNDS_MAX):
            return None
        where = f"in step {failed.step + 1}" if failed.step >= 0 else "before its first step"
        who = "every worker has failed" if all_have_failed else f"workers have failed {rounds} times in a row"
        return f"{who} {where}: {failed.error}"

    def _all_killed(self, view: View | None) -> str | None:
        """Return why the job must end if all workers were killed in the same step `ROUNDS_MAX` times, or else None."""
        if view is None or view.members or self._step < 0:
            return None
        largest_view_size = max(map(len, self._members_by_epoch.values()))
        if len(self._killed) < ROUNDS_MAX * largest_view_size:
            return None
        times = len(self._killed) // largest_view_size
        return (
            f"every worker was killed in step {self._step + 1}, {times} times in a row; check this step for a lack of "
            "memory or a crash in native code"
        )


# Quarantine: a slot whose workers are repeatedly lost soon after they joined stays empty for a while, as each recovery
# delays the whole job (pure). Host, node index and local rank identify it, also after a restart of its agent.

WorkerLocation = tuple[str, int, int]  # host, index of the node, local rank

GRACE_LOSSES = 3  # this many early losses in a row have no consequences
BACK_OFF_MIN_S = 2.0
BACK_OFF_MAX_S = 60.0
"""The first back-off, which doubles with each further early failure, and its limit."""


def _location_of(node: NodeState, worker: WorkerRecord) -> WorkerLocation:
    return node.entry.host_id, node.entry.index, worker.local_rank


def back_off_s(losses: int) -> float:
    """Return the crash-loop back-off in seconds for a slot whose last `losses` workers failed soon after joining."""
    if losses <= GRACE_LOSSES:
        return 0.0
    doublings = min(losses - GRACE_LOSSES - 1, 30)  # more would overflow a float in the end
    return min(BACK_OFF_MAX_S, BACK_OFF_MIN_S * 2.0**doublings)


@dataclass(slots=True)
class Quarantine:
    """Delays new workers in slots (host, node, local rank) whose workers repeatedly fail soon after they join."""

    young_s: float  # a worker lost within this time of becoming a member counts as an early loss
    waiting: frozenset[str] = frozenset()  # newcomers that have to wait, as of the last `update_waiting`
    _members: dict[str, tuple[WorkerLocation, float]] = field(default_factory=dict)  # with the time of joining
    # the number of early losses in a row, and the time of the last
    _losses: dict[WorkerLocation, tuple[int, float]] = field(default_factory=dict)

    def with_waiting(self, now: float, state: MembershipState) -> tuple[MembershipState, list[RecordEvent]]:
        """Return the state with the new workers that are in crash-loop back-off, and an event for each that enters it.

        Nobody waits if the job would have too few workers to run.
        """
        if state.view is None or not (self._losses or self.waiting):
            return state, []
        changes = changes_in(state)
        newcomers = {}
        if changes.count(Status.ALIVE) >= state.min_workers:
            newcomers = {worker.worker_id: _location_of(node, worker) for node, worker in changes.joiners}
        waited_before = self.waiting
        waiting = self.update_waiting(now, newcomers)
        events = []
        for node, worker in changes.joiners:
            if (worker_id := worker.worker_id) in waiting and worker_id not in waited_before:
                losses, rest_s = waiting[worker_id]
                message = (
                    f"the last {losses} workers at this place failed soon after they joined: the next one waits "
                    f"{rest_s:.3g} s"
                )
                node_id = node.entry.node_id
                events.append(RecordEvent(Rest, worker_id=worker_id, node_id=node_id, rest_s=rest_s, message=message))
        return replace(state, waiting=frozenset(waiting)), events

    def published(self, now: float, state: MembershipState, view: View) -> None:
        """Record which workers have joined and left with a new membership view, to detect crash loops."""
        old = state.view
        for member in view.members if old is None else absent_from(view, old):
            node = state.nodes[member.node_id]
            worker = next(worker for worker in node.report.workers if worker.worker_id == member.worker_id)
            self.joined(now, member.worker_id, _location_of(node, worker))
        if old is None:
            return
        for member in absent_from(old, view):
            self.left(now, member.worker_id, lost=member.worker_id not in view.departed)

    def joined(self, now: float, worker_id: str, location: WorkerLocation) -> None:
        self._members[worker_id] = location, now

    def left(self, now: float, worker_id: str, *, lost: bool) -> None:
        """Record that a member is gone: a failure (`lost`) soon after joining counts against its slot.

        Any other end resets the count of that slot, which is a local rank on a node.
        """
        location, joined_at = self._members.pop(worker_id, (None, now))
        if location is None:
            return
        if lost and now - joined_at < self.young_s:
            losses, _ = self._losses.get(location, (0, now))
            self._losses[location] = losses + 1, now
        else:
            self._losses.pop(location, None)

    def update_waiting(self, now: float, newcomers: Mapping[str, WorkerLocation]) -> dict[str, tuple[int, float]]:
        """Record and return the new workers in crash-loop back-off, each with its slot's failures and delay."""
        waiting = {}
        for worker_id, location in newcomers.items():
            losses, lost_at = self._losses.get(location, (0, now))
            if now < lost_at + back_off_s(losses):
                waiting[worker_id] = losses, back_off_s(losses)
        self.waiting = frozenset(waiting)
        return waiting


# Deadlock detection (pure): waiting long for one worker is no proof, as that may be busy; but no worker in a cycle of
# waits will ever continue: https://en.wikipedia.org/wiki/Wait-for_graph.

CONFIRMATION_FACTOR = 2.0  # a wait counts once it has lasted this many times as long as when it was first reported


@dataclass(frozen=True, slots=True)
class Wait:
    first_report: Await
    # when the first and the last report came
    first_at: float
    last_at: float


@dataclass(slots=True)
class WaitGraph:
    _waits: dict[tuple[str, str], Wait] = field(default_factory=dict)

    def report(self, now: float, message: Await) -> None:
        """Record a report that one worker waits for another; repeated reports of the same wait extend it."""
        key = message.by, message.worker_id
        previous = self._waits.get(key)
        if previous is None or previous.first_report.why != message.why or now - previous.last_at >= AWAITED_S:
            previous = Wait(message, now, now)
        self._waits[key] = Wait(previous.first_report, previous.first_at, now)

    def deadlock(self, now: float, view: View) -> tuple[ViewMember, str] | None:
        """Return the member to evict from a deadlock (its highest rank) and the reason; None without a deadlock."""
        cycle = self.cycle(now)
        members = [member for wait in cycle if (member := view.member(wait.first_report.by)) is not None]
        if not members:
            return None
        reason = describe_deadlock(cycle, lambda worker_id: f"rank {view.rank_of(worker_id)}", now)
        return max(members, key=lambda member: member.rank), reason

    def forget(self) -> None:
        self._waits.clear()

    def cycle(self, now: float) -> tuple[Wait, ...]:
        """Return a cycle of waits, in which each worker waits for the waiter of the next wait; empty if there is none.

        The waits must have overlapped: in a tree, a worker first waits for its child, and then the child for it.
        """
        self._waits = {pair: wait for pair, wait in self._waits.items() if now - wait.last_at < AWAITED_S}
        graph = grouped(
            (waiter, awaited)
            for (waiter, awaited), wait in self._waits.items()
            if now >= wait.first_at + (CONFIRMATION_FACTOR - 1) * wait.first_report.waited_s
        )
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            # The error's second argument lists the cycle, with each worker before the one that waits for it.
            waits = tuple(self._waits[pair] for pair in pairwise(reversed(error.args[1])))
            if max(wait.first_at for wait in waits) <= min(wait.last_at for wait in waits):
                return waits
        return ()


def describe_deadlock(cycle: tuple[Wait, ...], name: Callable[[str], str], now: float) -> str:
    """Return the message that says who waits for whom in a deadlock; `name` turns a worker id into words."""
    parts = [
        f"{name(wait.first_report.by)} waits for {name(wait.first_report.worker_id)} in {wait.first_report.why}"
        for wait in cycle
    ]
    shortest_s = min(now - wait.first_at + wait.first_report.waited_s for wait in cycle)
    return f"deadlock for {shortest_s:.3g} s: {'; '.join(parts)}"


RECONNECTS_MAX = 3
WITHIN_LEASES = 20.0  # a member that is still unreachable after this many reconnects within this many leases is evicted


@dataclass(slots=True)
class Complaints:
    """The members' complaints about each other since the newest view.

    A connection may break because the peer has died, which its node will soon detect. If the peer is alive, the next
    view makes all members reopen missing connections. If that doesn't help, there is a partial network partition: then
    one node with unreachable members is evicted, so that all remaining members reach each other.
    """

    primary_id: str  # node of the primary, which is evicted last
    timeouts: Timeouts
    interruption: str = ""  # why a member has asked for a view; that counts against nobody
    _complained_at: dict[str, float] = field(default_factory=dict)
    _reconnects: list[tuple[float, str]] = field(default_factory=list)

    def has_overdue(self, now: float) -> bool:
        """Return whether some member was reported unreachable so long ago that the primary must act on it."""
        return any(now - at >= self.timeouts.reconnect_s for at in self._complained_at.values())

    def add(self, now: float, worker_id: str) -> None:
        self._complained_at.setdefault(worker_id, now)

    def with_unreachable(self, now: float, state: MembershipState) -> MembershipState:
        """Return the state with the members that others have long been unable to reach, to be relinked or evicted.

        Members on nodes that the primary can't reach either are left out.
        """
        if not self._complained_at or state.view is None:
            return state
        live = {node_id for node_id, node in state.nodes.items() if node.liveness is NodeLiveness.LIVE}
        on_live_nodes = {member.worker_id for member in state.view.members if member.node_id in live}
        overdue = frozenset(
            worker
            for worker, at in self._complained_at.items()
            if worker in on_live_nodes and now - at >= self.timeouts.reconnect_s
        )
        if not overdue:
            return state
        tries = Counter(worker for _, worker in self._recent_reconnects(now))
        still_unreachable = [
            member
            for member in state.view.members
            if member.worker_id in overdue and tries[member.worker_id] >= RECONNECTS_MAX
        ]
        if not still_unreachable:
            return replace(state, unreachable=overdue)
        # Evict the node with the highest index, and the primary's node only if no other is affected.
        evicted_node = max(
            (member.node_id for member in still_unreachable),
            key=lambda node_id: (node_id != self.primary_id, state.nodes[node_id].entry.index),
        )
        evicted = frozenset(member.worker_id for member in still_unreachable if member.node_id == evicted_node)
        return replace(state, evicted=evicted)

    def _recent_reconnects(self, now: float) -> list[tuple[float, str]]:
        """Return (time, worker id) for each recent view that made the members reconnect to that worker."""
        return [(at, worker) for at, worker in self._reconnects if now - at < WITHIN_LEASES * self.timeouts.suspicion_s]

    def published(self, now: float, state: MembershipState) -> None:
        """Count the reconnects that a newly published view causes, and clear the complaints.

        Members that still can't reach others will complain again.
        """
        self._reconnects = [*self._recent_reconnects(now), *((now, worker) for worker in sorted(state.unreachable))]
        self._complained_at = {}
        self.interruption = ""
