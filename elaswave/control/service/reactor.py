"""An epoll event loop with non-blocking streams, and the TCP operations that may block and run outside of it."""

import collections
import contextlib
import errno
import ipaddress
import os
import select
import socket
import threading
from collections.abc import Callable, Sequence

from elaswave.base.clock import Deadline
from elaswave.base.processes import port_holder
from elaswave.control.protocol.handshake import Tls
from elaswave.control.protocol.messages import Address, Message
from elaswave.control.protocol.wire import RECEIVE_BYTES, Channel, Closed, Stream, tune_tcp
from elaswave.errors import LaunchError, ProtocolError

READS_MAX = 16  # limit of reads per connection, and of accepts per listener, in one turn


class Reactor:
    """Calls handlers of readable descriptors; other threads than that of `poll` may only call `wake` and `notify`.

    `after_input` is called after every message, handler and notice, so that what was decided about one input is done
    before the next. An input that was already waiting is dropped if that has closed its connection: otherwise the end
    of one connection would be taken for the end of the connection that replaces it.
    """

    def __init__(self, after_input: Callable[[], None]) -> None:
        self.closed = False
        self._after_input = after_input
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], object]] = {}
        self._writers: dict[int, Stream] = {}
        self._notices: collections.deque[Callable[[], None]] = collections.deque()
        self._lock = threading.Lock()
        self._wakeup = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.watch(self._wakeup, lambda: os.eventfd_read(self._wakeup))

    def wake(self) -> None:
        with self._lock:
            if not self.closed:
                os.eventfd_write(self._wakeup, 1)

    def notify(self, act: Callable[[], None]) -> None:
        """Call `act` in the reactor's thread; after `close`, at once, so that it can release its resources."""
        with self._lock:
            if not self.closed:
                self._notices.append(act)
                os.eventfd_write(self._wakeup, 1)
                return
        act()

    def poll(self, timeout_s: float) -> None:
        ready = self._epoll.poll(timeout_s)
        handlers = [self._handlers[descriptor] for descriptor, _ in ready]
        for (descriptor, events), handler in zip(ready, handlers, strict=True):
            if self._handlers.get(descriptor) is not handler:  # closed meanwhile; its number may be in use again
                continue
            if events & select.EPOLLOUT and descriptor in self._writers:
                self.flush(self._writers[descriptor])
            if events & ~select.EPOLLOUT:
                handler()
                self._after_input()
        while self._notices:
            self._notices.popleft()()
            self._after_input()

    def watch(self, descriptor: int, handler: Callable[[], object]) -> None:
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, select.EPOLLIN)

    def unwatch(self, descriptor: int) -> None:
        if self._handlers.pop(descriptor, None) is not None:
            self._writers.pop(descriptor, None)
            self._epoll.unregister(descriptor)

    def listen(self, listener: socket.socket, meet: Callable[[socket.socket], None]) -> None:
        def accept() -> None:
            for _ in range(READS_MAX):
                try:
                    sock, _ = listener.accept()
                except OSError:
                    return
                meet(sock)

        self.watch(listener.fileno(), accept)

    def close(self) -> None:
        """Stop watching all descriptors; their owners close them."""
        with self._lock:
            self.closed = True
        while self._notices:
            self._notices.popleft()()
        self._handlers.clear()
        self._writers.clear()
        self._epoll.close()
        os.close(self._wakeup)

    def add(self, stream: Stream, handler: Callable[[], None]) -> None:
        self.watch(stream.fileno(), handler)
        self.flush(stream)

    def flush(self, stream: Stream) -> None:
        """Send queued bytes; the next read reports an error."""
        with contextlib.suppress(Closed):
            stream.flush()
        self._want_write(stream)

    def send(self, stream: Stream, message: Message) -> bool:
        try:
            stream.send(message)
        except (Closed, ProtocolError):
            return False
        self._want_write(stream)
        return True

    def _want_write(self, stream: Stream) -> None:
        descriptor = stream.fileno()
        if descriptor not in self._handlers or stream.unsent == (descriptor in self._writers):
            return
        if stream.unsent:
            self._writers[descriptor] = stream
            self._epoll.modify(descriptor, select.EPOLLIN | select.EPOLLOUT)
        else:
            del self._writers[descriptor]
            self._epoll.modify(descriptor, select.EPOLLIN)

    def receive(self, stream: Stream, handle: Callable[[Message], object]) -> Closed | ProtocolError | None:
        """Handle what has arrived; returns why the connection must be closed, if it must."""
        messages = list[Message]()
        error = None
        try:
            for _ in range(READS_MAX):
                more = stream.receive()
                if stream.unsent:
                    self.flush(stream)
                if not more:
                    break
                messages += more
        except (Closed, ProtocolError) as closed:
            error = closed
        try:
            for message in messages:
                handle(message)
                self._after_input()
                if stream.is_closed:
                    return None
        except ProtocolError as wrong:
            error = wrong
        if error is not None:
            # the traceback refers to the callers' frames, which will hold the error: a reference cycle
            error.__traceback__ = error.__context__ = None
        return error

    def close_stream(self, stream: Stream) -> None:
        if not stream.is_closed:
            self.unwatch(stream.fileno())
            with contextlib.suppress(Closed):
                stream.flush()
            stream.close()


