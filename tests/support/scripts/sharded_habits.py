"""What scripts for FSDP2 do around their steps. Prints a digest of all that they compute, and saves files in a folder.

Usage: sharded_habits.py KIND FOLDER [settings]. KILLS lists PLACE:RANK, where a worker kills itself.
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from support.models.growing import Growing
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import clip_grads_with_norm_, get_total_norm
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

if os.environ.get("GLOO_FOR_NCCL"):
    import support.gloo_for_nccl  # noqa: F401

KIND, FOLDER = sys.argv[1], Path(sys.argv[2])


def reach(place):
    is_original = os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0" and "ELASWAVE_SPARE" not in os.environ
    if is_original and f"{place}:{job.rank}" in os.environ.get("KILLS", "").split():
        os.kill(os.getpid(), signal.SIGKILL)


def train():
    for step in job.steps(loader, batches_per_step=4, steps=5):
        if step.number == 3:
            torch._foreach_mul_([parameter.data for parameter in model.parameters()], 0.9)
        before = model[0].weight.detach().clone() if step.number == 4 else None
        for number, (x,) in enumerate(step):
            reach(f"batch{step.number}")
            model.set_requires_gradient_sync(number == 3)
            step.weigh(1 + int(x[0, 0] > 0))
            model(x.to(job.device)).square().mean().backward()
        reach(f"clip{step.number}")
        gradients = [parameter.grad for parameter in model.parameters()]
        clip_grads_with_norm_(model.parameters(), 0.01, get_total_norm(gradients))
        numbers = [gradients[0].norm(), gradients[0].sum(), gradients[1].mean(), *torch._foreach_norm(gradients, 3)]
        del gradients
        optimizer.step()
        if before is not None:
            numbers.append((model[0].weight.detach() - before).norm(torch.inf))
        values[step.number] = [float(number) for number in numbers]
        if KIND == "alone" and job.is_main:
            model(x)


FOLDER.mkdir(exist_ok=True)
torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(160, 48)), batch_size=8)
with ew.join(ew.load_config(None, sys.argv[3:])) as job:
    layers = nn.Linear(48, 61), nn.Tanh(), nn.Linear(61, 2), Growing("lazy"), Growing("rescaled")
    model = fully_shard(nn.Sequential(*layers).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    weights, values = model.state_dict(), {}
    job.keep(model, optimizer, values)
    train()
    if KIND == "changed":
        with torch.no_grad():
            model[0].weight.mul_(2)
    reach("gather")
    job.save(FOLDER / "whole.pt", get_model_state_dict(model, options=StateDictOptions(True, cpu_offload=True)))
    reach("save")
    dcp.async_save(weights, checkpoint_id=FOLDER / "distributed").result()
    digest = hashlib.sha256(repr(values).encode())
    for tensor in weights.values():
        reach("full")
        digest.update(tensor.full_tensor().cpu().numpy().tobytes())
    if job.is_main:
        sys.stdout.write(f"bits {digest.hexdigest()[:16]}\n")
