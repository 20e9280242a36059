"""Messages in flight: sends that are not complete, received frames, and when a wait for more is in vain."""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np

from elaswave.communicator.link import FRAME_BYTES_MAX, INLINE_BYTES_MAX, Frame, FrameKind, Link, address_of, pack
from elaswave.errors import ProtocolError

Key = tuple[str, int, int, int]
"""The key of a message: peer, group, epoch, tag. Messages with the same key arrive in the order in which they were
sent."""

OFFER_BYTES = FRAME_BYTES_MAX
OFFERS_MAX = 4  # limit of offered pieces that a peer has not read yet, so that it can handle other messages in between
UNASKED_BYTES_MAX = 64 << 20  # a larger message of low priority enters a socket only once its receive is posted
LOAN_BYTES_MIN = 128 << 10  # the kernel takes smaller messages at once, also where it limits the buffers of sockets


class PendingMessage:
    __slots__ = ("done", "peer")

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.done = False


class Receive(PendingMessage):
    __slots__ = ("buffer", "received_bytes", "view")

    def __init__(self, peer: str, buffer: np.ndarray) -> None:
        """Track a non-blocking receive from `peer`, which fills `buffer` as the bytes arrive."""
        super().__init__(peer)
        self.buffer = buffer
        self.view = buffer.data
        self.received_bytes = 0


class Send(PendingMessage):
    __slots__ = ("buffer", "has_asked", "key", "low_priority", "sent_bytes")

    def __init__(self, key: Key, buffer: np.ndarray, low_priority: bool) -> None:
        """Track a non-blocking send of `buffer` to the peer that is the first item of `key`."""
        super().__init__(key[0])
        self.key = key
        self.buffer = buffer
        self.low_priority = low_priority
        self.sent_bytes = 0
        self.has_asked = False

    def push(self, link: Link) -> None:
        """Send as much of the message as the connection allows, and set `done` once the buffer may change again.

        A peer on this host reads a large message from this process's memory. With `low_priority` it reads the buffer
        itself (offers), and otherwise copies of it (loans). All but tiny messages of low priority are offered: in a
        full socket, an activation would wait behind them until this worker has ended its next pass.
        """
        if self.low_priority and link.peer_reads_memory and len(self.buffer) > INLINE_BYTES_MAX:
            self._push_offers(link)
        elif not self.low_priority and link.peer_reads_memory and len(self.buffer) > LOAN_BYTES_MIN:
            self._push_loans(link)
        elif self.low_priority and len(self.buffer) > UNASKED_BYTES_MAX and (link.offers or not self.has_asked):
            self._ask(link)
        elif self.sent_bytes < max(len(self.buffer), 1):  # an empty message needs a frame, too
            self._push_inline(link)
        elif link.is_idle:
            self.done = True

    def _ask(self, link: Link) -> None:
        """Send an empty offer, which the peer takes once it has posted the receive.

        A whole shard that came earlier would fill the link, and hold up what the peer needs before it can post.
        """
        if not self.has_asked:
            _, group, epoch, tag = self.key
            link.send(pack(FrameKind.OFFER, group=group, epoch=epoch, tag=tag))
            link.offers += 1
            self.has_asked = True

    def _push_offers(self, link: Link) -> None:
        """Send the addresses of the buffer's pieces, so that a peer on this host reads them in place.

        A final empty frame confirms that the buffer didn't change meanwhile.
        """
        _, group, epoch, tag = self.key
        total = len(self.buffer)
        address = address_of(self.buffer)
        while self.sent_bytes < total and link.offers < OFFERS_MAX:
            size = min(OFFER_BYTES, total - self.sent_bytes)
            link.send(
                pack(FrameKind.OFFER, group=group, epoch=epoch, tag=tag, size=size, place=address + self.sent_bytes)
            )
            self.sent_bytes += size
            link.offers += 1
        if self.sent_bytes == total and not link.offers and not link.is_closed:
            link.send(pack(FrameKind.DATA, last=True, group=group, epoch=epoch, tag=tag))
            self.done = True

    def _push_loans(self, link: Link) -> None:
        """Send the addresses of copies of the buffer's pieces (loans), which a peer on this host reads in place.

        Through a full socket, the peer would have to wait until this worker makes progress again.
        """
        _, group, epoch, tag = self.key
        total = len(self.buffer)
        while self.sent_bytes < total and len(link.loans) < OFFERS_MAX and not link.is_closed:
            piece = self.buffer[self.sent_bytes : self.sent_bytes + OFFER_BYTES].copy()
            self.sent_bytes += len(piece)
            place = address_of(piece)
            link.loans[place] = piece
            last = self.sent_bytes == total
            link.send(pack(FrameKind.LOAN, last=last, group=group, epoch=epoch, tag=tag, size=len(piece), place=place))
        self.done = self.sent_bytes == total

    def _push_inline(self, link: Link) -> None:
        """Send the buffer's bytes through the socket; with low priority, pause whenever the connection has a queue."""
        _, group, epoch, tag = self.key
        total = len(self.buffer)
        view = self.buffer.data
        for start in range(self.sent_bytes, max(total, 1), FRAME_BYTES_MAX):
            if self.low_priority and not link.is_idle:
                return
            size = min(FRAME_BYTES_MAX, total - start)
            last = start + size == total
            header = pack(FrameKind.DATA, last=last, group=group, epoch=epoch, tag=tag, size=size)
            link.send(header, view[start : start + size])
            self.sent_bytes = start + max(size, 1)  # an empty message counts as one byte, to mark it as sent
        self.done = link.is_idle