# TCP operations that may block: name lookup, listening and connecting. Runs outside the service's event loop.

CONTEXT = b"node"
BACKLOG = 1024
OUTSIDE = ("192.0.2.1", 9)
OUTSIDE_6 = ("2001:db8::1", 9)
"""Documentation addresses (RFC 5737, 3849): no host has them, so the route to them is the default route."""
_NOT_OURS = frozenset({errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EACCES})


def listen(host: str, port: int) -> socket.socket:
    try:
        listener = socket.create_server((host, port), backlog=BACKLOG)
    except OSError as error:
        if error.errno is None or error.errno >= 0:
            raise
        listener = socket.create_server((host, port), family=socket.AF_INET6, backlog=BACKLOG)  # no IPv4 address
    listener.setblocking(False)
    return listener


def listen_on_seed(seed: Address) -> socket.socket | None:
    """A listener at a seed's address; None when that is on another host, or in use."""
    host, port = seed
    try:
        listener = listen(host, port)
    except OSError as error:
        if error.errno in _NOT_OURS:
            return None
        if error.errno is None or error.errno >= 0:
            raise
        is_own_name = socket.gethostname() in (host, host.partition(".")[0])  # a pod starts before its name resolves
        return _listen_anywhere(port) if is_own_name else None
    if _is_exact(host) or not ipaddress.ip_address(listener.getsockname()[0]).is_loopback:
        return listener
    listener.close()  # /etc/hosts may map the host's own name to loopback, where no other host can reach it
    return _listen_anywhere(port)


def _listen_anywhere(port: int) -> socket.socket | None:
    with contextlib.suppress(OSError):
        only_6 = _source_address(OUTSIDE) is None and _source_address(OUTSIDE_6) is not None
        return listen("::" if only_6 else "0.0.0.0", port)
    return None


def _is_exact(host: str) -> bool:
    """Whether it is an address or localhost; any other name may resolve to loopback on its own host."""
    if host == "localhost":
        return True
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def own_address(seeds: Sequence[Address]) -> str | None:
    """This host's address towards the first seed elsewhere; loopback only for loopback seeds, None without a route."""
    found = None
    for seed in seeds:
        address = _source_address(seed)
        if address is None:
            continue
        if _is_exact(seed[0]) or not ipaddress.ip_address(address).is_loopback:
            return address
        found = found or _source_address(OUTSIDE) or _source_address(OUTSIDE_6) or address
    return found


def _source_address(target: Address) -> str | None:
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # sends nothing, only looks up the route
            return str(probe.getsockname()[0])
    return None


def open_listener(seeds: Sequence[Address], bind: str) -> tuple[socket.socket, Address, int | None]:
    """Listen on this host's first free seed, else at `bind`; with the address for others, and the seed's index."""
    for index, seed in enumerate(seeds):
        listener = listen_on_seed(seed)
        if listener is not None:
            return listener, (seed[0], listener.getsockname()[1]), index
    try:
        listener = listen(bind, 0)
    except OSError as error:
        raise LaunchError(
            f"cannot listen on {bind}: {error.strerror or error}; set elasticity.bind to an address of this host"
        ) from error
    everywhere = bind in ("", "0.0.0.0", "::")  # then others reach it at the interface towards the seed
    reached = own_address(seeds[:1]) or socket.gethostname() if everywhere else bind
    return listener, (reached, listener.getsockname()[1]), None


def dial(address: Address, timeout_s: float) -> socket.socket:
    sock = socket.create_connection(address, timeout_s)
    tune_tcp(sock, timeout_s)
    return sock


def holder_of(address: Address) -> str:
    """The process that listens at an address of this host; empty when it is on another host or not visible."""
    host, port = address
    try:
        is_here = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_here = False
    return port_holder(port) if is_here or _source_address(address) == host else ""


def channel_between_nodes(secret: bytes, tls: Tls | None, *, initiator: bool) -> Channel:
    tunnel = None if tls is None else tls.tunnel(initiator=initiator)
    return Channel(secret, initiator=initiator, context=CONTEXT, tunnel=tunnel)


def deliver(address: Address, secret: bytes, tls: Tls | None, message: Message, timeout_s: float) -> None:
    """Connect, authenticate, and deliver one message. Raises OSError or ProtocolError."""
    deadline = Deadline(timeout_s)
    channel = channel_between_nodes(secret, tls, initiator=True)
    channel.send(message)
    with dial(address, timeout_s) as sock:
        while not channel.ready or channel.outgoing:
            sock.settimeout(max(0.001, deadline.left_s()))
            sock.sendall(channel.outgoing)
            channel.outgoing.clear()
            if channel.ready:
                break
            data = sock.recv(RECEIVE_BYTES)
            if not data:
                raise ConnectionResetError("the peer closed the connection")
            channel.receive(data)
