"""Sinks of a worker's events beside its file: loggers, callbacks, TensorBoard and OpenTelemetry; and filters."""

import importlib.util
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.run.event_reading import Raw, number
from elaswave.run.events import PHASES, Kind, Sink

NEEDED = {"tensorboard": "tensorboard", "opentelemetry": "opentelemetry.exporter.otlp.proto.http"}  # by key of `[run]`
SHOWN = ("loss", "lr", "norm", "step_s", "energy_j")  # fields of a committed step that loggers get, if present
STAMPS = frozenset({"t", "kind", "step", "rank", "worker_id", "pid"})  # fields that are no numbers of the script


def check_packages(config: Config) -> None:
    """Raise ConfigError when the package for a configured sink is missing."""
    for key, module in NEEDED.items():
        if getattr(config.run, key) and not _installed(module):
            raise ConfigError(f"run.{key}", True, "needs packages that are missing: pip install 'elaswave[viz]'")


def _installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # a parent package is missing
        return False


class SafeSink:
    """Wraps a sink: at its first error, prints that once and drops the sink, instead of raising."""

    def __init__(self, sink: Sink) -> None:
        self._sink: Sink | None = sink

    def emit(self, event: Raw) -> None:
        self._call("emit", event)

    def close(self) -> None:
        self._call("close")
        self._sink = None

    def _call(self, method: str, *arguments: Raw) -> None:
        try:
            if self._sink is not None:
                getattr(self._sink, method)(*arguments)
        except Exception as error:  # an error in telemetry must not end the training
            name = type(self._sink).__name__
            self._sink = None
            sys.stderr.write(f"elaswave: {name} has failed and gets no more events: {error!r}\n")


class Speaker:
    """Selects the worker that logs for the whole job: the one with the lowest rank in each view."""

    def __init__(self) -> None:
        self._lowest = 0

    def speaks(self, event: Raw) -> bool:
        if event.get("kind") == Kind.RECOVERY:
            self._lowest = event.get("lowest_rank", self._lowest)
        return event.get("rank") == self._lowest


@runtime_checkable
class Logger(Protocol):
    """The interface of a dashboard's logger, such as a run of `wandb`; may also have `finish()`."""

    def log(self, data: dict[str, Any], step: int | None = None) -> Any: ...


class LoggerSink:
    """Passes the numbers of every committed step to a logger, on one worker of the job.

    Only that worker calls a function that creates the logger, so that no other one opens the dashboard.
    """

    def __init__(self, logger: Logger | Callable[[], Any]) -> None:
        ready = isinstance(logger, Logger) and not isinstance(logger, type)
        self._make: Callable[[], Any] = (lambda: logger) if ready else logger  # type: ignore[assignment]
        self._speaker = Speaker()
        self._logger: Any = None

    def emit(self, event: Raw) -> None:
        if not self._speaker.speaks(event):
            return
        if event["kind"] == Kind.STEP_COMMITTED:
            values = {name: event[name] for name in SHOWN if event.get(name) is not None}
        elif event["kind"] == Kind.METRICS:
            values = {name: value for name, value in event.items() if name not in STAMPS}
        else:
            return
        if self._logger is None:
            self._logger = self._make()
        self._logger.log(values, step=event["step"])

    def close(self) -> None:
        if finish := getattr(self._logger, "finish", None):
            finish()


class CallbackSink:
    """Calls methods named after events, such as `on_step_committed(event)` or `on_recovery(event)`, on every worker."""

    def __init__(self, callback: object) -> None:
        self._callback = callback

    def emit(self, event: Raw) -> None:
        if call := getattr(self._callback, f"on_{event['kind']}", None):
            call(event)

    def close(self) -> None:
        """Does nothing."""


FOLDER = "tensorboard"