class Outbox:
    """Incomplete sends per peer. Those of low priority, such as snapshots, never hold up a pipeline's activations."""

    def __init__(self, links: Mapping[str, Link], request_link: Callable[[str], None] = lambda _: None) -> None:
        """Set up the queues of unfinished sends, by priority. `request_link` asks for a connection to a peer."""
        self._links = links
        self._request_link = request_link
        self._urgent: deque[Send] = deque()
        self._low_priority: deque[Send] = deque()

    def __bool__(self) -> bool:
        return bool(self._urgent or self._low_priority)

    def start(self, key: Key, buffer: np.ndarray, *, low_priority: bool = False) -> Send:
        """Begin to send a flat uint8 array; it must not change until the handle is done.

        `key` is (peer, group, epoch, tag). Other messages may overtake one with `low_priority`.
        """
        send = Send(key, buffer, low_priority)
        peer = key[0]
        link = self._links.get(peer)
        earlier_sends = (*self._urgent, *self._low_priority) if low_priority else self._urgent
        if link is None:
            self._request_link(peer)
        elif not any(other.peer == peer for other in earlier_sends):
            send.push(link)
        if not send.done:
            (self._low_priority if low_priority else self._urgent).append(send)
        return send

    def push(self) -> None:
        """Advance all incomplete sends as far as their links allow, the urgent ones first."""
        blocked: set[str] = set()
        self._urgent = self._push_each(self._urgent, blocked)
        self._low_priority = self._push_each(self._low_priority, blocked)

    def _push_each(self, sends: deque[Send], blocked: set[str]) -> deque[Send]:
        """Advance these sends in order, and return the incomplete ones.

        `blocked` collects the peers with an incomplete send, which later sends to them must not overtake.
        """
        waiting: deque[Send] = deque()
        for send in sends:
            link = self._links.get(send.peer)
            if link is not None and send.peer not in blocked:
                send.push(link)
            if not send.done:
                blocked.add(send.peer)
                waiting.append(send)
        return waiting

    def clear(self) -> None:
        self._urgent.clear()
        self._low_priority.clear()


NOTES_MAX = 1 << 14

Payload = bytes | memoryview
EarlyFrame = tuple[Link, Frame, Payload | None]
"""A frame that arrived before its receive was posted, and its payload."""


