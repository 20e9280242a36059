"""A loop with ordinary features whose result could depend on the workers. Prints a digest of all that it has trained.

With the argument `pool` it carries samples from batch to batch, and with `saves` it saves on the main worker only.
"""

import hashlib
import itertools
import random
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler, Subset

import elaswave as ew

torch.manual_seed(0)
mixing = np.random.default_rng()
pool = []
running_loss = 0.0


class Jitter:
    def __init__(self):
        self.generator = np.random.RandomState()

    def __call__(self, value):
        return value + self.generator.rand()


class Numbers(Dataset):
    transforms = (Jitter(),)

    def __len__(self):
        return 50

    def __getitem__(self, index):
        return index, torch.tensor([self.transforms[0](index / 50)])


class Endless(Sampler):
    def __iter__(self):
        return (random.randrange(40) for _ in itertools.count())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(50, 4, sparse=True), nn.Linear(4, 1)
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("counts", torch.zeros(50, dtype=torch.int64))

    def forward(self, indices):
        vectors = self.table(indices)
        self.center.lerp_(vectors.detach().mean(0), 0.1)
        self.counts += indices.bincount(minlength=50)
        return self.head(vectors - self.center)


def earlier(targets):
    """The targets themselves until the pool is full, as with the images of CycleGAN."""
    pool.append(targets)
    return targets if len(pool) < 4 else pool.pop(0)


model = Model()
optimizers = torch.optim.SparseAdam(model.table.parameters()), torch.optim.SGD(model.head.parameters(), 0.1, 0.9)
loader = DataLoader(Subset(Numbers(), range(5, 45)), 4, sampler=Endless())
with ew.join(ew.load_config(None, ["--run.progress=false"])) as job, TemporaryDirectory() as folder:
    best = Path(folder) / "best.pt"
    torch.save(model.state_dict(), best)
    job.keep(model, *optimizers, buffers={"center": "mean", "counts": "sum"})
    for step in job.steps(loader, batches_per_step=4, steps=12):
        model.head.bias.requires_grad_(step.number < 6)
        for indices, targets in step:
            share = mixing.beta(2, 2) if step.number > 2 else 1.0
            wanted = earlier(targets) if "pool" in sys.argv else targets
            loss = (model(indices) - share * wanted).square().mean()
            loss.backward()
            running_loss += loss.item()
        for optimizer in optimizers:
            optimizer.step()
        if "saves" in sys.argv and step.number == 3 and job.is_main:
            job.save("model.pt", model.state_dict())
        if step.number in (2, 12):
            job.save(best, model.state_dict())
    model.load_state_dict(torch.load(best))
    bits = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()
    sys.stdout.write(f"bits {bits[:16]} of {int(model.counts.sum())} samples, loss {running_loss!r}\n")
