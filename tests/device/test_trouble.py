"""A device in trouble: others are heard of while it hangs, and an error says what becomes of the worker."""

import os
from collections.abc import Iterator
from functools import partial

import pretend
import pytest
import torch
from support.rules import decaying
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device_copies import copy_to_device
from elaswave.errors import PeerLost
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.optimizer import DeviceOptimizer, make_shard
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.stepper import Update


@pytest.fixture(autouse=True)
def _mended() -> Iterator[None]:
    yield
    pretend.hang(hangs=False)


def test_a_wait_for_a_device_that_hangs_is_interrupted():
    heard = os.eventfd(1)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        x = torch.ones(8, device=job.device)
        job.member.communicator.attach(heard, lambda: job.member.communicator.interrupt(99))
        pretend.hang()
        with pytest.raises(PeerLost):
            job.member.await_device()
        pretend.hang(hangs=False)
        assert x.sum().item() == 8
    os.close(heard)


@pytest.mark.parametrize("late", [False, True])
def test_a_loop_behind_a_hanging_device_hears_of_a_new_view(late: bool, monkeypatch: pytest.MonkeyPatch):
    """The device hangs in a batch, or after the step of the script's own optimizer."""
    heard, entered, enter = os.eventfd(0), list[int](), ActiveWorkers.recover

    def recover(life: ActiveWorkers, cause: str = "lost", *_: object) -> None:
        if cause == "start":
            enter(life, cause)
            return
        entered.append(job.step)
        pretend.hang(hangs=False)
        job.member.communicator._epoch_watch.interrupted_by_epoch = 0

    monkeypatch.setattr(ActiveWorkers, "recover", recover)
    model = nn.Linear(4, 2)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        model.to(job.device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        job.keep(model, optimizer)
        job.member.communicator.attach(heard, partial(_hear, job, heard))
        for step in job.steps(DataLoader(torch.ones(12, 4), 4), batches_per_step=1):
            for x in step:
                model(copy_to_device(x, job.device)).sum().backward()
                if step.number == 2 and not late and not entered:
                    _hang(heard)
            optimizer.step()
            if step.number == 2 and late:
                _hang(heard)
    assert entered == [1 + late]  # the weights of a step are weighed while the next one begins
    os.close(heard)


def test_a_recovery_that_waits_for_a_device_hears_of_a_newer_view():
    heard, rule = os.eventfd(0), decaying(AdamW, ((0, 64),), 64, lambda step: 0.1)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        job.member.communicator.attach(heard, partial(_hear, job, heard))
        shard = make_shard(rule, ((0, 64),), job.device)
        assert isinstance(shard, DeviceOptimizer)
        shard.initialise([torch.ones(64)])
        shard.step(Update(version=1, rows=[torch.ones(64, device=job.device)]))
        _hang(heard)
        with pytest.raises(PeerLost):
            shard.await_arrival(job.member.communicator.await_device)
        pretend.hang(hangs=False)
        assert torch.equal(shard.state(1).tensors[MASTER], shard.on_device().tensors[MASTER].cpu())
    os.close(heard)


def _hang(heard: int) -> None:
    """Have the device hang, and a new view arrive."""
    pretend.hang()
    os.eventfd_write(heard, 1)


def _hear(job: ew.Job, heard: int) -> None:
    os.eventfd_read(heard)
    job.member.communicator.interrupt(99)


def test_an_error_of_the_device_says_that_another_worker_takes_over():
    def train() -> None:
        with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
            x = torch.ones(8, device=job.device)
            pretend.breaks()
            x.sum()

    with pytest.raises(torch.AcceleratorError, match="an illegal memory access") as caught:
        train()
    assert "pretend:0 has failed" in caught.value.__notes__[0]
