"""A loop with what depends on the release of Python: a function's variables, loader processes, and `break`."""

import hashlib
import sys

import torch
from support.replaced import await_newcomer
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

import elaswave as ew

NOISE = torch.Generator()  # a loader's process imports this file anew


class Points(Dataset):
    def __len__(self):
        return 96

    def __getitem__(self, index):
        x = torch.randn(8, generator=torch.Generator().manual_seed(index))
        return x + 0.1 * torch.randn(8, generator=NOISE), int(x[0] > 0)


class Stream(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        return (Points()[index] for index in range(info.id, 96, info.num_workers))


def main():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loaders = DataLoader(Points(), 4, shuffle=True, num_workers=1), DataLoader(Stream(), 4, num_workers=1)
    smoothed = sum(float(x.abs().mean()) for x, _ in DataLoader(Points(), 96, num_workers=1))  # also in a standby
    with ew.join() as job:
        job.keep(model, optimizer)
        for loader in loaders:
            for number, step in enumerate(job.steps(loader, batches_per_step=3)):
                for x, y in step:
                    loss = cross_entropy(model(x), y)
                    (loss / smoothed).backward()  # a replacement that lacks the variable has other bits
                    step.log(loss=loss)
                optimizer.step()
                smoothed = 0.5 * smoothed + 0.5 * step["loss"]
                await_newcomer(job, step.number)
                if number == 6:
                    break
    digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values()))
    sys.stdout.write(f"bits {digest.hexdigest()[:16]} {smoothed}\n")


if __name__ == "__main__":
    main()
