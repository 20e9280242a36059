"""Loops as people write them, such as images with batch norm, dropout and augmentation. Prints losses and final bits.

Usage: loop_script.py images|phases|mixed|distill|faint|apart|tables|leave-all|leave-one|interrupted|stray [settings]
"""

import copy
import hashlib
import os
import random
import signal
import sys
from importlib import import_module

import numpy as np
import support.small_device  # noqa: F401
import torch
from support.models.growing import Growing
from support.paced import pause
from support.replaced import await_members, stop_job
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import clip_grad_norm_
from torch.nn.utils.rnn import pad_sequence
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, get_worker_info

import elaswave as ew
from elaswave.state.numerics import in_place_means

if "IDLE_CORE" in os.environ:  # reduce gradients while others are computed
    in_place_means.has_idle_core = lambda workers: True

if "GLOO_FOR_NCCL" in os.environ:
    import_module("support.gloo_for_nccl")


class Images(Dataset):
    def __init__(self):
        generator = torch.Generator().manual_seed(0)
        self.labels = torch.randint(0, 4, (50,), generator=generator)
        self.images = torch.randn(50, 3, 8, 8, generator=generator) + self.labels.view(-1, 1, 1, 1) / 5

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        image = self.images[index]
        if random.random() < 0.5:
            image = image.flip(-1)
        return {"image": image + 0.1 * torch.randn(image.shape), "label": self.labels[index]}


def images(job, stop=None):
    """13 batches of 4, three a step: the last step of an epoch has one."""
    net = nn.Sequential(
        *(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Dropout(0.2), nn.Flatten(), nn.Linear(288, 4))
    ).to(job.device)
    net[0].bias.requires_grad_(False)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9, foreach=False)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    job.keep(net, optimizer, scheduler)
    for step in job.steps(DataLoader(Images(), 4, shuffle=True), batches_per_step=3, epochs=2):
        for batch in step:
            image, label = batch["image"].to(job.device), batch["label"].to(job.device)
            loss = cross_entropy(net(image), label)
            step.weigh(len(batch["label"]))
            loss.backward()
            if step.number == 4:
                net[0].weight.grad.data.mul_(0.5)  # torch doesn't count this as a change
            step.log(loss=loss)
        clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        say(job, step)
        if step.number == 4 and (stop == "all" or stop == job.rank):
            break
        if step.number == 2 and stop == "stray" and job.rank:
            net[5].weight.data[0, 0] += 1e-4
        if step.number == 6 and stop == "notice":
            os.kill(os.getpid(), signal.SIGINT)
    return net


def phases(job):
    """Two loops with other data and a further optimizer, and an evaluation after every epoch and between them."""
    body, head = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh()), nn.Linear(16, 2)
    body.to(job.device), head.to(job.device)
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(60, 8, generator=generator)
    data = TensorDataset(x, (x[:, 0] > 0).long())
    first = torch.optim.SGD(head.parameters(), lr=0.1, foreach=False)
    best = {"loss": float("inf")}
    job.keep(body, head, first, best)

    def evaluate():
        found = job.share(DataLoader(data, 7))  # in train(), so that its statistics must be put back
        with torch.no_grad():
            for x, y in found:
                x, y = x.to(job.device), y.to(job.device)
                found.weigh(len(y))
                found.log(loss=cross_entropy(head(body(x)), y), right=(head(body(x)).argmax(-1) == y).sum())
        return found

    def train(optimizers, **length):
        for step in job.steps(DataLoader(data, 4, shuffle=True), batches_per_step=4, **length):
            for x, y in step:
                x, y = x.to(job.device), y.to(job.device)
                loss = cross_entropy(head(body(x)), y)
                loss.backward()
                step.log(loss=loss)
            for optimizer in optimizers:
                optimizer.step()
            say(job, step)
            if step.ends_epoch:
                found = evaluate()
                if found["loss"] < best["loss"]:
                    best["loss"] = found["loss"]
                    job.save(os.environ["BEST"].format(os.getpid()), head.state_dict())

    train([first])
    found = evaluate()
    second = torch.optim.Adam(body.parameters(), lr=0.01, foreach=False)
    job.keep(second, copies=1)  # on two workers of three
    train([first, second], epochs=3)
    found = evaluate()
    sys.stdout.write(f"loss {found['loss'].hex()} best {best['loss'].hex()} right {found.total('right'):g} of 60\n")
    return nn.ModuleList([body, head])


