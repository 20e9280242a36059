"""What other tools get of a run: scalars for TensorBoard, spans for OpenTelemetry; and nothing when they break."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from support.events import Kill, MadeUpRun
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.reports import sinks
from elaswave.reports.sinks import BackgroundSink, OpenTelemetry, SafeSink
from elaswave.reports.trackers import TENSORBOARD_FOLDER, TensorBoard


def events_of(run: MadeUpRun, rank: int):
    return [e for e in run.events if e.get("rank") == rank and e["kind"] not in ("fault", "death")]


@pytest.mark.parametrize("last_written", [3, 7])
def test_tensorboard_has_every_step_once_wherever_its_writer_has_died(last_written, tmp_path):
    def events(steps):
        for step in steps:
            yield {"t": 1.0, "kind": "step_committed", "step": step, "loss": 0.5}
            yield {"t": 1.0, "kind": "metrics", "step": step, "accuracy": 0.5, "text": "no number"}

    def view(step, *, is_oldest):
        return {"kind": "view", "step": step, "is_oldest": is_oldest}

    first = [view(0, is_oldest=True), *events(range(1, last_written + 1))]
    second = [view(2, is_oldest=False), *events(range(3, 8)), view(7, is_oldest=True), *events([8])]
    for of_worker in (first, second):
        sink = BackgroundSink(TensorBoard(tmp_path))
        for event in of_worker:
            sink.emit(event)
        sink.close()
    curves = EventAccumulator(str(tmp_path / TENSORBOARD_FOLDER)).Reload()
    steps = {tag: [scalar.step for scalar in curves.Scalars(tag)] for tag in curves.Tags()["scalars"]}
    assert steps == {"train/loss": [*range(1, 9)], "logged/accuracy": [*range(1, 9)]}


@pytest.mark.parametrize(
    ("variable", "value"), [("OTEL_SERVICE_NAME", "mine"), ("OTEL_RESOURCE_ATTRIBUTES", "service.name=mine,a=b")]
)
def test_the_environment_names_the_service(monkeypatch, variable, value):
    assert sinks._provider("run").resource.attributes["service.name"] == "elaswave"
    monkeypatch.setenv(variable, value)
    assert sinks._provider("run").resource.attributes["service.name"] == "mine"


def test_a_step_without_tokens_is_a_span():
    kept, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(kept))
    OpenTelemetry("run", provider).emit({"t": 5.0, "kind": "step_committed", "step": 1, "step_s": 2.0, "rank": 0})
    assert kept.get_finished_spans()[0].attributes["elaswave.step"] == 1


def test_a_recovery_is_a_trace_with_its_phases_inside():
    kept, run = InMemorySpanExporter(), MadeUpRun(steps=12, kills=[Kill(rank=2, step=8)])
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(kept))
    sink = OpenTelemetry("run", provider)
    for event in events_of(run, 1):
        sink.emit(event)
    sink.close()
    spans = kept.get_finished_spans()
    assert [span.attributes["elaswave.step"] for span in spans if span.name == "step"] == list(range(1, 13))
    whole = [span for span in spans if span.name == "recovery"][-1]
    inside = [span for span in spans if span.parent and span.parent.span_id == whole.context.span_id]
    assert [span.name for span in inside] == ["detect", "agree", "plan", "relink", "restore", "migrate", "resume"]
    assert whole.attributes["elaswave.lost"] == (2,)
    assert whole.start_time <= inside[0].start_time < inside[-1].end_time <= whole.end_time


def test_a_broken_sink_is_told_of_once_and_left_alone(capsys):
    class Broken:
        def emit(self, event):
            raise RuntimeError("no route")

        def close(self):
            raise AssertionError("not called any more")

    sink = SafeSink(Broken())
    for _ in range(3):
        sink.emit({})
    sink.close()
    assert capsys.readouterr().err == "elaswave: Broken has failed and gets no more events: RuntimeError('no route')\n"


def test_a_missing_package_is_named_before_anything_starts(monkeypatch):
    sinks.check_packages(from_mapping({"run": {"tensorboard": True, "opentelemetry": True}}))
    monkeypatch.setitem(sinks.REQUIRED_MODULES, "tensorboard", "no_such.package")
    sinks.check_packages(from_mapping({}))
    with pytest.raises(ConfigError, match=r"run\.tensorboard.*\.\[viz\]"):
        sinks.check_packages(from_mapping({"run": {"tensorboard": True}}))
