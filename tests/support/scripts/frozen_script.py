"""Fine-tunes a sharded model whose weights are mapped from a safetensors file, most of them frozen.

The script changes one frozen weight before it trains, one in step 4 behind torch's back, and unfreezes one in step 6.
Usage: frozen_script.py FILE [settings]
"""

import hashlib
import os
import sys

import torch
from safetensors.torch import load_file
from support.replaced import await_members
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.job import loop_of

WORDS, WIDTH, LENGTH = 67, 22, 8


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.places = nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.gain = nn.Parameter(torch.rand(1) + 1)  # most workers have no row of it
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)

    def forward(self, ids):
        x = self.words(ids[:, :-1]) + self.places.weight
        for block in self.blocks:
            x = x + self.gain * block(x).tanh()
        return cross_entropy(self.head(self.norm(x)).flatten(0, 1), ids[:, 1:].flatten())


def bits(*models):
    weights = (parameter.detach().full_tensor().cpu() for model in models for parameter in model.parameters())
    return hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights)).hexdigest()[:16]


def load(path):
    model = Model()
    weights = load_file(path)
    if os.environ.get("CLONES"):
        weights = {name: weight.clone() for name, weight in weights.items()}
    model.load_state_dict(weights, assign=True)
    return model.requires_grad_(False)


def overwrite(path):
    """One bit of the last weight, in place."""
    with open(path, "r+b") as file:
        file.seek(-4, os.SEEK_END)
        byte = file.read(1)[0]
        file.seek(-4, os.SEEK_END)
        file.write(bytes([byte ^ 1]))


def main():
    path, *settings = sys.argv[1:]
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.randint(0, WORDS, (256, LENGTH + 1)).cumsum(1) % WORDS), 4, shuffle=True)
    with ew.join(ew.load_config(None, settings)) as job:
        model = load(path)
        teacher = load(path).eval()
        model.head.weight = model.words.weight
        model.places.weight[-1] = 0.5  # only the last worker has this row
        model.blocks[1].requires_grad_(True)
        for block in (*model.blocks, model, teacher):
            fully_shard(block)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        job.keep(model, optimizer, teacher)
        for step in job.steps(loader, batches_per_step=6, steps=9):
            for (ids,) in step:
                ids = ids.to(job.device)
                loss = model(ids) * teacher(ids)
                loss.backward()
                step.log(loss=loss)
            optimizer.step()
            if step.number == 4:
                teacher.norm.weight.data.mul_(0.9)
            if step.number == 6:
                model.blocks[0].bias.requires_grad_(True)
            if job.is_main:
                sys.stdout.write(f"step {step.number} loss {step['loss'].hex()}\n")
                rows = loop_of(job).engine.shards
                sys.stdout.write(f"in files {step.number} {len(rows.frozen)}\n")
                sys.stdout.write(f"cut {step.number} {rows.committed().layout_epoch} for {len(rows.sharded_for)}\n")
                if str(step.number) == os.environ.get("OVERWRITES_AT"):
                    overwrite(path)
            if str(step.number) == os.environ.get("COMPLETE_AT"):
                await_members(job, 3)
        digest = bits(model, teacher)
        if job.is_main:
            sys.stdout.write(f"bits {digest}\n")


if __name__ == "__main__":
    main()
