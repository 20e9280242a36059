"""A transformer that torch's FSDP2 shards over the workers, so that each has a part of its weights and optimizer.

python sharded.py [--steps 60]
"""

import argparse

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

WORDS, LENGTH, WIDTH = 32, 16, 64


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, batch_first=True, norm_first=True) for _ in range(3)
        )
        self.head = nn.Linear(WIDTH, WORDS)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = self.words(text) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, device=x.device)
        for block in self.blocks:
            x = block(x, src_mask=mask, is_causal=True)
        return self.head(x)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=60)
    arguments = parser.parse_args()
    torch.manual_seed(0)  # every worker makes the same data and the same model
    start, distance = torch.randint(WORDS, (2048, 1)), torch.randint(1, 4, (2048, 1))
    text = (start + distance * torch.arange(LENGTH + 1)) % WORDS  # sequences that count in steps of 1 to 3
    loader = DataLoader(TensorDataset(text), batch_size=16, shuffle=True)
    with ew.join() as job:  # in place of dist.init_process_group()
        model = Model().to(job.device)
        for block in model.blocks:
            fully_shard(block)
        fully_shard(model)
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=4, steps=arguments.steps):
            for (batch,) in step:
                words = batch.to(job.device)
                loss = cross_entropy(model(words[:, :-1]).flatten(0, 1), words[:, 1:].flatten())
                loss.backward()
                step.log(loss=loss)
            clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            if job.is_main and (step.number % 20 == 0 or step.number == arguments.steps):
                print(f"step {step.number}: loss {step['loss']:.4f}", flush=True)


if __name__ == "__main__":
    main()
