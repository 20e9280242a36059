"""A library's plain object is a variable like the script's own; any other one is named, or belongs to its process."""

import hashlib
import io
import logging
import queue
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.library import Handle, Meter, Meters, Stream, Window
from test_own_values import Rank, cost_of_steps, described
from tqdm import tqdm

from elaswave.base.device import CPU
from elaswave.script.variables.undo import Undo

PLAIN = [Meter, Window, Meters, lambda: Meter(sum=np.zeros(2))]
UNCOPIED = {
    "state in C": lambda: Meter(inner=Meter(digest=hashlib.sha256())),
    "a lock": lambda: Meter(lock=threading.Lock()),
    "an iterator": lambda: Meter(rest=iter([1])),
    "a table": lambda: Meter(words=dict.fromkeys(range(10_000))),
    "many objects": lambda: Meter(tree=[[Meter() for _ in range(20)] for _ in range(20)]),
}
LEFT_ALONE = {
    "a file": lambda: Meter(file=io.StringIO()),
    "an inner thread": lambda: Meter(writers=[Meter(thread=threading.Thread())]),
    "a queue": lambda: Meter(queue=queue.Queue()),
    "a finalizer": Handle,
    "a source of data": Stream,
    "a progress bar": lambda: tqdm(file=io.StringIO()),
}


@pytest.mark.parametrize("make", PLAIN)
@pytest.mark.parametrize("is_new", [False, True])
def test_a_plain_one_passes_from_replacement_to_replacement(make, is_new):
    rank = Rank(meter=None if is_new else make())
    rank.script.meter = rank.script.meter or make()
    expected = make()
    for value in 1.0, 2.0, 3.0:
        rank.send(times=10)
        expected.update(value)
        rank.script.meter.update(value)
        rank.send()
        replacement = Rank(meter=None if is_new else make())
        assert described(replacement.replace(rank).meter, {}) == described(expected, {})
        replacement.held = rank.held
        rank = replacement


@pytest.mark.parametrize("make", PLAIN)
def test_a_plain_one_is_put_back(make):
    meter = make()
    for value in 1.0, 2.0:
        before = described(meter, {})
        undo = Undo({"held": [meter]})
        meter.update(value)
        undo.put_back()
        assert described(meter, {}) == before
        assert undo.changed_library_objects() == []
        meter.update(value)


def test_its_logger_and_its_functions_stay_those_of_the_process():
    rank = Rank(meter=Meter(log=logging.Logger("failed"), reduce=max))
    rank.script.meter.update(2.0)
    rank.script.meter.log.setLevel(logging.ERROR)
    rank.send()
    assert sorted(rank.held.paths) == ["meter.count", "meter.sum"]


@pytest.mark.parametrize("name", [*UNCOPIED, *LEFT_ALONE])
def test_another_one_is_not_touched_and_is_named_if_it_has_changed_and_is_no_part_of_the_process(name):
    make = (UNCOPIED | LEFT_ALONE)[name]
    rank = Rank(changed=make(), read=make())
    rank.send(times=10)
    undo = Undo({"": rank.script}, has_training_state=True)
    rank.script.changed.update(1)
    rank.send()
    named = ["changed.*"] * (name in UNCOPIED)
    assert Rank(changed=make(), read=make()).values.restore(rank.held, CPU) == [*rank.held.paths] == named
    assert undo.put_back() == []
    assert undo.changed_library_objects() == ["changed"] * len(named)
    assert rank.values.compared_in_part() == []
    assert name in LEFT_ALONE or rank.values.library_objects_compared_in_part() == ["read"]
    del rank.script.changed
    rank.send()
    assert "changed.*" not in rank.held.paths


@pytest.mark.parametrize(("part", "named"), [(io.StringIO, []), (hashlib.sha256, ["meter.*"])])
def test_so_it_is_with_one_that_ceases_to_be_plain(part, named):
    meter = Meter(inner=Meter())
    rank = Rank(meter=meter, again=[meter])
    meter.update(1.0)
    rank.send()
    undo = Undo({"": rank.script})
    vars(meter.inner).update(late=part(), values=[[]])
    for _ in range(20):
        meter.update(1.0)
        rank.send()
    assert [path for path in rank.held.paths if path.startswith("meter")] == named
    assert undo.put_back() == []
    assert undo.changed_library_objects() == ["meter"] * len(named)


def test_none_is_made_that_lacks_an_attribute():
    rank = Rank(meter=None)
    rank.script.meter = Meter(reduce=max, count=3)
    rank.send()
    replacement = Rank(meter=None)
    assert replacement.values.restore(rank.held, CPU) == ["meter"]
    assert replacement.script.meter is None
    replacement.script.meter = Meter(reduce=max)
    assert replacement.replace(rank).meter.count == 3


def test_a_constant_of_the_library_stays_the_same_object():
    constant = Meter()
    rank, replacement = Rank(), Rank()
    rank.script.mode = replacement.script.mode = constant
    rank.send()
    assert replacement.replace(rank).mode is constant


def test_what_the_script_shares_with_one_has_the_path_of_older_checkpoints():
    values = []
    rank = Rank(meter=Meter(values=values), own=SimpleNamespace(inner=SimpleNamespace(values=values)))
    values.append(1)
    rank.send()
    assert [*rank.held.paths] == ["own.inner.values"]


def test_large_parts_are_doubted_only_together_with_a_known_change():
    rank = Rank(buffer=Meter(rows=np.zeros(100_000)), samples=[Meter() for _ in range(100)], small=Meter())
    assert rank.values.compared_in_part() == []
    assert sorted(rank.values.library_objects_compared_in_part()) == ["buffer", "samples"]


def test_the_objects_of_frameworks_cost_a_step_nothing():
    from datasets import Dataset
    from transformers import ByT5Tokenizer, DynamicCache, LlamaConfig

    def train(script):
        script.count += 1

    cache = DynamicCache()
    cache.update(torch.ones(1, 1, 1, 1), torch.ones(1, 1, 1, 1), 0)
    things = [ByT5Tokenizer(), Dataset.from_dict({"x": [1]}), LlamaConfig(), cache, tqdm(disable=True)]
    with_things = cost_of_steps(Rank(count=0, things=things), train)
    without = cost_of_steps(Rank(count=0, things=[object() for _ in things]), train)
    assert with_things == pytest.approx(without, rel=0.01)  # the garbage collector may run a few lines