class Rounded(torch.autograd.Function):
    """Rounds forward, and lets gradients through."""

    @staticmethod
    def forward(ctx, x):
        return x.mul(8).round().div(8)

    @staticmethod
    def backward(ctx, gradient):
        return gradient


class Words(nn.Module):
    """Attention with dropout and checkpointing; gives a dict; one part is not always used."""

    def __init__(self):
        super().__init__()
        self.words, self.rare = nn.Embedding(16, 8, max_norm=2.0), nn.Linear(8, 8)
        self.block = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.1, batch_first=True)

    def forward(self, ids):
        hidden = checkpoint(self.block, Rounded.apply(self.words(ids)), use_reentrant=False)
        if ids.sum() % 3 == 0:
            hidden = hidden + self.rare(hidden)
        return {"logits": hidden @ self.words.weight.t(), "hidden": hidden}


def padded(texts):
    return pad_sequence(texts, batch_first=True, padding_value=-100)


def mixed(job):
    """Loops of different kinds: words with a frozen part that thaws, a compiled net in float16, closures."""
    texts = [(torch.arange(4 + i % 5) * (1 + i % 3) + i) % 16 for i in range(40)]
    net = Words()
    average = AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    net.words.requires_grad_(False)
    matrices = [one for one in net.parameters() if one.dim() == 2 and one is not net.words.weight]
    rest = [one for one in net.parameters() if one.dim() != 2 or one is net.words.weight]
    optimizers = torch.optim.Muon(matrices, lr=0.01), torch.optim.AdamW(rest, lr=0.01)
    job.keep(net, average, *optimizers, copies=1)
    for step in job.steps(DataLoader(texts, 4, shuffle=True, collate_fn=padded), batches_per_step=4, epochs=2):
        net.words.requires_grad_(step.number > 3)
        for ids in step:
            logits = net(ids[:, :-1].clamp(min=0))["logits"]
            loss = cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten())
            loss.backward()
            step.weigh((ids[:, 1:] != -100).sum())
            step.log(loss=loss)
        for optimizer in optimizers:
            optimizer.step()
        average.update_parameters(net)
        say(job, step)

    data = TensorDataset(torch.randn(48, 8, generator=torch.Generator().manual_seed(0)).cumsum(1))
    small = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
    quick = torch.compile(small, backend="aot_eager")
    sgd, scaler = torch.optim.SGD(small.parameters(), lr=0.01), torch.amp.GradScaler("cpu", 2.0**22, growth_interval=2)
    job.keep(small, sgd, scaler)
    for step in job.steps(DataLoader(data, 4, shuffle=True), batches_per_step=4, epochs=2):
        for (x,) in step:
            with torch.autocast("cpu", torch.float16):
                loss = mse_loss(quick(x).float(), x.sum(1, keepdim=True))
            scaler.scale(loss).backward()
            step.log(loss=loss)
        scaler.unscale_(sgd)
        clip_grad_norm_(small.parameters(), 1.0)
        scaler.step(sgd)
        scaler.update()
        say(job, step)

    line = nn.Linear(8, 1)
    lbfgs = torch.optim.LBFGS(line.parameters(), lr=0.5, max_iter=3)
    job.keep(line, lbfgs, copies=1)
    for step in job.steps(DataLoader(data, 4), batches_per_step=6, epochs=1):

        def closure(step=step):  # every call is a pass over the batches of the step
            for (x,) in step:
                loss = mse_loss(line(x), x[:, 3:4] - x[:, 5:6])
                loss.backward()
                step.log(loss=loss)
            return torch.tensor(step["loss"])

        lbfgs.step(closure)
        say(job, step)
    return nn.ModuleList([net, average, small, line])


