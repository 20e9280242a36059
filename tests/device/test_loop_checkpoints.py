"""Checkpoints of a loop on a device are written while it computes further steps, and have the state of their own."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pretend
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.checkpoints import saver
from elaswave.state import state_copies
from elaswave.state.checkpoint import kept_file


def train(folder: Path, *settings: str, steps: int = 5) -> list[torch.Tensor]:
    """The weights after each step."""
    torch.manual_seed(0)
    model, found = nn.Linear(4, 2), []
    own = ["--run.progress=false", "--elasticity.script_state=off"]  # without `found` of earlier runs
    config = ew.load_config(None, [*own, f"--checkpoint.folder={folder}", *settings])
    with ew.join(config) as job:
        model.to(job.device)
        optimizer = torch.optim.Adam(model.parameters(), foreach=False)
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(torch.randn(40, 4), 4), batches_per_step=2, steps=steps):
            for x in step:
                model(x.to(job.device)).square().sum().backward()
            optimizer.step()
            found.append(model.weight.detach().cpu().clone())
            if len(found) == 5:
                AFTER.set()
    return found


AFTER = threading.Event()
"""The fifth step has been computed."""


def test_a_checkpoint_is_written_behind_the_next_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    write, told = kept_file.write, list[bool]()

    def late(*arguments: Any) -> Any:
        told.append(AFTER.wait(60))
        return write(*arguments)

    monkeypatch.setattr(kept_file, "write", late)
    weights = train(tmp_path, "--checkpoint.every_steps=2", "--checkpoint.keep=9")
    assert told[0]  # that of step 2 was still being written behind step 4, whose own is left out
    assert sorted(one.name for one in tmp_path.glob("step-*")) == ["step-00000002", "step-00000005"]
    state = kept_file.read(tmp_path / "step-00000002")
    assert torch.equal(state["kept"][0]["weight"], weights[1])
    again = train(tmp_path, f"--checkpoint.resume={tmp_path / 'step-00000002'}")
    assert all(map(torch.equal, again, weights[2:], strict=True))


def test_a_copy_that_does_not_fit_on_the_device_is_made_on_the_host(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(saver, "never_used_memory", lambda device: 1 << 36)
    own = {"training_index": 0, "checkpoints": SimpleNamespace(set_training=lambda number: None)}
    kept, job = KeptObjects(), SimpleNamespace(await_device=torch.accelerator.synchronize, **own)
    kept.add(nn.Linear(1 << 10, 1 << 10, bias=False).to("pretend"))
    copy_of = saver.StateSaver(job, kept, dict)._copier()
    (weight,) = (one.detach() for one in kept.parameters())
    assert copy_of(weight).device == weight.device
    pretend.limit_memory(pretend.counts().bytes_now)
    try:
        copies = [copy_of(weight) for _ in range(9)]  # freed memory may have room for some
    finally:
        pretend.limit_memory(1 << 36)
    assert copies[-1].is_cpu
    assert torch.equal(copies[-1], weight.cpu())


@pytest.mark.parametrize("room", [1 << 36, 0])
def test_a_step_does_not_wait_for_the_copy_of_a_checkpoint(room: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The device makes the copy if it has room for it."""
    monkeypatch.setattr(saver, "never_used_memory", lambda device: room)
    fetch, behind = state_copies.on_host, list[bool]()

    def late(tensor: torch.Tensor) -> torch.Tensor:
        if not tensor.is_cpu:
            behind.append(threading.current_thread() is not threading.main_thread() and AFTER.wait(60))
        return fetch(tensor)

    AFTER.clear()
    monkeypatch.setattr(state_copies, "on_host", late)
    weights = train(tmp_path, "--checkpoint.every_steps=2", "--checkpoint.keep=9")
    assert set(behind) == {room > 0}
    assert torch.equal(kept_file.read(tmp_path / "step-00000002")["kept"][0]["weight"], weights[1])
