"""The parts of a replay: the journal, the numbers that tensors give, and the work that is left out."""

import gzip
import itertools
import json
import os
import random
import sys
import time
from collections import Counter, OrderedDict, defaultdict, deque
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.config import ScriptState
from elaswave.errors import ConfigError
from elaswave.script.replay import budget, journal, scalar_reads
from elaswave.script.replay.budget import Budget
from elaswave.script.replay.journal import Journal, MissingLines, Skip
from elaswave.script.replay.shortcuts import Shortcuts
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.structure import structure_of
from elaswave.script.variables.undo import Undo
from elaswave.script.variables.values import UNSENDABLE, to_send
from elaswave.state.checkpoint import migrate


def read_all(reader, *, skips):
    """The lines, with the content of a skip in place of those that it covers."""
    lines = []
    while reader.has_unread:
        if skips and (skip := reader.skip_at(reader.position)):
            reader.position = skip.stop
            lines.append(skip.content)
        else:
            lines.append(reader.read())
    return lines


@pytest.mark.parametrize("seed", range(20))
def test_a_reader_gets_each_line_once_from_any_excerpts(seed, monkeypatch):
    """Two workers, which have skipped other ranges, take turns; then the reader passes all on, as in a checkpoint."""
    monkeypatch.setattr(journal, "BLOCK_BYTES", 1 << 10)
    draw = random.Random(seed)
    lines = [[number, "x\n" * draw.choice([0, 3, 40, 2000])] for number in range(120)]
    workers, reader, read = [Journal(), Journal()], Journal(), []
    for line in lines:
        for worker in workers:
            worker.write(line)
            if draw.random() < 0.2:
                first = max(0, len(worker) - draw.randint(1, 30))
                first = skip.first if (skip := worker.skip_at(first)) else first
                worker.add_skip(Skip.of(first, len(worker), {"until": len(worker)}))
        if draw.random() < 0.2 or line is lines[-1]:
            source, first = draw.choice(workers), draw.randint(0, len(reader))
            reader.extend(first, source.excerpt(first, len(source)))
            read += read_all(reader, skips=False)
    assert read == lines

    stored = reader.excerpt(0, len(reader))
    assert [*map(json.loads, gzip.decompress(stored["lines"].numpy().tobytes()).splitlines())] == lines
    resumed, older = Journal(), Journal()
    resumed.extend(0, stored)
    index = migrate.loop_state({"journal": stored["lines"]})["journal_index"]
    older.extend(0, {**index, "lines": stored["lines"]})
    assert read_all(older, skips=True) == lines
    position = 0
    for line in read_all(resumed, skips=True):
        assert line == lines[position] if isinstance(line, list) else line["until"] > position
        position = position + 1 if isinstance(line, list) else line["until"]
    assert position == len(lines)


def test_no_call_that_holds_the_interpreter_lock_encodes_more_than_one_event(monkeypatch):
    """The heartbeats' thread runs between the calls, however many large results a step has."""
    encoded, encode = [], journal._ENCODER.encode
    monkeypatch.setattr(journal._ENCODER, "encode", lambda value: encoded.append(value) or encode(value))
    events, writer = [["result", "ä" * 100], ["commit", 1]], Journal()
    writer.write(events)
    reader = Journal()
    reader.extend(0, writer.excerpt(0, 1))
    assert encoded == events
    assert read_all(reader, skips=False) == [events]


