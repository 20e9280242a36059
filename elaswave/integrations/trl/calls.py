"""Calls to a generation server, which may die or hang during a call.

Neither a request nor NCCL can be interrupted. So the work runs in a thread that can be left behind, and the worker
looks at the server's health meanwhile.
"""

import threading
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import Any

import requests

from elaswave.base.clock import Deadline

POLL_S = 0.2
PROBE_EVERY_S = 2.0  # while a server works
HANG_S = 10.0  # a server hangs if it takes longer to accept a connection, or to answer `/health`
OVERLOADED_STATUSES = (408, 429)  # statuses below 500 that say nothing against the request
TEXT_MAX = 500  # characters of a server's error in a message


class ServerLost(Exception):
    """A server is dead or hangs, and another one has to answer; the text says why."""


class NoAnswer(ServerLost):
    """A request has timed out."""


class ServerStuck(ServerLost):
    """A server says that it is healthy, and doesn't finish its work."""


class RequestRefused(RuntimeError):
    """A server refuses a request that others would refuse, too: an error of the script."""


def in_background(work: Callable[[], Any]) -> Future[Any]:
    """Run `work` in a thread that doesn't keep the process from ending."""
    future = Future[Any]()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="elaswave-generation", daemon=True).start()
    return future


def _send(method: str, url: str, timeout_s: float, **options: Any) -> requests.Response:
    """Send one request on a new connection, as a healthy server may have closed an idle one.

    Raises ServerLost if the server is gone, hangs, is overloaded, or reports an error of its own.
    """
    try:
        response = requests.request(method, url, timeout=(HANG_S, timeout_s), **options)
    except requests.Timeout:
        raise NoAnswer("it hangs") from None
    except requests.ConnectionError, requests.exceptions.ChunkedEncodingError:
        raise ServerLost("it is gone") from None
    if response.status_code >= 500 or response.status_code in OVERLOADED_STATUSES:
        raise ServerLost(f"{response.status_code}: {text_of(response)}")
    return response


def text_of(response: requests.Response) -> str:
    """Return the beginning of a response's text, fit for one line of a terminal."""
    return "".join(letter if letter.isprintable() else " " for letter in response.text[:TEXT_MAX])


def probe(url: str) -> requests.Response:
    """Send a GET request that a healthy server answers at once. Raises ServerLost if it doesn't."""
    return _send("GET", url, HANG_S)


class Session:
    """A replacement for the HTTP session of TRL's client, which retries for a minute, and has no time limit.

    Attributes:
        failure: why the last request has failed; None if it hasn't.
    """

    def __init__(self, timeout_s: float) -> None:
        """Set up an HTTP session for a generation server, whose requests time out and can be abandoned."""
        self._timeout_s = timeout_s
        self._abandoned = Future[None]()
        self.failure: str | None = None
        self.get = partial(self._request, "GET")
        self.post = partial(self._request, "POST")

    def _request(self, method: str, url: str, timeout_s: float | None = None, **options: Any) -> requests.Response:
        """Send a request in the background, and wait for its response or until the session is abandoned.

        TRL calls this in threads that the process waits for when it ends, so it must not block once abandoned.
        """
        if not self._abandoned.done():
            self.failure = None
            future = in_background(partial(_send, method, url, timeout_s or self._timeout_s, **options))
            wait([future, self._abandoned], return_when=FIRST_COMPLETED)
            if future.done():
                if error := future.exception():
                    self.failure = str(error)
                elif not (response := future.result()).ok:
                    self.failure = f"{response.status_code}: {text_of(response)}"
                return future.result()
        raise ServerLost("its work was abandoned")

    def abandon(self) -> None:
        """Make pending and later requests raise ServerLost, so that no thread goes on waiting for the server."""
        if not self._abandoned.done():
            self._abandoned.set_result(None)


class Call:
    """A piece of work with a server, which begins at once in a thread. `work` gets the session for its requests."""

    def __init__(self, url: str, work: Callable[[Session], Any], timeout_s: float) -> None:
        """Start `work` with the generation server at `url` in a background thread, with a deadline of `timeout_s`."""
        self._url = url
        self._deadline = Deadline(timeout_s)
        self._session = Session(timeout_s + HANG_S)  # frees the thread of a request that was left behind
        self._future = in_background(partial(work, self._session))

    def result(self, on_wait: Callable[[], None]) -> Any:
        """Wait for the end of the work, and call `on_wait` every so often. Raises ServerLost, or the work's error."""
        try:
            self._watch(on_wait)
        except BaseException:
            self._session.abandon()
            raise
        return self._future.result()

    def ends_within(self, timeout_s: float) -> bool:
        return bool(wait([self._future], timeout_s).done)

    def _watch(self, on_wait: Callable[[], None]) -> None:
        """Wait until the work ends, and probe the server's health meanwhile. Raises ServerLost if it fails."""
        health: Future[Any] | None = None
        next_probe = Deadline(PROBE_EVERY_S)
        after_failure = Deadline(HANG_S)
        while not self.ends_within(POLL_S):
            on_wait()
            if self._deadline.passed():
                raise ServerStuck(f"it is healthy, but has not answered within {self._deadline.timeout_s:g} s")
            if (failure := self._session.failure) is None:
                after_failure = Deadline(HANG_S)
            elif after_failure.passed():  # NCCL goes on waiting for a server that has refused to receive
                raise ServerLost(failure)
            if health is None and next_probe.passed():
                health = in_background(partial(probe, f"{self._url}/health"))
            elif health is not None and health.done():
                health.result()
                health = None
                next_probe = Deadline(PROBE_EVERY_S)
