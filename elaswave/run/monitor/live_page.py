"""A live job as a web page: the grid of ranks, curves and recoveries, drawn anew every second."""

import json
import threading
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import accumulate
from pathlib import Path
from socketserver import TCPServer
from statistics import fmean
from typing import Any, cast

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.formatting import duration, percent
from elaswave.errors import LaunchError
from elaswave.run.event_files import Follower
from elaswave.run.monitor import markup
from elaswave.run.monitor.charts import LEGEND, mttr_chart
from elaswave.run.monitor.markup import LEFT, RIGHT, WIDTH, Markup, document, el, figure, join, path, section
from elaswave.run.monitor.recoveries import LiveRun, recovery_line
from elaswave.run.monitor.runs import is_over
from elaswave.run.monitor.state import RankState

EVERY_MS = 1000
HEIGHT = 190.0
TOP = 12.0
BOTTOM = 30.0
CELL = 54.0  # width of a rank in the grid, which is as high as half of that
GAP = 6.0
RANKS_MAX = 1024  # ranks that are drawn
NEWS = 12

SCRIPT = f"""
async function look() {{
  try {{
    const answer = await fetch("live", {{ cache: "no-store", signal: AbortSignal.timeout(10000) }});
    if (!answer.ok) throw new Error(answer.status);
    document.getElementById("live").innerHTML = await answer.text();
    document.body.classList.remove("lost");
  }} catch {{ document.body.classList.add("lost"); }}
  setTimeout(look, {EVERY_MS});
}}
look();
"""


def live_page(name: str) -> str:
    """The page around the picture; it asks for `live` again and again."""
    top = el("header", el("p", "ElasWave  ·  ", el("b", name), class_="eyebrow"))
    gone = el("p", "The page's server does not answer; this is how things stood last.", id="gone")
    main = el("main", top, gone, el("div", id="live"))
    return document(f"{name}: ElasWave, live", main, el("script", Markup(SCRIPT)))


def live_part(run: LiveRun, now_t: float, *, over: bool = False) -> str:
    """The picture as it is now, as HTML; `over`: none of the run's processes is left."""
    state = run.state(over=over)
    headline = run.describe(state)
    if not state.goes_on:
        headline += datetime.fromtimestamp(run.heard_t, UTC).strftime("; ended at %H:%M:%S UTC on %d %B %Y")
    sections = [
        el("p", headline[:1].upper() + headline[1:], class_="state bad" if state.is_bad else "state"),
        _tiles(run, goes_on=state.goes_on),
        section("Ranks", "", _grid(run, now_t, ended=not state.goes_on)),
        section("Loss", "", _curve(run.losses, lambda v: f"{v:g}", from_zero=False)),
        section("Tokens per second", "", _curve(run.rates, lambda v: f"{v:,.0f}", from_zero=True)),
    ]
    if run.recoveries:
        last = el("p", recovery_line(run.recoveries[-1]), class_="note")
        sections.append(section("Recoveries", "", LEGEND, mttr_chart(tuple(run.recoveries)), last))
    if run.lines:
        news = [el("li", str(line), class_=str(line.tone)) for line in list(run.lines)[: -NEWS - 1 : -1]]
        sections.append(section("News", "", el("ul", *news, class_="news")))
    return join(sections)


def _tiles(run: LiveRun, *, goes_on: bool) -> Markup:
    of = f"of {run.total_steps:,}{', finished' if run.finished else ''}" if run.total_steps else ""
    tiles = [
        ("Step", f"{run.step:,}", of),
        ("Loss", "-" if run.loss is None else f"{run.loss:.4f}", ""),
        ("Workers", f"{len(run.ranks)}", f"view {run.epoch}, {len(run.spares)} spares waiting")
        if goes_on
        else ("Views", f"{run.epoch}", "memberships of the run"),
        ("A step takes", duration(run.step_s), ""),
        ("Goodput", "-" if run.goodput is None else percent(run.goodput), "of the time since the first step"),
        ("Recoveries", f"{len(run.mttrs_s)}", f"slowest {duration(max(run.mttrs_s, default=None))}"),
    ]
    return el("dl", *(markup.tile(*tile) for tile in tiles), class_="tiles")


