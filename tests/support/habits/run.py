"""Runs an ordinary script in plain PyTorch, in a pipeline or in a loop of its own.

Usage: run.py SCRIPT torch|pipeline|loop [SETTINGS]. The scripts are the other files here. Each lists its habits, and
returns what it has found on the main worker. A step has all samples, so that their order changes only the rounding.

With `REPLACED_BY`, these steps wait for a standby, or in an own loop until it takes part. `STOP_AT` waits for a stop.
"""

import json
import os
import sys
from contextlib import nullcontext
from importlib import import_module
from types import SimpleNamespace

import torch
from support.replaced import await_members
from torch.utils.data import DataLoader, Dataset

import elaswave as ew
from elaswave.base.clock import Deadline

SCRIPTS = ("classifier", "language_model", "two_towers", "fine_tuning", "averaging", "research")
STEPS = 12
SAMPLES = 16
BATCH = 4


class Points(Dataset):
    """Points in three classes."""

    def __init__(self, seed=1):
        generator = torch.Generator().manual_seed(seed)
        self.x = torch.randn(SAMPLES, 6, generator=generator)
        self.y = (self.x[:, :3] + 0.5 * torch.randn(SAMPLES, 3, generator=generator)).argmax(1)

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return self.x[index], self.y[index]


class Torch:
    """The lines of a script that differ between the engines. This one is plain PyTorch, and the reference."""

    is_main = True
    has_batches = True  # the script sees each batch
    takes_batch_means = False  # the job, and not the script, divides the gradients by the number of batches

    def __init__(self, settings):
        self.settings = settings

    def join(self, net, data, loss_fn, optimizer, *others, clip_norm=None):
        self.net, self.data, self.loss_fn, self.optimizer, self.clip_norm = net, data, loss_fn, optimizer, clip_norm
        return nullcontext()

    def steps(self):
        return (nullcontext(SimpleNamespace(number=number)) for number in range(1, STEPS + 1))

    def number(self, step):
        return step.enter_result.number

    def attempt(self, step):
        return step

    def backward(self, step, each_batch=lambda loss, output, y: None):
        self.optimizer.zero_grad()
        self.loss = 0.0
        for x, y in DataLoader(self.data, BATCH):
            output = self.net(x)
            loss = self.loss_fn(output, y)
            (loss * BATCH / SAMPLES).backward()
            each_batch(loss, output, y)
            self.loss += loss.item() * BATCH / SAMPLES

    def update(self, step):
        """Step the optimizer, and return the step's loss."""
        if self.clip_norm:
            torch.nn.utils.clip_grad_norm_(self.net.parameters(), self.clip_norm)
        self.optimizer.step()
        return self.step_loss(step)

    def step_loss(self, step):
        return self.loss


class Loop(Torch):
    takes_batch_means = True

    def join(self, net, data, loss_fn, optimizer, *others, clip_norm=None):
        super().join(net, data, loss_fn, optimizer, clip_norm=clip_norm)
        self.job = ew.join(ew.load_config(None, ["--run.progress=false", *self.settings]))
        self.job.keep(net, optimizer, *others)
        return self.job

    @property
    def is_main(self):
        return self.job.is_main

    def steps(self):
        return self.job.steps(DataLoader(self.data, BATCH), batches_per_step=SAMPLES // BATCH, epochs=STEPS)

    def number(self, step):
        return step.number

    def attempt(self, step):
        return nullcontext()

    def backward(self, step, each_batch=lambda loss, output, y: None):
        if str(step.number) in os.environ.get("REPLACED_BY", "").split():
            await_members(self.job, 2)
        if not self.job.member.engine.loop.is_catching_up:
            await_stop(self.job, step.number)
        for x, y in step:
            output = self.net(x)
            loss = self.loss_fn(output, y)
            loss.backward()
            each_batch(loss, output, y)
            step.log(loss=loss)

    def step_loss(self, step):
        return float(step["loss"])


class Pipeline(Loop):
    has_batches = takes_batch_means = False

    def join(self, net, data, loss_fn, optimizer, *others, clip_norm=None):
        sizes = [f"--training.steps={STEPS}", f"--training.train_batch_size={SAMPLES}"]
        sizes += [f"--training.micro_batch_size={BATCH}", *[f"--training.clip_norm={clip_norm}"] * bool(clip_norm)]
        self.job = ew.join(ew.load_config(None, ["--run.progress=false", *sizes, *self.settings]))
        self.model = self.job.pipeline(net, data, loss=loss_fn)
        self.sharded = self.job.shard(optimizer, self.model)
        return self.job

    def steps(self):
        return self.job.attempts()

    def number(self, attempt):
        return attempt.step

    def attempt(self, attempt):
        return attempt

    def backward(self, attempt, each_batch=None):
        if str(attempt.step) in os.environ.get("REPLACED_BY", "").split():
            wait_until(lambda: self.job.member.client.ready_spares, self.job)
        self.model.forward_backward(attempt.micro_batches)
        await_stop(self.job, attempt.step)

    def update(self, attempt):
        self.sharded.step()
        return attempt.loss


def wait_until(is_true, job):
    deadline = Deadline(120)
    while not is_true():
        assert not deadline.passed()
        job.member.communicator.poll(0.02)


def await_stop(job, number):
    if str(number) == os.environ.get("STOP_AT"):
        os.write(1, b"awaits the stop\n")
        wait_until(lambda: job.member.client.is_leaving, job)


def norms(weights):
    """Return two sums of each tensor, of which one shows its signs."""
    tensors = weights.values() if isinstance(weights, dict) else weights
    return [[tensor.detach().double().norm().item(), tensor.detach().double().sum().item()] for tensor in tensors]


def results(script, engine, *settings):
    """Run a script, and return its results as plain values; None on other workers than the main one."""
    torch.manual_seed(0)
    run = {"torch": Torch, "pipeline": Pipeline, "loop": Loop}[engine](settings)
    return json.loads(json.dumps(import_module(f"support.habits.{script}").train(run)))


if __name__ == "__main__" and (found := results(*sys.argv[1:])) is not None:
    sys.stdout.write(f"results {json.dumps(found)}\n")
