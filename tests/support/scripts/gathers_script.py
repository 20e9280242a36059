"""An unedited contrastive training on the pretended device, with a stand-in for NCCL.

Each batch that has gathered through the stand-in prints how many further bytes that has copied to the host.
With LATE, its backward pass calls a collective instead, when gradients are under way. In the last round of an epoch,
one rank then has a batch that counts as nothing, and so reduces none.
"""

import hashlib
import os

import pretend
import torch
import torch.distributed as dist
from accelerate import Accelerator
from support.gloo_for_nccl import Nccl
from torch import nn
from torch.utils.data import DataLoader


class SumOfGradients(torch.autograd.Function):
    @staticmethod
    def forward(ctx, features):
        return features.clone()

    @staticmethod
    def backward(ctx, gradient):
        gradient = gradient.clone()
        dist.all_reduce(gradient)
        return gradient


def gather(output):
    """The ranks' parts differ in their sizes, and one is empty."""
    copied_before = pretend.counts().bytes_out
    gathered_before = Nccl.gathered_bytes
    negatives = accelerator.gather(output.detach()[: accelerator.process_index * 2])
    if gathered := Nccl.gathered_bytes - gathered_before:
        os.write(1, f"COPIED {pretend.counts().bytes_out - copied_before - gathered};\n".encode())
    return negatives


def wait_for_nccl():
    """It forms in the background. A replay gets the others' answers."""
    uses_links = "links" in os.environ.get("ELASWAVE_SETTINGS", "")
    while not accelerator.gather(torch.tensor([Nccl.gathered_bytes + uses_links], device="pretend")).all():
        pass


def prepare(model, rate, rows):
    model.to("pretend")
    return accelerator.prepare(model, torch.optim.SGD(model.parameters(), rate), DataLoader(torch.randn(rows, 8), 4))


accelerator = Accelerator(cpu=True, device_placement=False)
torch.manual_seed(0)
if "LATE" in os.environ:
    model, optimizer, loader = prepare(nn.ModuleList([nn.Linear(8, 512), nn.Linear(512, 512)]), 0.01, 20)
    for _ in range(3):
        for x in loader:
            accelerator.backward(model[1](SumOfGradients.apply(model[0](x.to("pretend")))).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        wait_for_nccl()
else:
    model, optimizer, loader = prepare(nn.Linear(8, 64), 0.05, 120)
    for index, x in enumerate(loader):
        output = model(x.to("pretend"))
        accelerator.backward((output @ gather(output).T).logsumexp(1).mean())
        optimizer.step()
        optimizer.zero_grad()
        if index == 0:
            wait_for_nccl()
digest = hashlib.sha256(next(model.parameters()).detach().cpu().numpy().tobytes()).hexdigest()
accelerator.print(f"RESULT digest = {digest};", flush=True)
accelerator.end_training()
