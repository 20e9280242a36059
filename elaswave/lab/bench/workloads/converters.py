"""A function for `training.convert`, which changes a block as libraries of fused kernels do."""

from types import MethodType

import torch
from torch import nn
from torch.nn import functional


def use_rms_norms(block: nn.Module) -> None:
    """Give the norms of a block of Llama's kind, or of the built-in transformer, the `forward` of torch's RMSNorm."""
    for module in block.children():
        if [weight.dim() for weight in (*module.parameters(), *module.buffers())] in ([1], [1, 1]):
            module.forward = MethodType(_rms_norm, module)


def _rms_norm(norm: nn.Module, x: torch.Tensor) -> torch.Tensor:
    weight, *bias = (*norm.parameters(), *norm.buffers())
    return sum(bias, functional.rms_norm(x, weight.shape, weight, 1e-6))
