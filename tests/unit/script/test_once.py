"""What nobody can compute again is got once, and kept for all who need it."""

import os
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device import CPU
from elaswave.errors import ConfigError
from elaswave.script import once_store
from elaswave.script.once_store import OnceStore, Span, decode, encode


def get(store, work, step=1, span=None, name="a", saved=None):
    return store.get(name, span or Span(step, step), step, work, CPU, saved)


def never():
    pytest.fail("it was asked for again")


def test_a_result_comes_back_as_it_was():
    columns = torch.arange(6.0).view(2, 3).T
    plain = {"text": "\ud800", "nan": float("inf"), 3: (None, [True, 1 << 70]), "bytes": b"\0"}
    tensors = [columns, columns, torch.ones(0, 2), torch.tensor(True), torch.ones(2, dtype=torch.bfloat16)]
    again, same_tensors, array = decode(encode([plain, tensors, np.arange(3)]), CPU)
    assert again == plain
    torch.testing.assert_close(same_tensors, tensors, rtol=0, atol=0)
    assert array.tolist() == [0, 1, 2]
    with pytest.raises(ConfigError, match=r"step.once = 'its result': builtins.object can't be sent"):
        encode({"a": object()})


def test_the_first_writer_wins(tmp_path):
    slow, quick = OnceStore(tmp_path), OnceStore(tmp_path)
    assert get(slow, lambda: get(quick, lambda: 1) + 1) == 1
    assert get(OnceStore(tmp_path), never) == 1


@pytest.mark.parametrize("has_folder", [True, False])
def test_results_stay_while_a_step_may_need_them_and_checkpoints_have_those(has_folder, tmp_path):
    store = OnceStore(tmp_path if has_folder else None)
    get(store, lambda: "of a run that has crashed", step=7)
    for step in range(1, 5):
        assert get(store, never if step > 1 else lambda: "long", step, Span(1, 4), "long") == "long"
        get(store, lambda: "short", step)
        store.save(step, tmp_path / f"checkpoint-{step}")
    assert get(store, never, step=4, span=Span(3, 3)) == "short"
    assert get(store, lambda: "new", step=7) == "new"
    assert [path.name for path in tmp_path.glob("once/*")] == ["7-7"] * has_folder
    assert [path.name for path in tmp_path.glob("checkpoint-*/*")] == 3 * ["long"]
    assert get(OnceStore(None), never, name="long", saved=tmp_path / "checkpoint-3") == "long"
    store.clear()
    assert not (tmp_path / "once").exists()


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(path.read_bytes()[:-1]),
        lambda path: path.write_bytes(b"\xff" * 8 + b"{}"),
        lambda path: torch.save(random.Random(), path),
        lambda path: os.truncate(path, once_store.RESULT_BYTES_MAX + 1),
        lambda path: (path.unlink(), os.mkfifo(path)),
    ],
)
def test_a_file_that_no_worker_has_written_is_replaced(spoil, tmp_path, capfd):
    get(OnceStore(tmp_path), lambda: torch.ones(3))
    spoil(tmp_path / "once/1-1/a")
    assert get(OnceStore(tmp_path), lambda: 2) == 2
    assert get(OnceStore(tmp_path), never) == 2
    assert "once/1-1/a is computed again" in capfd.readouterr().err


def test_a_result_that_cannot_be_written_stays_with_its_worker(tmp_path, capfd):
    (tmp_path / "once").touch()
    store = OnceStore(tmp_path)
    assert [get(store, lambda: 1), get(store, never), get(store, lambda: 2, step=2)] == [1, 1, 2]
    assert capfd.readouterr().err.count("can't be kept") == 1


class Asked:
    """Counts outside of what a replay puts back, or gets from a checkpoint."""

    def __init__(self, path):
        self._path = path
        path.touch()

    def __call__(self, name, value):
        with self._path.open("a") as file:
            file.write(f"{name}\n")
        return value

    def count(self, name):
        return self._path.read_text().split().count(name)


def train(asked, steps, *settings):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(range(100), batch_size=2, collate_fn=lambda rows: asked("loader", torch.rand(len(rows), 2)))
    sizes = []
    with ew.join(ew.load_config(None, ["--run.progress=false", *settings])) as job:
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=2, steps=steps):
            for batch in step:
                inputs = step.once(lambda batch=batch: batch)
                if step.number >= 3:
                    assert step.once(lambda: asked("late", {"text": "a"}))["text"] == "a"
                targets = step.once(lambda: asked("targets", step.once(lambda: torch.rand(2, 1))))  # noqa: B023
                sizes.append(len(targets))
                (model(inputs) - targets).square().mean().backward()
            optimizer.step()


def test_the_replay_of_a_resumed_run_asks_nobody(tmp_path):
    """Its loop is called from another line, as in a script that was edited."""
    first, resumed = Asked(tmp_path / "first"), Asked(tmp_path / "resumed")
    checkpoints = f"--checkpoint.folder={tmp_path / 'saved'}", "--checkpoint.every_steps=4"
    train(first, 4, *checkpoints)
    train(resumed, 5, *checkpoints, "--checkpoint.resume=auto")
    assert [first.count(name) for name in ("targets", "late")] == [8, 4]
    assert [resumed.count(name) for name in ("loader", "targets", "late")] == [2, 2, 2]


def test_each_pass_has_results_of_its_own_and_other_places_are_refused():
    model = nn.Linear(2, 1)
    results = []
    with ew.join() as job:
        job.keep(model)
        for step in job.steps(DataLoader(torch.ones(1, 2)), steps=1):
            for _ in range(2):
                for batch in step:
                    results.append(step.once(random.SystemRandom().random))
                    model(batch).sum().backward()
            with pytest.raises(ConfigError, match="belongs in the loop over the step's batches"):
                step.once(never)
    assert len(set(results)) == 2
