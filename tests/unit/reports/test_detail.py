"""What a long run writes of its steps: everything at first, then what is needed to explain a loss."""

from support.events import Memory
from support.set_clock import SetClock

from elaswave.reports.sinks import DetailFilter
from elaswave.run.event_fields import Commit, Recovered, Span
from elaswave.run.events import Kind, Phase, Recorder, StepPart


class Kept(Memory):
    closed = False

    def close(self):
        self.closed = True

    def detailed(self):
        return [
            event["step"] for event in self.events if event["kind"] == Kind.SPAN and event["name"] == StepPart.FORWARD
        ]


def train(recorder, steps):
    for step in steps:
        recorder.emit(Span, name=StepPart.FORWARD, step=step)
        recorder.emit(Commit, step=step)


def test_the_first_steps_then_one_in_a_hundred_and_the_last():
    kept = Kept()
    recorder = Recorder((DetailFilter(kept, 5),))
    train(recorder, range(1, 251))
    recorder.close()
    assert kept.detailed() == [1, 2, 3, 4, 5, 100, 200, 250]
    assert kept.closed
    assert [event["step"] for event in kept.events if event["kind"] == Kind.STEP_COMMITTED] == list(range(1, 251))


def test_around_a_loss_the_last_healthy_step_the_interrupted_one_and_those_after_it():
    kept = Kept()
    recorder = Recorder((DetailFilter(kept, 0),))
    recorder.emit(Commit, step=0)
    train(recorder, range(1, 41))
    recorder.emit(Span, name=StepPart.FORWARD, step=41)
    recorder.emit(Span, name=Phase.DETECT, step=40)
    assert kept.detailed() == [40, 41]
    recorder.emit(Recovered, step=40, epoch=2)
    train(recorder, range(41, 60))
    assert kept.detailed() == [40, 41, 41, 42, 43]


def test_in_a_long_step_the_worker_is_heard_of_now_and_then():
    kept, clock = Kept(), SetClock(1000.0)
    recorder = Recorder((DetailFilter(kept, 0),), clock=clock)
    recorder.emit(Commit, step=6)
    for _ in range(12):
        clock.now += 1.0
        recorder.emit(Span, name=StepPart.FORWARD, step=7)
    assert kept.detailed() == [7, 7]
