"""An unedited script of Accelerate with 3 ranks that uses subgroups, SyncBatchNorm, a trigger, and a collator's rank.

Its batches also make the calls whose contract is easily broken.

KILLS="rank step place,..." kills each of these ranks once.
"""

import json
import os
import signal
from pathlib import Path

import accelerate
import numpy as np
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn
from support.frameworks.cpu_sync_batch_norm import SyncBatchNorm

accelerator = accelerate.Accelerator(cpu=True)
own_group, _ = dist.new_subgroups_by_enumeration([[0], [1, 2]])


def die_once(step, place):
    order = f"{dist.get_rank()} {step} {place}"
    if order in os.environ["KILLS"].split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def collate(rows):
    return torch.stack(rows) + dist.get_rank() / dist.get_world_size()


def probe(output):
    """Return results that follow torch's contract, and a term of the loss."""
    counts, parts = np.ones(2) + dist.get_rank(), [None] * 3
    dist.all_gather_object(parts, counts)
    counts[:] = 0
    table = output.detach().mean() * torch.linspace(0, 1, 600_000).view(2, -1).t()  # of several slices
    dist.all_reduce(summed := table.contiguous())
    saved = torch.linspace(0, 1, 600_000) * (1 + dist.get_rank())
    term = (saved * output.mean()).mean() + (summed.mean() * output).mean()
    dist.broadcast(saved, 1)  # the backward pass needs it
    gathered = torch.compile(lambda x: torch.cat(dist.nn.all_gather(x)), backend="eager")(torch.ones(1))
    return [sum(parts).tolist(), saved[-1].item(), gathered.tolist()], term


def reduced(tensor, operation="SUM"):
    dist.all_reduce(tensor, getattr(dist.ReduceOp, operation))
    return tensor


def rare_calls(rank, group=dist.group.WORLD):
    """Return the results of operations, types and forms of calls that few scripts use."""
    own = torch.tensor([0, rank, 3 + rank])
    operations = ("SUM", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR")
    counts = {torch.bool: 7, torch.uint8: 7, torch.int32: 7, torch.half: 4, torch.bfloat16: 4, torch.complex64: 1}
    results = [reduced(own.to(kind), name) for kind, count in counts.items() for name in operations[:count]]
    results += [reduced(torch.ones(0, 3)), reduced((torch.arange(6.0).view(2, 3) + rank).t())]
    results += [functional.all_reduce(own, "sum", group) + 0, functional.all_gather_single(own, 0, group) + 0]
    results += [functional.reduce_scatter_single(own, "sum", 0, group) + 0]
    results += [functional.all_to_all_single(own, None, None, group) + 0]
    results += [dist.all_reduce(own * 1, async_op=True).get_future().then(lambda done: done.value()[0] * 2).wait()]
    results += [torch.compile(lambda x: reduced(x * 2), backend="eager", fullgraph=True)(own)]
    with dist._coalescing_manager():
        results += [reduced(own + 1), reduced(own[:2] + 2)]
    dist._broadcast_coalesced(group, sent := [own + 1, own[:2] + 2], 1 << 20, 1)
    dist.monitored_barrier()
    return accelerate.utils.gather_object([str(tensor.tolist()) for tensor in results + sent])


torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(3, 4), SyncBatchNorm(4), torch.nn.Linear(4, 2))
loader = torch.utils.data.DataLoader(torch.randn(96, 3), 2, collate_fn=collate)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader)
totals = []
for step, x in enumerate(loader, 1):
    if step == 6 and accelerator.is_last_process:
        accelerator.set_trigger()
    output = model(x)
    centered = output - dist.nn.all_reduce(output.mean(0), group=own_group)
    probed, term = probe(output)
    probed += rare_calls(dist.get_rank()) if step == 8 else []
    die_once(step, "batch")
    accelerator.backward(centered.square().mean() + term + accelerator.reduce(output.sin().mean(), "mean"))
    optimizer.step()
    optimizer.zero_grad()
    totals.append(accelerator.reduce(torch.arange(600_000) * (step + dist.get_rank()), "sum").sum().item())
    with accelerator.main_process_first():
        die_once(step, "first")
    if step % 4 == 0 and accelerator.check_trigger():
        break
weights = [tensor.tolist() for tensor in accelerator.unwrap_model(model).state_dict().values()]
probed += rare_calls(dist.get_rank())
own = torch.arange(3.0) + dist.get_rank()
gathered, scattered = torch.zeros(9), torch.zeros(1)
with dist._coalescing_manager():
    dist.all_gather_single(gathered, own)
with dist._coalescing_manager():
    dist.reduce_scatter_single(scattered, own)
coalesced = [*gathered.tolist(), *accelerator.gather(scattered).tolist(), *totals]
for key, value in {"steps": step, "weights": weights, "coalesced": coalesced, "probed": probed}.items():
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())
