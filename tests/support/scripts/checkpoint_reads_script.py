"""Trains with the engine that is named, and prints how many bytes each worker has read from files of checkpoints."""

import hashlib
import io
import os
import sys
from collections import Counter

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

WIDTH = 256
bytes_read = Counter[str]()
plain_open = io.open


class CountedFile(io.FileIO):
    def readinto(self, buffer):
        size = super().readinto(buffer)
        bytes_read[os.path.basename(self.name)] += size
        return size


def counting_open(file, mode="r", *arguments, **options):
    if mode == "rb" and "/step-" in str(file):
        return io.BufferedReader(CountedFile(file), 512)
    return plain_open(file, mode, *arguments, **options)


def train_loop(job, net, data):
    optimizer = torch.optim.AdamW(net.parameters())
    job.keep(net, optimizer)
    for epoch in range(job.resume_epoch(), 1):
        for step in job.steps(DataLoader(data, batch_size=2), epoch=epoch, batches_per_step=6):
            for inputs, targets in step:
                nn.functional.mse_loss(net(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
    weights = net[0].weight
    return weights.full_tensor() if hasattr(weights, "full_tensor") else weights


def train_replicas(job, net, data):
    from torch.distributed.fsdp import fully_shard

    job.mesh()
    shards = 2 - dist.get_world_size() % 2
    shape = dist.get_world_size() // shards, shards
    fully_shard(net, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")))
    return train_loop(job, net, data)


def train_pipeline(job, net, data):
    model = job.pipeline(net, data, loss=nn.MSELoss())
    optimizer = job.shard(torch.optim.AdamW(net.parameters()), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
    return net[0].weight


def main():
    io.open = counting_open
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    net[0].register_buffer("unsharded", torch.randn(WIDTH, WIDTH))
    data = TensorDataset(*torch.randn(2, 24, WIDTH))
    settings = ["--elasticity.script_state=name", *sys.argv[2:]]  # or all would get the counts of the first worker
    with ew.join(ew.load_config(None, settings)) as job:
        weights = globals()[f"train_{sys.argv[1]}"](job, net, data)
    sys.stdout.write(f"read {bytes_read.total()} metadata {bytes_read['.metadata']}\n")
    sys.stdout.write(f"bits {hashlib.sha256(weights.detach().numpy()).hexdigest()}\n")


if __name__ == "__main__":
    main()
