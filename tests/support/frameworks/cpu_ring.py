"""Gives torch's context parallelism the CPU's kernel of attention: it knows only those of GPUs."""

import torch
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.experimental._context_parallel import _attention as ring

KERNEL = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
BACKWARD_KERNEL = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward.default
SEQUENCE_DIM = 2


def _in_ring(compute):
    def handler(_, arguments, options):
        like = arguments[0]
        local = [part.to_local() if isinstance(part, DTensor) else part for part in arguments]
        results = compute(like.device_mesh.get_group(), *local, **options)
        return tuple(DTensor.from_local(part.contiguous(), like.device_mesh, like.placements) for part in results)

    return handler


def _forward(group, query, key, value, dropout_p=0.0, is_causal=False, **options):
    return ring._templated_ring_attention(
        group, SEQUENCE_DIM, KERNEL, query, key, value, is_causal, dropout_p=dropout_p, **options
    )


def _backward(group, gradient, query, key, value, out, logsumexp, dropout_p, is_causal, **options):
    tensors = query, key, value, out, logsumexp
    return ring._templated_ring_attention_backward(
        group, SEQUENCE_DIM, BACKWARD_KERNEL, gradient, "grad_out", *tensors, is_causal, dropout_p=dropout_p, **options
    )


def install() -> None:
    ring.custom_ops.update({KERNEL: _in_ring(_forward), BACKWARD_KERNEL: _in_ring(_backward)})
