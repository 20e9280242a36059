"""A simulated node: the production `NodeCore` in a process of its own, on simulated connections."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from support.simulation.checker import Violation
from support.simulation.engine import Process
from support.simulation.network import End
from support.simulation.worker import SimWorker

from elaswave.control.detector import Evidence
from elaswave.control.node.actions import Kill, ToWorker
from elaswave.control.node.core import CloseLink, ClosePeer, NodeCore, ToPeer, ToPrimary, WatchNode
from elaswave.control.node.failover import Dial, Failover
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.primary.actions import Published, RecordEvent
from elaswave.control.protocol.messages import (
    NODES_MAX,
    Address,
    Claim,
    NodeEntry,
    NodeHello,
    Resend,
    WorkerHello,
    WorkerWelcome,
)
from elaswave.control.service.node import TICKS_PER_HEARTBEAT
from elaswave.errors import ProtocolError
from elaswave.run.event_fields import Death, Error

if TYPE_CHECKING:
    from support.simulation.world import World

RESTART_S = 0.4
MOMENT_S = 1e-5
"""No process gets to run twice in less than this: a deadline that stays in the past must not stop the time."""


class SimNode(Process):
    """One agent and its launcher.

    Args:
        host: decides who can reach it.
        host_id: as which it tells its host; None: as `host`.
        skew_s, drift: what its monotonic clock shows at time 0, and how many of its seconds pass per second.

    Attributes:
        workers: that have connected and not ended, by worker id.
        listens_since: when it began to lead, or was continued after a stop that nobody could overlook.
        heard: nodes that have introduced themselves since it leads.
        watchers: nodes of the same host that notice this one's end.
    """

    def __init__(
        self,
        world: World,
        host: str,
        address: Address,
        *,
        num_workers: int,
        spares: int,
        skew_s: float,
        drift: float,
        host_id: str | None = None,
        max_nodes: int = NODES_MAX,
    ) -> None:
        super().__init__(world.engine)
        self.world, self.host, self.address = world, host, address
        self.skew_s, self.drift = skew_s, drift
        self.node_id = world.new_id()
        self.workers: dict[str, SimWorker] = {}
        self.num_workers, self.spares = num_workers, spares
        self.watchers: list[SimNode] = []
        self.listens_since, self.heard = 0.0, set[str]()
        self._leads = False
        self._peers: dict[int, End] = {}
        self._next_peer = 0
        self._link: End | None = None
        self._dialling, self._heard = 0, False
        self._tick_at = self._claim_at = 0.0
        self._due: float | None = None
        seeds = world.seeds
        self.core = NodeCore(
            now=self.now(),
            entry=NodeEntry(
                node_id=self.node_id, host_id=host_id or host, pid=world.new_pid(), started_ticks=1, address=address
            ),
            limits=replace(world.limits, terms=replace(world.limits.terms, max_nodes=max_nodes)),
            timeouts=world.timeouts,
            workers=NodeWorkers(expected_workers=num_workers, timeouts=world.timeouts, is_stopped=world.is_stopped),
            failover=Failover(
                now=self.now(),
                node_id=self.node_id,
                own_address=address,
                seeds=seeds,
                seed_index=seeds.index(address) if address in seeds else None,
                timeouts=world.timeouts,
            ),
            lineage=world.new_id(),
            witness=lambda name: world.witness(host, name),
        )
        self._tick_s = world.timeouts.heartbeat_s / TICKS_PER_HEARTBEAT / drift
        self._dial_timeout_s = max(0.5, world.timeouts.suspicion_s / 2)
        self.later(world.engine.random.random() * self._tick_s, self._tick)
        for local_rank in range(num_workers):
            self.later(0.01 + 0.2 * world.engine.random.random(), self.start_worker, local_rank)
        for _ in range(spares):
            self.later(0.01 + 0.3 * world.engine.random.random(), self.start_worker, None)

    def now(self) -> float:
        """What this node's clock shows."""
        return self.skew_s + self.engine.now * self.drift

    @property
    def life(self) -> str:
        """Which life of the job this node belongs to; empty before any."""
        return self.core.failover.roster.lineage if self.core.failover.roster is not None else ""

    def resume(self) -> None:
        """As the reactor after a pause: first whatever has arrived is read, then comes what time has made due."""
        if self.paused and self.engine.now - self.paused_at > self.world.timeouts.suspicion_s:
            self.listens_since = self.engine.now
        ticks = (self._tick, self._tick_due)
        late = [item for item in self._waiting if item[0] in ticks]
        early = [item for item in self._waiting if item[0] not in ticks]
        self._waiting.clear()
        self._waiting.extend(early + late)
        super().resume()

    # -- time --------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """As `NodeService._wait_for_events` when something is due."""
        now = self.now()
        self.later(self._tick_s, self._tick)
        if now >= self._claim_at:
            self._claim_at = now + self.world.timeouts.claim_interval_s
            self._claim_seeds()
        self.core.tick(now)
        self.carry_out()

    def _tick_due(self) -> None:
        self._due, now = None, self.now()
        self.core.tick(now)
        self.carry_out()
        due = self.core.next_deadline()
        if due is not None and due <= now:  # a decision may bring news of this node's own workers
            self.core.tick(now)
            self.carry_out()
            due = self.core.next_deadline()
        if due is not None and due <= now:
            raise Violation(
                f"node {self.node_id} has done what was due at {due:.3f} and has it still before it: it spins"
            )

    def _claim_seeds(self) -> None:
        for seed, claim in self.core.seed_claims():
            if self.world.network.apart(self.host, seed[0]):
                continue
            if not self.world.hold_seed(self, seed):
                self.world.deliver_claim(self, seed, claim)

    def take_claim(self, claim: Claim) -> None:
        """Somebody connected only to say that it leads."""
        self.core.on_peer_message(self.now(), -1, claim.address[0], claim)
        self.carry_out()

    # -- what the core wants -----------------------------------------------------------------------------------

    def carry_out(self) -> None:
        """As `NodeService._execute_actions`, after every input."""
        if self._leads is not (self.core.coordinator is not None):
            self._leads, self.listens_since, self.heard = not self._leads, self.engine.now, set()
        actions = self.core.actions
        while actions and not self.dead:
            self._do(actions.pop(0))
        due = self.core.next_deadline()
        if due is not None and (self._due is None or due < self._due):
            self._due = due
            self.later(max(MOMENT_S, (due - self.now()) / self.drift), self._tick_due)

    def _do(self, action: Any) -> None:
        match action:
            case ToWorker(worker_id, message):
                worker = self.workers.get(worker_id)
                if worker is not None:
                    worker.deliver(worker.control, message)
            case ToPeer(peer, message):
                if peer in self._peers:
                    self.world.network.send(self._peers[peer], message)
            case ToPrimary(message):
                if self._link is not None:
                    self.world.network.send(self._link, message)
            case ClosePeer(peer):
                if peer in self._peers:
                    self.world.network.close(self._peers.pop(peer))
            case CloseLink():
                self._drop_link()
            case Dial(address):
                self._dial(address)
            case Kill(pid=pid):
                self.world.kill_pid(pid)
            case RecordEvent(kind, fields) if kind is Death:
                self._died(fields["worker_id"])
            case WatchNode(entry):
                self._watch(entry)
            case Published(view, follows):
                self.world.checker.published(self, view, follows, self._unheard())
            case RecordEvent(kind) if kind is Error:
                self.world.checker.ended(self, self.core.error)
            case _:
                pass

    def _unheard(self) -> list[str]:
        """Living nodes that this primary has not heard, and has not listened to for long enough."""
        if self.engine.now - self.listens_since >= 0.98 * self.world.timeouts.takeover_s:  # clocks differ
            return []
        return [
            node.node_id
            for node in self.world.nodes
            if node is not self and not node.dead and node.node_id not in self.heard
        ]

    # -- connections -------------------------------------------------------------------------------------------

    def _drop_link(self) -> None:
        self._dialling += 1
        link, self._link = self._link, None
        if link is not None:
            self.world.network.close(link)

    def _dial(self, address: Address) -> None:
        self._dialling += 1
        attempt, world = self._dialling, self.world
        target = world.listener(address)
        if world.network.apart(self.host, address[0]):
            self.later(self._dial_timeout_s, self._dial_failed, attempt, TimeoutError("timed out"))
        elif target is None:
            self.later(
                world.network.latency(self.host, address[0]), self._dial_failed, attempt, ConnectionRefusedError()
            )
        else:
            mine, theirs = world.network.connect(self, self.host, target, target.host)
            mine.on_close = lambda: self._link_closed(attempt, mine)
            mine.on_message = lambda message: self._link_said(attempt, mine, message)
            theirs.on_message = lambda message: target.met(theirs, message)
            theirs.on_close = lambda: None
            self._link, self._heard = mine, False
            world.network.send(mine, None)
            self.later(2 * self._dial_timeout_s, self._unanswered, attempt, mine)

    def met(self, end: End, message: Any) -> None:
        """Somebody has connected to us and proves to know the secret; so do we."""
        self._next_peer += 1
        key = self._next_peer
        self._peers[key] = end
        end.on_message = lambda said: self._peer_said(key, end, said)
        end.on_close = lambda: self._peer_closed(key)
        self.world.network.send(end, None)

    def _peer_said(self, key: int, end: End, message: Any) -> None:
        if self._peers.get(key) is not end:
            return
        if isinstance(message, NodeHello):
            self.heard.add(message.node.node_id)
        try:
            self.core.on_peer_message(self.now(), key, end.other.host, message)
        except ProtocolError as error:
            self.world.checker.protocol_error(self, error)
            self.world.network.close(end)
            self._peer_closed(key)
        self.carry_out()

    def _peer_closed(self, key: int) -> None:
        if self._peers.pop(key, None) is not None:
            self.core.peer_closed(self.now(), key)
            self.carry_out()

    def _dial_failed(self, attempt: int, error: OSError) -> None:
        if attempt == self._dialling:
            self._drop_link()
            self.core.dial_failed(self.now(), error)
            self.carry_out()

    def _unanswered(self, attempt: int, end: End) -> None:
        if attempt == self._dialling and self._link is end and not self._heard:
            self._dial_failed(attempt, TimeoutError("the peer accepts connections but does not answer"))

    def _link_said(self, attempt: int, end: End, message: Any) -> None:
        if attempt != self._dialling or end is not self._link:
            return
        if message is None:
            self.core.dial_connected(self.now())
        else:
            self._heard |= not isinstance(message, Resend)
            self.core.on_primary_message(self.now(), message)
        self.carry_out()

    def _link_closed(self, attempt: int, end: End) -> None:
        if attempt == self._dialling and end is self._link:
            self._link = None
            self._dialling += 1
            self.core.link_closed(self.now())
            self.carry_out()

    def _watch(self, entry: NodeEntry) -> None:
        target = self.world.by_node_id.get(entry.node_id)
        if target is None or target.dead:
            return
        target.watchers.append(self)

    def node_gone(self, node_id: str) -> None:
        """The process of another node on this host has ended."""
        self.core.node_gone(self.now(), node_id)
        self.carry_out()

    # -- workers -----------------------------------------------------------------------------------------------

    def start_worker(self, local_rank: int | None) -> None:
        """What the launcher does for a free place, or a spare."""
        core = self.core
        if core.error is not None or core.workers.leaving or core.workers.finished:
            return
        worker = SimWorker(self.world, self, local_rank)
        spare = local_rank is None
        hello = WorkerHello(version=1, worker_id=worker.worker_id, local_rank=local_rank, spare=spare)
        refusal = core.workers.connected(self.now(), hello, worker.pid)
        assert refusal is None, refusal
        self.workers[worker.worker_id] = worker
        self.world.add_worker(worker)
        worker.control(
            WorkerWelcome(node_id=self.node_id, host_id=self.host, heartbeat_s=self.world.timeouts.heartbeat_s)
        )
        worker.begin()

    def worker_said(self, worker_id: str, message: Any) -> None:
        """A worker's message is here."""
        self.core.workers.on_message(self.now(), worker_id, message)
        self.core.advance(self.now())
        self.carry_out()

    def worker_sign(self, worker_id: str, evidence: Evidence) -> None:
        """The kernel tells something of a worker."""
        if evidence is Evidence.EXIT:
            self.workers.pop(worker_id, None)
        self.core.workers.death_sign(self.now(), worker_id, evidence)
        self.core.advance(self.now())
        self.carry_out()

    def _died(self, worker_id: str) -> None:
        """The launcher sees a member's place empty and fills it, from the spares if there is one."""
        worker = self.world.workers.get(worker_id)
        if worker is not None and worker.local_rank is not None and self.world.restarts:
            self.later(RESTART_S * (0.5 + self.engine.random.random()), self._refill, worker.local_rank)

    def _refill(self, local_rank: int) -> None:
        taken = self.core.workers.spare_for(self.now(), local_rank)
        self.carry_out()
        if taken is not None:
            self.world.workers[taken[1]].local_rank = local_rank
        elif not any(w.local_rank == local_rank and not w.dead for w in self.workers.values()):
            self.start_worker(local_rank)
