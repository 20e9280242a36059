"""An unedited contrastive training on the pretended device, with a stand-in for NCCL.

Each batch that has gathered through the stand-in prints how many further bytes that has copied to the host.
"""

import hashlib
import os

import pretend
import torch
from accelerate import Accelerator
from support.gloo_for_nccl import Nccl
from torch import nn
from torch.utils.data import DataLoader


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


accelerator = Accelerator(cpu=True, device_placement=False)
torch.manual_seed(0)
model = nn.Linear(8, 64).to("pretend")
optimizer = torch.optim.SGD(model.parameters(), 0.05)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.randn(120, 8), 4))
for index, x in enumerate(loader):
    output = model(x.to("pretend"))
    accelerator.backward((output @ gather(output).T).logsumexp(1).mean())
    optimizer.step()
    optimizer.zero_grad()
    if index == 0:
        wait_for_nccl()
digest = hashlib.sha256(model.weight.detach().cpu().numpy().tobytes()).hexdigest()
accelerator.print(f"RESULT digest = {digest};", flush=True)
accelerator.end_training()
