"""Continues a node's heartbeats while its service's thread is busy, so that they never wait for a decision."""

import socket
import sys
import threading
from contextlib import suppress

from elaswave.base.clock import Clock
from elaswave.control.detector import Timeouts
from elaswave.control.protocol.messages import Pulse
from elaswave.control.protocol.wire import Channel, Closed, Stream, pack
from elaswave.errors import ProtocolError

BUSY_LEASES_MAX = 5  # a service that has not ticked for longer hangs, and the others must give this node up
SWITCH_INTERVAL_S = 5e-5


class SharedStream(Stream):
    """A connection on which a second thread may send. Messages are packed and unpacked outside its lock."""

    def __init__(self, sock: socket.socket, channel: Channel) -> None:
        super().__init__(sock, channel)
        self._lock = threading.RLock()

    def _feed(self, data: bytes) -> None:
        with self._lock:
            super()._feed(data)

    def send_packed(self, body: bytes) -> None:
        with self._lock:
            super().send_packed(body)

    def flush(self) -> None:
        with self._lock:
            super().flush()

    def close(self) -> None:
        with self._lock:
            super().close()


class Keepalive:
    """A thread that sends heartbeats on `streams` whenever the service's tick is late."""

    def __init__(self, timeouts: Timeouts, clock: Clock) -> None:
        """Prepare the heartbeat thread, which starts with the first connection to another node."""
        self.streams = set[SharedStream]()
        self._timeouts = timeouts
        self._clock = clock
        self._ticked_at = clock.monotonic()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="elaswave-keepalive", daemon=True)

    def add(self, stream: SharedStream) -> None:
        self.streams.add(stream)
        if self._thread.ident is None:  # a job of one node needs none
            self._thread.start()

    def note_tick(self, now: float) -> None:
        self._ticked_at = now

    def stop(self) -> None:
        self._stopping.set()

    def _run(self) -> None:
        """Send heartbeats while the service's thread is late, but not once it is so late that it counts as hung."""
        while not self._stopping.wait(self._timeouts.suspicion_s / 8):
            busy_s = self._clock.monotonic() - self._ticked_at
            if self._timeouts.suspicion_s / 4 <= busy_s < BUSY_LEASES_MAX * self._timeouts.suspicion_s:
                self._send_heartbeats()

    def _send_heartbeats(self) -> None:
        """Send one heartbeat on every connection, while the GIL changes hands quickly."""
        body = pack(Pulse())
        usual_s = sys.getswitchinterval()
        # Every send hands Python's lock to the busy thread, by default for 5 ms: seconds, with hundreds of nodes.
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        try:
            for stream in self.streams.copy():
                with suppress(Closed, ProtocolError):  # the service's thread will find that, too
                    stream.send_packed(body)
        finally:
            if usual_s > SWITCH_INTERVAL_S:  # otherwise another service of this process restores it
                sys.setswitchinterval(usual_s)
