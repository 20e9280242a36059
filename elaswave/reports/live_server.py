"""Serves a live job over HTTP: its page, its status as JSON, and its metrics."""

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any, cast

from elaswave.base.clock import SYSTEM, Clock
from elaswave.errors import LaunchError
from elaswave.reports.live_page import live_page, live_part
from elaswave.reports.live_run import LiveRun
from elaswave.reports.prometheus import metrics_text
from elaswave.reports.runs import is_over
from elaswave.reports.state_text import activity_of, describe
from elaswave.run.event_files import Follower
from elaswave.run.event_sampling import sample_events

REQUESTS_MAX = 32  # answered at once; others are turned away
REQUEST_TIMEOUT_S = 10.0
IDLE_S = 600.0


class RunPages:
    """Answers questions about a run folder, which may not exist yet, or be a link to the newest run."""

    def __init__(self, run_folder: Path, clock: Clock = SYSTEM) -> None:
        """Begin to follow the run folder, or the folder to which it links at present."""
        self._run_folder = run_folder
        self._clock = clock
        self._lock = threading.Lock()
        self._open(run_folder.resolve())

    def _open(self, run_folder: Path) -> None:
        """Begin to follow this run folder from its start, and forget all that was read before."""
        self.name = run_folder.name
        self._follower = Follower(run_folder)
        self._run = LiveRun()
        self._read_t = float("-inf")

    def _catch_up(self) -> None:
        """Read the run's new events; after a long time without a request only a sample, as there may be too many."""
        now_t = self._clock.wall()
        if now_t - self._read_t > IDLE_S:
            self._open(self._follower.run_folder)
            self._run.observe_all(sample_events(self._follower))
        self._run.observe_all(self._follower.stream())
        self._read_t = now_t

    def answer(self, path: str) -> tuple[str, bytes] | None:
        """Return the content type and the body for a URL's path, or None if there is no such page.

        Raises LaunchError if a package is missing.
        """
        if path not in ("/", "/live", "/status.json", "/metrics"):
            return None
        with self._lock:
            if (present_folder := self._run_folder.resolve()) != self._follower.run_folder:
                self._open(present_folder)
            if path == "/":
                return "text/html; charset=utf-8", live_page(self.name).encode(errors="backslashreplace")
            self._catch_up()
            over = is_over(self._run)
            if path == "/metrics":
                return "text/plain; version=0.0.4; charset=utf-8", metrics_text(self._run, self.name, over=over)
            now_t = self._clock.wall()
            if path == "/live":
                return "text/html; charset=utf-8", live_part(self._run, now_t, over=over).encode(
                    errors="backslashreplace"
                )
            return "application/json", json.dumps(status(self._run, now_t, over=over)).encode()


def status(run: LiveRun, now_t: float, *, over: bool = False) -> dict[str, Any]:
    """Return the content of `/status.json`; `over`: none of the run's processes is left."""
    state = run.status(over=over)
    return {
        "state": str(state),
        "told": describe(run, state),
        "step": run.step,
        "total_steps": run.total_steps,
        "loss": run.loss,
        "tokens_per_s": run.tokens_per_s,
        "steps_per_s": run.rate_meter.steps_per_s,
        "left_s": run.left_s if state.is_ongoing else None,
        "view": run.epoch,
        "paused": run.paused,
        "finished": run.finished,
        "step_s": run.step_s,
        "goodput": run.goodput,
        "mttrs_s": run.mttrs_s,
        "ranks": {
            str(rank_state.rank): {
                "state": activity_of(run, rank_state, now_t, ended=not state.is_ongoing),
                "step": rank_state.step,
                "pid": rank_state.pid,
            }
            for rank_state in run.rank_states.values()
        },
    }


class LiveServer(ThreadingHTTPServer):
    block_on_close = False

    def __init__(self, pages: RunPages, address: tuple[str, int]) -> None:
        """Listen at `address` for HTTP requests, which `pages` answers. Raises LaunchError if that fails."""
        self.pages = pages
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._request_slots = threading.BoundedSemaphore(REQUESTS_MAX)
        try:
            super().__init__(address, _Handler)
        except (OSError, OverflowError) as error:
            raise LaunchError(f"cannot listen on {address[0]}:{address[1]}: {error}") from None

    def server_bind(self) -> None:
        """Bind the socket without looking up the host's name, which takes long without a DNS server."""
        TCPServer.server_bind(self)
        self.server_name = str(self.server_address[0])
        self.server_port = self.server_address[1]

    def process_request(self, request: Any, client_address: Any) -> None:
        """Answer a request in a new thread, or close its connection if `REQUESTS_MAX` are being answered."""
        if self._request_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Answer a request in its thread, and then free its slot for the next one."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._request_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a request's error, as when a visitor goes away in the middle of an answer."""


class _Handler(BaseHTTPRequestHandler):
    timeout = REQUEST_TIMEOUT_S
    server_version = "elaswave"
    sys_version = ""

    def do_GET(self) -> None:
        """Send the page at the requested path: 404 if there is none, and 501 if it needs a missing package."""
        try:
            answer = cast(LiveServer, self.server).pages.answer(self.path.partition("?")[0])
        except LaunchError as error:
            self._send(501, "text/plain; charset=utf-8", f"{error}\n".encode())
            return
        if answer is None:
            self._send(404, "text/plain; charset=utf-8", b"there are /, /status.json and /metrics\n")
        else:
            self._send(200, *answer)

    def _send(self, code: int, kind: str, body: bytes) -> None:
        self.send_response(code)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing about requests."""
