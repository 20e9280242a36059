"""The connections of a node: to its workers, whose processes and life mutexes it watches, and to other nodes."""

import contextlib
import os
import secrets
import socket
import threading
from dataclasses import dataclass
from typing import Protocol

from elaswave.base import processes
from elaswave.base.clock import Clock
from elaswave.base.host_memory import OomKills
from elaswave.base.life_mutex import DeathWatch
from elaswave.base.process_watch import ProcessWatch
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.core import NodeCore
from elaswave.control.node.failover import SilentPeer
from elaswave.control.node.workers import already_connected
from elaswave.control.protocol import messages as msg
from elaswave.control.protocol.handshake import WORKER_CONTEXT
from elaswave.control.protocol.tls import Tls
from elaswave.control.protocol.wire import Channel, Stream, credentials, tune_tcp
from elaswave.control.service import tcp
from elaswave.control.service.keepalive import Keepalive, SharedStream
from elaswave.control.service.reactor import Reactor
from elaswave.control.service.tcp import listen_on_seed
from elaswave.errors import ElasWaveError, ProtocolError
from elaswave.run.event_fields import Error
from elaswave.run.events import Recorder, Severity
from elaswave.run.telling import tell_error

HELLO_TIMEOUT_S = 5.0  # how long a connection may take to authenticate and send its hello
WORKER_HELLO_TIMEOUT_S = 120.0  # the same for a process of this user, which may wait for a core, and doesn't dial again
UNIDENTIFIED_MAX = 256  # limit of connections that have not sent a hello, besides one for each other node
PEERS_MAX = 16_384


class Service(Protocol):
    """What the connections need of their node."""

    secret: bytes
    tls: Tls | None
    min_nodes: int
    timeouts: Timeouts
    recorder: Recorder
    clock: Clock
    oom_kills: OomKills


@dataclass(slots=True, eq=False)
class _Worker:
    stream: Stream
    pid: int
    opened_at: float
    worker_id: str = ""
    process: ProcessWatch | None = None
    watch: DeathWatch | None = None


def _watch_of(pid: int, ticks: int = 0) -> ProcessWatch | None:
    """Return a handle that signals the exit of a process, whose start time is `ticks`; None if there can't be one."""
    try:
        return ProcessWatch.open(pid, ticks)
    except OSError:  # out of file descriptors; the process's closed connection will show its end
        return None