def _grid(run: LiveRun, now_t: float, *, ended: bool) -> Markup:
    slots = sorted(run.slots.values(), key=lambda slot: (slot.stage or 0, slot.rank))[:RANKS_MAX]
    if not slots:
        return markup.empty("the workers import torch and find each other")
    across = int(WIDTH // (CELL + GAP))
    row_height = CELL / 2 + GAP
    cells = []
    row = 0
    column = 0
    stage = slots[0].stage
    for slot in slots:
        if column == across or slot.stage != stage:
            row = row + 1
            column = 0
            stage = slot.stage
        cells.append(_cell(slot, run.state_of(slot, now_t, ended=ended), column * (CELL + GAP), row * row_height))
        column += 1
    return figure((row + 1) * row_height, *cells)


def _cell(slot: RankState, state: str, x: float, y: float) -> Markup:
    kind = {"training": "", "done": "", "free": "free", "ended": "free"}.get(state, "hurt")
    layers = ", ".join(f"{start}-{stop - 1}" for start, stop in slot.layers) or "all"
    summary = f"rank {slot.rank}: {state}; step {slot.step}, {duration(slot.step_s)}; layers {layers}; pid {slot.pid}"
    title = el("title", f"{summary}; {slot.remark}" if slot.remark else summary)
    box = el("rect", title, x=x, y=y, width=CELL, height=CELL / 2, rx=5, class_=f"rank {kind}".strip())
    return join([box, el("text", f"{slot.rank}", x=x + CELL / 2, y=y + CELL / 4 + 4, class_="in-rank")])


def _curve(points: Sequence[tuple[float, float]], show: Callable[[float], str], *, from_zero: bool) -> Markup:
    if len(points) < 2:
        return markup.empty("not enough steps yet")
    values = [value for _, value in points]
    low = 0.0 if from_zero else min(values)
    high = max(values)
    pad = 0.06 * (high - low) or 0.5
    x = markup.Axis(points[0][0], points[-1][0], LEFT, WIDTH - RIGHT)
    y = markup.Axis(low if from_zero else low - pad, high + pad, HEIGHT - BOTTOM, TOP)
    steps = markup.x_labels(x, HEIGHT - BOTTOM, lambda v: f"{v:,.0f}", 8, whole=True)
    line = el("path", d=path([(x(step), y(value)) for step, value in points]), class_="loss", fill="none")
    return figure(HEIGHT, markup.y_grid(x, y, show), steps, line)


# Metrics of a live job for Prometheus, named after https://prometheus.io/docs/practices/naming/.

MTTR_BOUNDS_S = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0)


def metrics_text(run: LiveRun, name: str) -> bytes:
    """All metrics in Prometheus' text format, labelled with the name of the run; needs `prometheus-client`."""
    try:
        from prometheus_client import CollectorRegistry, generate_latest
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
    except ImportError:
        raise LaunchError("metrics need prometheus-client: pip install 'elaswave[viz]'") from None

    class Collector:
        def collect(self) -> Iterable[Metric]:
            for gauge, about, value in _gauges(run):
                if value is not None:
                    family = GaugeMetricFamily(f"elaswave_{gauge}", about, labels=["run"])
                    family.add_metric([name], value)
                    yield family
            steps = CounterMetricFamily("elaswave_steps", "Steps committed.", labels=["run"])
            steps.add_metric([name], run.step)
            yield steps
            about = "From a fault to the slowest survivor's next committed step."
            mttr = HistogramMetricFamily("elaswave_mttr_seconds", about, labels=["run"])
            mttr.add_metric([name], _buckets(run.mttrs_s), sum(run.mttrs_s))
            yield mttr

    registry = CollectorRegistry()
    registry.register(Collector())
    return generate_latest(registry)


