"""Messages with file descriptors, between an agent and a process that forks workers for it."""

import json
import socket
from collections.abc import Mapping, Sequence
from typing import Any

LENGTH_BYTES = 4
DESCRIPTORS_MAX = 3


def send_message(channel: socket.socket, message: Mapping[str, object], descriptors: Sequence[int] = ()) -> None:
    """Send a message as length-prefixed JSON, and pass open file descriptors along with it."""
    data = json.dumps(message).encode()
    socket.send_fds(channel, [len(data).to_bytes(LENGTH_BYTES)], descriptors)
    channel.sendall(data)


def receive_message(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Wait for the next message, and return it with its file descriptors. Raises ConnectionError at the end."""
    length, descriptors, _, _ = socket.recv_fds(channel, LENGTH_BYTES, DESCRIPTORS_MAX)
    data = channel.recv(int.from_bytes(length), socket.MSG_WAITALL) if length else b""
    if not data:
        raise ConnectionError("the other process has ended")
    return json.loads(data), descriptors
