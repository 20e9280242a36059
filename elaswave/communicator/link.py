"""One long-lived connection to another worker: framing, flow control, and a clean restart after an edit.

The link knows no groups: it passes every frame to its owner, which provides the buffers for payload. Workers on one
host also read each other's memory in place (cross-memory attach in MPI libraries). One copy replaces two through a
socket. The kernel may forbid it, so each worker publishes a read probe: random bytes, and their address in its memory.
A peer that reads the same bytes there has access, and to the right process.
https://man7.org/linux/man-pages/man2/process_vm_readv.2.html
"""

import ctypes
import os
import select
import socket
import struct
from array import array
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

import numpy as np

from elaswave.control.protocol.handshake import Handshake
from elaswave.control.protocol.wire import credentials
from elaswave.errors import ProtocolError

PROBE_BYTES = 24
PIECES_MAX = 1024  # Linux's limit for a single read
_TOKEN_BYTES = 16
_PR_SET_PTRACER = 0x59616D61
_LIBC = ctypes.CDLL(None, use_errno=True)

_IO_VECTORS = ctypes.c_void_p, ctypes.c_ulong  # an array of (address, size), and its length
_PROCESS_VM_READV = getattr(_LIBC, "process_vm_readv", None)
if _PROCESS_VM_READV is not None:
    _PROCESS_VM_READV.argtypes = (ctypes.c_int, *_IO_VECTORS, *_IO_VECTORS, ctypes.c_ulong)
    _PROCESS_VM_READV.restype = ctypes.c_ssize_t

Transfer = tuple[int, int, int]  # an address in the peer's memory, one in this process's, and a number of bytes


class ReadProbe:
    def __init__(self) -> None:
        """Make a random token, and publish it with its address: a peer that finds it there can read this memory."""
        self._token = np.frombuffer(os.urandom(_TOKEN_BYTES), np.uint8)
        self.published = struct.pack("<Q", address_of(self._token)) + self._token.tobytes()
        # where the Yama security module restricts access, permit it to this worker's siblings
        _LIBC.prctl(_PR_SET_PTRACER, ctypes.c_ulong(os.getppid()), 0, 0, 0)


class PeerMemory:
    def __init__(self, pid: int) -> None:
        self._pid = pid

    def read(self, address: int, out: np.ndarray) -> bool:
        """Fill a flat uint8 array; false when the process has ended, or the address isn't mapped there."""
        return self.copy([(address, address_of(out), len(out))])

    def copy(self, transfers: Sequence[Transfer]) -> bool:
        """Copy pieces of the process's memory; return False if it has ended, or an address isn't mapped there.

        Each transfer is (address there, address here, number of bytes).
        """
        while transfers := [transfer for transfer in transfers if transfer[2]]:
            num_read = self._copy_some(transfers[:PIECES_MAX])
            if num_read <= 0:
                return False
            transfers = _left_after(transfers, num_read)
        return True

    def _copy_some(self, transfers: Sequence[Transfer]) -> int:
        """Copy with one system call, and return the number of bytes copied, or -1.

        Linux copies at most a little less than 2 GiB in one call.
        """
        if _PROCESS_VM_READV is None:
            return -1
        remote = array("Q")
        local = array("Q")
        for source, target, num_bytes in transfers:
            remote.extend((source, num_bytes))
            local.extend((target, num_bytes))
        count = len(transfers)
        num_read: int = _PROCESS_VM_READV(self._pid, local.tobytes(), count, remote.tobytes(), count, 0)
        return num_read


def _left_after(transfers: Sequence[Transfer], num_copied: int) -> list[Transfer]:
    """Return the transfers that remain after their first `num_copied` bytes have been copied."""
    for index, (source, target, num_bytes) in enumerate(transfers):
        if num_copied < num_bytes:
            return [(source + num_copied, target + num_copied, num_bytes - num_copied), *transfers[index + 1 :]]
        num_copied -= num_bytes
    return []


def attach_peer_memory(sock: socket.socket, probe: bytes) -> PeerMemory | None:
    """Return access to the memory of a unix socket's peer, which has sent `probe`; None if it can't be read."""
    if len(probe) != PROBE_BYTES:
        return None
    memory = PeerMemory(credentials(sock)[0])  # the peer's pid
    token = np.empty(_TOKEN_BYTES, np.uint8)
    (address,) = struct.unpack_from("<Q", probe)
    return memory if memory.read(address, token) and token.tobytes() == probe[-_TOKEN_BYTES:] else None


def address_of(array: np.ndarray) -> int:
    address: int = array.__array_interface__["data"][0]
    return address


HEADER = struct.Struct("<BBHIIIQQ")
HEADER_BYTES = HEADER.size
FRAME_BYTES_MAX = 1 << 20
INLINE_BYTES_MAX = 32 << 10
ID_BYTES = 12
HELLO_BYTES = HEADER_BYTES + ID_BYTES + PROBE_BYTES
LAST_FLAG = 1