def _gauges(run: LiveRun) -> list[tuple[str, str, float | None]]:
    copied = sum(run.slots[rank].copied_bytes for rank in run.ranks)
    most = max((slot.device_bytes for slot in run.members if slot.device), default=None)
    totals = [slot.device_total for slot in run.members if slot.device_total]
    busy = [slot.device_busy for slot in run.members if slot.device_busy is not None]
    return [
        ("members", "Workers in the newest view.", len(run.ranks)),
        ("view_epoch", "Number of the newest view.", run.epoch),
        ("paused", "1 while the job waits for workers.", float(run.paused)),
        ("spares", "Spares that are ready.", len(run.spares)),
        ("loss", "Loss of the newest step.", run.loss),
        ("tokens_per_second", "Tokens per second over the last steps.", run.tokens_per_s),
        ("step_seconds", "Usual step time.", run.step_s),
        ("goodput_ratio", "Usual time of all steps, as a share of the time since the first.", run.goodput),
        ("copied_bytes", "Bytes sent to neighbours for snapshots of the newest step.", copied),
        ("device_bytes", "Highest peak memory of any worker's accelerator.", most),
        ("device_total_bytes", "Memory of the smallest accelerator of a worker.", min(totals, default=None)),
        ("device_busy_ratio", "Mean utilization of the accelerators.", fmean(busy) / 100 if busy else None),
        ("checkpoint_step", "Step of the newest checkpoint on disk.", run.checkpoint_step),
    ]


def _buckets(seconds: Sequence[float]) -> list[tuple[str, float]]:
    bounds = (*MTTR_BOUNDS_S, float("inf"))
    inside = [sum(low < value <= high for value in seconds) for low, high in zip((-1.0, *bounds), bounds, strict=False)]
    named = ["+Inf" if bound == float("inf") else f"{bound:g}" for bound in bounds]
    return [(name, float(count)) for name, count in zip(named, accumulate(inside), strict=True)]


REQUESTS_MAX = 32  # answered at once; others are turned away
REQUEST_TIMEOUT_S = 10.0


class RunPages:
    """Answers questions about a run folder, which may not exist yet, or be a link to the newest run."""

    def __init__(self, run_folder: Path, clock: Clock = SYSTEM) -> None:
        self._run_folder = run_folder
        self._clock = clock
        self._lock = threading.Lock()
        self._open(run_folder.resolve())

    def _open(self, run_folder: Path) -> None:
        self.name = run_folder.name
        self._follower = Follower(run_folder)
        self._run = LiveRun()

    def answer(self, path: str) -> tuple[str, bytes] | None:
        """Type and body of what is at a path; None if there is nothing. Raises LaunchError if a package is missing."""
        if path not in ("/", "/live", "/status.json", "/metrics"):
            return None
        with self._lock:
            if (now := self._run_folder.resolve()) != self._follower.run_folder:
                self._open(now)
            if path == "/":
                return "text/html; charset=utf-8", live_page(self.name).encode()
            self._run.observe_all(self._follower.stream())
            if path == "/metrics":
                return "text/plain; version=0.0.4; charset=utf-8", metrics_text(self._run, self.name)
            now_t = self._clock.wall()
            over = is_over(self._run)
            if path == "/live":
                return "text/html; charset=utf-8", live_part(self._run, now_t, over=over).encode()
            return "application/json", json.dumps(status(self._run, now_t, over=over)).encode()


def status(run: LiveRun, now_t: float, *, over: bool = False) -> dict[str, Any]:
    state = run.state(over=over)
    return {
        "state": str(state),
        "told": run.describe(state),
        "step": run.step,
        "total_steps": run.total_steps,
        "loss": run.loss,
        "tokens_per_s": run.tokens_per_s,
        "view": run.epoch,
        "paused": run.paused,
        "finished": run.finished,
        "step_s": run.step_s,
        "goodput": run.goodput,
        "mttrs_s": run.mttrs_s,
        "ranks": {
            str(slot.rank): {
                "state": run.state_of(slot, now_t, ended=not state.goes_on),
                "step": slot.step,
                "pid": slot.pid,
            }
            for slot in run.slots.values()
        },
    }


class LiveServer(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False

    def __init__(self, pages: RunPages, address: tuple[str, int]) -> None:
        self.pages = pages
        self._free = threading.BoundedSemaphore(REQUESTS_MAX)
        try:
            super().__init__(address, _Handler)
        except (OSError, OverflowError) as error:
            raise LaunchError(f"cannot listen on {address[0]}:{address[1]}: {error}") from None

    def server_bind(self) -> None:
        """As the base class does, but without looking up the host's name: without a DNS server that takes long."""
        TCPServer.server_bind(self)
        self.server_name = str(self.server_address[0])
        self.server_port = self.server_address[1]

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A visitor who went away in the middle is no news."""


class _Handler(BaseHTTPRequestHandler):
    timeout = REQUEST_TIMEOUT_S
    server_version = "elaswave"
    sys_version = ""

    def do_GET(self) -> None:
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
        """Requests are not logged."""
