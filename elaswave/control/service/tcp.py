"""TCP operations that may block: name lookup, listening and connecting. They run outside the service's event loop."""

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Sequence

from elaswave.base import interfaces
from elaswave.base.clock import Deadline
from elaswave.base.processes import port_holder
from elaswave.base.topology import is_loopback
from elaswave.control.protocol.messages import Address, Message
from elaswave.control.protocol.tls import Tls
from elaswave.control.protocol.wire import RECEIVE_BYTES, Channel, tune_tcp
from elaswave.errors import LaunchError

CONTEXT = b"node"
BACKLOG = 1024
OUTSIDE = ("192.0.2.1", 9)
OUTSIDE_6 = ("2001:db8::1", 9)
"""Documentation addresses (RFC 5737, 3849): no host has them, so the route to them is the default route."""
EVERYWHERE = ("", "0.0.0.0", "::")  # to listen there is possible, but others need another address
_NOT_OURS = frozenset({errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EACCES})


def listen(host: str, port: int) -> socket.socket:
    """Return a non-blocking listener; it uses IPv6 if the host has no IPv4 address."""
    try:
        listener = socket.create_server((host, port), backlog=BACKLOG)
    except OSError as error:
        if error.errno is None or error.errno >= 0:  # only a failed name lookup has a negative code
            raise
        listener = socket.create_server((host, port), family=socket.AF_INET6, backlog=BACKLOG)  # no IPv4 address
    listener.setblocking(False)
    return listener


def listen_on_seed(seed: Address) -> socket.socket | None:
    """Return a listener at a seed's address; None if that address is on another host, or in use."""
    host, port = seed
    try:
        listener = listen(host, port)
    except OSError as error:
        if error.errno in _NOT_OURS:
            return None
        if error.errno is None or error.errno >= 0:  # only a failed name lookup has a negative code
            raise
        is_own_name = socket.gethostname() in (host, host.partition(".")[0])  # a pod starts before its name resolves
        return _listen_anywhere(port) if is_own_name else None
    if _is_ip_or_localhost(host) or not ipaddress.ip_address(listener.getsockname()[0]).is_loopback:
        return listener
    listener.close()  # /etc/hosts may map the host's own name to loopback, where no other host can reach it
    return _listen_anywhere(port)


def _listen_anywhere(port: int) -> socket.socket | None:
    """Return a listener at a port on all interfaces, with IPv6 if this host's address is one; None on failure."""
    with contextlib.suppress(OSError):
        only_6 = ":" in (_default_address() or _likeliest_address() or "")
        return listen("::" if only_6 else "0.0.0.0", port)
    return None


def _is_ip_or_localhost(host: str) -> bool:
    """Return whether `host` is an IP address or localhost. Any other name may resolve to loopback on its own host."""
    if host == "localhost":
        return True
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def own_address(seeds: Sequence[Address]) -> str | None:
    """Return this host's address on the route to the first suitable seed; None without a route to any seed.

    It is loopback only for loopback seeds, and on a host that has nothing else.
    """
    fallback = None
    for seed in seeds:
        address = _source_address(seed)
        if address is None:
            continue
        if is_loopback(seed[0]) or not is_loopback(address):
            return address
        fallback = fallback or _default_address() or _likeliest_address() or address
    return fallback


def routed_address(seeds: Sequence[Address]) -> str | None:
    """Return a non-loopback address of this host: the first on a route to a seed, or else that of the default route."""
    addresses = filter(None, map(_source_address, seeds))
    return next((address for address in addresses if not is_loopback(address)), None) or _default_address()


def _default_address() -> str | None:
    """Return this host's address on its default route; None without one."""
    addresses = filter(None, map(_source_address, (OUTSIDE, OUTSIDE_6)))
    return next((address for address in addresses if not is_loopback(address)), None)


def _likeliest_address() -> str | None:
    interface = interfaces.likeliest(interfaces.of_this_host())
    return None if interface is None else interface.address


def is_this_host(host: str) -> bool:
    """Return whether `host` names this machine, so that a node here can listen at a seed with that host."""
    listener = listen_on_seed((host, 0))
    if listener is not None:
        listener.close()
    return listener is not None


def _source_address(target: Address) -> str | None:
    """Return this host's address on the route to `target`; None without a route."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # sends nothing, only looks up the route
            return str(probe.getsockname()[0])
    return None


def open_listener(seeds: Sequence[Address], bind: str) -> tuple[socket.socket, Address, int | None]:
    """Listen on this host's first free seed, or else at `bind`.

    Returns the listener, the address at which others reach it, and the seed's index (None at `bind`).
    """
    for index, seed in enumerate(seeds):
        listener = listen_on_seed(seed)
        if listener is not None:
            host = bind if seed[0] in EVERYWHERE else seed[0]
            return listener, (host, listener.getsockname()[1]), index
    try:
        listener = listen(bind, 0)
    except OSError as error:
        raise LaunchError(
            f"cannot listen on {bind}: {error.strerror or error}; set elasticity.bind to an address of this host"
        ) from error
    everywhere = bind in EVERYWHERE  # then others reach it at the interface towards the seed
    reachable_host = own_address(seeds[:1]) or socket.gethostname() if everywhere else bind
    return listener, (reachable_host, listener.getsockname()[1]), None


def dial(address: Address, timeout_s: float) -> socket.socket:
    sock = socket.create_connection(address, timeout_s)
    tune_tcp(sock, timeout_s)
    return sock


def holder_of(address: Address) -> str:
    """Describe the process that listens at an address of this host; empty if it is on another host or not visible."""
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
