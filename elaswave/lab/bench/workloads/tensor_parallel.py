"""torch's own tensor parallelism as a rival: DTensor over gloo, set up to do well.

Queries, keys and values stay one product, and AdamW and clipping work on the local tensors, past DTensor's dispatch.
Sequence parallelism is left out, as its steps took longer over gloo.
"""

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Replicate, init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, loss_parallel, parallelize_module
from torch.nn.utils import clip_grads_with_norm_, get_total_norm

from elaswave.config import Config
from elaswave.lab.bench.harness.forked import connect
from elaswave.lab.bench.workloads.trainers import StepFigures
from elaswave.lab.bench.workloads.workload import Workload


def _local(tensor: Any) -> torch.Tensor:
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def torch_tensor_parallel(config: Config, rank: int, world: int, *, cuts_vocabulary: bool) -> Iterator[StepFigures]:
    """Train the GPT, cut over all ranks, without end, and yield each step's loss."""
    connect(rank, world)
    mesh = init_device_mesh("cpu", (world,))
    workload = Workload(config)
    model = workload.model
    embedding, *blocks, head = model.stack
    columns, rows = ColwiseParallel(), RowwiseParallel()
    for block in blocks:
        for weight in block.get_submodule("attend").parameters():  # a rank's queries, keys and values become neighbours
            weight.data = weight.data.unflatten(0, (3, world, -1)).transpose(0, 1).flatten(0, 2)
        parallelize_module(block, mesh, {"attend": columns, "project": rows, "widen": columns, "narrow": rows})
    if cuts_vocabulary:
        parallelize_module(embedding, mesh, {"token": RowwiseParallel(input_layouts=Replicate())})
        parallelize_module(head, mesh, {"logits": ColwiseParallel(use_local_output=False)})
        if config.model.tied:
            head.get_submodule("logits").weight = embedding.get_parameter("token.weight")
    weights = {weight: _local(weight) for weight in model.parameters()}
    counted = [local for weight, local in weights.items() if rank == 0 or local.shape != weight.shape]  # in the norm
    optimizer = torch.optim.AdamW(weights.values(), **workload.adamw, fused=True)
    for step in count(1):
        total = torch.zeros(())
        with loss_parallel() if cuts_vocabulary else nullcontext():
            for micro_batch in range(config.micro_batches):
                loss = workload.loss(model, step, micro_batch) / config.micro_batches
                loss.backward()
                total += _local(loss)
        for weight, local in weights.items():
            gradient: Any = weight.grad  # DTensor makes that of a cut embedding whole
            local.grad = _local(
                gradient.redistribute(mesh, weight.placements) if isinstance(weight, DTensor) else gradient
            )
        model.zero_grad()
        if clip_norm := config.training.clip_norm:
            squares = get_total_norm([local.grad for local in counted if local.grad is not None], foreach=True).square()
            dist.all_reduce(squares)
            clip_grads_with_norm_(weights.values(), clip_norm, squares.sqrt(), foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        yield {"loss": total}
