"""An epoll event loop with non-blocking streams."""

import collections
import contextlib
import os
import select
import socket
import threading
from collections.abc import Callable

from elaswave.control.protocol.messages import Message
from elaswave.control.protocol.wire import Closed, Packer, Stream
from elaswave.errors import ProtocolError

READS_MAX = 16  # limit of reads per connection, and of accepts per listener, in one turn


class Reactor:
    """Calls handlers of readable descriptors; other threads than that of `poll` may only call `wake` and `notify`.

    `after_input` is called after every message, handler and notice, so that what was decided about one input is done
    before the next. An input that was already waiting is dropped if that has closed its connection: otherwise the end
    of one connection would be taken for the end of the connection that replaces it.
    """

    def __init__(self, after_input: Callable[[], None]) -> None:
        """Create the epoll object, and the eventfd by which other threads wake the loop."""
        self.closed = False
        self._after_input = after_input
        self._packer = Packer()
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

    def notify(self, notice: Callable[[], None]) -> None:
        """Call `notice` in the reactor's thread; after `close`, at once, so that it can release its resources."""
        with self._lock:
            if not self.closed:
                self._notices.append(notice)
                os.eventfd_write(self._wakeup, 1)
                return
        notice()

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for events; call the ready descriptors' handlers, then what `notify` has queued."""
        ready = self._epoll.poll(timeout_s, len(self._handlers))  # take all events, or an unread peer would seem silent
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

    def listen(self, listener: socket.socket, on_connection: Callable[[socket.socket], None]) -> None:
        """Watch a listening socket, and call `on_connection` with each connection that it accepts."""

        def accept() -> None:
            """Accept the pending connections, up to `READS_MAX` in one turn of the loop."""
            for _ in range(READS_MAX):
                try:
                    sock, _ = listener.accept()
                except OSError:
                    return
                on_connection(sock)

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
        """Send or queue a message; return False if the connection is broken or the message can't be queued."""
        try:
            stream.send_packed(self._packer.pack(message))
        except Closed, ProtocolError:
            return False
        self._want_write(stream)
        return True

    def _want_write(self, stream: Stream) -> None:
        """Watch a stream for writability exactly while it has unsent bytes."""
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
        """Pass the messages that have arrived to `handle`; return why the connection must be closed, or None."""
        messages = list[Message]()
        error = None
        try:
            for _ in range(READS_MAX):
                received = stream.receive()
                if stream.unsent:
                    self.flush(stream)
                if not received:
                    break
                messages += received
        except (Closed, ProtocolError) as closed:
            error = closed
        try:
            for message in messages:
                handle(message)
                self._after_input()
                if stream.is_closed:
                    return None
        except ProtocolError as protocol_error:
            error = protocol_error
        if error is not None:
            # the traceback refers to the callers' frames, which will hold the error: a reference cycle
            error.__traceback__ = error.__context__ = None
        return error

    def close_stream(self, stream: Stream) -> None:
        """Stop watching a connection, send its queued bytes if the socket takes them, and close it."""
        if not stream.is_closed:
            self.unwatch(stream.fileno())
            with contextlib.suppress(Closed):
                stream.flush()
            stream.close()