class Carrying(nn.Module):
    """Remembers its last output in a buffer that isn't saved, and that does not exist at first; moves a teacher."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten())
        self.head = nn.Linear(144, 4)
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        self.register_buffer("last", None, persistent=False)
        self.caches = nn.Sequential(*map(Growing, ["lazy", "saved", "rescaled"]))

    def forward(self, x):
        for old, new in zip(self.teacher.parameters(), self.head.parameters(), strict=True):
            old.data = old.data * 0.9 + new.data * 0.1
        found = self.body(x)
        found = self.caches(self.head(found)) + self.teacher(found)
        before, self.last = self.last, found.detach().mean(0)
        return found if before is None else found + before


def apart(job):
    """What the states of modules and optimizers leave out, and what only one worker does."""
    net, temperature = (
        Carrying().to(memory_format=torch.channels_last),
        nn.Parameter(torch.ones(2, dtype=torch.float64)),
    )
    net.body.requires_grad_(False)
    optimizer = torch.optim.AdamW([*net.head.parameters(), temperature], lr=0.01, fused=True)
    best, seen = {"loss": np.float32("inf")}, []
    job.keep(net, optimizer, best, buffers={"last": "first"})
    for step in job.steps(DataLoader(Images(), 4, shuffle=True), batches_per_step=4, epochs=4):
        for batch in step:
            logits = net(batch["image"].contiguous(memory_format=torch.channels_last)) * temperature.mean()
            loss = cross_entropy(logits, batch["label"])
            loss.backward()
            step.log(loss=loss)
            step.collect(batch["label"])
        seen.append(torch.cat(step.collected))
        optimizer.step()
        best["loss"] = min(best["loss"], np.float32(step["loss"]))
        if job.is_main and step.number % 3 == 0:
            net.body(torch.ones(2, 3, 8, 8))  # in train(), so that its statistics change
        if step.number == 6:
            net.body.requires_grad_(True)
            optimizer.add_param_group({"params": net.body.parameters(), "lr": 0.001})
        say(job, step)
    sys.stdout.write(f"best {best['loss']!r}\n")
    for name, one in {"temperature": temperature.data, "last": net.last, "seen": seen[-1]}.items():
        net.register_buffer(f"found_{name}", one)
    return net


class Readings(IterableDataset):
    """Two files, read line after line, with noise."""

    def __iter__(self):
        for file in range(2):
            generator = torch.Generator().manual_seed(file)
            for _ in range(30):
                yield torch.randn(8, generator=generator) + 0.1 * torch.randn(8)


def distill(job):
    """A student learns what a frozen teacher makes of a stream, and its weights are averaged."""
    teacher = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 4)).eval().requires_grad_(False)
    student = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 4))
    teacher.to(job.device), student.to(job.device)
    average = AveragedModel(student, multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=True)
    optimizer = torch.optim.AdamW(student.parameters(), lr=0.01, foreach=False)
    job.keep(teacher, student, average, optimizer, copies=int(os.environ.get("COPIES", "0")) or None)
    for step in job.steps(DataLoader(Readings(), 4), batches_per_step=5, steps=50):
        for x in step:
            x = x.to(job.device)
            loss = (student(x).log_softmax(-1) - teacher(x).log_softmax(-1)).square().mean()
            loss.backward()
            step.log(loss=loss)
            step.collect(x.detach())
        assert torch.cat(step.collected).device == job.device  # also those of other workers
        optimizer.step()
        average.update_parameters(student)
        say(job, step)
        pause(step.number)
    return nn.ModuleList([teacher, student, average])


def narrow(job):
    """Weights in bfloat16, enough for several buckets, beside some in float32; batches have different weights."""
    body = nn.Sequential(nn.Linear(8, 521), nn.Linear(521, 521), nn.Linear(521, 521), nn.Linear(521, 4)).bfloat16()
    net = nn.ModuleList([body, nn.Linear(4, 1)]).to(job.device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, foreach=False)
    job.keep(net, optimizer)
    for step in job.steps(DataLoader(Readings(), 2), batches_per_step=4, steps=60):
        for x in step:
            step.weigh(1 + int((x > 0).sum()))
            loss = net[1](body(x.to(job.device).bfloat16()).float()).sub(1).square().mean()
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        say(job, step)
        pause(step.number)
    return copy.deepcopy(net).float()


def faint(job):
    """Weights that begin at zero, with updates that are denormals."""
    net = nn.Linear(8, 4)
    nn.init.zeros_(net.bias)
    optimizer = torch.optim.SGD(net.parameters(), lr=1e-39)
    job.keep(net, optimizer)
    for step in job.steps(DataLoader(TensorDataset(torch.ones(64, 8)), 4), batches_per_step=2):
        for (x,) in step:
            loss = net(x).square().mean()
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        say(job, step)
    return net


def tokenized(rows):
    return {"ids": [[ord(one) % 16 for one in text] for text in rows["text"]]}


class Numbers(IterableDataset):
    """Every loader process reads its part, with noise, and knows where it is."""

    def __init__(self):
        self.at = 0

    def __iter__(self):
        info = get_worker_info()
        while self.at < 70:
            self.at += 1
            if self.at % info.num_workers == info.id:
                yield {"ids": [(self.at * one + int(torch.randint(2, ()))) % 16 for one in range(12)]}
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def stacked(rows):
    return torch.tensor([row["ids"] for row in rows])


def tables(job):
    """Data of `datasets`, and loaders of torchdata: a table, streams, and data that has a state of its own."""
    datasets = import_module("datasets")  # by name, so that no fork server imports them for the other loops
    stateful_loader = import_module("torchdata.stateful_dataloader").StatefulDataLoader
    torch.manual_seed(0)
    table = datasets.Dataset.from_dict({"text": [f"{number * 7919:012d}" for number in range(52)]})
    stream = table.to_iterable_dataset(num_shards=4).map(tokenized, batched=True, remove_columns=["text"])
    net = nn.Sequential(nn.Embedding(16, 8), nn.Dropout(0.2), nn.Linear(8, 16))
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)

    def train(steps):
        for step in steps:
            for ids in step:
                loss = cross_entropy(net(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())
                loss.backward()
                step.log(loss=loss)
            optimizer.step()
            say(job, step)
            if step.number % 5 == 0:
                await_members(job, int(os.environ.get("WORLD_SIZE", "1")))

    job.keep(net, optimizer)
    loader = stateful_loader(table.with_transform(tokenized), 4, shuffle=True, collate_fn=stacked)
    train(job.steps(loader, batches_per_step=3, epochs=2))
    shuffled = stream.shuffle(seed=1, buffer_size=8)  # all workers read all of it
    train(job.steps(DataLoader(shuffled, 4, collate_fn=stacked), batches_per_step=3, steps=5))
    train(job.steps(DataLoader(stream, 4, collate_fn=stacked, num_workers=1), batches_per_step=4, steps=12))
    own = stateful_loader(Numbers(), 4, collate_fn=stacked, num_workers=2)
    train(job.steps(own, batches_per_step=3, steps=12))
    train(job.steps(DataLoader(stream, 4, collate_fn=stacked), batches_per_step=3))  # until the data ends
    return net


def say(job, step):
    if step.number == int(os.environ.get("COMPLETE_AT", "0")):  # by then a lost worker has been replaced
        await_members(job, int(os.environ["WORLD_SIZE"]))
    if str(job.rank) in os.environ.get("LEAVERS", ""):
        stop_job(job, step.number)
    if job.is_main:
        sys.stdout.write(f"step {step.number} loss {step['loss'].hex()}\n")


OWN = {loop.__name__: loop for loop in (phases, mixed, distill, narrow, faint, apart, tables)}


def main():
    torch.manual_seed(int(os.environ.get("RANK", "0")))  # every worker makes another model
    what = sys.argv[1]
    with ew.join(ew.load_config(None, ["--run.progress=false", *sys.argv[2:]])) as job:
        if what in OWN:
            net = OWN[what](job)
        else:
            net = images(job, {"leave-all": "all", "leave-one": 1, "interrupted": "notice", "stray": "stray"}.get(what))
    found = hashlib.sha256(b"".join(value.cpu().numpy().tobytes() for value in net.state_dict().values()))
    sys.stdout.write(f"bits {found.hexdigest()[:16]}\n")


if __name__ == "__main__":
    main()