def test_skipped_lines_are_not_unpacked_and_go_first_when_the_journal_is_full(monkeypatch):
    monkeypatch.setattr(journal, "BLOCK_BYTES", 1 << 10)
    monkeypatch.setattr(journal, "SKIPPED_BYTES_MAX", 1 << 14)
    draw, worker, reader = random.Random(0), Journal(), Journal()
    for number in range(5000):
        worker.write([number, draw.random()])
        if number % 100 == 99:
            worker.add_skip(Skip.of(1, number, "skipped"))
    assert worker.size < 1.5 * (1 << 14)
    reader.extend(0, worker.excerpt(0, len(worker)))
    unpacked, lines_of = [], journal._lines_of
    monkeypatch.setattr(journal, "_lines_of", lambda block: unpacked.append(block) or lines_of(block))
    assert [line[0] for line in read_all(reader, skips=True)] == [0, "s", 4999]
    assert len(unpacked) == 2
    reader.position = 0
    with pytest.raises(MissingLines):
        read_all(reader, skips=False)


@pytest.mark.parametrize("cost_s", [0.001, 0.1, 5.0])
@pytest.mark.parametrize("loop_steps", [3, 200, 10**9])
def test_inspections_take_a_hundredth_of_the_time_at_most(cost_s, loop_steps):
    now_s, spending, gaps_s = 0.0, Budget(began_s=0.0), []
    for step in range(1, 10_000):
        now_s += cost_s
        if spending.is_due(now_s, is_useful=step % loop_steps in (1, loop_steps - 1) or budget.is_early(step)):
            gaps_s.append(now_s - spending.last_s)
            spending = spending.after(now_s, now_s + cost_s)
            now_s += cost_s
    assert spending.spent_s <= max(1.0, 3 * cost_s) + 0.01 * now_s + cost_s
    assert max(gaps_s) <= 260 * cost_s


def decide(loss, weights):
    seen = [loss.item(), float(loss), int(loss), bool(loss > 1), weights.tolist(), weights.numpy().tolist()]
    for _ in range(3):
        loss = loss / 2
        seen.append("small" if loss < 1 else f"{loss:.2f}")
    return [*seen, "abcd"[weights.argmax()]]


def test_a_replay_decides_by_the_numbers_of_the_others():
    found, noted = [], None
    for loss, weights in [(torch.tensor(5.0), torch.tensor([0, 0.1, 3])), (torch.tensor(0.0), torch.zeros(3))]:
        process = scalar_reads.ScalarReadReplay()
        process.give(noted)
        process.is_active = True
        scalar_reads.activate(process)
        try:
            found.append(decide(loss, weights))
        finally:
            scalar_reads.activate(None)
        noted = json.loads(json.dumps(process.take_noted()))
    assert found[1] == found[0] == decide(torch.tensor(5.0), torch.tensor([0, 0.1, 3]))


def test_an_inspection_calls_no_method_of_a_container():
    """transformers' mappings of all its models are dicts that import a model when they are asked for it."""

    class LazyMapping(dict):
        def __len__(self):
            return 1 << 20

        def values(self):
            raise AssertionError("this would import them all")

    changes = Changes(ScriptState.SHARE)
    roots = {"script": SimpleNamespace(models=LazyMapping())}
    changes.begin(roots, set())
    structure = structure_of(changes.small_values(roots, set(), 1 << 16), [], has_framework=False)
    assert any("models" in path for path in structure)


def test_a_replay_leaves_out_sleeps(monkeypatch):
    slept, shortcuts = [], Shortcuts()
    monkeypatch.setattr(time, "sleep", lambda seconds: slept.append(seconds))
    shortcuts.begin()
    try:
        time.sleep(3600)
    finally:
        shortcuts.end()
    time.sleep(1)
    assert slept == [0, 1]


