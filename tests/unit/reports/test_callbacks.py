"""Loggers hear of every step on one worker, callbacks of everything they have a method for."""

import json
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from elaswave.core.loop_body import LoopBody
from elaswave.core.member import Member
from elaswave.engines.pipeline.handles.attempt import Attempt
from elaswave.errors import ConfigError
from elaswave.reports.sinks import CallbackSink, SafeSink
from elaswave.reports.trackers import LoggerSink
from elaswave.run.event_fields import Commit, Metrics, Recovered
from elaswave.run.events import Kind, Recorder


class Dashboard:
    """As a run of wandb is."""

    def __init__(self):
        self.rows, self.finished = [], False

    def log(self, data, step=None, commit=None):
        self.rows.append((step, data))

    def finish(self):
        self.finished = True


class Watcher:
    def __init__(self):
        self.seen = []

    def on_step_committed(self, event):
        self.seen.append(event["step"])

    def on_recovery(self, event):
        raise RuntimeError("of the user's")


def commit(recorder, step):
    recorder.emit(Commit, step=step, loss=0.5, lr=0.1, digest="00")


def test_a_dashboard_is_opened_where_there_is_something_to_tell():
    made = []
    recorder = Recorder(trackers=(LoggerSink(lambda: made.append(Dashboard()) or made[0]),))
    recorder.track(Kind.VIEW, step=0, is_oldest=False)
    commit(recorder, 1)
    assert not made
    recorder.track(Kind.VIEW, step=1, is_oldest=True)
    commit(recorder, 2)
    recorder.emit(Metrics, step=2, accuracy=0.9)
    recorder.close()
    assert made[0].rows == [(2, {"loss": 0.5, "lr": 0.1}), (2, {"accuracy": 0.9})]
    assert made[0].finished


def test_a_logger_gets_the_auxiliary_losses_apart_and_the_tokens():
    dashboard = Dashboard()
    recorder = Recorder(trackers=(LoggerSink(dashboard),))
    recorder.track(Kind.VIEW, step=0, is_oldest=True)
    recorder.emit(Commit, step=1, loss=3.0, auxiliary={"z_loss": 0.25}, tokens=8, total_tokens=8, step_s=0.5)
    values = {"loss": 3.0, "main_loss": 2.75, "z_loss": 0.25, "total_tokens": 8, "step_s": 0.5, "tokens_per_s": 16.0}
    assert dashboard.rows == [(1, values)]


def test_a_callback_that_fails_is_left_out(capsys):
    watcher = Watcher()
    recorder = Recorder((SafeSink(CallbackSink(watcher)),))
    commit(recorder, 1)
    recorder.emit(Recovered, step=1)
    commit(recorder, 2)
    assert watcher.seen == [1]
    assert "of the user's" in capsys.readouterr().err


def logged(**values):
    """Return the rows that a logger gets, and the event, if a pipeline's script logs these values in step 3."""
    dashboard, events = Dashboard(), []
    recorder = Recorder(
        (SimpleNamespace(emit=events.append),), {"rank": 0, "pid": 1}, trackers=(LoggerSink(dashboard),)
    )
    recorder.track(Kind.VIEW, step=0, is_oldest=True)
    member = SimpleNamespace(recorder=recorder, step=3, finish_line=SimpleNamespace(attempted_step=0), body=LoopBody())
    member.log_values = partial(Member.log_values, member)
    Attempt.log(SimpleNamespace(_engine=SimpleNamespace(member=member)), **values)
    return dashboard.rows, events[0]


@pytest.mark.parametrize("name", ["t", "kind", "step", "rank", "worker_id", "pid", "logged/t", "self"])
def test_a_metric_may_have_any_name(name):
    rows, event = logged(**{name: 8})
    assert rows == [(3, {name: 8})]
    assert (event["kind"], event["step"], event["rank"], event["pid"]) == ("metrics", 3, 0, 1)
    assert event["t"] > 8


def test_a_metric_shares_no_curve_with_a_number_of_the_job():
    assert logged(loss=1.0, accuracy=0.5)[0] == [(3, {"logged/loss": 1.0, "accuracy": 0.5})]


@pytest.mark.parametrize("value", [torch.tensor(0.5, requires_grad=True), torch.tensor([0.5]), np.float32(0.5)])
def test_a_logged_tensor_is_a_number(value):
    assert json.dumps(logged(accuracy=value)[1]["accuracy"]) == "0.5"


def test_a_tensor_of_several_numbers_is_refused():
    with pytest.raises(ConfigError, match=r"accuracy of shape \(2,\)"):
        logged(accuracy=torch.ones(2))