class Inbox:
    """Received frames of this epoch and newer ones.

    Attributes:
        newest_peer_epoch: the newest epoch in which one of `members` has sent a frame.
        num_progress_frames: how many progress frames have arrived, in any epoch.
        progressing_peers: the peers that have sent a progress frame in this epoch that is not passed on yet.
    """

    def __init__(self) -> None:
        """Set up the tables that match incoming frames with posted receives, and buffer the frames that come early."""
        self.epoch = 0
        self.newest_peer_epoch = 0
        self.num_progress_frames = 0
        self.progressing_peers = set[str]()
        self.members: set[str] = set()
        self.notes: dict[Key, Payload] = {}
        self._posted: dict[Key, deque[Receive]] = {}
        self._early_frames: dict[Key, deque[EarlyFrame]] = {}
        # Keys of which a piece couldn't be read from a dead sender; later frames must not take its place.
        self._keys_with_gap = set[Key]()
        self._links_awaiting_epoch: dict[str, Link] = {}  # peers that want to hear of this worker's next epoch

    def enter(self, epoch: int, members: set[str]) -> None:
        """Enter a new membership epoch: drop all posted receives, and the messages of older epochs."""
        self.epoch = epoch
        self.members = members
        self.progressing_peers.clear()
        while self._links_awaiting_epoch:
            self._tell_epoch(self._links_awaiting_epoch.popitem()[1])
        self._posted.clear()
        # A key is (peer, group, epoch, tag).
        for key in [key for key in self._early_frames if key[2] < epoch]:
            self._discard_early_frames(key)
        self._keys_with_gap = {key for key in self._keys_with_gap if key[2] >= epoch}
        for key in [key for key in self.notes if key[2] < epoch]:
            del self.notes[key]

    def post(self, key: Key, buffer: np.ndarray) -> Receive:
        """Begin to receive the next message of a key into `buffer`, starting with frames that have arrived early."""
        receive = Receive(key[0], buffer)  # a key begins with the sender's id
        self._posted.setdefault(key, deque()).append(receive)
        while not receive.done and self._next_receive(key) is receive:
            if (early := _pop(self._early_frames, key)) is None:
                break
            link, frame, payload = early
            link.count_early(-frame.size)
            self._deliver(link, frame, payload, key, receive)
        return receive

    def payload_target(self, link: Link, frame: Frame) -> memoryview:
        """Return the memory to read a frame's payload into: the posted receive's if it fits, or else new memory."""
        if frame.kind == FrameKind.DATA and frame.epoch >= self.epoch:
            receive = self._next_receive((link.peer, frame.group, frame.epoch, frame.tag))
            if receive is not None and len(receive.view) - receive.received_bytes >= frame.size:
                return receive.view[receive.received_bytes : receive.received_bytes + frame.size]
        return memoryview(bytearray(frame.size))

    def on_frame(self, link: Link, frame: Frame, payload: Payload | None) -> None:
        """Handle a received frame: act on a control frame, store a short message, and deliver or buffer data."""
        kind = frame.kind
        epoch = frame.epoch
        if kind == FrameKind.READER:
            link.peer_reads_memory = link.is_on_same_host  # a worker on another host can't read this memory
            return
        if kind == FrameKind.PROGRESS:
            self.num_progress_frames += 1
            if epoch == self.epoch:
                self.progressing_peers.add(link.peer)
            return
        if kind == FrameKind.EPOCH and frame.place:  # the peer asks to be told of a newer epoch
            self._links_awaiting_epoch[link.peer] = link
        if epoch < self.epoch:
            if kind == FrameKind.EPOCH and self._links_awaiting_epoch.pop(link.peer, None):
                self._tell_epoch(link)
            return
        if kind == FrameKind.TAKEN:
            _release_offer(link, frame.place)
            return
        if epoch > self.epoch and epoch > self.newest_peer_epoch and link.peer in self.members:
            self.newest_peer_epoch = epoch
        if kind == FrameKind.EPOCH:
            return
        key = (link.peer, frame.group, epoch, frame.tag)
        if kind == FrameKind.NOTE:
            if len(self.notes) >= NOTES_MAX:
                raise ProtocolError(f"more than {NOTES_MAX} notes have arrived for which nothing waits")
            self.notes[key] = payload or b""
        elif key in self._keys_with_gap:
            return
        elif (receive := self._next_receive(key)) is not None:
            self._deliver(link, frame, payload, key, receive)
        else:
            self._keep_early_frame(link, frame, payload, key)

    def _tell_epoch(self, link: Link) -> None:
        """Tell a worker that waits for this one in an older epoch that it waits in vain."""
        link.send(pack(FrameKind.EPOCH, epoch=self.epoch))

    def _deliver(self, link: Link, frame: Frame, payload: Payload | None, key: Key, receive: Receive) -> None:
        """Put a frame's data into the buffer of a posted receive, and complete the receive with its last frame.

        An offer or a loan has only an address, so its data is read from the sender's memory.
        """
        start = receive.received_bytes
        stop = receive.received_bytes + frame.size
        if stop > len(receive.view) or (frame.last and stop != len(receive.view)):
            raise ProtocolError(f"worker {link.peer} sent {stop} bytes for a receive of {len(receive.view)}")
        if frame.kind in (FrameKind.OFFER, FrameKind.LOAN):
            if not _read_offer(link, frame, receive.buffer[start:stop]):
                self._keys_with_gap.add(key)
                self._discard_early_frames(key)
                return
        elif isinstance(payload, bytes) or (payload is not None and payload.obj is not receive.view.obj):
            receive.view[start:stop] = payload  # unless the socket has read it into place
        receive.received_bytes = stop
        if frame.last:
            receive.done = True
            _pop(self._posted, key)

    def _keep_early_frame(self, link: Link, frame: Frame, payload: Payload | None, key: Key) -> None:
        """Keep a frame that has arrived before its receive was posted."""
        # A loan's data is in the sender's memory. Fetch it now: the sender stalls while too many pieces are unread.
        if frame.kind == FrameKind.LOAN:
            copy = np.empty(frame.size, np.uint8)
            if not _read_offer(link, frame, copy):
                self._keys_with_gap.add(key)
                return
            frame = frame._replace(kind=FrameKind.DATA)
            payload = copy.data
        link.count_early(frame.size)
        self._early_frames.setdefault(key, deque()).append((link, frame, payload))

    def _discard_early_frames(self, key: Key) -> None:
        for link, frame, _ in self._early_frames.pop(key, ()):
            link.count_early(-frame.size)

    def _next_receive(self, key: Key) -> Receive | None:
        queue = self._posted.get(key)
        return queue[0] if queue else None


