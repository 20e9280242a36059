"""One generation server of vLLM, as one worker knows it: whether it is lost, and which weights it has.

vLLM stores a name for its weights, and says "default" after a restart. Ours is `elaswave RUN DIGEST SENDER`, with the
digest of the weights themselves. An answer counts only if the server has had the wanted weights before and after it.
"""

import atexit
import copy
import fcntl
import os
import signal
import socket
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import torch
from trl.generation.vllm_client import VLLMClient

from elaswave.base.clock import Deadline
from elaswave.base.log import worker_log
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.trl import calls
from elaswave.integrations.trl.calls import (
    Call,
    NoAnswer,
    RequestRefused,
    ServerLost,
    ServerStuck,
    Session,
    in_background,
)
from elaswave.run.run_folder import current_run_folder, of_first_training
from elaswave.state.numerics.digests import digest_of_all, flat

NAME_PREFIX = "elaswave "
INCOMPLETE_NAME = f"{NAME_PREFIX}incomplete"  # the name while weights are sent, and after their sender was lost
LOCKS_FOLDER = "servers"  # in the run folder
RETURN_POLL_S = 1.0  # the pause between two polls of a failed server
RETURN_POLLS = 30  # polls by one thread; the next request starts another thread
FROZEN_S = 20.0  # a lock is ignored if its holder shows no sign of life for this long
UNBLOCKED_S = 10.0  # a broadcast to a lost server that has not failed by then never will
WEIGHT_INFO_S = 30.0  # vLLM answers between two steps of its engine, but not while it waits for weights
AWAITS_WEIGHTS = "it waits for the weights of a worker that has failed, and vLLM never gives that up: restart it"
TOO_OLD = (
    "has no /weight_info, by which a restarted server is told from one with the newest weights",
    "use a newer vLLM, and start it with VLLM_SERVER_DEV_MODE=1",
)
_FALLBACK_RUN_NAME = os.urandom(4).hex()  # names a run that has no folder


class WrongWeights(Exception):
    """A server has not had the wanted weights all through a request."""


@dataclass(frozen=True, slots=True)
class Weights:
    """The weights that the servers are to generate with; `send` sends them through a connected client of TRL."""

    model: torch.nn.Module
    device: torch.device
    send: Callable[[VLLMClient], None]

    def name(self) -> str:
        """Return a name for the present weights, from their digest, that is the same on all workers.

        It includes the run, as a trainer without elaswave changes a server's weights, but not their name.
        """
        folder = current_run_folder()
        run = _FALLBACK_RUN_NAME if folder is None else of_first_training(folder).name
        digest = digest_of_all({name: flat(parameter) for name, parameter in self.model.named_parameters()})
        return f"{NAME_PREFIX}{run} {digest:016x}"


class Client(VLLMClient):
    """TRL's client with our session."""

    def __init__(self, url: str, session: Session) -> None:
        self._first_session = session
        super().__init__(base_url=url)

    def check_server(self, *_: Any, **__: Any) -> None:
        """Install the given session in place of TRL's check of the server, which would wait without a limit.

        TRL calls this between creating its own session and the first request.
        """
        self.session: Any = self._first_session

    def _get(self, url: str, **options: Any) -> Any:
        return _content_of(self.session.get(url, **options), self.base_url)

    def _post(self, url: str, **options: Any) -> Any:
        return _content_of(self.session.post(url, **options), self.base_url)

    def weights_name(self) -> str | None:
        """Return the name of the server's weights; None while the server waits for weights."""
        try:
            response = self.session.get(f"{self.base_url}/weight_info", WEIGHT_INFO_S)
        except NoAnswer:
            return None
        if response.status_code == 404:
            raise NotElastic("generation server", self.base_url, *TOO_OLD)
        return str(_content_of(response, self.base_url)["weight_version"])

    def set_weights_name(self, name: str) -> None:
        self._post(f"{self.base_url}/update_weight_version", json={"new_version": name})


def _content_of(response: Any, url: str) -> Any:
    """Return a response's JSON; raise RequestRefused for a status other than 200, and ServerLost if it is no JSON."""
    if response.status_code != 200:
        status = response.status_code
        raise RequestRefused(f"generation server {url} refuses a request: {status}, {calls.text_of(response)}")
    try:
        return response.json()
    except ValueError:
        raise ServerLost(f"its answer is no JSON: {calls.text_of(response)}") from None


