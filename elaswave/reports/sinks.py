"""Sinks of a worker's events beside its file and its `trackers`: callbacks and OpenTelemetry; and filters."""

import importlib.util
import os
import threading
from collections import deque
from collections.abc import Mapping
from typing import Any

lazy from opentelemetry import trace
lazy from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
lazy from opentelemetry.sdk.resources import Resource
lazy from opentelemetry.sdk.trace import TracerProvider
lazy from opentelemetry.sdk.trace.export import BatchSpanProcessor

from elaswave.base.background_writes import background
from elaswave.base.log import log
from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.run.event_files import WAITING_MAX
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import PHASES, Kind, Sink

REQUIRED_MODULES = {
    "tensorboard": "tensorboard",
    "opentelemetry": "opentelemetry.exporter.otlp.proto.http",
}  # by key of `[run]`


def check_packages(config: Config) -> None:
    """Raise ConfigError when the package for a configured sink is missing."""
    for key, module in REQUIRED_MODULES.items():
        if getattr(config.run, key) and not _installed(module):
            why = "needs packages that are missing: pip install '.[viz]' in ElasWave's clone"
            raise ConfigError(f"run.{key}", True, why)


def _installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # a parent package is missing
        return False


class SafeSink:
    """Wraps a sink: at its first error, prints that once and drops the sink, instead of raising."""

    def __init__(self, sink: Sink) -> None:
        self._sink: Sink | None = sink

    def emit(self, event: RawEvent) -> None:
        self._call("emit", event)

    def close(self) -> None:
        self._call("close")
        self._sink = None

    def _call(self, method: str, *arguments: RawEvent) -> None:
        """Call a method of the wrapped sink. If it raises, warn and drop the sink, so that the training goes on."""
        try:
            if self._sink is not None:
                getattr(self._sink, method)(*arguments)
        except Exception as error:  # an error in telemetry must not end the training
            name = type(self._sink).__name__
            self._sink = None
            log.warning(f"{name} has failed and gets no more events: {error!r}")


class BackgroundSink:
    """Wraps a sink that writes to the run folder, so that stalled storage blocks no step. It gets no spans."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self._waiting: deque[RawEvent] = deque(maxlen=WAITING_MAX)

    def emit(self, event: RawEvent) -> None:
        if event["kind"] != Kind.SPAN:
            self._waiting.append(event)
            background.write(self, self._pass_on)

    def close(self) -> None:
        background.write(self._sink, self._sink.close)
        background.flush()

    def _pass_on(self) -> None:
        while self._waiting:
            self._sink.emit(self._waiting.popleft())


class LoggingWorker:
    """Selects the worker that logs for the whole job: the one with the lowest rank in each view."""

    def __init__(self) -> None:
        self._lowest_rank = 0

    def is_writer_of(self, event: RawEvent) -> bool:
        """Return whether the logging worker has written this event; a recovery's event tells which rank that is."""
        if event.get("kind") == Kind.RECOVERY:
            self._lowest_rank = event.get("lowest_rank", self._lowest_rank)
        return event.get("rank") == self._lowest_rank


class CallbackSink:
    """Calls methods named after events, such as `on_step_committed(event)` or `on_recovery(event)`, on every worker."""

    def __init__(self, callback: object) -> None:
        self._callback = callback

    def emit(self, event: RawEvent) -> None:
        if call := getattr(self._callback, f"on_{event['kind']}", None):
            call(event)

    def close(self) -> None:
        """Do nothing."""