class FrameKind:
    """The kinds of frames; each comment gives the meaning of `size`; `place`. No enum, as its members are slow."""

    HELLO = 1  # size of the worker id and the read probe that follow; 0
    DATA = 2  # bytes that follow
    NOTE = 3  # bytes that follow, in one round of a collective: one per sender and tag; 0
    READER = 4  # 0; 0: the sender can read all memory of the receiver
    OFFER = 5  # bytes in the sender's memory; their address there
    LOAN = 6  # the same, of a copy that the sender keeps until it is taken
    TAKEN = 7  # 0; address of an offer of the receiver that the sender has read
    EPOCH = 8  # 0; 1: the sender waits for the receiver, and asks for its epoch if that is newer; 0: the answer
    PROGRESS = 9  # 0; 0: the sender advances in a long task, for which the receiver may be waiting


FRAME_KINDS = frozenset(range(FrameKind.HELLO, FrameKind.PROGRESS + 1))
WITH_PAYLOAD = frozenset((FrameKind.DATA, FrameKind.NOTE))  # frames that are followed by a payload


class Frame(NamedTuple):
    kind: int
    last: bool
    group: int
    epoch: int
    tag: int
    size: int
    place: int


def pack(
    kind: int, *, last: bool = False, group: int = 0, epoch: int = 0, tag: int = 0, size: int = 0, place: int = 0
) -> bytes:
    """Return a frame's header; `FrameKind` says what `size` and `place` mean for each kind."""
    return HEADER.pack(kind, LAST_FLAG if last else 0, 0, group, epoch, tag, size, place)


def parse(buffer: bytes, offset: int) -> Frame:
    """Parse the header at `offset`; raises ProtocolError when the kind is unknown, or a size is above its limit."""
    kind, flags, _, group, epoch, tag, size, place = HEADER.unpack_from(buffer, offset)
    if kind not in FRAME_KINDS:
        raise ProtocolError(f"unknown frame kind {kind}")
    if kind in WITH_PAYLOAD and size > (bound := FRAME_BYTES_MAX if kind == FrameKind.DATA else INLINE_BYTES_MAX):
        raise ProtocolError(f"the peer sent a frame of {size} bytes; the limit is {bound}")
    if kind in (FrameKind.OFFER, FrameKind.LOAN) and size > FRAME_BYTES_MAX:
        raise ProtocolError(f"the peer sent an offer of {size} bytes; the limit is {FRAME_BYTES_MAX}")
    return Frame(kind, bool(flags & LAST_FLAG), group, epoch, tag, size, place)


READ_BYTES = 16 << 10
READS_MAX = 64  # limit of reads from one link in one turn
BUFFERS_MAX = 32
EARLY_BYTES_MAX = 1 << 30
"""A peer that is ahead in a recovery may send all parts of a shard, and waits then. Collectives send less ahead."""
SYN_SENT = 2
RETRIES_MAX = 4
DIAL_RETRIES_MAX = 2
"""A host counts as unreachable after this many TCP retransmissions without an acknowledgement: about 3 s."""


class LinkOwner(Protocol):
    """The communicator, as far as a link calls it."""

    def payload_target(self, link: Link, frame: Frame) -> memoryview: ...

    def on_frame(self, link: Link, frame: Frame, payload: bytes | memoryview | None) -> None: ...

    def on_link_up(self, link: Link) -> None: ...

    def on_link_broken(self, link: Link, why: str) -> None: ...

    def watch(self, link: Link, events: int) -> None: ...


class _QueuedFrame:
    """A queued frame; `started` once the kernel has accepted its first byte."""

    __slots__ = ("rest", "started")

    def __init__(self, rest: list[memoryview], *, started: bool = False) -> None:
        self.rest = rest
        self.started = started


