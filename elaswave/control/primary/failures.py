"""Trouble that repeats: steps that always fail, places that lose workers, deadlocks, links that stay broken (pure).

A single failed worker is replaced. The job ends when every member has failed, or when members fail in the same step in
several views in a row: then the cause is the step, not the worker.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from elaswave.base.topology import Member, View, absent_from
from elaswave.control.detector import AWAITED_S, Standing, Timeouts
from elaswave.control.primary.membership import NodeState, Record, State, Status, changes
from elaswave.control.protocol.messages import Await, Failed, WorkerRecord
from elaswave.run.event_fields import Rest

ROUNDS_MAX = 3  # the job ends after the same step has failed in this many views in a row
CREWS_MAX = 16  # views whose members are remembered
WORKERS_MAX = 4096


@dataclass(slots=True)
class Failures:
    _crews: dict[int, frozenset[str]] = field(default_factory=dict)
    _step: int = -1
    _errors: dict[str, Failed] = field(default_factory=dict)
    _killed: set[str] = field(default_factory=set)
    _started: dict[str, str] = field(default_factory=dict)
    _heard: dict[str, None] = field(default_factory=dict)

    def published(self, view: View) -> None:
        if view.members:
            self._crews[view.epoch] = frozenset(view.worker_ids())
            self._started.clear()
            if len(self._crews) > CREWS_MAX:
                del self._crews[min(self._crews)]

    def add(self, view: View | None, failed: Failed, expected: int) -> str | None:
        """Record how one of `expected` workers has ended; returns why the job must end, if it must."""
        if failed.worker_id in self._heard or (view is not None and view.finished):
            return None
        self._heard[failed.worker_id] = None  # both the worker and its launcher may report it
        if len(self._heard) > WORKERS_MAX:
            del self._heard[next(iter(self._heard))]
        if any(failed.worker_id in crew for crew in self._crews.values()):
            return self._member(view, failed)
        if view is not None and view.members:
            return None  # a newcomer that can't start doesn't affect the members
        return self._newcomer(failed, expected)

    def _newcomer(self, failed: Failed, expected: int) -> str | None:
        if failed.lasting:
            return failed.error
        if not failed.error:
            return None
        self._started[failed.worker_id] = failed.error
        if len(self._started) < expected:
            return None
        return f"every worker has failed before it could join: {failed.error}"

    def _member(self, view: View | None, failed: Failed) -> str | None:
        if failed.lasting:
            return failed.error
        if failed.step != self._step or len(self._errors) + len(self._killed) >= WORKERS_MAX:
            self._step = failed.step
            self._errors = {}
            self._killed = set()
        if not failed.error:
            self._killed.add(failed.worker_id)
            return self._all_killed(view)
        self._errors[failed.worker_id] = failed
        epochs = {error.epoch for error in self._errors.values()}
        rounds = len(epochs)
        together = any(crew <= self._errors.keys() for epoch, crew in self._crews.items() if epoch >= min(epochs))
        if not together and (failed.step < 0 or rounds < ROUNDS_MAX):
            return None
        where = f"in step {failed.step + 1}" if failed.step >= 0 else "before its first step"
        who = "every worker has failed" if together else f"workers have failed {rounds} times in a row"
        return f"{who} {where}: {failed.error}"

    def _all_killed(self, view: View | None) -> str | None:
        if view is None or view.members or self._step < 0:
            return None
        crew = max(map(len, self._crews.values()))
        if len(self._killed) < ROUNDS_MAX * crew:
            return None
        times = len(self._killed) // crew
        return (
            f"every worker was killed in step {self._step + 1}, {times} times in a row; check this step for a lack of "
            "memory or a crash in native code"
        )


# Quarantine: a place whose workers are repeatedly lost soon after they joined stays empty for a while, as each recovery
# delays the whole job (pure). Host, node index and local rank identify it, also after a restart of its agent.

Place = tuple[str, int, int]  # host, index of the node, local rank

FREE = 3  # this many early losses in a row have no consequences
SHORTEST_S = 2.0
LONGEST_S = 60.0
"""The back-off after the next one, which doubles with each further loss, and its limit."""


def _place_of(node: NodeState, worker: WorkerRecord) -> Place:
    return node.entry.host_id, node.entry.index, worker.local_rank


def rest_s(losses: int) -> float:
    """How long a place stays empty after this many early losses in a row."""
    return 0.0 if losses <= FREE else min(LONGEST_S, SHORTEST_S * 2.0 ** min(losses - FREE - 1, 30))


@dataclass(slots=True)
class Quarantine:
    young_s: float  # a worker lost within this time of becoming a member counts as an early loss
    waiting: frozenset[str] = frozenset()  # newcomers that have to wait, as of the last `look`
    _members: dict[str, tuple[Place, float]] = field(default_factory=dict)
    _losses: dict[Place, tuple[int, float]] = field(default_factory=dict)  # early ones in a row, time of the last

    def with_waiting(self, now: float, state: State) -> tuple[State, list[Record]]:
        """Let newcomers wait, unless the job would have too few workers to run; returns events for new cases."""
        if state.view is None or not self.young_s:
            return state, []
        found = changes(state)
        short = found.count(Status.ALIVE) < state.min_workers
        newcomers = {} if short else {w.worker_id: _place_of(node, w) for node, w in found.joiners}
        known = self.waiting
        waiting = self.look(now, newcomers)
        new = []
        for node, worker in found.joiners:
            if (worker_id := worker.worker_id) in waiting and worker_id not in known:
                losses, rest_s = waiting[worker_id]
                message = (
                    f"the last {losses} workers at this place were lost soon after they joined: the next one waits "
                )
                message += f"{rest_s:.3g} s"
                told = {"worker_id": worker_id, "node_id": node.entry.node_id, "rest_s": rest_s, "message": message}
                new.append(Record(Rest, **told))
        return replace(state, waiting=frozenset(waiting)), new

    def published(self, now: float, state: State, view: View) -> None:
        old = state.view
        for member in view.members if old is None else absent_from(view, old):
            node = state.nodes[member.node_id]
            worker = next(worker for worker in node.report.workers if worker.worker_id == member.worker_id)
            self.joined(now, member.worker_id, _place_of(node, worker))
        for member in absent_from(old, view) if old is not None else ():
            self.left(now, member.worker_id, lost=member.worker_id not in view.departed)

    def joined(self, now: float, worker_id: str, place: Place) -> None:
        self._members[worker_id] = place, now

    def left(self, now: float, worker_id: str, *, lost: bool) -> None:
        place, joined_at = self._members.pop(worker_id, (None, now))
        if place is None:
            return
        if lost and now - joined_at < self.young_s:
            self._losses[place] = self._losses.get(place, (0, now))[0] + 1, now
        else:
            self._losses.pop(place, None)

    def look(self, now: float, newcomers: Mapping[str, Place]) -> dict[str, tuple[int, float]]:
        """Newcomers that have to wait, each with the losses at its place and the back-off in seconds."""
        found = {}
        for worker_id, place in newcomers.items():
            losses, lost_at = self._losses.get(place, (0, now))
            if now < lost_at + rest_s(losses):
                found[worker_id] = losses, rest_s(losses)
        self.waiting = frozenset(found)
        return found


# Deadlock detection (pure): waiting long for one worker is no proof, as that may be busy; but no worker in a cycle of
# waits will ever continue: https://en.wikipedia.org/wiki/Wait-for_graph.

AGAIN = 2.0  # a wait counts once it has lasted this many times as long as when it was first reported


@dataclass(frozen=True, slots=True)
class Wait:
    told: Await  # its first report, and when that and the last one came
    first_at: float
    last_at: float


@dataclass(slots=True)
class Waits:
    _waits: dict[tuple[str, str], Wait] = field(default_factory=dict)

    def report(self, now: float, message: Await) -> None:
        key = message.by, message.worker_id
        self._waits = {known: wait for known, wait in self._waits.items() if now - wait.last_at < AWAITED_S}
        known = self._waits.get(key)
        if known is None or known.told.why != message.why:
            known = Wait(message, now, now)
        self._waits[key] = replace(known, last_at=now)

    def deadlock(self, now: float, view: View) -> tuple[Member, str] | None:
        circle = self.circle(now)
        members = [member for wait in circle if (member := view.member(wait.told.by)) is not None]
        if not members:
            return None
        reason = describe(circle, lambda worker_id: f"rank {view.rank_of(worker_id)}", now)
        return max(members, key=lambda member: member.rank), reason

    def forget(self) -> None:
        self._waits.clear()

    def circle(self, now: float) -> tuple[Wait, ...]:
        """A cycle of waits, in which each worker waits for the next one's waiter; empty when there is none."""
        graph: dict[str, list[str]] = {}
        for (waiter, awaited), wait in self._waits.items():
            counts = now >= wait.first_at + (AGAIN - 1) * wait.told.waited_s
            if counts and now - wait.last_at < AWAITED_S:
                graph.setdefault(waiter, []).append(awaited)
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            return tuple(self._waits[pair] for pair in pairwise(reversed(error.args[1])))
        return ()


