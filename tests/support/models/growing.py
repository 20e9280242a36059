"""A layer that caches a table up to the longest input so far, as rotary embeddings do."""

import torch
from torch import nn


class Growing(nn.Module):
    """The table depends on its length, so a stale one changes the bits.

    `kind`: the buffer is missing at first ("lazy"), is part of the state ("saved"), or keeps its shape ("rescaled").
    """

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.size = 64 if kind == "rescaled" else 0
        self.register_buffer("table", None if kind == "lazy" else torch.zeros(self.size), persistent=kind == "saved")
        self.length = 0

    def positions(self, length: int, device: torch.device | None = None) -> torch.Tensor:
        if length > self.length:
            self.length, self.scale = length, torch.tensor(float(length), device=device)
            self.table = torch.arange(self.size or length, device=device) / self.scale
        return self.table[:length].view(length) * self.scale.sqrt()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        length = 1 + int(x.detach().nan_to_num(0, 0, 0).sin().abs().sum().item() * 100) % 64
        return x * (1 + self.positions(length, x.device)[-1] / 64)