def _is_name_of(name: str | None, wanted: str) -> bool:
    """Return whether the name that a server reports is that of the wanted weights, whoever has sent them."""
    return name is not None and name.rpartition(" ")[0] == wanted  # the last word identifies the transfer


class Server:
    """A generation server.

    Attributes:
        loss: the error for which this worker considers the server failed; None if it considers it healthy.
    """

    def __init__(self, url: str, group_port: int) -> None:
        """Describe a vLLM server without connecting to it; `group_port` is for the group that sends it the weights."""
        self.url = url
        self.loss: ServerLost | None = None
        self._group_port = group_port
        self._has_returned: Future[bool] | None = None
        self._query_client: Client | None = None  # each question gets a copy with its own session
        self._weights_client: Client | None = None  # has the communicator for weights
        self._sent_name = ""
        self._is_broadcasting = False

    # -- lost and back -----------------------------------------------------------------------------------------

    def mark_lost(self, loss: ServerLost) -> None:
        """Record that this server has failed with the error `loss`, and poll for its return in the background."""
        self.loss = loss
        self._query_client = None  # it may come back with a model of another name
        self._has_returned = in_background(partial(self._await_return, loss))

    def is_usable(self) -> bool:
        """Return whether the server is worth a request.

        This never waits, so a server that hangs holds up no later step.
        """
        if self.loss is None or self._has_returned is None:
            return True
        if self._has_returned.done() and not self._has_returned.result():
            self.mark_lost(self.loss)  # starts another round of polls
        return self._has_returned.done() and self._has_returned.result()

    def _await_return(self, loss: ServerLost) -> bool:
        """Poll a failed server for a while, and return whether it has come back.

        A stuck server always says that it is healthy, so it must show a restart.
        """
        for _ in range(RETURN_POLLS):
            time.sleep(RETURN_POLL_S)
            with suppress(ServerLost):
                if isinstance(loss, ServerStuck):
                    if NAME_PREFIX not in calls.probe(f"{self.url}/weight_info").text:
                        return True
                elif calls.probe(f"{self.url}/health").ok:
                    return True
        return False

    # -- questions ---------------------------------------------------------------------------------------------

    def ask(self, question: Callable[[Client], Any], weights_name: str | None, timeout_s: float) -> Call:
        """Begin to run `question` with a client of this server in the background, and return the `Call`.

        With a `weights_name`, its result raises WrongWeights unless the server has had these weights before and after.
        """

        def work(session: Session) -> Any:
            """Run `question`, and check the name of the server's weights before and after it."""
            client = copy.copy(self._query_client) if self._query_client else Client(self.url, session)
            self._query_client = client
            client.session = session
            if weights_name is None:
                return question(client)
            if not _is_name_of(name := client.weights_name(), weights_name):
                raise WrongWeights
            answer = question(client)
            if client.weights_name() != name:
                raise WrongWeights
            return answer

        return Call(self.url, work, timeout_s)

    # -- weights -----------------------------------------------------------------------------------------------

    def update_weights(self, weights: Weights, wanted: str, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Send the weights named `wanted` to the server, unless it has them. Raises ServerLost if it fails."""
        with _sender_lock(self.url, timeout_s, on_wait) as on_wait_with_lock:
            try:
                self._try_update(weights, wanted, timeout_s, on_wait_with_lock)
            except ServerLost, ConfigError:
                raise
            except Exception:  # the connection has broken, perhaps as the server was restarted
                try:
                    self._try_update(weights, wanted, timeout_s, on_wait_with_lock)
                except Exception:
                    calls.probe(f"{self.url}/health")  # raises ServerLost if the server is at fault
                    raise

    def _try_update(self, weights: Weights, wanted: str, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Make one attempt to send the weights. End this worker if a failed broadcast blocks its device."""
        call = Call(self.url, partial(self._send, weights, wanted), timeout_s)
        try:
            call.result(on_wait)
        except Exception:
            if self._is_broadcasting and weights.device.type != "cpu" and not call.ends_within(UNBLOCKED_S):
                _end_worker(self.url)
            self._is_broadcasting = False
            self._disconnect()
            raise

    def _send(self, weights: Weights, wanted: str, session: Session) -> None:
        """Send the weights and their name unless the server has them, connecting to it first if need be."""
        client = self._weights_client or Client(self.url, session)
        client.session = session
        name_on_server = client.weights_name()
        if name_on_server is None:  # this worker has the lock, so no other one is sending
            raise ServerStuck(AWAITS_WEIGHTS)
        if _is_name_of(name_on_server, wanted):
            return
        client.set_weights_name(INCOMPLETE_NAME)
        if name_on_server == INCOMPLETE_NAME:
            with suppress(ServerLost, RequestRefused):  # the lost sender may not have begun its update
                client._finish_weight_update()  # until then, the server refuses another update
        with torch.cuda.device(weights.device) if weights.device.type == "cuda" else nullcontext():
            if (
                client is not self._weights_client or name_on_server != self._sent_name
            ):  # restarted, or connected to another worker
                self._disconnect()
                self._weights_client = client
                client.group_port = _free_port(self._group_port)
                client.init_communicator(weights.device)
            self._is_broadcasting = True
            weights.send(client)
        name = f"{wanted} {os.urandom(4).hex()}"
        client.set_weights_name(name)
        self._is_broadcasting = False
        self._sent_name = name

    def _disconnect(self) -> None:
        """Close the communicator through which weights are sent to this server, if there is one."""
        if self._weights_client is not None:
            atexit.unregister(self._weights_client.close_communicator)
            self._weights_client.close_communicator()
            self._weights_client = None


def _free_port(preferred: int) -> int:
    """Return the port that the script has chosen, or a free one if another worker of this host listens there."""
    try:
        listener = socket.create_server(("", preferred))
    except OSError:
        listener = socket.create_server(("", 0))
    with listener:
        return listener.getsockname()[1]


def _end_worker(url: str) -> None:
    """Kill this worker, as a broadcast that waits for a dead server blocks its device for good.

    The other workers then finish the step at once.
    """
    worker_log.warning(
        f"generation server {url} failed while it got weights, which blocks this worker's device; it ends"
    )
    os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def _sender_lock(url: str, timeout_s: float, on_wait: Callable[[], None]) -> Generator[Callable[[], None]]:
    """Let one worker at a time send weights to a server, by the lock of a file in the run folder.

    Yields `on_wait` extended by a sign of life, which the holder must call while it waits for the server. The kernel
    frees the lock of a worker that dies. A frozen one keeps it, but stops changing the file. Without the lock, sending
    is only slower: workers that disturb each other send the same weights again.
    """
    try:
        descriptor = _open_lock(url)
    except OSError:
        yield on_wait
        return

    def on_wait_with_lock() -> None:
        with suppress(OSError):
            os.pwrite(descriptor, os.urandom(8), 0)
        on_wait()

    try:
        with suppress(OSError):  # the file system has no locks
            _await_lock(descriptor, url, Deadline(timeout_s), on_wait)
        yield on_wait_with_lock
    finally:
        os.close(descriptor)


def _open_lock(url: str) -> int:
    """Open the lock file for a server's URL in the run folder, and return its descriptor."""
    folder = current_run_folder()
    if folder is None:
        raise FileNotFoundError("a single process has no run folder")
    Path(folder, LOCKS_FOLDER).mkdir(exist_ok=True)
    return os.open(Path(folder, LOCKS_FOLDER, quote(url, safe="")), os.O_RDWR | os.O_CREAT, 0o666)


def _await_lock(descriptor: int, url: str, deadline: Deadline, on_wait: Callable[[], None]) -> None:
    """Wait for a server's lock, or until its holder has shown no sign of life for `FROZEN_S`.

    Raises ServerLost at the deadline.
    """
    sign_of_life = b""
    silence = Deadline(FROZEN_S)
    while not silence.passed():
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        if deadline.passed():
            raise ServerLost(f"another worker has been sending it weights for {deadline.timeout_s:g} s")
        with os.fdopen(_open_lock(url), "rb") as file:  # network storage shows changes only when a file is opened again
            if (content := file.read(8)) != sign_of_life:
                sign_of_life = content
                silence = Deadline(FROZEN_S)
        on_wait()
        time.sleep(calls.POLL_S)
