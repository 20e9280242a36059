"""Sends and receives by NCCL's rules, over sockets.

Only the two ends take part. Messages have no tags, and match in their order; a send ends when it has been received.
"""

import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

TIMEOUT_S = 60
LENGTH_BYTES = 8


def listen() -> tuple[socket.socket, int]:
    """A socket with an abstract name that the kernel has chosen, and that name as a number."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("")
    listener.listen()
    listener.settimeout(TIMEOUT_S)
    return listener, int(listener.getsockname()[1:], 16)


def _read(sock: socket.socket, size: int) -> bytearray:
    data = bytearray()
    while len(data) < size:
        if not (piece := sock.recv(size - len(data))):
            raise ConnectionError("the other end has closed")
        data += piece
    return data


class Pairs:
    """A connection to each other member, and one from each; `names` are those of all members' listeners."""

    def __init__(self, rank: int, listener: socket.socket, names: Sequence[int]) -> None:
        self._to = {peer: socket.socket(socket.AF_UNIX) for peer in range(len(names)) if peer != rank}
        with listener:
            for peer, sock in self._to.items():
                sock.connect(f"\0{names[peer]:05x}")
                sock.sendall(bytes([rank]))
            accepted = [listener.accept()[0] for _ in self._to]
        self._from = {_read(sock, 1)[0]: sock for sock in accepted}

    def start(self, sends: Sequence[Sequence[bytes]], num_receives: Sequence[int]) -> Batch:
        """Both are by member."""
        received: list[list[bytearray]] = [[] for _ in num_receives]
        jobs = [partial(self._send, peer, messages) for peer, messages in enumerate(sends) if messages]
        jobs += [
            partial(self._receive, peer, count, received[peer]) for peer, count in enumerate(num_receives) if count
        ]
        return Batch(jobs, received)

    def _send(self, peer: int, messages: Sequence[bytes]) -> None:
        for message in messages:
            self._to[peer].sendall(len(message).to_bytes(LENGTH_BYTES) + message)
            _read(self._to[peer], 1)

    def _receive(self, peer: int, count: int, received: list[bytearray]) -> None:
        sock = self._from[peer]
        for _ in range(count):
            received.append(_read(sock, int.from_bytes(_read(sock, LENGTH_BYTES))))
            sock.sendall(b"!")

    def abort(self) -> None:
        for sock in (*self._to.values(), *self._from.values()):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def __del__(self) -> None:
        for sock in (*self._to.values(), *getattr(self, "_from", {}).values()):
            sock.close()


class Batch:
    """Its sends and receives run at the same time; it has the methods of torch's `Work`."""

    def __init__(self, jobs: Sequence[Callable[[], None]], received: list[list[bytearray]]) -> None:
        self.received = received
        self._errors: list[OSError] = []
        self._threads = [threading.Thread(target=self._run, args=(job,), daemon=True) for job in jobs]
        for thread in self._threads:
            thread.start()

    def _run(self, job: Callable[[], None]) -> None:
        try:
            job()
        except OSError as error:
            self._errors.append(error)

    def is_completed(self) -> bool:
        return not any(thread.is_alive() for thread in self._threads)

    def wait(self) -> None:
        for thread in self._threads:
            thread.join(TIMEOUT_S)
        if self._errors or not self.is_completed():
            raise RuntimeError(f"a batch of sends and receives has failed: {self._errors}")
