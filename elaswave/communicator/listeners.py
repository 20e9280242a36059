"""The sockets at which a worker accepts links, and how it connects to those of others."""

import errno
import os
import socket
from collections.abc import Mapping
from functools import cache

from elaswave.base.clock import Deadline
from elaswave.config import Transport
from elaswave.errors import LaunchError, ProtocolError

STRANGERS_MAX = 512
STRANGER_TIMEOUT_S = 10.0
BACKLOG = 4096  # without a process group, all workers may dial one while it is busy
TCP_BUFFER_BYTES = 4 << 20
KEEPALIVE = {socket.TCP_KEEPIDLE: 2, socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 4}
"""TCP keep-alive: probes an idle connection after 2 s, and closes it after 4 unanswered probes."""


class Listeners:
    """Listening sockets for this host (unix) and for others (TCP at `bind`), and unauthenticated connections."""

    def __init__(self, worker_id: str, host_id: str, transport: Transport, bind: str) -> None:
        """Open the listeners that `transport` allows, and describe them in `address`, which other workers dial."""
        self._host_id = host_id
        self._transport = transport
        self.address: dict[str, object] = {"host_id": host_id}
        self.unauthenticated: dict[int, Deadline] = {}
        sockets = []
        if transport is not Transport.TCP:
            local = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            sockets.append(local)
            local.bind(f"\0elaswave-{worker_id}-{os.urandom(6).hex()}")
            self.address["unix"] = local.getsockname()[1:].decode()
        if transport is not Transport.SHM:
            sockets.append(self._listen_on_tcp(bind))
        for listener in sockets:
            listener.listen(BACKLOG)
            listener.setblocking(False)
        self.sockets = {listener.fileno(): listener for listener in sockets}

    def _listen_on_tcp(self, bind: str) -> socket.socket:
        try:
            listener = socket.create_server((bind, 0), family=_family(bind), backlog=BACKLOG)
            _enlarge_buffers(listener)
        except OSError as error:
            raise LaunchError(f"elasticity.bind = {bind!r}: {error.strerror}") from error
        self.address["tcp"] = [bind, listener.getsockname()[1]]
        return listener

    def accept(self, fd: int) -> socket.socket | None:
        """Accept a connection at the listener `fd`; None if it has closed, or too many have not authenticated yet."""
        try:
            sock, _ = self.sockets[fd].accept()
        except OSError as error:
            if error.errno == errno.EMFILE and not self.unauthenticated:  # unauthenticated ones would soon free some
                why = "a worker may need one for each other worker; raise the hard limit (ulimit -Hn) on all hosts"
                raise LaunchError(f"this worker has as many open files as it may have: {why}") from error
            return None
        if len(self.unauthenticated) < STRANGERS_MAX:
            self.unauthenticated[sock.fileno()] = Deadline(STRANGER_TIMEOUT_S)
            return sock
        sock.close()
        return None

    def is_local(self, address: Mapping[str, object]) -> bool:
        """Return whether a link to this address goes through a unix socket."""
        is_same_host = self._transport is not Transport.TCP and address.get("host_id") == self._host_id
        return is_same_host and isinstance(address.get("unix"), str)

    def dial(self, peer: str, address: Mapping[str, object]) -> socket.socket:
        """Begin to connect to a worker at its `address`, without blocking: by unix socket on this host, else by TCP."""
        tcp = address.get("tcp")
        if self.is_local(address):
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            target = f"\0{address['unix']}"
        elif isinstance(tcp, list | tuple) and len(tcp) == 2:
            sock = socket.socket(_family(str(tcp[0])), socket.SOCK_STREAM)
            target = (str(tcp[0]), int(tcp[1]))
            _enlarge_buffers(sock)
        else:
            raise ProtocolError(
                f"worker {peer} cannot be reached with elasticity.transport = {str(self._transport)!r}: its address is "
                f"{dict(address)}"
            )
        sock.setblocking(False)
        try:
            sock.connect(target)
        except BlockingIOError:
            pass
        except OSError:
            sock.close()
            raise
        return sock

    def set_options(self, sock: socket.socket) -> None:
        """Turn off Nagle's algorithm on a TCP socket, and turn on keep-alive probes."""
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in KEEPALIVE.items():
                sock.setsockopt(socket.IPPROTO_TCP, option, value)

    def overdue_fds(self) -> list[int]:
        """Return the descriptors of accepted connections whose time to authenticate has run out."""
        return [fd for fd, deadline in self.unauthenticated.items() if deadline.passed()]

    def close(self) -> None:
        for listener in self.sockets.values():
            listener.close()


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _enlarge_buffers(sock: socket.socket) -> None:
    """Enlarge the socket's buffers before connecting, so that the kernel accepts a whole piece at once.

    Only where all of the size is granted: the kernel cuts it to net.core.wmem_max and rmem_max, and then stops growing
    the buffer (tcp(7)). The usual limit of 208 KiB makes a link with a round trip of 10 ms 11 times slower.
    """
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        if _is_granted(option, TCP_BUFFER_BYTES):
            sock.setsockopt(socket.SOL_SOCKET, option, TCP_BUFFER_BYTES)


@cache
def _is_granted(option: int, num_bytes: int) -> bool:
    """Return whether the kernel gives a socket a buffer of this size; `option` is SO_SNDBUF or SO_RCVBUF."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, option, num_bytes)
        return probe.getsockopt(socket.SOL_SOCKET, option) >= num_bytes
