"""The primary's state machine: turns the nodes' reports into views. Has no sockets, threads or clock of its own.

Its methods return the actions to carry out, so that the job and a simulator run the same code. All of its
state is soft: after a failover the new primary rebuilds it from the newest view, the roster and the nodes' hellos.
"""

from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass, field, replace

from elaswave.base.topology import View
from elaswave.control.detector import Timeouts
from elaswave.control.primary import membership
from elaswave.control.primary.admission import Admission
from elaswave.control.primary.failures import Complaints, Failures, Quarantine, Waits
from elaswave.control.primary.membership import Action, Policy, Send, State
from elaswave.control.primary.roll import Roll, Tenure, nodes_of
from elaswave.control.protocol import messages as msg


@dataclass(slots=True)
class Dues:
    """When a primary stops waiting; None where it doesn't wait."""

    timeouts: Timeouts
    short_since: float | None  # since when the job has had too few workers to run
    listen_until: float | None = None  # for the known nodes to reconnect after a failover
    # for further changes to share a view with a loss, or with any other change
    loss: float | None = None
    join: float | None = None
    busy_s: float = 0.0  # for how long since then all processes that it needs have lived, and were only not ready yet
    _looked_at: float = 0.0

    def took_over(self, now: float, view: View) -> None:
        self.listen_until = now + self.timeouts.takeover_s
        self._short_from(now if view.paused else None)

    def _short_from(self, since: float | None) -> None:
        if since is None or self.short_since is None:
            self.busy_s = 0.0
        self.short_since = since

    def resumed(self, now: float) -> None:
        if self.listen_until is not None:
            self.listen_until = now + self.timeouts.takeover_s

    def listening(self, now: float, *, awaited: bool) -> bool:
        """Whether to wait for nodes; ends once all have reconnected or are known to be dead (`awaited` is False)."""
        if self.listen_until is not None and (not awaited or now >= self.listen_until):
            self.listen_until = None
        return self.listen_until is not None

    def with_due_times(self, now: float, state: State, *, doubtful: bool) -> State:
        """The state with the earliest times of the next view; `doubtful`: more nodes may turn out to be unreachable."""
        found = membership.changes(state)
        if not found.lost:
            self.loss = None
        elif found.count(membership.Status.UNKNOWN) and doubtful:
            self.loss = now + self.timeouts.heartbeat_s / 2
        elif self.loss is None:
            self.loss = now + self.timeouts.loss_coalesce_s
        if not found.any:
            self.join = None
        elif self.join is None:
            self.join = now + self.timeouts.join_coalesce_s
        return replace(state, loss_due=self.loss or 0.0, join_due=self.join or 0.0)

    def published(self, now: float, view: View) -> None:
        self.loss = self.join = None
        self._short_from((self.short_since or now) if view.paused else None)

    def exceeded(self, now: float, state: State) -> str | None:
        """The setting whose limit the wait for workers exceeds; missing processes and slow ones have one each."""
        if self.short_since is None:
            return None
        since = max(self.short_since, self._looked_at)
        self._looked_at = now
        if not membership.lacks_processes(state):
            self.busy_s += now - since
        if self.busy_s >= self.timeouts.start_timeout_s:
            return "start_timeout_s"
        lacked_s = now - self.short_since - self.busy_s
        return "wait_for_workers_s" if lacked_s >= self.timeouts.wait_for_workers_s else None

    @property
    def next(self) -> float | None:
        if self.listen_until is not None:
            return self.listen_until
        return self.join if self.loss is None else self.loss

    def __bool__(self) -> bool:
        return any(due is not None for due in (self.listen_until, self.loss, self.join, self.short_since))