class WorkerConnections:
    """A node's connections to its workers.

    `address` is an abstract Unix socket (leading @), so that a killed process leaves no file behind.
    """

    def __init__(self, service: Service, core: NodeCore, reactor: Reactor) -> None:
        """Listen for the local workers on an abstract Unix socket with a random name."""
        self._service = service
        self._core = core
        self._reactor = reactor
        self._now = service.clock.monotonic
        self._workers: dict[str, _Worker] = {}
        self._unidentified: set[_Worker] = set()
        name = f"elaswave-{secrets.token_hex(12)}"
        self.address = "@" + name
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._listener.bind("\0" + name)
        self._listener.listen(tcp.BACKLOG)
        self._listener.setblocking(False)
        self._reactor.listen(self._listener, self._accept)

    def _accept(self, sock: socket.socket) -> None:
        """Take a new worker's connection, to await its hello; close it if it is another user's, or too many wait."""
        pid, uid = credentials(sock)
        if uid not in (os.getuid(), 0) or len(self._unidentified) >= UNIDENTIFIED_MAX:
            sock.close()
            return
        stream = Stream(
            sock, Channel(self._service.secret, initiator=False, context=WORKER_CONTEXT), takes_descriptors=True
        )
        worker = _Worker(stream, pid, self._now())
        self._unidentified.add(worker)
        self._reactor.add(stream, lambda: self._read(worker))

    def close_unidentified(self, now: float) -> None:
        """Close the connections that have not sent a worker's hello in time."""
        for worker in [*self._unidentified]:
            if now - worker.opened_at > WORKER_HELLO_TIMEOUT_S:
                self._close(worker)

    def close(self) -> None:
        """Close the connections of all workers, and the listener."""
        for worker in [*self._workers.values(), *self._unidentified]:
            self._close(worker)
        self._reactor.unwatch(self._listener.fileno())
        self._listener.close()

    def _close(self, worker: _Worker) -> None:
        """Forget a worker: stop watching for its death, and close its connection."""
        self._unidentified.discard(worker)
        self._workers.pop(worker.worker_id, None)
        if worker.watch is not None:
            worker.watch.cancel()
            worker.watch = None  # it refers to the worker: a cycle would stay until the next garbage collection
        if worker.process is not None:
            self._reactor.unwatch(worker.process.fileno())
            worker.process.close()
            worker.process = None
        self._reactor.close_stream(worker.stream)

    def _read(self, worker: _Worker) -> None:
        """Handle the messages that a worker has sent; a broken connection counts as a sign of its death."""
        if worker.stream.is_closed:
            return
        error = self._reactor.receive(worker.stream, lambda message: self._on_message(worker, message))
        if error is None:
            return
        worker_id = worker.worker_id
        if isinstance(error, ProtocolError):
            tell_error(self._service.recorder, f"worker {worker_id or worker.pid}: {error}")
        self._close(worker)
        if worker_id:
            self._death_sign(worker, Evidence.HANGUP)

    def _on_message(self, worker: _Worker, message: msg.Message) -> None:
        """Pass a worker's message to the node's state machine; the first one must be the hello that identifies it."""
        now = self._now()
        if worker.worker_id:
            self._core.workers.on_message(now, worker.worker_id, message)
            self._core.advance(now)
        elif isinstance(message, msg.WorkerHello):
            self._on_hello(now, worker, message)
        else:
            raise ProtocolError(f"the worker sent a {type(message).__name__} before its WorkerHello")

    def _on_hello(self, now: float, worker: _Worker, hello: msg.WorkerHello) -> None:
        """Handle a new worker's first message: register and welcome it, and watch for its death; or refuse it.

        The message brings a robust mutex, which the worker holds for life and the kernel releases when it dies.
        """
        if not worker.stream.descriptors:
            raise ProtocolError("the worker sent no life mutex with its WorkerHello")
        descriptor = worker.stream.descriptors.pop()
        worker.watch = DeathWatch(descriptor, lambda: self._reactor.notify(lambda: self._on_mutex_released(worker)))
        reason = self._register(now, worker, hello)
        if reason is not None:
            self._reactor.send(worker.stream, msg.Turned(turn=msg.Turn.REFUSED, reason=reason))
            self._close(worker)
            return
        worker.worker_id = hello.worker_id
        self._unidentified.discard(worker)
        self._workers[hello.worker_id] = worker
        worker.process = _watch_of(worker.pid)
        if worker.process is not None:
            self._reactor.watch(worker.process.fileno(), lambda: self._check_exit(worker))
        welcome = msg.WorkerWelcome(
            node_id=self._core.entry.node_id,
            host_id=self._core.entry.host_id,
            heartbeat_s=self._service.timeouts.heartbeat_s,
        )
        self._reactor.send(worker.stream, welcome)

    def _register(self, now: float, worker: _Worker, hello: msg.WorkerHello) -> str | None:
        """Register a worker with the node; return why it is refused, or None."""
        if problem := msg.other_version(hello.version, f"worker {hello.worker_id}"):
            return problem
        if worker.pid <= 0:
            return (
                f"worker {hello.worker_id} runs in another PID namespace than its node, which could not kill it; start "
                "both in one container"
            )
        if hello.worker_id in self._workers:
            return already_connected(hello.worker_id)
        return self._core.workers.connected(now, hello, worker.pid)

    def send(self, worker_id: str, message: msg.Message) -> None:
        """Send a message; a worker that doesn't read its messages counts as disconnected."""
        worker = self._workers.get(worker_id)
        if worker is not None and not self._reactor.send(worker.stream, message):
            self._reactor.notify(lambda: self._hang_up(worker))  # later: the pending actions must run first

    def mark_interrupted(self, epochs: range) -> None:
        """Show all workers, without a message that they must read, that no step can complete in these views."""
        for worker in self._workers.values():
            if worker.watch is not None:
                worker.watch.mark_interrupted(epochs)

    def _hang_up(self, worker: _Worker) -> None:
        """Close the connection of a worker to which a send has failed, and report that as a sign of its death."""
        self._read(worker)  # its last message may be that it has finished
        if not worker.stream.is_closed:
            self._close(worker)
            self._death_sign(worker, Evidence.HANGUP)

    def _on_mutex_released(self, worker: _Worker) -> None:
        """Report a worker's death, as the mutex that it holds for life was released; that is the earliest sign."""
        if worker.worker_id and not worker.stream.is_closed:
            self._read(worker)  # messages that it sent before count
            self._death_sign(worker, Evidence.MUTEX)

    def _check_exit(self, worker: _Worker) -> None:
        """Report a worker's death if its process has ended, after reading its last messages."""
        if worker.process is None or not worker.process.has_ended():
            return
        self._read(worker)
        self._close(worker)
        self._death_sign(worker, Evidence.EXIT)

    def _death_sign(self, worker: _Worker, evidence: Evidence) -> None:
        """Tell the node's state machine that a worker seems dead, and how its process has ended, if that is known."""
        now = self._now()
        exit_code = processes.exit_code(worker.pid)
        is_out_of_memory = self._service.oom_kills.has_killed(worker.worker_id, exit_code)
        how = "" if exit_code is None else processes.describe_exit(exit_code, is_out_of_memory=is_out_of_memory)
        self._core.workers.death_sign(now, worker.worker_id, evidence, how)
        self._core.advance(now)


