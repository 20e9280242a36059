"""An unedited script on the pretended device whose backward pass calls a collective, when gradients are under way.

In the last round of an epoch, one rank has a batch that counts as nothing, and so reduces none.
"""

import hashlib
import os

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


accelerator = Accelerator(cpu=True, device_placement=False)
torch.manual_seed(0)
model = nn.ModuleList([nn.Linear(8, 512), nn.Linear(512, 512)]).to("pretend")
optimizer = torch.optim.SGD(model.parameters(), 0.01)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.randn(20, 8), 4))
uses_links = "links" in os.environ.get("ELASWAVE_SETTINGS", "")
for _ in range(3):
    for x in loader:
        accelerator.backward(model[1](SumOfGradients.apply(model[0](x.to("pretend")))).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    while not accelerator.gather(torch.tensor([Nccl.gathered_bytes + uses_links], device="pretend")).all():
        pass  # NCCL forms in the background
digest = hashlib.sha256(model[0].weight.detach().cpu().numpy().tobytes()).hexdigest()
accelerator.print(f"RESULT digest = {digest};", flush=True)
accelerator.end_training()
