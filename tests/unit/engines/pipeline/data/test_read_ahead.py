"""The next step's samples are read while the passes of a step run, with the bits of reading them when they are due."""

import copy
import random
import threading
from functools import partial

import pytest
import torch
from support.events import Memory
from torch import nn
from torch.nn.functional import mse_loss

from elaswave.config import from_mapping
from elaswave.core.joining import join
from elaswave.engines.pipeline.data import read_ahead
from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.handles import PipelineJob
from elaswave.run.events import Kind, Recorder

PATIENCE_S = 60
BATCH = 4
NET = nn.Sequential(nn.Dropout(0.5), nn.Linear(2, 1))


class Stream(torch.utils.data.IterableDataset):
    """Counts its samples, and notes which threads have read them."""

    repeatable = True

    def __init__(self, bad_sample: int = -1) -> None:
        self._bad_sample = bad_sample
        self.progress = threading.Condition()
        self.threads = list[threading.Thread]()

    def value(self, index: int) -> float:
        return index / 10

    def __iter__(self):
        for index in range(1000):
            with self.progress:
                self.threads.append(threading.current_thread())
                self.progress.notify_all()
            if index == self._bad_sample:
                raise OSError("the sample is gone")
            yield torch.full((2,), self.value(index)), torch.ones(1)


def train(data: Stream, samples_due=lambda step: 0, commits=None, **training) -> list[str]:
    """Return the digests of a job, whose passes in each step last until so many samples have been read."""
    training = {"steps": 6, "train_batch_size": BATCH, "micro_batch_size": 2} | training
    config = from_mapping({"training": training, "checkpoint": {"every_steps": 0}})
    memory = commits or Memory()

    def loss(output, targets):
        with data.progress:
            assert data.progress.wait_for(lambda: len(data.threads) >= samples_due(job.step + 1), PATIENCE_S)
        return mse_loss(output, targets, reduction="sum")

    with PipelineJob(join(config, recorder=Recorder((memory,)))) as job:
        model = job.pipeline(copy.deepcopy(NET), data, loss=loss)
        optimizer = job.shard(partial(torch.optim.SGD, lr=0.01), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                assert not any(thread.is_alive() for thread in {*data.threads} - {threading.current_thread()})
                assert len(data.threads) <= max(8, samples_due(attempt.step)) or not samples_due(attempt.step)
                optimizer.step()
    return [event["digest"] for event in memory.events if event["kind"] == Kind.STEP_COMMITTED]


@pytest.mark.parametrize(
    ("ramp", "samples_after"), [({}, [4, 8, 12, 16, 20, 24]), ({"rampup_batch_size": [2, 2, 8]}, [2, 4, 6, 8, 12, 16])]
)
def test_a_step_reads_all_of_the_next_one_and_no_more(ramp: dict, samples_after: list[int]):
    ahead, when_due = Stream(), Stream()
    when_due.repeatable = False
    assert train(ahead, lambda step: samples_after[min(step, 5)], **ramp) == train(when_due, **ramp)
    assert threading.current_thread() not in ahead.threads[8:], "the first ones identify the data"
    assert {*when_due.threads} == {threading.current_thread()}


def test_an_error_of_the_source_is_raised_in_its_own_step():
    commits = Memory()
    with pytest.raises(OSError, match="the sample is gone"):
        train(Stream(bad_sample=3 * BATCH), lambda step: min((step + 1) * BATCH, 3 * BATCH + 1) * (step == 2), commits)
    assert [event["step"] for event in commits.events if event["kind"] == Kind.STEP_COMMITTED] == [1, 2, 3]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("read-ahead")]


class Drawing(Stream):
    repeatable = False

    def value(self, index: int) -> float:
        return random.random() + torch.rand(()).item() if index > 12 else 1.0


def test_a_source_that_may_draw_is_read_when_it_is_due_and_a_slow_one_is_told_of(monkeypatch, caplog):
    monkeypatch.setattr(read_ahead, "WAITED_MIN_S", 0)
    monkeypatch.setattr(read_ahead, "WAITED_SHARE", 0)
    assert train(data := Drawing()) == train(Drawing())
    assert {*data.threads} == {threading.current_thread()}
    assert caplog.text.count("repeatable = True") == 1


def test_after_a_change_of_plan_only_what_is_missing_is_read_and_a_failed_read_is_tried_again():
    reads = []

    def read(ids):
        reads.append((ids[0], threading.current_thread() is threading.main_thread()))
        if reads[-1] == (3, False):
            raise RuntimeError("this connection belongs to another thread")
        return ids[0]

    ahead = read_ahead.ReadAhead(Stream())
    batches = [SampleIds([number], 0, number) for number in range(5)]
    with ahead.reading((read, batches[number]) for number in (1, 2, 0)):
        assert ahead.take(read, batches[0]) == 0
    with ahead.reading((read, batches[number]) for number in (2, 3, 4)):
        assert [ahead.take(read, batches[number]) for number in (4, 2, 3, 1)] == [4, 2, 3, 1]
    assert reads == [(1, False), (2, False), (0, False), (3, False), (4, False), (3, True), (1, True)]