class OpenTelemetry:
    """Exports this worker's steps as OpenTelemetry spans, and each recovery as a trace with a span per phase.

    The standard OTEL_* variables configure it; the default is a collector on this host:
    https://opentelemetry.io/docs/specs/otel/protocol/exporter/
    """

    def __init__(self, run: str, provider: Any = None) -> None:
        """Export with the tracer `provider`, or else with a new one that is labelled with the name of the `run`."""
        self._owns_provider = provider is None
        self._provider = _provider(run) if provider is None else provider
        self._tracer = self._provider.get_tracer("elaswave")
        self._phases: list[RawEvent] = []

    def emit(self, event: RawEvent) -> None:
        """Export a committed step or a recovery as a span. A recovery's phases are kept until its own event comes."""
        kind = event.get("kind")
        if kind == Kind.SPAN and event["name"] in PHASES:
            self._phases.append(event)
        elif kind == Kind.RECOVERY:
            self._recovery(event)
        elif kind == Kind.STEP_COMMITTED and event.get("step_s") is not None:
            details = {"step": event["step"], "loss": event.get("loss"), "tokens": event.get("tokens")}
            self._span("step", event["t"] - event["step_s"], event, details).end(_ns(event["t"]))

    def close(self) -> None:
        """Send the remaining spans, within the exporter's own timeout."""
        if self._owns_provider:
            self._provider.shutdown()

    def _recovery(self, event: RawEvent) -> None:
        """Export a recovery as a span, with a child span for each phase that was collected since the last one."""
        phases = self._phases
        self._phases = []
        start = min((phase["t0"] for phase in phases), default=event["t"])
        details = {"step": event["step"], "lost": list(event["lost"]), "cause": event["cause"], "plan": event["plan"]}
        recovery_span = self._span("recovery", start, event, details)
        context = trace.set_span_in_context(recovery_span)
        for phase in phases:
            self._span(phase["name"], phase["t0"], phase, {}, context).end(_ns(phase["t1"]))
        recovery_span.end(_ns(event["t"]))

    def _span(self, name: str, t0: float, event: RawEvent, details: Mapping[str, Any], context: Any = None) -> Any:
        """Start and return a span at the wall time `t0`, with the event's worker and `details` as attributes."""
        values = {**{key: event.get(key) for key in ("rank", "worker_id", "pid", "epoch")}, **details}
        attributes = {f"elaswave.{key}": value for key, value in values.items() if value is not None}
        return self._tracer.start_span(name, context, start_time=_ns(t0), attributes=attributes)


def _provider(run: str) -> Any:
    """Create a tracer provider that exports spans by OTLP over HTTP, labelled with the name of the `run`."""
    is_named = "OTEL_SERVICE_NAME" in os.environ or "service.name=" in os.environ.get("OTEL_RESOURCE_ATTRIBUTES", "")
    default_name = {} if is_named else {"service.name": "elaswave"}
    provider = TracerProvider(resource=Resource.create({**default_name, "elaswave.run": run}))
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    return provider


def _ns(t: float) -> int:
    return int(t * 1e9)


EVERY_STEPS = 100  # after the first steps, every n-th step is recorded in full
AFTER_STEPS = 2  # number of steps that are recorded in full after an unusual event
SILENT_S = 5.0
"""After this time without a recorded event, the next span is recorded, so that a slow worker shows its progress."""
HELD_MAX = 10_000  # limit of held spans; the oldest are dropped first
ORDINARY_KINDS = frozenset(
    {
        Kind.STEP_COMMITTED,
        Kind.BALLOT,
        Kind.COSTS,
        Kind.METRICS,
        Kind.CHECKPOINT,
        Kind.MILESTONE_COMMAND,
        Kind.CLOCKS,
        Kind.REPLANNED,
        Kind.HELD_OUT,
    }
)


class DetailFilter:
    """A filter before another sink, which drops the spans of ordinary steps after the first `steps`.

    At an unusual event it passes on the spans of the newest two steps, so that reports can show the last healthy one.
    """

    def __init__(self, sink: Sink, steps: int) -> None:
        """Wrap `sink`, which gets every timing span of the first `steps` steps, and later only a sample."""
        self._sink = sink
        self._detailed_until_step = steps
        self._held_spans: deque[RawEvent] = deque(maxlen=HELD_MAX)
        self._committed_step = 0
        self._last_passed_t = 0.0
        self._lock = threading.Lock()

    def emit(self, event: RawEvent) -> None:
        with self._lock:
            self._filter(event)

    def close(self) -> None:
        """Pass on the held spans, as they are of the last steps."""
        with self._lock:
            self._release_held_spans()
        self._sink.close()

    def _filter(self, event: RawEvent) -> None:
        """Pass an event on, or hold it back if it is a span of an ordinary step, to keep a long run's files small.

        An unusual event, such as a failure, releases the held spans, and the next steps are passed on in full.
        """
        kind = event["kind"]
        if kind == Kind.SPAN and event["name"] not in PHASES:
            step = event.get("step") or 0
            if (
                step <= self._detailed_until_step
                or step % EVERY_STEPS == 0
                or event["t"] > self._last_passed_t + SILENT_S
            ):
                self._pass_on(event)
            else:
                self._held_spans.append(event)
            return
        if kind not in ORDINARY_KINDS:
            self._release_held_spans()
            self._detailed_until_step = max(self._detailed_until_step, self._committed_step + 1 + AFTER_STEPS)
        self._pass_on(event)
        if kind == Kind.STEP_COMMITTED:
            self._committed_step = event["step"]
            while self._held_spans and self._held_spans[0]["step"] < self._committed_step:
                self._held_spans.popleft()

    def _release_held_spans(self) -> None:
        while self._held_spans:
            self._pass_on(self._held_spans.popleft())

    def _pass_on(self, event: RawEvent) -> None:
        self._last_passed_t = event["t"]
        self._sink.emit(event)
