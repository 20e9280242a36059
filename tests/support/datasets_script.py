"""Loops over data of `datasets`, and loaders of torchdata: a table, streams, and data that has a state of its own.

Usage: datasets_script.py WORKERS
"""

import hashlib
import sys

import torch
from datasets import Dataset
from support.replaced import await_members
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

import elaswave as ew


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


def main():
    torch.manual_seed(0)
    table = Dataset.from_dict({"text": [f"{number * 7919:012d}" for number in range(50)]})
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
            if step.number % 5 == 0:
                await_members(job, int(sys.argv[1]))

    with ew.join() as job:
        job.keep(net, optimizer)
        loader = StatefulDataLoader(table.with_transform(tokenized), 4, shuffle=True, collate_fn=stacked)
        train(job.steps(loader, batches_per_step=3, epochs=2))
        shuffled = stream.shuffle(seed=1, buffer_size=8)  # all workers read all of it
        train(job.steps(DataLoader(shuffled, 4, collate_fn=stacked), batches_per_step=3, steps=5))
        train(job.steps(DataLoader(stream, 4, collate_fn=stacked, num_workers=1), batches_per_step=4, steps=12))
        own = StatefulDataLoader(Numbers(), 4, collate_fn=stacked, num_workers=2)
        train(job.steps(own, batches_per_step=3, steps=12))
        train(job.steps(DataLoader(stream, 4, collate_fn=stacked), batches_per_step=3))  # until the data ends
    found = hashlib.sha256(b"".join(value.numpy().tobytes() for value in net.state_dict().values()))
    sys.stdout.write(f"bits {found.hexdigest()[:16]}\n")


def stacked(rows):
    return torch.tensor([row["ids"] for row in rows])


main()