@dataclass(slots=True, kw_only=True)
class Coordinator:
    node_id: str  # node that it runs in
    now: InitVar[float]
    policy: Policy
    timeouts: Timeouts
    # takes the witness file of that name; True: taken, False: another node has it, None: there is no shared storage
    witness: Callable[[str], bool | None]
    lineage: InitVar[str]  # new random name of the job; replaced by that in `roster` when there is one
    # the newest ones, after a failover; None in a new job
    view: InitVar[View | None]
    roster: InitVar[msg.Roster | None]
    started: str = ""  # UTC start time of the job, sent to every node
    tenure: Tenure = field(init=False)  # the state that the next primary will take over
    waits_for: str = ""  # what the job lacks to begin; empty once it has begun
    _roll: Roll = field(init=False)
    _dues: Dues = field(init=False)
    _quarantine: Quarantine = field(init=False)
    _complaints: Complaints = field(init=False)
    _admission: Admission = field(init=False)
    _waits: Waits = field(default_factory=Waits)
    _failures: Failures = field(default_factory=Failures)
    ended: bool = False

    def __post_init__(self, now: float, lineage: str, view: View | None, roster: msg.Roster | None) -> None:
        self.tenure = Tenure(msg.Roster(lineage=lineage, terms=self.policy.terms))
        self._admission = Admission(self.policy.min_nodes)
        self._roll = Roll(own_id=self.node_id, timeouts=self.timeouts)
        self._dues = Dues(self.timeouts, short_since=now)
        self._quarantine = Quarantine(young_s=self.timeouts.young_s)
        self._complaints = Complaints(own_id=self.node_id, timeouts=self.timeouts)
        if roster is not None:
            self._follow(now, roster)
        if view is not None:
            self._start_from(now, view)

    def _follow(self, now: float, roster: msg.Roster) -> None:
        self.tenure.follow(roster)
        for entry in roster.nodes:
            self._roll.await_node(now, entry)

    def _start_from(self, now: float, view: View) -> None:
        own = self._roll.nodes.get(self.node_id)
        if self.tenure.start_from(view, 0 if own is None else own.entry.index):
            self._dues.took_over(now, view)
            for member in view.members:
                self._roll.await_member(now, member)

    def next_deadline(self) -> float | None:
        """When the next view is due, if one is; leases are checked at every Tick."""
        return self._dues.next

    def claim(self, address: msg.Address) -> msg.Claim:
        view = self.tenure.view
        lineage, epoch = (self.tenure.kept.lineage, view.epoch) if view else ("", 0)
        return msg.Claim(node_id=self.node_id, address=address, lineage=lineage, epoch=epoch)

    def claims(self, seeds: Sequence[msg.Address], own: msg.Address) -> list[tuple[msg.Address, msg.Claim]]:
        known = {own, *(node.entry.address for node in self._roll.nodes.values())}
        return [(seed, self.claim(own)) for seed in seeds if seed not in known]

    # -- events; each returns the actions to carry out ---------------------------------------------------------

    def connected(self, now: float, hello: msg.NodeHello, host: str) -> list[Action]:
        """A node has connected or reconnected, from the address `host`."""
        tenure = self.tenure
        if (answer := self._admission.answer(now, hello, tenure, self._roll)) is not None:
            return self._settled(now, [Send(hello.node.node_id, answer), membership.Drop(hello.node.node_id)])
        if hello.roster is not None and tenure.view is None:
            self._follow(now, hello.roster)
        if hello.view is not None:
            if hello.roster is not None and tenure.view is not None and hello.view.epoch > tenure.view.epoch:
                tenure.kept = replace(tenure.kept, electorate=hello.roster.electorate)
            self._start_from(now, hello.view)
        entry = self._roll.register(now, hello, host)
        welcome = msg.NodeWelcome(index=entry.index, started=self.started)
        return self._settled(now, [Send(entry.node_id, welcome), *self._roll.greet(entry.node_id, tenure.view)])

    def said(self, now: float, node_id: str, message: msg.Message) -> list[Action]:
        node = self._roll.heard(now, node_id)
        view = self.tenure.view
        out = list[Action]()
        if node is None:
            return out
        match message:
            case msg.Pulse(epoch=epoch):
                self._roll.saw(node_id, epoch)
                if not self.tenure.kept.electorate:
                    return out
            case msg.Report():
                node.report = message
            case msg.StopJob():
                out += [Send(other_id, message) for other_id, _ in self._roll.connected()]
            case msg.Resend():
                node.sent_epoch = -1
            case msg.Suspect(worker_id=worker_id) if view is not None:
                if not view.finished:
                    self._complaints.add(now, view, worker_id)
                self._forward(view, message, out)
            case msg.Await() if view is not None:
                self._forward(view, message, out)
                self._look_for_deadlock(now, view, message, out)
            case msg.Failed():
                expected = sum(node.report.expected_workers for _, node in self._roll.connected())
                if (reason := self._failures.add(view, message, expected)) is not None:
                    self._end(msg.Turn.ENDED, reason, out)
            case _:
                pass
        return self._settled(now, out)

    def disconnected(self, now: float, node_id: str) -> list[Action]:
        self._roll.disconnected(now, node_id)
        return self._settled(now, [])

    def gone(self, now: float, node_id: str) -> list[Action]:
        """A node has signed off, or its process has ended: its workers are dead."""
        self._roll.gone(node_id)
        return self._settled(now, [])

    def resumed(self, now: float) -> list[Action]:
        """This process was suspended for a while, so the silence of others doesn't mean that they are dead."""
        self._roll.resumed(now)
        self._dues.resumed(now)
        return self._settled(now, [])

    def tick(self, now: float) -> list[Action]:
        waits = self._roll.changed(now) or self._dues or self._quarantine.waiting or self._complaints
        return self._settled(now, []) if waits else []

    def _settled(self, now: float, out: list[Action]) -> list[Action]:
        if not self.ended:
            self._settle(now, out)
        return out

    def _forward(self, view: View, message: msg.Suspect | msg.Await, out: list[Action]) -> None:
        member = view.member(message.worker_id)
        node = self._roll.nodes.get(member.node_id) if member else None
        if node is not None and node.connected:
            out.append(Send(node.entry.node_id, message))

    def _look_for_deadlock(self, now: float, view: View, message: msg.Await, out: list[Action]) -> None:
        if view.member(message.by) is None or view.member(message.worker_id) is None:
            return
        self._waits.report(now, message)
        found = self._waits.deadlock(now, view)
        if found is not None:
            victim, reason = found
            turned = msg.Turned(turn=msg.Turn.FENCED, reason=reason, worker_id=victim.worker_id)
            out.append(Send(victim.node_id, turned))
            self._waits.forget()

    def _settle(self, now: float, out: list[Action]) -> None:
        self._roll.look(now)
        if self._dues.listening(now, awaited=self._roll.awaited()):
            return
        out += self._admission.check(self._roll, formed=self.tenure.view is not None)
        state = self._judged(now, out)
        view, reason = membership.view_compute(now, state)
        if view is not None and not self._publish(now, state, view, out):
            return
        newest = self.tenure.view
        self.waits_for = reason if newest is None else ""
        if (limit := self._dues.exceeded(now, state)) is not None:
            self._give_up(reason, limit, out)
        out += [
            membership.Drop(node_id) for node_id in self._roll.forget(nodes_of(newest))
        ]  # they may rejoin as new nodes
        if newest is not None:
            out += self._roll.hand_out(self._roster(), newest)
            out += self._roll.catch_up(newest)
            out += self._admission.turn_away(newest, self._roll.workers(of_connected=True))

    def _judged(self, now: float, out: list[Action]) -> State:
        if self.tenure.view is not None:
            self.tenure.confirm(self._roll.informed(self.tenure.view.epoch))
        state = self.tenure.state(self._roll.states(self._admission.refused), self.policy)
        state, rests = self._quarantine.with_waiting(now, self._complaints.with_unreachable(now, state))
        out += rests
        return self._dues.with_due_times(now, state, doubtful=self._roll.doubtful(now))

    def _publish(self, now: float, state: State, view: View, out: list[Action]) -> bool:
        old = state.view
        tenure = self.tenure
        took_witness = False
        if old is None:
            self.witness(f"{tenure.kept.lineage}-0")  # shows after a partition whether both sides see the same storage
        else:
            witness = f"{tenure.kept.lineage}-{tenure.kept.claims + 1}"
            refusal, took_witness = membership.decide_split(membership.changes(state), lambda: self.witness(witness))
            if refusal:
                self._end(msg.Turn.FENCED, refusal, out)  # this side, as the other one may continue
                return False
        tenure.advance(state, view, took_witness=took_witness)
        self._complaints.published(now, state)
        self._quarantine.published(now, state, view)
        self._dues.published(now, view)
        self._waits.forget()
        self._failures.published(view)
        out.append(membership.Published(view, 0 if old is None else old.epoch))  # recorded before any node acts on it
        out += self._roll.hand_out(self._roster(), view)
        out += self._roll.catch_up(view, old)
        self._roll.saw(self.node_id, view.epoch)
        return True

    def _roster(self) -> msg.Roster:
        return self.tenure.roster(self.node_id, self._roll.entries())

    def _give_up(self, reason: str, limit: str, out: list[Action]) -> None:
        view = self.tenure.view
        refused = len(self._admission.refused)
        if view is not None:
            reason = f"{len(view.members)} workers are left, and it needs {self.policy.min_workers}"
        if refused:
            reason += f"; {refused} were refused"
        waited = f"the job has waited {getattr(self.timeouts, limit):g} s for workers"
        self._end(msg.Turn.ENDED, f"{waited}: {reason}; to let it wait for longer, set elasticity.{limit}", out)

    def _end(self, turn: msg.Turn, reason: str, out: list[Action]) -> None:
        """Turn all nodes away, also this one."""
        self.ended = True
        out += [Send(node_id, msg.Turned(turn=turn, reason=reason)) for node_id, _ in self._roll.live()]