def describe(circle: tuple[Wait, ...], name: Callable[[str], str], now: float) -> str:
    parts = [f"{name(wait.told.by)} waits for {name(wait.told.worker_id)} in {wait.told.why}" for wait in circle]
    shortest_s = min(now - wait.first_at + wait.told.waited_s for wait in circle)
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

    own_id: str  # node of the primary, which is evicted last
    timeouts: Timeouts
    _since: dict[str, float] = field(default_factory=dict)
    _reconnects: list[tuple[float, str]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._since)

    def add(self, now: float, view: View, worker_id: str) -> None:
        if view.member(worker_id) is not None:
            self._since.setdefault(worker_id, now)

    def with_unreachable(self, now: float, state: State) -> State:
        """The state with members long unreachable, except on nodes that the primary can't reach either."""
        if not self._since or state.view is None:
            return state
        live = {node_id for node_id, node in state.nodes.items() if node.standing is Standing.LIVE}
        heard = {member.worker_id for member in state.view.members if member.node_id in live}
        ripe = frozenset(w for w, at in self._since.items() if w in heard and now - at >= self.timeouts.reconnect_s)
        if not ripe:
            return state
        tries = Counter(worker for _, worker in self._recently(now))
        hopeless = [m for m in state.view.members if m.worker_id in ripe and tries[m.worker_id] >= RECONNECTS_MAX]
        if not hopeless:
            return replace(state, unreachable=ripe)
        out = max((m.node_id for m in hopeless), key=lambda n: (n != self.own_id, state.nodes[n].entry.index))
        return replace(state, evicted=frozenset(m.worker_id for m in hopeless if m.node_id == out))

    def _recently(self, now: float) -> list[tuple[float, str]]:
        return [(at, worker) for at, worker in self._reconnects if now - at < WITHIN_LEASES * self.timeouts.suspicion_s]

    def published(self, now: float, state: State) -> None:
        """A view was published for that state: members that still can't reach others complain again."""
        self._reconnects = [*self._recently(now), *((now, worker) for worker in sorted(state.unreachable))]
        self._since = {}
