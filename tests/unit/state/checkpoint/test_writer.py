"""Parts become a checkpoint once, and only if they are all of it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from support.checkpoint_parts import RANGES, SPANS, check_whole, checkpoints_in, part_of, slot, write
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.cli.main import main
from elaswave.state.checkpoint import folders, tensors
from elaswave.state.checkpoint.damage import report_damage


def test_of_two_that_find_all_parts_at_once_one_publishes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for index in range(2):
        write(tmp_path, index, step=1, writers="an earlier job")
    both = threading.Barrier(2, timeout=30)
    has_all_parts = tensors._has_all_parts

    def look_together(*arguments: Any) -> bool:
        both.wait()
        answer = has_all_parts(*arguments)
        both.wait()
        return answer

    monkeypatch.setattr(tensors, "_has_all_parts", look_together)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(partial(write, tmp_path, step=1), range(2))).count(None) == 1
    assert check_whole(tmp_path) == [1]


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"ranges": [(35, 60), (70, 100)]}, "model.w is incomplete: elements 30 to 35"),
        ({"ranges": [(30, 60), (70, 99)]}, "model.b is incomplete: elements 39 to 40"),
        ({"ranges": [(25, 60), (70, 90)]}, "model.w has pieces that overlap"),
        ({"spans": [*SPANS, ("c", 100, 101)]}, "model.c is missing"),
    ],
)
def test_parts_that_do_not_cover_each_tensor_are_not_published(tmp_path: Path, changes: dict, told: str):
    write(tmp_path, 0, step=1)
    with pytest.raises(ValueError, match=told):
        tensors.write(replace(part_of(1, 1), **changes), slot(1, 1).tensors, folders.path_of_step(tmp_path, 1))
    assert not folders.list_checkpoints(tmp_path)


def test_one_that_an_earlier_release_has_published_with_a_hole_is_passed_over(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(tensors, "why_incomplete", lambda *_: "")
    for step, ranges in ((1, RANGES[1]), (2, [(35, 60), (70, 100)])):
        write(tmp_path, 0, step, keep=2)
        newest = write(tmp_path, 1, step, keep=2, ranges=ranges)
    monkeypatch.undo()
    assert "model.w is incomplete" in report_damage(newest)
    assert folders.resolve(str(tmp_path), damage=report_damage) == folders.path_of_step(tmp_path, 1)


def test_training_goes_on_when_the_disk_does_not(tmp_path: Path):
    (tmp_path / "file").touch()
    checkpoints = checkpoints_in(tmp_path / "file")
    checkpoints.start_writing(1, partial(tensors.write, part_of(0, step=1), slot(0, 1).tensors))
    checkpoints.wait(30)
    checkpoints.tell_own_problems()
    assert "NotADirectoryError" in checkpoints.last_failure
    assert not checkpoints.save_report().parts


def test_what_is_written_is_what_was_there_at_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The disk is so slow that another step is done before anything is written."""
    go_on = threading.Event()
    weights = []
    write_now = tensors.write

    def late(*arguments: Any) -> object:
        assert go_on.wait(30)
        return write_now(*arguments)

    monkeypatch.setattr(tensors, "write", late)
    words = ["--training.steps=3", "--training.train_batch_size=4", "--run.progress=false"]
    words += ["--checkpoint.every_steps=1", "--checkpoint.keep=9", f"--checkpoint.folder={tmp_path}"]
    with ew.join(ew.load_config(None, words)) as job:
        layer, data = nn.Linear(1, 1), TensorDataset(torch.ones(4, 1), torch.zeros(4, 1))
        model = job.pipeline([layer], data, loss=nn.MSELoss(reduction="sum"))
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            weights.append(layer.weight.detach().clone())
            if attempt.step == 2:
                go_on.set()
    assert main(["export", str(tmp_path / "step-00000001"), str(tmp_path / "first")]) == 0
    assert torch.equal(load_file(tmp_path / "first")["0.weight"], weights[0])
    assert not torch.equal(weights[0], weights[1])


def test_one_at_a_time(tmp_path: Path):
    checkpoints = checkpoints_in(tmp_path)
    go_on = threading.Event()
    checkpoints.start_writing(1, lambda _: folders.Outcome(step=go_on.wait(30)))
    with pytest.raises(ValueError, match="still being written"):
        checkpoints.start_writing(2, lambda _: folders.Outcome(step=2))
    go_on.set()


def test_buffers_are_stored_once_and_older_checkpoints_lack_them(tmp_path: Path) -> None:
    own = {"a.mask": torch.tensor([[True, False]]).t(), "a.scale": torch.tensor(0.5), "b.ids": torch.arange(3)}
    for step, buffers in ((1, {}), (2, own)):
        for index in (0, 1):
            write(tmp_path, index, step, keep=2, buffers=buffers)
    old, new = folders.list_checkpoints(tmp_path)
    found = {name: torch.zeros_like(buffer) for name, buffer in own.items()}
    assert not tensors.read_buffers(old, found)
    assert tensors.read_buffers(new, found)
    assert all(torch.equal(found[name], buffer) for name, buffer in own.items())
    assert check_whole(tmp_path) == [1, 2]
