"""What a loop over batches accumulates has plain Python's bits after it, although each worker has seen only some."""

import math
import sys
import time
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from elaswave.config import ScriptState
from elaswave.script.loop.kind import LoopKind
from elaswave.script.loop.running.values import RunningValues
from elaswave.script.variables.objects import frames_above
from elaswave.state import states

BATCHES = [0.1 + 3 * math.sin(number) ** 2 for number in range(12)]
WORKERS = 3
calls = 0


class Worker:
    """Gives a loop its batches as a step does. Without the others' `reports`, it only makes its own."""

    def __init__(self, rank, reports=None):
        self.reports = reports
        self.own = range(rank, len(BATCHES), WORKERS)
        self.repeated = []
        assignment = SimpleNamespace(pieces=1, counts=True, done=self.own, repeat=self._repeat)
        settings = SimpleNamespace(elasticity=SimpleNamespace(script_state=ScriptState.SHARE))
        self.loop = SimpleNamespace(
            assignment=assignment,
            engine=SimpleNamespace(computes_alone=True),
            gradients=SimpleNamespace(is_first_of_two=False, is_noisy=False),
            member=SimpleNamespace(config=settings, entered_view=SimpleNamespace(epoch=1), device=None),
            ranks=SimpleNamespace(size=0, sharded=SimpleNamespace(size=0)),
            script=SimpleNamespace(frames=lambda: frames_above(1), kept_ids=set, put_back=list),
            status=SimpleNamespace(kind=LoopKind()),
            workers=SimpleNamespace(ids=range(WORKERS), group=None, gather=lambda _, value: [value]),
        )
        self.running = RunningValues(self.loop, None)

    def _repeat(self, number):
        self.loop.assignment.counts = False
        self.repeated.append(number)

    def _compute(self, number):
        with self.running.recording(number):
            yield BATCHES[number]

    def __iter__(self):
        self.running.begin(is_of_step=True)
        for number in self.own:
            yield from self._compute(number)
        tensors = []
        report = self.running.report(tensors)
        self.report = states.unpack(report, tensors) if report else []
        if self.reports and not self.running.combine(self.reports, []):
            yield from self.running.settle(self._compute)


@pytest.fixture(autouse=True)
def _without_network(monkeypatch):
    monkeypatch.setattr(states, "gather_packed", lambda _, reports, *__: [*filter(_is_unpacked, reports)])


def _is_unpacked(report):
    return type(report[0]) is tuple


def shared(script):
    """Return what a script gives on the last worker, and the batches that this has computed for the values only."""
    workers = [Worker(rank) for rank in range(WORKERS)]
    for worker in workers:
        script(worker)
    last = Worker(WORKERS - 1, [worker.report for worker in workers])
    return script(last), last.repeated


class Meter:
    def __init__(self):
        self.val = self.sum = self.count = self.avg = 0.0

    def update(self, val, count):
        self.val = val
        self.sum += val * count
        self.count += count
        self.avg = self.sum / self.count


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.rows = 0

    def forward(self, value):
        self.rows += 1
        self.activations = torch.full((1000,), value)
        return value


@dataclass
class Entry:
    value: float
    parts: list = field(default_factory=list)


def count_call():
    global calls
    calls += 1


def sums(batches):
    running, count, smooth, late, total, table = 0.0, 0, 1.0, 0.0, torch.zeros(()), np.zeros(3)
    losses, window, kinds, joined = [], deque(maxlen=4), set(), torch.empty(0)
    for value in batches:
        running += value
        count += 2
        mean = running / count
        smooth = 0.9 * smooth + 0.1 * value
        late += value if value > 3 else 0.0
        total += torch.tensor(value)
        table += np.arange(3) * value
        losses.append(value)
        window.append(value)
        kinds.add(int(value))
        joined = torch.cat([joined, torch.tensor([value])])
    return running, count, mean, smooth, late, total.item(), table.tolist(), losses, window, kinds, joined.tolist()


def timers(batches):
    seconds, count, end = 0.0, 0, time.time()
    for _ in batches:
        seconds += time.time() - end
        end = time.time()
        count += 1
    return count, seconds < 60


def objects(batches):
    global calls
    calls = 0
    trainer = SimpleNamespace(meters={"loss": Meter()}, layer=Layer())
    for value in batches:
        trainer.meters["loss"].update(trainer.layer(value), 2)
        count_call()
    return vars(trainer.meters["loss"]), trainer.layer.rows, calls


def branches(batches):
    best, average, count, history = 0, None, 0, []
    for value in batches:
        best = max(best, value)
        average = value if average is None else (average + value) / 2
        count = count + 1
        if count % 5 == 0:
            history.append(value)
    return best, average, history


def entries(batches):
    totals, by_kind, counts, slots, position = {}, defaultdict(list), Counter(), [0.0] * 12, 0
    for value in batches:
        totals["loss"] = totals.get("loss", 0) + value
        by_kind[int(value)].append(value)
        counts[int(value)] += 1
        slots[position] = value
        position = position + 1
    return totals, by_kind, counts, slots


def untraceable(batches):
    records, text, copied, clipped = [], "", [], torch.zeros(())
    for value in batches:
        records.append(Entry(value))
        text += f"{value:.1f} "
        copied = [*copied, value]
        clipped.add_(value).clamp_(max=5).mul_(0.5)
    return records, text, copied, clipped.item()


def derived(batches):
    total, count, meter = 0.0, 0, Meter()
    for value in batches:
        total += value
        count += 2
        meter.update(value, 1)
        mean = total / count
        perplexity = math.exp(mean)
        shown = f"{meter.avg:.9f}"
    return perplexity, shown


def shown_only(batches):
    total = 0.0
    for value in batches:
        total += value
        perplexity = math.exp(total)
        assert perplexity
    return total


@pytest.mark.parametrize("script", [sums, derived, timers, objects, branches, entries, untraceable])
def test_every_worker_has_the_values_of_one_process(script):
    found, _ = shared(script)
    assert repr(found) == repr(script(BATCHES))


@pytest.mark.parametrize("script", [sums, timers, shown_only])
def test_sums_and_lists_need_no_further_batch(script):
    assert shared(script)[1] == []


def test_an_attribute_needs_only_the_batches_in_which_it_is_first_seen(monkeypatch):
    monkeypatch.delitem(sys.modules, "torch._inductor", raising=False)
    found, repeated = shared(objects)
    assert found == objects(BATCHES)
    assert max(repeated) < 2 * WORKERS


def test_a_layer_that_may_be_compiled_counts_right_without_tracers(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch._inductor", sys.modules.get("torch._inductor"))
    assert shared(objects)[0] == objects(BATCHES)


def test_a_loop_that_only_calls_functions_is_not_watched_until_they_may_count():
    def is_watched(function):
        for _ in worker:
            function(1.0)
        return worker.running._site is not None

    worker = Worker(0)
    assert [is_watched(_double) for _ in range(7)][-2:] == [False, False]
    assert [is_watched(lambda _: count_call()) for _ in range(7)] == [True] * 7


def _double(value):
    return 2 * value


def test_a_loop_of_temporaries_reports_nothing():
    worker = Worker(0)
    for value in worker:
        loss = torch.tensor(value).square()
        number = loss.item()
    assert (worker.report, number) == ([], pytest.approx(BATCHES[9] ** 2))
