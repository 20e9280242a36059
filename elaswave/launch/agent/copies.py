"""The agent's side of understudies: it learns which spares will leave a copy, and adopts these copies."""

import contextlib
import os
import secrets
import socket
import struct
from collections.abc import Collection, Mapping, Sequence

from elaswave.base.fork_channel import receive_message, send_message
from elaswave.base.processes import is_readable, parent_pid
from elaswave.launch.agent.fork_server import FORK_TIMEOUT_S, AdoptedProcess, adopting

CONNECTIONS_MAX = 64
CREDENTIALS = struct.Struct("3i")  # process, user and group


class CopyListener:
    """Listens for understudies, and holds a connection to each.

    Attributes:
        socket_name: where an understudy announces itself; its copy inherits that connection.
    """

    def __init__(self) -> None:
        """Open the Unix socket on which a spare announces that it will fork the next spare when it gets a rank."""
        self.socket_name = f"elaswave-understudy-{secrets.token_hex(12)}"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        # The leading NUL makes it an abstract socket, which leaves no file.
        self._listener.bind("\0" + self.socket_name)
        self._listener.listen(CONNECTIONS_MAX)
        self._connections: dict[int, socket.socket] = {}  # by the pid of the spare that has connected

    def _accept(self) -> None:
        """Accept the connections that wait, but only those of this agent's children.

        They come from spares that will fork the next spare when they get a rank.
        """
        while is_readable(self._listener.fileno(), 0.0):
            connection, _ = self._listener.accept()
            pid, user, _ = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user == os.getuid() and parent_pid(pid) == os.getpid() and len(self._connections) < CONNECTIONS_MAX:
                connection.settimeout(FORK_TIMEOUT_S)
                self._connections[pid] = connection
            else:
                connection.close()

    def pending(self, spare_pids: Collection[int]) -> list[socket.socket]:
        """Return the connections of former spares whose forks are still to be adopted as the next spares.

        A spare forks such a copy of itself when it gets a rank. Those in `spare_pids` have no rank yet, and don't
        count.
        """
        self._accept()
        for pid, connection in [*self._connections.items()]:
            if is_readable(connection.fileno(), 0.0) and not _has_message(connection):  # no copy will come
                self._connections.pop(pid).close()
        return [connection for pid, connection in self._connections.items() if pid not in spare_pids]

    def take_ready(self, spare_pids: Collection[int]) -> socket.socket | None:
        """Remove and return the connection of a former spare's fork that waits to be adopted as a spare, if any.

        The copy ends if that connection is closed.
        """
        ready = next((waiting for waiting in self.pending(spare_pids) if is_readable(waiting.fileno(), 0.0)), None)
        self._connections = {
            pid: connection for pid, connection in self._connections.items() if connection is not ready
        }
        return ready

    def drop_all(self) -> None:
        """Close the connections of all announced copies, so that none of them is adopted."""
        while self._connections:
            self._connections.popitem()[1].close()

    def close(self) -> None:
        self.drop_all()
        self._listener.close()


def adopt(
    connection: socket.socket, command: Sequence[str], variables: Mapping[str, str], stdout: int, stderr: int
) -> AdoptedProcess:
    """Make a former spare's waiting fork a child of this agent, so that it becomes the next spare.

    The fork gets these variables and streams over `connection`. Raises OSError if it is gone.
    """
    with adopting():
        receive_message(connection)  # the fork's message that it is ready
        send_message(connection, variables, [stdout, stderr])
        return AdoptedProcess(receive_message(connection)[0]["pid"], command)


def _has_message(connection: socket.socket) -> bool:
    """Return whether a readable connection has data; if it has none, the other side has closed it."""
    with contextlib.suppress(OSError):
        return bool(connection.recv(1, socket.MSG_PEEK))
    return False
