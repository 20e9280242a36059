"""Loggers hear of every step on one worker, callbacks of everything they have a method for."""

from elaswave.reports.sinks import CallbackSink, LoggerSink, SafeSink
from elaswave.run.event_fields import Commit, Metrics, Recovered
from elaswave.run.events import Recorder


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
    recorder = Recorder((LoggerSink(lambda: made.append(Dashboard()) or made[0]),), {"rank": 1})
    commit(recorder, 1)
    assert not made
    recorder.emit(Recovered, lost=[0], lowest_rank=1, step=1)
    commit(recorder, 2)
    recorder.emit(Metrics, step=2, accuracy=0.9)
    recorder.close()
    assert made[0].rows == [(2, {"loss": 0.5, "lr": 0.1}), (2, {"accuracy": 0.9})]
    assert made[0].finished


def test_a_callback_that_fails_is_left_out(capsys):
    watcher = Watcher()
    recorder = Recorder((SafeSink(CallbackSink(watcher)),))
    commit(recorder, 1)
    recorder.emit(Recovered, step=1)
    commit(recorder, 2)
    assert watcher.seen == [1]
    assert "of the user's" in capsys.readouterr().err