class TensorBoard:
    """Writes losses, rates, recoveries and numbers of the script into the run folder, on one worker of the job.

    TensorBoard never returns to an older file, so a worker starts a new one each time it becomes the one that writes.
    """

    def __init__(self, run_folder: str | Path) -> None:
        self._folder = Path(run_folder) / FOLDER
        self._speaker = Speaker()
        self._writer: Any = None

    def emit(self, event: Raw) -> None:
        if not self._speaker.speaks(event):
            self.close()
            return
        scalars = _scalars(event)
        if not scalars:
            return
        if self._writer is None:
            from torch.utils.tensorboard import SummaryWriter

            self._writer = SummaryWriter(str(self._folder))
        for name, value in scalars.items():
            self._writer.add_scalar(name, value, event["step"], walltime=event["t"])

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def _scalars(event: Raw) -> dict[str, float]:
    """Scalars by name; the part before the slash is their group in TensorBoard."""
    kind = event.get("kind")
    if kind == Kind.STEP_COMMITTED:
        scalars = {f"train/{name}": number(event.get(name)) for name in ("loss", "norm", "lr", "step_s")}
        seconds = number(event.get("step_s"))
        tokens = number(event.get("tokens"))
        scalars["train/tokens_per_s"] = tokens / seconds if seconds and tokens else None
    elif kind == Kind.RECOVERY and event.get("lost"):
        scalars = {f"recovery/{name}_s": number(value) for name, value in event["phases_s"].items()}
    elif kind == Kind.METRICS:
        scalars = {f"logged/{name}": number(value) for name, value in event.items() if name not in STAMPS}
    else:
        return {}
    return {name: value for name, value in scalars.items() if value is not None}


class OpenTelemetry:
    """Exports this worker's steps as OpenTelemetry spans, and each recovery as a trace with a span per phase.

    The standard OTEL_* variables configure it; the default is a collector on this host:
    https://opentelemetry.io/docs/specs/otel/protocol/exporter/
    """

    def __init__(self, run: str, provider: Any = None) -> None:
        self._owns_provider = provider is None
        self._provider = _provider(run) if provider is None else provider
        self._tracer = self._provider.get_tracer("elaswave")
        self._phases: list[Raw] = []

    def emit(self, event: Raw) -> None:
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

    def _recovery(self, event: Raw) -> None:
        from opentelemetry import trace

        phases = self._phases
        self._phases = []
        start = min((phase["t0"] for phase in phases), default=event["t"])
        details = {"step": event["step"], "lost": list(event["lost"]), "cause": event["cause"], "plan": event["plan"]}
        whole = self._span("recovery", start, event, details)
        inside = trace.set_span_in_context(whole)
        for phase in phases:
            self._span(phase["name"], phase["t0"], phase, {}, inside).end(_ns(phase["t1"]))
        whole.end(_ns(event["t"]))

    def _span(self, name: str, t0: float, event: Raw, details: Mapping[str, Any], context: Any = None) -> Any:
        values = {**{key: event.get(key) for key in ("rank", "worker_id", "pid", "epoch")}, **details}
        attributes = {f"elaswave.{key}": value for key, value in values.items() if value is not None}
        return self._tracer.start_span(name, context, start_time=_ns(t0), attributes=attributes)


def _provider(run: str) -> Any:
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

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
ORDINARY = frozenset({Kind.STEP_COMMITTED, Kind.BALLOT, Kind.COSTS, Kind.METRICS, Kind.CHECKPOINT, Kind.CLOCKS})


class DetailFilter:
    """A filter before another sink, which drops the spans of ordinary steps after the first `steps`.

    At an unusual event it passes on the spans of the newest two steps, so that reports can show the last healthy one.
    """

    def __init__(self, sink: Sink, steps: int) -> None:
        self._sink = sink
        self._steps = steps
        self._held: deque[Raw] = deque(maxlen=HELD_MAX)
        self._committed = 0
        self._last_passed_t = 0.0
        self._lock = threading.Lock()

    def emit(self, event: Raw) -> None:
        with self._lock:
            self._filter(event)

    def close(self) -> None:
        """Pass on the held spans, as they are of the last steps."""
        with self._lock:
            self._release()
        self._sink.close()

    def _filter(self, event: Raw) -> None:
        kind = event["kind"]
        if kind == Kind.SPAN and event["name"] not in PHASES:
            step = event.get("step") or 0
            if step <= self._steps or step % EVERY_STEPS == 0 or event["t"] > self._last_passed_t + SILENT_S:
                self._pass_on(event)
            else:
                self._held.append(event)
            return
        if kind not in ORDINARY:
            self._release()
            self._steps = max(self._steps, self._committed + 1 + AFTER_STEPS)
        self._pass_on(event)
        if kind == Kind.STEP_COMMITTED:
            self._committed = event["step"]
            while self._held and self._held[0]["step"] < self._committed:
                self._held.popleft()

    def _release(self) -> None:
        while self._held:
            self._pass_on(self._held.popleft())

    def _pass_on(self, event: Raw) -> None:
        self._last_passed_t = event["t"]
        self._sink.emit(event)