@pytest.mark.parametrize(("habit", "batches"), [("none", 1), ("deep counter", 10), ("late variable", 2), ("list", 10)])
def test_a_resumed_run_computes_batches_only_where_the_script_relies_on_them(habit, batches, tmp_path, monkeypatch):
    def train(steps, *settings):
        torch.manual_seed(0)
        model, late, total = nn.Linear(2, 1), None, 0.0
        meters = SimpleNamespace(of_training=SimpleNamespace(count=0))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        always = ["--run.progress=false", "--elasticity.script_state=replay"]
        with ew.join(ew.load_config(None, [*always, *settings])) as job:
            job.keep(model, optimizer)
            for step in job.steps(DataLoader(torch.randn(40, 2), 2), batches_per_step=1, steps=steps):
                losses, meters.of_training.count = [], 0
                for x in step:
                    os.write(writer, b"x")
                    loss = model(x).square().mean()
                    loss.backward()
                    total += loss.item()
                    meters.of_training.count += habit == "deep counter"
                    losses += [loss] * (habit == "list")
                    late = loss if habit == "late variable" and step.number > 6 else None
                optimizer.step()
                assert meters.of_training.count or losses or habit in ("none", "late variable")
                assert (late is not None) == (habit == "late variable" and step.number > 6)
        return total, model.weight.tolist()

    monkeypatch.chdir(tmp_path)
    reader, writer = os.pipe()
    expected = train(12, "--checkpoint.every_steps=10", "--checkpoint.folder=saved")
    assert len(os.read(reader, 99)) == 12
    assert train(12, "--checkpoint.resume=saved/step-00000010") == expected
    assert len(os.read(reader, 99)) == batches + 2
    os.close(reader)
    os.close(writer)


def test_a_resumed_run_may_begin_at_a_checkpoint_of_the_script_but_must_come_to_the_jobs(tmp_path, monkeypatch):
    def train(first_step, epochs, *settings):
        torch.manual_seed(0)
        model, done = nn.Linear(2, 1), first_step
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.01), DataLoader(torch.randn(40, 2))
        with ew.join(ew.load_config(None, ["--run.progress=false", *settings])) as job:
            job.keep(model, optimizer)
            for epoch in range(first_step // 40, epochs):
                for step in job.steps(loader, epoch=epoch, after=done % 40):
                    for x in step:
                        model(x).square().mean().backward()
                    optimizer.step()
                    done += 1
        return done, model.weight.tolist()

    monkeypatch.chdir(tmp_path)
    expected = train(0, 2, "--checkpoint.every_steps=75", "--checkpoint.folder=saved")
    resume = "--checkpoint.resume=saved/step-00000075"
    assert train(65, 2, resume) == expected
    with pytest.raises(ConfigError, match="training loop 2, which the script does not come to"):
        train(0, 1, resume)


def test_a_thread_of_the_script_may_change_its_containers_at_any_time():
    """Python may switch threads in any call of a function, so here each call adds to all of them."""

    class Holder:
        def method(self):
            pass

    held = {"dict": {}, "ordered": OrderedDict(), "counter": Counter(), "by_pair": {}, "lists": defaultdict(list)}
    held |= {"set": set(), "deque": deque(), "object": Holder(), "class": Holder}
    roots = {"script": SimpleNamespace(**held)}
    numbers = itertools.count()

    def change(*_):
        number = next(numbers) % 8
        if not number:
            for name in ("dict", "ordered", "counter", "by_pair", "lists", "set", "deque"):
                held[name].clear()
            vars(held["object"]).clear()
        held["dict"][str(number)] = held["ordered"][number] = held["counter"][number] = held["by_pair"][number, 0] = 1
        held["lists"][number].append(1)
        held["set"].add(number)
        held["deque"].append(number)
        setattr(held["object"], f"a{number}", [1])
        delattr(Holder, "new") if hasattr(Holder, "new") else setattr(Holder, "new", [1])

    changes = Changes(ScriptState.SHARE)
    sys.setprofile(lambda frame, event, argument: event == "call" and change())
    try:
        changes.begin(roots, set())
        for _ in range(8):
            structure = structure_of(changes.small_values(roots, set(), 1 << 16), [], has_framework=False)
            sent = [to_send(held[name], set()) for name in ("dict", "ordered", "counter", "by_pair", "lists")]
            Undo(roots).other_values()
    finally:
        sys.setprofile(None)
    assert {f"script.{name}" for name in held} <= structure.keys()
    assert not any(value is UNSENDABLE for value in sent)
