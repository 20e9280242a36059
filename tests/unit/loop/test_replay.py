"""The parts of a replay: the journal, the numbers that tensors give, and the work that is left out."""

import json
import os
import random
import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.launch.launch_settings import JOURNAL_VARIABLE
from elaswave.script.replay import journal, numbers
from elaswave.script.replay.journal import Journal
from elaswave.script.replay.shortcuts import Shortcuts


@pytest.fixture
def journals(tmp_path, monkeypatch):
    """Makes the journals of the processes of one node."""
    (tmp_path / "journal").touch()
    monkeypatch.setenv(JOURNAL_VARIABLE, str(tmp_path / "journal"))
    monkeypatch.setattr(journal, "BLOCK_BYTES", 1 << 12)
    made = []
    yield lambda: made.append(Journal()) or made[-1]
    for one in made:
        one.close()


@pytest.mark.parametrize("seed", range(20))
def test_readers_get_each_line_once_whoever_is_killed_while_writing(journals, seed):
    draw = random.Random(seed)
    lines = [[number, "x\n" * draw.choice([0, 3, 40, 5000])] for number in range(120)]
    workers, understudy, read = [journals() for _ in range(40)], journals(), []
    for line in lines:
        for worker in workers:
            worker.add(line)
        size = workers[0].size
        workers[0].write()
        if draw.random() < 0.2 and len(workers) > 1:
            os.truncate(os.environ[JOURNAL_VARIABLE], draw.randint(size, workers.pop(0).size))
            workers[0].write()
        while draw.random() < 0.5 and understudy.read(understudy.size):
            read.append(understudy.next_line())
    while understudy.read(understudy.size):
        read.append(understudy.next_line())
    assert read == lines

    first = draw.randrange(len(lines))
    assert [json.loads(events) for _, events in workers[0].lines_from(first)] == lines[first:]
    of_other_node = Journal()
    while of_other_node.num_lines < len(lines):
        of_other_node.accept(workers[0].lines_from(of_other_node.num_lines, bytes_max=1000))
        assert of_other_node.has_unread
        while of_other_node.has_unread:
            assert of_other_node.next_line() == lines[of_other_node.num_lines - 1]


def decide(loss, weights):
    seen = [loss.item(), float(loss), int(loss), bool(loss > 1), weights.tolist(), weights.numpy().tolist()]
    for _ in range(3):
        loss = loss / 2
        seen.append("small" if loss < 1 else f"{loss:.2f}")
    return [*seen, "abcd"[weights.argmax()]]


def test_a_replay_decides_by_the_numbers_of_the_others():
    found, noted = [], None
    for loss, weights in [(torch.tensor(5.0), torch.tensor([0, 0.1, 3])), (torch.tensor(0.0), torch.zeros(3))]:
        process = numbers.Numbers()
        process.give(noted)
        process.is_active = True
        numbers.activate(process)
        try:
            found.append(decide(loss, weights))
        finally:
            numbers.activate(None)
        noted = json.loads(json.dumps(process.take_noted()))
    assert found[1] == found[0] == decide(torch.tensor(5.0), torch.tensor([0, 0.1, 3]))


def test_a_replay_leaves_out_large_operations_on_weights_but_none_on_data(monkeypatch):
    slept = []
    monkeypatch.setattr(time, "sleep", lambda seconds: slept.append(seconds))
    layer = nn.TransformerEncoderLayer(256, 4, 2048, batch_first=True)
    model = nn.Sequential(nn.Embedding(300, 256), layer, nn.LayerNorm(256), nn.Linear(256, 300))
    tokens, data = torch.randint(300, (4, 32)), torch.randn(512, 512)
    optimizer, shortcuts = torch.optim.AdamW(model.parameters()), Shortcuts()
    shortcuts.learn(model.parameters())
    shortcuts.begin()
    try:
        time.sleep(3600)
        logits = model(tokens)
        nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        right, product = (logits.argmax(-1) == tokens).sum().item(), data @ data
    finally:
        shortcuts.end()
    time.sleep(1)
    assert slept == [0, 1]
    assert (logits.shape, logits.any().item(), type(right)) == ((4, 32, 300), False, int)
    assert all(parameter.grad.shape == parameter.shape for parameter in model.parameters())
    assert torch.equal(product, data @ data)
    assert model(tokens).any()


@pytest.mark.parametrize(("habit", "batches"), [("none", 2), ("deep counter", 10), ("late variable", 3), ("list", 10)])
def test_a_resumed_run_computes_batches_only_where_the_script_relies_on_them(habit, batches, tmp_path, monkeypatch):
    def train(steps, *settings):
        torch.manual_seed(0)
        model, late, total = nn.Linear(2, 1), None, 0.0
        meters = SimpleNamespace(of_training=SimpleNamespace(count=0))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with ew.join(ew.load_config(None, ["--run.progress=false", *settings])) as job:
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
