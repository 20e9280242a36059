"""A function for `training.convert` whose kernel runs only on the current GPU, as one in Triton does."""

from types import MethodType

import torch


def needs_a_gpu(block):
    def forward(mlp, x):
        if x.device != torch.device("cuda", torch.cuda.current_device()):
            raise ValueError(f"the kernel can't read memory of {x.device}")
        return mlp.down_proj(torch.nn.functional.silu(mlp.gate_proj(x)) * mlp.up_proj(x))

    block.mlp.forward = MethodType(forward, block.mlp)
