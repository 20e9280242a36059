"""A worker's links to the others, and its waits for their messages.

A message is either a tensor for a posted receive, or a *note*: a few bytes that are kept until somebody reads them.

In a small job every two workers have a link. In a large one, a link is made when one of them first sends to the other.
Of the two, the larger id dials, so they never have two links. The smaller one asks for that by connecting briefly.
"""

import os
import select
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import numpy as np
import torch

from elaswave.base.clock import SYSTEM
from elaswave.base.device_copies import DeviceNotifier, fetch_all
from elaswave.communicator import tree
from elaswave.communicator.inbox import LEFT_BEHIND_S, EpochWatch, Inbox, Outbox
from elaswave.communicator.link import PROBE_BYTES, FrameKind, Link, ReadProbe, pack
from elaswave.communicator.listeners import Listeners
from elaswave.config import Transport
from elaswave.control.protocol.handshake import Handshake
from elaswave.errors import DeadlineExceeded, PeerLost

NO_GROUP = 0  # in place of the id of a group
REPORT_S = 1.0  # interval at which a wait is reported to the watcher
BUSY_S = 1e-3  # a wait begins with so much busy polling: to sleep and be woken takes longer than most exchanges
REDIAL_S = 0.5
POLL_MAX_S = 1.0  # longest time between two polls while a device computes


class WaitWatcher(Protocol):
    def on_waiting(self, peers: Iterable[str], what: str, quiet_s: float) -> None:
        """Handle a wait for messages of `peers`; called every second while they are missing.

        `quiet_s` is the time since the last message on any link.
        """
        ...

    def on_wait_ended(self) -> None: ...

    def on_device_stalled(self, suspect: str, what: str, stalled_s: float) -> None:
        """Handle a device's wait for a worker that may be `suspect`; called every second, from another thread."""
        ...