def _pop[T](queues: dict[Key, deque[T]], key: Key) -> T | None:
    """Remove and return the first item of a key's queue, or None.

    An emptied queue is deleted, as every operation has a key of its own.
    """
    queue = queues.get(key)
    if not queue:
        return None
    first = queue.popleft()
    if not queue:
        del queues[key]
    return first


def _read_offer(link: Link, frame: Frame, out: np.ndarray) -> bool:
    """Read the data that a frame points to in the peer's memory into `out`, and confirm that to the peer.

    Returns false when that memory can't be read any more.
    """
    if frame.size and not link.read_peer_memory(frame.place, out):
        return False
    link.send(pack(FrameKind.TAKEN, epoch=frame.epoch, place=frame.place))
    return True


def _release_offer(link: Link, place: int) -> None:
    """Record that the peer has read a piece of a message at the address `place` in this process; free it if a copy."""
    if link.loans.pop(place, None) is not None:
        return
    if not link.offers:
        raise ProtocolError(f"worker {link.peer} confirmed an offer that was not made")
    link.offers -= 1


LEFT_BEHIND_S = 1.0  # how long a wait that can't complete in this epoch waits for the next view


@dataclass(slots=True)
class EpochWatch:
    """The signs that the current epoch is over."""

    epoch: int = 0  # of the worker's view
    # epoch of the first view that invalidates the current work; has no effect once that is entered
    interrupted_by_epoch: int = 0
    broken_since_s: dict[str, float] = field(default_factory=dict)  # by worker, when the link to it broke
    _ahead_since_s: float | None = None

    def enter(self, epoch: int) -> None:
        self.epoch = epoch
        self._ahead_since_s = None
        self.broken_since_s.clear()

    def epoch_to_await(self, now: float, newest_peer_epoch: int, needs: Callable[[], Iterable[str]]) -> int | None:
        """Return the newer membership epoch to wait for if the current one is evidently over, or else None.

        `needs` returns the workers whose messages are missing.
        """
        if self.interrupted_by_epoch > self.epoch:
            return self.interrupted_by_epoch
        # A peer may be in a newer epoch for a moment, just because it has finished the step first.
        if newest_peer_epoch > self.epoch:
            if self._ahead_since_s is None:
                self._ahead_since_s = now
            if now - self._ahead_since_s > LEFT_BEHIND_S:
                return newest_peer_epoch
        long_ago_s = now - LEFT_BEHIND_S  # if a needed link broke before, a view without the lost worker is due
        if self.broken_since_s and any(self.broken_since_s.get(peer, long_ago_s) < long_ago_s for peer in needs()):
            return self.epoch + 1
        return None
