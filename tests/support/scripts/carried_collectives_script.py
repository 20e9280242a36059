"""One tensor-parallel group on the pretended accelerator calls every collective, for two steps.

It checks each result, and prints as JSON what the model's own collectives have cost in each batch.
"""

import json
import sys
from collections import Counter
from functools import reduce

import pretend
import support.gloo_for_nccl  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device_copies import copy_to_device
from elaswave.communicator.torch_group import TorchGroup
from elaswave.engines.sharded.collectives import backend_group

SIZE, WIDTH = 3, 12
used = Counter()
backend_group.GATHERED_BYTES_MAX = 100


def of_device():
    counts = pretend.counts()
    return {"hidden waits": counts.waits, "bytes to the host": counts.bytes_out}


def count_calls(method):
    """What the stand-in for NCCL takes through the host doesn't count."""
    inner = getattr(TorchGroup, method)

    def counted(self, *arguments):
        used.update(operations=1, beside=int(torch.accelerator.current_stream() != computing_stream))
        used.update(of_device())
        inner(self, *arguments)
        used.subtract(of_device())

    setattr(TorchGroup, method, counted)


def costs_so_far():
    costs = Counter(of_device())
    costs.update(used)
    return costs


def check_collectives(group, rank):
    """Sums of bfloat16 depend on their order."""
    generator = torch.Generator().manual_seed(1)
    for length in (6, 51, 50):  # gathered at once, in two halves, and padded
        rows = (100 * torch.randn(SIZE, length, generator=generator)).bfloat16()
        for of_ranks in (rows, rows.long()):
            total, of_source, largest = (of_ranks[rank].to(job.device) for _ in range(3))
            work = dist.all_reduce(total, group=group, async_op=True)
            dist.broadcast(of_source, group=group, group_src=2)
            dist.all_reduce(largest, dist.ReduceOp.MAX, group=group)
            work.wait()
            assert torch.equal(total.cpu(), reduce(torch.add, of_ranks))
            assert work.is_completed()
            assert torch.equal(work.get_future().wait()[0].cpu(), total.cpu())
            assert torch.equal(of_source.cpu(), of_ranks[2])
            assert torch.equal(largest.cpu(), of_ranks.amax(0))
    sent = torch.arange(SIZE + 0.0).repeat_interleave(torch.arange(SIZE)) + 10 * rank  # as many as the receiver's rank
    received = torch.empty(SIZE * rank, device=job.device)
    dist.all_to_all_single(received, sent.to(job.device), [rank] * SIZE, [*range(SIZE)], group=group)
    assert received.tolist() == [rank + 10 * sender for sender in range(SIZE) for _ in range(rank)]


def check_ring(group, rank):
    own, of_previous = torch.full((4,), rank + 0.0, device=job.device), torch.empty(4, device=job.device)
    sending = dist.P2POp(dist.isend, own, group=group, group_peer=(rank + 1) % SIZE)
    receiving = dist.P2POp(dist.irecv, of_previous, group=group, group_peer=(rank - 1) % SIZE)
    for work in dist.batch_isend_irecv([sending, receiving]):
        work.wait()
    assert of_previous.tolist() == [(rank - 1) % SIZE] * 4
    assert work.is_completed()


def check_messages(rank):
    """Outside of the batches, each travels by itself."""
    value = torch.full((4,), rank + 1.0, device=job.device)
    if rank == 0:
        dist.send(value, 2)
    if rank == 2:
        dist.recv(value, 0)
    dist.barrier()
    assert value.tolist() == [[1, 2, 1][rank]] * 4


computing_stream = torch.accelerator.current_stream()
for name in ("all_gather", "shift"):
    count_calls(name)
torch.manual_seed(0)
loader = DataLoader(torch.randn(64, WIDTH), 6)
with ew.join(ew.load_config(None, ["--elasticity.script_state=explicit", *sys.argv[1:]])) as job:
    mesh = job.mesh(tp=SIZE)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))).to(job.device)
    styles = ColwiseParallel(), RowwiseParallel(output_layouts=Shard(0)), ColwiseParallel(input_layouts=Shard(0))
    parallelize_module(model, mesh["tp"], dict(zip("0123", (*styles, RowwiseParallel()), strict=True)))
    fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.keep(model, optimizer)
    group, rank = mesh["tp"].get_group(), mesh["tp"].get_local_rank()
    costs = []
    for step in job.steps(loader, steps=2):
        for x in step:
            check_collectives(group, rank)
            check_ring(group, rank)
            before = costs_so_far()
            model(copy_to_device(x, job.device)).square().mean().backward()
            of_batch = costs_so_far()
            of_batch.subtract(before)
            costs.append(of_batch)
        optimizer.step()
        check_collectives(dist.group.WORLD, dist.get_rank())
        check_messages(dist.get_rank())
    if job.is_main:
        sys.stdout.write(f"costs {json.dumps(costs)}\n")
