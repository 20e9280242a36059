"""Stands for a kernel in Triton that adds atomically: torch sees only the allocation of its result."""

import os

import torch
from torch.utils._python_dispatch import _disable_current_modes


class _Noise(torch.autograd.Function):
    @staticmethod
    def forward(_, x):
        result = torch.empty(x.shape, dtype=x.dtype, device=x.device)
        with _disable_current_modes():
            result.copy_(x * (1 + torch.tensor([*os.urandom(x.shape[-1])]).to(x.device) / 1024))
        return result

    @staticmethod
    def backward(_, gradient):
        return gradient


add_noise = _Noise.apply
