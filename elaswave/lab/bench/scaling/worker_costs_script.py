"""The script of `worker_costs`: a small perceptron, unsharded, with FSDP2, or with HSDP.

Arguments: KIND BATCHES STEPS LAYERS [SETTING...]
"""

import math
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import elaswave

WIDTH = 32
SHARDS = 4  # of a replica


def main() -> None:
    """Train the perceptron as one worker of an ElasWave job, with the sharding and sizes from the command line."""
    kind = sys.argv[1]
    batches_per_step, steps, layers = map(int, sys.argv[2:5])
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.randn(batches_per_step * steps, WIDTH)), shuffle=True)
    with elaswave.join(elaswave.load_config(None, sys.argv[5:])) as job:
        model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(layers)))
        if kind == "sharded":
            fully_shard(model)
        elif kind == "HSDP":
            shards = math.gcd(SHARDS, dist.get_world_size())
            shape = dist.get_world_size() // shards, shards
            fully_shard(model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
        optimizer = torch.optim.AdamW(model.parameters())
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=batches_per_step, steps=steps):
            for (inputs,) in step:
                loss = (model(inputs) - inputs.roll(1, 1)).square().mean()
                loss.backward()
                step.log(loss=loss)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()


if __name__ == "__main__":
    main()