class Link:
    """A connection to another worker, from its handshake on.

    Attributes:
        is_up: both sides have authenticated and sent their hello; `peer` is empty before.
        memory: all memory of the peer, if it can be read.
        peer_reads_memory: the peer can read all memory of this worker.
        offers: how many offered pieces of messages in flight the peer has not read yet.
        loans: by address, copies that were offered, and that the peer has not read yet.
        is_write_closed: the peer doesn't read any more; what it has sent is still read to the end.
    """

    def __init__(self, owner: LinkOwner, sock: socket.socket, handshake: Handshake, hello: bytes) -> None:
        """Wrap a socket; `hello`, this worker's id and read probe, is sent once the handshake has succeeded."""
        sock.setblocking(False)
        self._owner = owner
        self.sock = sock
        self.fd = sock.fileno()
        self._handshake = handshake
        self._hello = hello
        self.is_on_same_host = sock.family == socket.AF_UNIX
        self.peer = ""
        self.is_up = False
        self.is_closed = False
        self.is_write_closed = False
        self.memory: PeerMemory | None = None
        self.peer_reads_memory = False
        self.offers = 0
        self._early_bytes = 0
        self.loans: dict[int, np.ndarray] = {}
        self._late_loans = self.loans  # those of the previous epoch, which a late peer may still read
        self._peer_probe = b""
        self._queue: deque[_QueuedFrame] = deque()
        self._wants_write = False
        self._is_paused = False
        self._unparsed = b""
        self._frame: Frame | None = None
        self._payload_rest: memoryview | None = None
        self._payload_missing_bytes = 0
        self._payload: memoryview | None = None

    def start(self) -> None:
        self._send_introduction(self._handshake.hello())

    def _send_introduction(self, data: bytes) -> None:
        """Send a part of the handshake or of the hello; unlike other frames, it is not dropped at a new epoch."""
        self._enqueue(_QueuedFrame([memoryview(data)], started=True))

    def open_memory(self) -> None:
        """Begin to read the peer's memory in place, if that is permitted, and notify the peer."""
        self.memory = attach_peer_memory(self.sock, self._peer_probe) if self.is_on_same_host else None
        if self.memory is not None:
            self.send(pack(FrameKind.READER))

    def read_peer_memory(self, address: int, out: np.ndarray) -> bool:
        """Fill `out` from the peer's memory; false when that can't be read any more."""
        return self.memory is not None and not self.is_closed and self.memory.read(address, out)

    def send(self, header: bytes, payload: memoryview | None = None) -> None:
        """Queue a frame, and send as much as the kernel accepts; `payload` must not change until all is sent."""
        if self.is_closed or self.is_write_closed:
            return
        queued = _QueuedFrame([memoryview(header)] if payload is None else [memoryview(header), payload])
        if self._queue:
            self._enqueue(queued)
            return
        try:
            sent = self.sock.send(header) if payload is None else self.sock.sendmsg(queued.rest)
        except BlockingIOError:
            sent = 0
        except OSError:
            self._stop_writing()
            return
        if _advance(queued, sent) < 0:  # a part is still unsent
            self._enqueue(queued)

    @property
    def is_authenticated(self) -> bool:
        return self._handshake.done

    @property
    def is_idle(self) -> bool:
        """Whether the kernel has taken all that was queued, and the peer still reads."""
        return not self._queue and not self.is_write_closed

    @property
    def is_host_unreachable(self) -> bool:
        """Whether the peer's host has stopped acknowledging; it still does when only the worker doesn't read."""
        if self.is_on_same_host:
            return False
        # The first three bytes of `struct tcp_info`.
        state, _, retries = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
        return retries >= (DIAL_RETRIES_MAX if state == SYN_SENT else RETRIES_MAX)

    def _enqueue(self, queued: _QueuedFrame) -> None:
        if not self.is_write_closed:
            self._queue.append(queued)
            self.flush()

    def _stop_writing(self) -> None:
        """Stop writing after an error. The socket may still hold the peer's last messages, so reading goes on."""
        self.is_write_closed = True
        self._queue.clear()

    def flush(self) -> None:
        """Send queued frames until the socket is full; while some remain, have the owner watch for room in it."""
        try:
            while self._queue:
                self._send_some()
        except BlockingIOError:
            pass
        except OSError:
            self._stop_writing()
        if self._wants_write != bool(self._queue):
            self._wants_write = bool(self._queue)
            self._watch()

    def count_early(self, num_bytes: int) -> None:
        """Count bytes that wait for their receive, or no longer do. Above a limit, nothing more is read."""
        self._early_bytes += num_bytes
        if self._is_paused != (self._early_bytes > EARLY_BYTES_MAX):
            self._is_paused = not self._is_paused
            self._watch()

    def _watch(self) -> None:
        reading = 0 if self._is_paused else select.EPOLLIN
        self._owner.watch(self, reading | (select.EPOLLOUT if self._wants_write else 0))

    def _send_some(self) -> None:
        """Send the first queued frames with one system call, and remove those that are complete."""
        buffers: list[memoryview] = []
        for queued in self._queue:
            buffers += queued.rest
            if len(buffers) >= BUFFERS_MAX:
                break
        sent = self.sock.sendmsg(buffers) if len(buffers) > 1 else self.sock.send(buffers[0])
        while self._queue and (sent := _advance(self._queue[0], sent)) >= 0:
            self._queue.popleft()

    def leave_epoch(self) -> None:
        """Abandon the messages of the old membership epoch, so that the connection can be reused in the next one.

        Unsent frames are dropped, a half-sent one is finished, and the rest of a half-received payload is discarded.
        """
        self.offers = 0
        self._late_loans = self.loans  # keep these copies alive, as a peer in the old view may still read them
        self.loans = {}
        self._queue = deque(queued for queued in self._queue if queued.started)
        if self._payload_rest is not None:
            self._payload_rest = memoryview(bytearray(self._payload_missing_bytes))

    def on_event(self, mask: int) -> None:
        """Write and read as the epoll event `mask` allows, and tell the communicator if the connection has broken."""
        if mask & select.EPOLLOUT:
            self.flush()
        if mask & ~select.EPOLLOUT and not self.is_closed:
            try:
                self._read()
            except BlockingIOError:
                return
            except (OSError, ProtocolError) as error:
                self._owner.on_link_broken(self, str(error))

    def _read(self) -> None:
        """Read what has arrived, and pass complete frames on; reads are limited, so that other links get a turn."""
        while not self.is_up:
            if not self._read_introduction():
                return
        for _ in range(READS_MAX):
            if self.is_closed:
                return
            if self._payload_missing_bytes:
                if not self._read_payload() or self._is_paused:
                    return
                continue
            data = self.sock.recv(READ_BYTES)
            if not data:
                raise ProtocolError("the peer closed the connection")
            self._parse(self._unparsed + data if self._unparsed else data)
            if self._is_paused or (len(data) < READ_BYTES and not self._payload_missing_bytes):
                return

    def _read_payload(self) -> bool:
        """Read more of a half-received payload into its target, and pass the frame to the owner once it is complete."""
        assert self._payload_rest is not None
        num_read = self.sock.recv_into(self._payload_rest, self._payload_missing_bytes)
        if not num_read:
            raise ProtocolError("the peer closed the connection")
        self._payload_missing_bytes -= num_read
        self._payload_rest = self._payload_rest[num_read:]
        if self._payload_missing_bytes:
            return True
        frame = self._frame
        self._frame = None
        self._payload_rest = None
        assert frame is not None
        self._owner.on_frame(self, frame, self._payload)
        return True

    def _parse(self, data: bytes) -> None:
        """Pass the complete frames in `data` to the owner, and keep an incomplete header or payload for later reads."""
        offset = 0
        end = len(data)
        while end - offset >= HEADER_BYTES and not self.is_closed:
            frame = parse(data, offset)
            offset += HEADER_BYTES
            if frame.kind not in WITH_PAYLOAD:
                self._owner.on_frame(self, frame, None)
                continue
            available = end - offset
            if available >= frame.size:
                payload = data[offset : offset + frame.size]
                offset += frame.size
                self._owner.on_frame(self, frame, payload)
                continue
            target = self._owner.payload_target(self, frame)
            target[:available] = data[offset:]
            self._frame = frame
            self._payload = target
            offset = end
            self._payload_rest = target[available:]
            self._payload_missing_bytes = frame.size - available
            break
        self._unparsed = data[offset:] if not self._payload_missing_bytes else b""

    def _read_introduction(self) -> bool:
        """Read the next part of the handshake, or of the peer's hello that follows it."""
        wanted = self._handshake.wanted_bytes
        if wanted:
            data = self.sock.recv(wanted)
            if not data:
                raise ProtocolError("the peer closed the connection before its hello")
            answer = self._handshake.receive(data)
            if answer is not None:
                self._send_introduction(answer)
            if self._handshake.done:
                self._send_introduction(pack(FrameKind.HELLO, size=len(self._hello)) + self._hello)
            return True
        data = self.sock.recv(HELLO_BYTES - len(self._unparsed))
        if not data:
            raise ProtocolError("the peer closed the connection before its hello")
        self._unparsed += data
        if len(self._unparsed) == HELLO_BYTES:
            self._accept_hello(self._unparsed)
        return True

    def _accept_hello(self, data: bytes) -> None:
        """Take the peer's id and read probe from its first frame, and tell the communicator that the link is up."""
        frame = parse(data, 0)
        self._unparsed = b""
        if frame.kind != FrameKind.HELLO or frame.size != ID_BYTES + PROBE_BYTES:
            raise ProtocolError("the peer's first frame is not a hello")
        self.peer = data[HEADER_BYTES:-PROBE_BYTES].decode("ascii", "replace")
        self._peer_probe = data[-PROBE_BYTES:]
        self.is_up = True
        self._owner.on_link_up(self)

    def shut_down(self) -> None:
        """Break the connection, from any thread: both ends find it closed."""
        with suppress(OSError):  # it is closed already
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.is_closed = True
        self._queue.clear()
        self.sock.close()


def _advance(queued: _QueuedFrame, sent: int) -> int:
    """Remove `sent` bytes from a frame; returns the rest of `sent`, or -1 if the frame isn't complete."""
    while queued.rest and sent >= len(queued.rest[0]):
        sent -= len(queued.rest.pop(0))
        queued.started = True
    if not queued.rest:
        return sent
    if sent:
        queued.rest[0] = queued.rest[0][sent:]
        queued.started = True
    return -1