class Mesh:
    """One process's connections (links) to other workers; to be used by its main thread only.

    Args:
        host_id: an id that is equal for workers that can reach each other's unix sockets.
        transport: auto, shm or tcp; only with auto do workers read each other's memory in place.
        bind: address for links from other hosts; LaunchError if it is none of this machine.
        timeout_s: longest wait inside one operation.
        on_broken: called with a worker id and a reason when a link to it breaks.

    Attributes:
        address: what other workers need to connect to this one; JSON-able.
        edit_count: how many times the groups have changed.
        watcher: an object that is notified of waits of a second or more.
        on_wait: a callback for whenever a wait is about to block.
        is_interrupted_since: tells any thread whether a failure has ended an epoch, before its view is read.
    """

    def __init__(
        self,
        *,
        worker_id: str,
        host_id: str,
        secret: bytes,
        transport: Transport = Transport.AUTO,
        bind: str = "127.0.0.1",
        timeout_s: float = 60.0,
        on_broken: Callable[[str, str], None] | None = None,
    ) -> None:
        """Start to listen for connections from other workers. No peer is connected yet."""
        self.timeout_s = timeout_s
        self.inbox = Inbox()
        self._epoch_watch = EpochWatch()
        self.links: dict[str, Link] = {}
        self.outbox = Outbox(self.links, self.request_link)
        self.payload_target = self.inbox.payload_target  # links call these two
        self.on_frame = self.inbox.on_frame
        self._secret = secret
        self._on_broken = on_broken
        self._may_read_peer_memory = transport is Transport.AUTO
        self._links_by_fd: dict[int, Link] = {}
        self._next_dial_at: dict[str, float] = {}  # workers without a link, each with the time of its next dial
        self._dialled: dict[str, Link] = {}  # connections from here that are not up yet
        self._unsent_notes: dict[str, dict[int, bytes]] = {}  # frames by worker and tag, until it has a link
        self._last_notes: dict[tuple[str, int], bytes] = {}  # the last note sent, by worker and tag
        self._scratch = np.empty(0, np.uint8)
        self.watcher: WaitWatcher | None = None
        self.on_wait: Callable[[], None] = lambda: None
        self._on_poll: Callable[[], bool] = lambda: False
        self.is_interrupted_since: Callable[[int], bool] = lambda _: False
        self._link_event_count = 0
        self._has_own_core = False  # the host has a core for each worker, so busy polling delays nobody
        self.edit_count = 0
        self._view_addresses: Mapping[str, Mapping[str, object]] = {}  # of the current view's members, by worker id
        self._attached: dict[int, Callable[[], None]] = {}  # other descriptors that every wait watches
        self._notifier: DeviceNotifier | None = None
        self._create_listeners = partial(Listeners, host_id=host_id, transport=transport, bind=bind)
        self.open(worker_id)

    def open(self, worker_id: str) -> None:
        """Listen for other workers. A fork of a process without links may call `close`, and then this again."""
        self.worker_id = worker_id
        self._attached.clear()
        self._failed_fd: int | None = None  # the attached descriptor whose `on_readable` has raised
        self._probe = ReadProbe()
        self._epoll = select.epoll()
        self._listeners = self._create_listeners(worker_id)
        self.address = self._listeners.address
        for fd in self._listeners.sockets:
            self._epoll.register(fd, select.EPOLLIN)

    @property
    def epoch(self) -> int:
        return self._epoch_watch.epoch

    def call_while_waiting(self, on_wait: Callable[[], None]) -> None:
        """Have a function called in each round of a wait for other workers."""
        self.on_wait = on_wait

    def call_while_polling(self, on_poll: Callable[[], bool]) -> None:
        """Have a function called in each poll and each round of any wait; it returns True if it may have waited."""
        self._on_poll = on_poll

    def attach(self, fd: int, on_readable: Callable[[], None]) -> None:
        """Watch another descriptor in every wait, such as the control channel; `on_readable` may call `interrupt`.

        If `on_readable` raises, every wait for other workers calls it again, until it returns. So a script that has
        caught the error which ends its job gets it again, and doesn't wait for workers that are gone.
        """
        self._attached[fd] = on_readable
        self._epoll.register(fd, select.EPOLLIN)

    @property
    def attached_fds(self) -> list[int]:
        return [*self._attached]

    def detach(self) -> None:
        """Stop watching everything but the links."""
        while self._attached:
            self._epoll.unregister(self._attached.popitem()[0])
        self._failed_fd = None

    def interrupt(self, epoch: int) -> None:
        """Make every wait raise PeerLost until an edit reaches `epoch`."""
        self._epoch_watch.interrupted_by_epoch = max(self._epoch_watch.interrupted_by_epoch, epoch)

    def poll(self, timeout_s: float = 0.0) -> None:
        """Make progress, waiting at most `timeout_s` for an event; raises PeerLost when a newer view interrupts."""
        if self._failed_fd is not None:
            self._read_attached(self._failed_fd)
        self._progress(timeout_s)
        if self._epoch_watch.interrupted_by_epoch > self.epoch:
            raise PeerLost(self._epoch_watch.interrupted_by_epoch)

    def await_device(self, event: torch.Event) -> None:
        """Wait for an event of a device, and process messages meanwhile; raises PeerLost as `poll` does."""
        if event.query():
            return
        done = self.watch_device(event)
        while not done():
            self._progress(POLL_MAX_S)  # not `poll`: a worker whose job has ended still saves its state
            if self._epoch_watch.interrupted_by_epoch > self.epoch:
                raise PeerLost(self._epoch_watch.interrupted_by_epoch)

    def watch_device(self, event: torch.Event) -> Callable[[], bool]:
        """Have waits wake up when an event of a device completes; returns a function that says whether it has."""
        if self._notifier is None:
            self._notifier = DeviceNotifier()
            self.attach(self._notifier.fd, self._notifier.clear)
        return self._notifier.watch(event)

    def read(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Copy tensors to the host, and wait for all of them together, as in `await_device`."""
        return fetch_all(tensors, self.await_device)

    def send_note(self, peer: str, tag: int, payload: bytes) -> None:
        """Send a peer a few bytes (a note) outside of all groups; they replace this worker's earlier note of that tag.

        A note is sent only if its bytes compare as greater than those of the last one in this epoch, as a counter's do.
        """
        if payload <= self._last_notes.get((peer, tag), b""):
            return
        self._last_notes[peer, tag] = payload
        frame = pack(FrameKind.NOTE, group=NO_GROUP, epoch=self.epoch, tag=tag, size=len(payload)) + payload
        if (link := self.links.get(peer)) is not None:
            link.send(frame)
        elif self._may_link(peer):
            self._unsent_notes.setdefault(peer, {})[tag] = frame
            self.request_link(peer)

    def notes_with(self, tag: int) -> dict[str, bytes]:
        """Return each sender's newest note of this tag in the current epoch."""
        wanted = NO_GROUP, self.epoch, tag  # a key is (sender, group, epoch, tag)
        return {key[0]: bytes(payload) for key, payload in self.inbox.notes.items() if key[1:] == wanted}

    def newest_note(self, tag: int) -> bytes:
        """Return the newest (greatest) note of this tag from any sender; empty if there is none."""
        return max(self.notes_with(tag).values(), default=b"")

    def forget_note(self, peer: str, tag: int) -> None:
        del self.inbox.notes[peer, NO_GROUP, self.epoch, tag]

    def scratch(self, num_bytes: int) -> np.ndarray:
        """Return temporary memory for one collective.

        It is reused, because page faults in new memory take longer than a sum.
        """
        if len(self._scratch) < num_bytes:
            self._scratch = np.empty(num_bytes, np.uint8)
        return self._scratch[:num_bytes]

    def close(self) -> None:
        for link in list(self._links_by_fd.values()):
            self._drop(link)
        self._listeners.close()
        if self._notifier is not None:
            self._notifier.close()
        self._epoll.close()

    def listeners(self) -> list[int]:
        """Return the inodes of this process's listening sockets; no process may hold them after this one has ended."""
        return [os.fstat(fd).st_ino for fd in self._listeners.sockets]

    def is_on_this_host(self, peer: str) -> bool:
        return self._listeners.is_local(self._view_addresses[peer])

    def request_link(self, peer: str) -> None:
        """Ask for a link to a peer, without blocking. It is made while both workers poll or wait."""
        self._next_dial_at.setdefault(peer, 0.0)  # the time of the next attempt: at once

    def await_links(self, peers: Iterable[str]) -> None:
        """Ask for the missing links to these workers, and wait for them; links broken in this epoch are skipped."""
        if missing := [peer for peer in peers if peer not in self.links and self._may_link(peer)]:
            for peer in missing:
                self.request_link(peer)
            self._wait_until_linked(missing)

    def _may_link(self, peer: str) -> bool:
        """Return whether a link to this peer of the view may be made in this epoch.

        Messages may have been lost with a broken link, so it is made again only in the next epoch.
        """
        return peer in self._view_addresses and peer not in self._epoch_watch.broken_since_s and peer != self.worker_id

    def _wait_until_linked(self, peers: Collection[str]) -> None:
        """Block until this worker has a connection to each of `peers`."""

        def missing() -> list[str]:
            return [peer for peer in peers if peer not in self.links]

        self.wait(lambda: not missing(), what=lambda: f"links to {sorted(missing())}", needs=missing)

    def wait(
        self,
        done: Callable[[], bool],
        timeout_s: float | None = None,
        what: Callable[[], str] = lambda: "an operation",
        needs: Callable[[], Iterable[str]] = tuple,
        poll_s: float = LEFT_BEHIND_S,
    ) -> None:
        """Make progress until `done()`, which is called after every event, and every `poll_s` seconds.

        `what` describes the wait for reports; `needs` returns the workers whose messages are missing.

        Raises DeadlineExceeded after `timeout_s`. By default that is the mesh's timeout, which restarts
        whenever a peer calls `announce_progress`. Raises PeerLost when a newer view interrupts, or must be about to
        arrive: for `LEFT_BEHIND_S`, the link to a needed worker has been closed, or another member has been in a newer
        epoch.
        """
        if done():
            return
        limit_s = self.timeout_s if timeout_s is None else timeout_s
        start = SYSTEM.monotonic()
        waited_s = 0.0
        next_report_s = REPORT_S
        last_event_s = 0.0
        event_count = self._link_event_count
        description = ""
        asked = set[Link]()
        num_progress_frames = self.inbox.num_progress_frames
        try:
            while True:
                newer_epoch = self._epoch_watch.epoch_to_await(start + waited_s, self.inbox.newest_peer_epoch, needs)
                if newer_epoch is not None:
                    raise PeerLost(newer_epoch)
                if waited_s >= limit_s:
                    raise DeadlineExceeded(f"waited {limit_s} s for {what()}")
                self.on_wait()
                if self._failed_fd is not None:
                    self._read_attached(self._failed_fd)
                self._progress(min(limit_s - waited_s, poll_s), busy_until_s=start + BUSY_S)
                if done():
                    return
                waited_s = SYSTEM.monotonic() - start
                if self._link_event_count != event_count:
                    event_count = self._link_event_count
                    last_event_s = waited_s
                if timeout_s is None and self.inbox.num_progress_frames != num_progress_frames:
                    num_progress_frames = self.inbox.num_progress_frames
                    limit_s = waited_s + self.timeout_s
                if waited_s < next_report_s:
                    continue
                next_report_s = waited_s + REPORT_S
                description = description or what()
                self._close_unreachable()
                self._relay_progress()
                self._ask_epoch(needs(), asked)
                if self.watcher is not None:
                    self.watcher.on_waiting(needs(), description, waited_s - last_event_s)
        finally:
            if description and self.watcher is not None:
                self.watcher.on_wait_ended()

    def announce_progress(self) -> None:
        """Send all peers a heartbeat during a long task, which restarts the timeouts of their waits."""
        self._send_progress(self.links)

    def _relay_progress(self) -> None:
        """Forward heartbeats along the tree, to workers that have no connection to the worker that sent them."""
        senders = self.inbox.progressing_peers
        worker_ids = [*self._view_addresses]
        if senders and tree.is_large(len(worker_ids)):
            position = tree.position_of(worker_ids.index(self.worker_id), len(worker_ids))
            neighbours = {worker_ids[rank] for rank in position.neighbours}
            self._send_progress(peer for peer in neighbours if (senders & neighbours) - {peer})
        senders.clear()

    def _send_progress(self, peers: Iterable[str]) -> None:
        for link in filter(None, map(self.links.get, peers)):
            if link.is_idle:
                link.send(pack(FrameKind.PROGRESS, epoch=self.epoch))

    def _ask_epoch(self, peers: Iterable[str], asked: set[Link]) -> None:
        """Ask the awaited `peers` to tell if they have a newer membership epoch, in which case waiting is in vain.

        `asked` has the links that this wait has asked already. The question also tells peers in an older epoch that
        they are awaited; so a few that have no link yet get one.
        """
        peers = [*peers]
        for peer in peers:
            if peer not in self.links and len(peers) <= tree.CHILDREN_MAX and self._may_link(peer):
                self.request_link(peer)
            if (link := self.links.get(peer)) is not None and link not in asked:
                asked.add(link)
                link.send(pack(FrameKind.EPOCH, epoch=self.epoch, place=1))  # `place=1` makes it a question

    def _next_events(self, timeout_s: float, busy_until_s: float) -> list[tuple[int, int]]:
        """Return the next epoll events: poll busily until `busy_until_s`, then block for up to `timeout_s`.

        Busy polling is skipped if the host has more workers than cores.
        """
        while self._has_own_core and SYSTEM.monotonic() < busy_until_s:
            if events := self._epoll.poll(0):
                return events
            os.sched_yield()  # or a process that shares this core would make every exchange wait
        return self._epoll.poll(timeout_s)

    def _progress(self, timeout_s: float, busy_until_s: float = 0.0) -> None:
        """Wait up to `timeout_s` for events and handle them; also dial wanted peers, and push pending sends."""
        if self._on_poll():  # what the caller waits for may have come meanwhile
            timeout_s = busy_until_s = 0.0
        if self._next_dial_at:
            self._dial_wanted()
            timeout_s = min(timeout_s, REDIAL_S)
        for fd, mask in self._next_events(timeout_s, busy_until_s):
            link = self._links_by_fd.get(fd)
            if link is not None:
                self._link_event_count += 1
                link.on_event(mask)
            elif fd in self._listeners.sockets:
                self._accept(fd)
            elif fd in self._attached:
                self._read_attached(fd)
        if self.outbox:
            self.outbox.push()
        if self._listeners.unauthenticated:
            for fd in self._listeners.overdue_fds():
                if not self._links_by_fd[fd].is_authenticated:  # otherwise the peer may be using it already
                    self._drop(self._links_by_fd[fd])

    def _read_attached(self, fd: int) -> None:
        """Call the handler of a descriptor from `attach`; if it raises, remember that, so that later waits retry it."""
        try:
            self._attached[fd]()
        except Exception:
            self._failed_fd = fd
            raise
        if fd == self._failed_fd:
            self._failed_fd = None

    def _close_unreachable(self) -> None:
        """Close connections to hosts that don't acknowledge; the kernel would retry for a quarter of an hour."""
        for link in [link for link in self._links_by_fd.values() if link.is_host_unreachable]:
            self.on_link_broken(link, "its host does not answer")
            if not link.is_up and link.peer:
                self._suspect(link.peer, "its host does not answer")

    def _accept(self, fd: int) -> None:
        sock = self._listeners.accept(fd)
        if sock is not None:
            self._add_link(sock, initiator=False)

    def _dial_wanted(self) -> None:
        """Dial the workers to which a link was requested, each at most once in `REDIAL_S`."""
        now_s = SYSTEM.monotonic()
        for peer in sorted(self._next_dial_at.keys() - self._dialled.keys()):
            if self._next_dial_at[peer] <= now_s and self._may_link(peer):
                self._next_dial_at[peer] = now_s + REDIAL_S
                self._dial(peer, self._view_addresses[peer])

    def _dial(self, peer: str, address: Mapping[str, object]) -> None:
        """Connect to a peer and begin the handshake; if it can't be reached, report it as possibly failed."""
        try:
            sock = self._listeners.dial(peer, address)
        except OSError as error:
            self._suspect(peer, str(error))
            return
        self._dialled[peer] = self._add_link(sock, initiator=True)
        self._dialled[peer].peer = peer

    def _add_link(self, sock: socket.socket, *, initiator: bool) -> Link:
        """Make a link of a socket that this worker has dialled (`initiator`) or accepted, and begin its handshake."""
        self._listeners.set_options(sock)
        self._epoll.register(sock.fileno(), select.EPOLLIN)
        probe = self._probe.published if sock.family == socket.AF_UNIX else bytes(PROBE_BYTES)
        handshake = Handshake(self._secret, initiator=initiator, context=b"link")
        link = Link(self, sock, handshake, self.worker_id.encode("ascii") + probe)
        self._links_by_fd[link.fd] = link
        link.start()
        return link

    def on_link_up(self, link: Link) -> None:
        """Put an authenticated link to use; of two links to the same worker, keep the newer one.

        Links are opened by the worker with the larger id. A connection from the smaller id is only a request for one,
        so it is dropped.
        """
        if self._remove_from_connecting(link) == (self.worker_id < link.peer):  # the smaller id has opened it
            self._drop(link)
            if link.peer not in self.links:
                self.request_link(link.peer)
            return
        self._next_dial_at.pop(link.peer, None)
        older = self.links.get(link.peer)
        if older is not None:
            self._drop(older)
        self.links[link.peer] = link
        self._epoch_watch.broken_since_s.pop(link.peer, None)
        if self._may_read_peer_memory:
            link.open_memory()
        for frame in self._unsent_notes.pop(link.peer, {}).values():
            link.send(frame)

    def _remove_from_connecting(self, link: Link) -> bool:
        """Remove a link from the connections that are not up yet, and return whether this worker has dialled it."""
        self._listeners.unauthenticated.pop(link.fd, None)
        num_dialled = len(self._dialled)
        self._dialled = {peer: other for peer, other in self._dialled.items() if other is not link}
        return len(self._dialled) < num_dialled

    def on_link_broken(self, link: Link, why: str) -> None:
        """Drop a broken link, and report the peer as suspect; the nodes decide whether the worker is dead."""
        is_current = self.links.get(link.peer) is link
        self.outbox.push()  # what the kernel has taken counts as sent, even if the peer has left since
        self._drop(link)
        if is_current:
            self._epoch_watch.broken_since_s[link.peer] = SYSTEM.monotonic()
        if link.is_up:
            self._suspect(link.peer, why)

    def report_broken_links(self) -> None:
        """Report the peers with broken links as suspect again, as the primary forgets such reports with every view."""
        for peer in self._epoch_watch.broken_since_s:
            self._suspect(peer, "the link is still broken")

    def watch(self, link: Link, events: int) -> None:
        """Choose the epoll events of a link's socket that waits handle."""
        if not link.is_closed:
            self._epoll.modify(link.fd, events)

    def _suspect(self, peer: str, why: str) -> None:
        """Report a peer that can't be reached; its node decides whether it is dead."""
        if self._on_broken is not None:
            self._on_broken(peer, why)

    def _drop(self, link: Link) -> None:
        """Close a connection, and remove it from the poller and from the tables of connections."""
        if link.is_closed:
            return
        self._links_by_fd.pop(link.fd, None)
        self._remove_from_connecting(link)
        with suppress(OSError):
            self._epoll.unregister(link.fd)
        if self.links.get(link.peer) is link:
            del self.links[link.peer]
        link.close()
