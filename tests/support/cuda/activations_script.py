"""Tiny models with large activations, which log what each step copies to the host: KIND COLLECTIVES."""

import sys
from collections import Counter

import cuda_kernels
import torch
import torch.distributed as dist
from support.cuda import course
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.config import from_mapping
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker

WIDTH, LENGTH = 16, 32
SEQUENCES = course.ACTIVATION_BYTES // (4 * WIDTH * LENGTH)
copied = Counter()  # bytes, by direction


def count_copies(targets, sources):
    pairs = zip(targets, sources, strict=True) if isinstance(targets, list | tuple) else [(targets, sources)]
    for target, source in pairs:
        if isinstance(source, torch.Tensor) and source.is_cuda != target.is_cuda:
            copied["to host" if source.is_cuda else "to device"] += source.nbytes


def log_copies(step):
    course.log(f"to-host-{step}", copied["to host"])
    copied.clear()


def exchange(x, group):
    """By each collective of torch; both workers have the same `x`."""
    summed, sent, swapped, gathered = x.clone(), x.clone(), torch.empty_like(x), torch.cat([x, x]).zero_()
    part = torch.empty_like(x)
    dist.all_reduce(summed, group=group, async_op=True).wait()
    dist.broadcast(sent, 1, group)
    dist.all_to_all_single(swapped, x, group=group)
    dist.all_gather_single(gathered, x, group)
    dist.reduce_scatter_single(part, gathered, group=group)
    assert torch.equal(summed, 2 * x)
    assert torch.equal(sent, x)
    assert torch.equal(swapped, x.chunk(2)[dist.get_rank()].repeat(2, 1, 1))
    assert torch.equal(part, 2 * x)


def pass_around(x, group):
    received, peer = torch.empty_like(x), 1 - dist.get_rank()
    messages = [dist.P2POp(dist.isend, x, peer, group), dist.P2POp(dist.irecv, received, peer, group)]
    for work in dist.batch_isend_irecv(messages):
        work.wait()
    assert torch.equal(received, x)


def train_a_group():
    with ew.join(ew.load_config(None, [f"--elasticity.collectives={sys.argv[2]}"])) as job:
        mesh = job.mesh(tp=2)
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4))).to(job.device)
        by_sequence = {"1": RowwiseParallel(output_layouts=Shard(1)), "2": ColwiseParallel(input_layouts=Shard(1))}
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), **by_sequence, "3": RowwiseParallel()})
        fully_shard(model, mesh=mesh["dp"])
        optimizer = torch.optim.AdamW(model.parameters())
        job.keep(model, optimizer)
        loader = DataLoader(torch.randn(2 * SEQUENCES, LENGTH, WIDTH), SEQUENCES)
        for step in job.steps(loader, batches_per_step=2, steps=course.STEPS):
            for batch in step:
                x = batch.to(job.device)
                nn.functional.mse_loss(model(x), x).backward()
                exchange(x, mesh["tp"].get_group())
                pass_around(x, mesh["tp"].get_group())
            exchange(torch.ones(SEQUENCES, LENGTH, WIDTH, device=job.device), None)
            optimizer.step()
            course.after_step(job, step.number)
            log_copies(step.number)


def train_stages():
    settings = {
        "model": {"layers": 2, "width": WIDTH, "heads": 2, "sequence_length": LENGTH},
        "training": {"steps": course.STEPS, "train_batch_size": SEQUENCES, "micro_batch_size": SEQUENCES},
        "optimizer": {"warmup_steps": 1},
        "parallelism": {"stages": 2},
        "elasticity": {"collectives": sys.argv[2]},
    }
    config = from_mapping(settings)
    with ew.join(config) as job:
        model = job.pipeline(build_model(config.model, 0), build_dataset(config))
        optimizer = job.shard(optimizer_maker(config.optimizer), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            course.after_attempt(job)
            log_copies(job.member.step)


if __name__ == "__main__":
    cuda_kernels.count_copies = count_copies
    {"groups": train_a_group, "stages": train_stages}[sys.argv[1]]()
