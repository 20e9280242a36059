"""An unedited script with attention on the pretended accelerator; its words may be `sharded` and `atomic`."""

import sys

import pytest
import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from support.fused_attention import Kernels, atomic_cumsum
from torch import nn
from torch.nn import functional

kernels = Kernels(pytest.MonkeyPatch())
library = atomic_cumsum()


class Model(nn.Linear):
    def forward(self, x):
        x = super().forward(x)
        x = (x.cumsum(1) if "atomic" in sys.argv else x).view(-1, 2, 2, 2)
        return functional.scaled_dot_product_attention(x, x, x).square().mean()


accelerator = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2) if "sharded" in sys.argv else None)
torch.manual_seed(0)
model = Model(8, 8).to(accelerator.device)
loader = torch.utils.data.DataLoader(torch.randn(40, 8), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.001), loader)
for x in loader:
    accelerator.backward(model(x))
    optimizer.step()
    optimizer.zero_grad()
sys.stdout.write(f"last kernel: {kernels.calls[-1:]}\n")