@dataclass(slots=True, eq=False)
class _Peer:
    key: int
    stream: SharedStream
    host: str
    opened_at: float
    has_sent_hello: bool = False


@dataclass(slots=True, eq=False)
class _Link:
    address: msg.Address
    opened_at: float
    stream: SharedStream | None = None
    answered: bool = False


class NodeConnections:
    """The connections of other nodes to this one (peers), and this node's connection to the primary (the link)."""

    def __init__(self, service: Service, core: NodeCore, reactor: Reactor, listener: socket.socket) -> None:
        """Accept the connections of other nodes at `listener`; there is no connection to a primary yet."""
        self._service = service
        self._core = core
        self._reactor = reactor
        self._now = service.clock.monotonic
        self._listeners: list[socket.socket] = []
        self._peers: dict[int, _Peer] = {}
        self._last_peer_key = 0
        self._link: _Link | None = None  # the connection to the primary, or to a candidate for it
        self._node_processes: set[ProcessWatch] = set()  # of the other nodes on this host
        self._seeds_held: set[msg.Address] = set()  # rendezvous endpoints that this primary has taken over
        self._next_claim_at = 0.0
        self._claiming = threading.Lock()  # held while a thread announces this primary at the rendezvous endpoints
        self._dial_timeout_s = max(0.5, service.timeouts.suspicion_s / 2)
        self._keepalive = Keepalive(service.timeouts, service.clock)
        self._listen(listener)

    def close(self) -> None:
        """Stop the heartbeats, and close all connections, process handles and listeners."""
        self._keepalive.stop()
        for peer in list(self._peers.values()):
            self._reactor.close_stream(peer.stream)
        self._peers.clear()
        self.drop_link()
        for process in self._node_processes:
            self._reactor.unwatch(process.fileno())
            process.close()
        self._node_processes.clear()
        for listener in self._listeners:
            self._reactor.unwatch(listener.fileno())
            listener.close()

    def tick(self, now: float) -> None:
        """Do the periodic work: give up connections that stay silent at first, and announce a primary at the seeds."""
        self._keepalive.note_tick(now)
        for peer in [
            candidate
            for candidate in self._peers.values()
            if not candidate.has_sent_hello and now - candidate.opened_at > HELLO_TIMEOUT_S
        ]:
            self.close_peer(peer.key)
        link = self._link
        if link is not None and not link.answered and now - link.opened_at > 2 * self._dial_timeout_s:
            silent = SilentPeer("the peer accepts connections but does not answer")
            self._dial_failed(link, TimeoutError("timed out") if link.stream is None else silent)
        if now >= self._next_claim_at:
            self._next_claim_at = now + self._service.timeouts.claim_interval_s
            self._claim_seeds()

    def _listen(self, listener: socket.socket) -> None:
        self._listeners.append(listener)
        self._reactor.listen(listener, self._accept)

    def _accept(self, sock: socket.socket) -> None:
        """Take another node's connection, to await its hello; close it if there are too many."""
        unidentified = sum(not peer.has_sent_hello for peer in self._peers.values())
        try:
            tune_tcp(sock, self._service.timeouts.suspicion_s)
            host = sock.getpeername()[0]
        except OSError:
            host = ""
        roster = self._core.failover.roster
        other_nodes = (self._service.min_nodes if roster is None else len(roster.nodes)) - 1  # all may come at once
        if not host or unidentified >= UNIDENTIFIED_MAX + other_nodes or len(self._peers) >= PEERS_MAX:
            sock.close()
            return
        self._last_peer_key += 1
        peer = _Peer(self._last_peer_key, self._stream(sock, initiator=False), host, self._now())
        self._peers[peer.key] = peer
        self._reactor.add(peer.stream, lambda: self._read_peer(peer))

    def _stream(self, sock: socket.socket, *, initiator: bool) -> SharedStream:
        channel = tcp.channel_between_nodes(self._service.secret, self._service.tls, initiator=initiator)
        return SharedStream(sock, channel)

    def _read_peer(self, peer: _Peer) -> None:
        """Pass another node's messages to this node's state machine, and close the connection after an error."""

        def handle(message: msg.Message) -> None:
            self._core.on_peer_message(self._now(), peer.key, peer.host, message)
            peer.has_sent_hello = True

        error = self._reactor.receive(peer.stream, handle)
        if isinstance(error, ProtocolError):
            # Only recorded, or anybody who reaches the port could fill the terminal.
            message = f"{peer.host}: {error}"
            self._service.recorder.emit(Error, message=message, severity=Severity.WARNING, is_warning=True)
        if error is not None:
            self.close_peer(peer.key)

    def send_to_peer(self, key: int, message: msg.Message) -> None:
        """Send a message on the connection `key` of another node, and hang up if that fails.

        Once a node is welcomed, it gets heartbeats even while the service's thread is busy.
        """
        peer = self._peers.get(key)
        if peer is None:
            return
        if not self._reactor.send(peer.stream, message):
            self._reactor.notify(lambda: self._hang_up(peer))  # later: the pending actions must run first
        elif isinstance(message, msg.NodeWelcome):
            self._keepalive.add(peer.stream)

    def _hang_up(self, peer: _Peer) -> None:
        if not peer.stream.is_closed:
            self._read_peer(peer)  # its last messages may say why it closed
            self.close_peer(peer.key)

    def close_peer(self, key: int) -> None:
        """Close the connection `key` of another node, if it is open, and tell the state machine."""
        peer = self._peers.pop(key, None)
        if peer is not None:
            self._keepalive.streams.discard(peer.stream)
            self._reactor.close_stream(peer.stream)
            self._core.peer_closed(self._now(), key)

    def dial(self, address: msg.Address) -> None:
        """Connect to a possible primary in a separate thread, as resolving a name may take long."""
        link = self._link = _Link(address, self._now())

        def connect() -> None:
            """Open the TCP connection, and hand the socket or the error to the event loop's thread."""
            try:
                sock = tcp.dial(address, self._dial_timeout_s)
            except OSError as error:
                dial_error = error  # `error` is unbound when the lambda runs
                self._reactor.notify(lambda: self._dial_failed(link, dial_error))
            else:
                self._reactor.notify(lambda: self._dial_connected(link, sock))

        threading.Thread(target=connect, name="elaswave-dial", daemon=True).start()

    def _dial_connected(self, link: _Link, sock: socket.socket) -> None:
        """Use a newly opened socket as the connection to a possible primary, unless that attempt was given up."""
        if link is not self._link or self._reactor.closed:
            sock.close()
            return
        link.stream = self._stream(sock, initiator=True)
        self._reactor.add(link.stream, lambda: self._read_link(link))
        self._core.dial_connected(self._now())  # what it sends waits until both have authenticated

    def _dial_failed(self, link: _Link, error: ElasWaveError | OSError) -> None:
        """Report a failed attempt to reach a possible primary to the state machine, unless it was given up before."""
        if link is self._link:
            self.drop_link()
            # Name the process that holds the port, but only in a new node's error, as finding it is slow.
            is_foreign_listener = self._core.index is None and isinstance(error, ProtocolError | SilentPeer)
            if is_foreign_listener and (holder := tcp.holder_of(link.address)):
                error.add_note(holder)
            self._core.dial_failed(self._now(), error)

    def _read_link(self, link: _Link) -> None:
        """Pass the primary's messages to the node's state machine, and tell it if the connection has ended."""
        if link.stream is None or link is not self._link:
            return
        stream = link.stream

        def handle(message: msg.Message) -> None:
            """Pass on a message of the primary; once it has admitted this node, keep sending it heartbeats."""
            link.answered |= not isinstance(message, msg.Resend)
            if isinstance(message, msg.NodeWelcome):
                self._keepalive.add(stream)
            self._core.on_primary_message(self._now(), message)

        error = self._reactor.receive(stream, handle)
        if error is None:
            return
        if isinstance(error, ProtocolError) and not link.answered:
            self._dial_failed(link, error)
        else:
            self.drop_link()
            self._core.link_closed(self._now())

    def send_to_primary(self, message: msg.Message) -> None:
        if self._link is not None and self._link.stream is not None:
            self._reactor.send(self._link.stream, message)

    def drop_link(self) -> None:
        """Close the connection to the primary, or abandon the attempt to open it."""
        if self._link is not None and self._link.stream is not None:
            self._keepalive.streams.discard(self._link.stream)
            self._reactor.close_stream(self._link.stream)
        self._link = None

    def watch_node(self, entry: msg.NodeEntry) -> None:
        """Watch the process of another node on this host, so that its end is known without waiting for a timeout."""
        process = _watch_of(entry.pid, entry.started_ticks)
        if process is None:
            return

        def check_exit() -> None:
            """If the other node's process has ended, stop watching it, and tell the state machine."""
            if process.has_ended():
                self._node_processes.discard(process)
                self._reactor.unwatch(process.fileno())
                process.close()
                self._core.node_gone(self._now(), entry.node_id)

        self._node_processes.add(process)
        self._reactor.watch(process.fileno(), check_exit)

    def _claim_seeds(self) -> None:
        """Make the primary findable at all seeds (`--rdzv-endpoint`), if this node is the primary.

        It listens on every free seed of this host, and announces itself to the other seeds.
        """
        claims = [(seed, claim) for seed, claim in self._core.seed_claims() if seed not in self._seeds_held]
        if claims and self._claiming.acquire(blocking=False):
            threading.Thread(target=self._claim, args=(claims,), name="elaswave-claim", daemon=True).start()

    def _claim(self, claims: list[tuple[msg.Address, msg.Claim]]) -> None:
        """Listen at each rendezvous endpoint that is free on this host; tell the others that this node is the primary.

        This runs in a separate thread, as it may block.
        """
        try:
            for seed, claim in claims:
                with contextlib.suppress(OSError, ProtocolError):
                    listener = listen_on_seed(seed)
                    if listener is None:
                        tcp.deliver(seed, self._service.secret, self._service.tls, claim, self._dial_timeout_s)
                    else:
                        self._reactor.notify(lambda seed=seed, listener=listener: self._hold_seed(seed, listener))
        finally:
            self._claiming.release()

    def _hold_seed(self, seed: msg.Address, listener: socket.socket) -> None:
        """Accept nodes at a seed address that this primary has found free, so that new nodes reach it there."""
        if self._reactor.closed:
            listener.close()
            return
        self._seeds_held.add(seed)
        self._listen(listener)
