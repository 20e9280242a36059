"""A training that depends on what the script itself changes: a new worker must know all of it.

Three loops, between which the script plays a game; a plain average of the weights; a sampler that follows the losses;
augmentation that ends; the best loss and patience. Prints a digest of everything.
"""

import copy
import hashlib
import os
import sys

import torch
from support.replaced import await_members
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, TensorDataset, WeightedRandomSampler

import elaswave as ew


class Data(Dataset):
    def __init__(self):
        self.x, self.noise, self.augment = torch.randn(60, 4), 0.3, True

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        x = self.x[index]
        return x + self.noise * torch.randn(4) if self.augment else x, int(x.sum() > 0)


class Average:
    def __init__(self, model):
        self.net, self.updates = copy.deepcopy(model), 0

    @torch.no_grad()
    def update(self, model):
        self.updates += 1
        for mine, new in zip(self.net.parameters(), model.parameters(), strict=True):
            mine.lerp_(new, 1 / self.updates)


def complete(job, step):
    """Wait until lost workers have been replaced, so that the new ones take part before the end."""
    if str(step) in os.environ.get("COMPLETE_AT", "").split():
        await_members(job, 3)


def train(job, model, optimizer, average, loader):
    total = 0.0
    for step in job.steps(loader, batches_per_step=3):
        for x, y in step:
            loss = cross_entropy(model(x), y)
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        average.update(model)
        total += step["loss"]
        if isinstance(loader.sampler, WeightedRandomSampler):
            loader.sampler.weights[step.number :: 5] *= 0.5 + step["loss"]
            loader.dataset.augment = step.number < 3
        complete(job, step.number)
    return total


def main():
    torch.manual_seed(0)
    data, model, place = Data(), nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)), torch.zeros(6, 4)
    loader = DataLoader(data, 4, sampler=WeightedRandomSampler(torch.ones(60), 60))
    optimizer, average = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), Average(model)
    best, worse, kept = 9e9, 0, None
    with ew.join(ew.load_config(None, ["--run.progress=false", *sys.argv[1:]])) as job:
        job.keep(model, optimizer)
        for _ in range(3):
            loss = train(job, model, optimizer, average, loader)  # 5 steps
            if loss < best:
                best, worse, kept = loss, 0, copy.deepcopy(model.state_dict())
            else:
                worse += 1
                data.noise *= 0.5
            seen = []
            with torch.no_grad():
                for _ in range(6):
                    place = 0.9 * place + model(place).repeat(1, 2) + 0.1 * torch.randn(6, 4)
                    seen.append(place)
            game = torch.cat(seen)
            train(
                job, model, optimizer, average, DataLoader(TensorDataset(game, (game[:, 0] > 0).long()), 6)
            )  # 2 steps
    tensors = [*model.parameters(), *average.net.parameters(), *kept.values(), place, loader.sampler.weights]
    bits = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in tensors)).hexdigest()[:16]
    sys.stdout.write(f"bits {bits} best {best} worse {worse} noise {data.noise} updates {average.updates}\n")


main()
