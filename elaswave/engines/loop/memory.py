"""Tells before the first step that an accelerator has too little memory for the accumulated gradients.

The figure is a lower bound, as it leaves out activations. So no job that would fit is refused.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from elaswave.base import device as devices
from elaswave.base.formatting import size
from elaswave.base.grouping import grouped
from elaswave.config import Numerics
from elaswave.errors import NotElastic
from elaswave.script.optimizer_trials import step_apart
from elaswave.state.numerics.flat_sums import dtype_of_sums

STATE_BYTES_MAX = 16  # per element; with room for so much optimizer state, the optimizer isn't tried out
TRIAL_WIDTH = 128  # 8-bit optimizers treat smaller parameters differently


def check_fit(
    numerics: Numerics, parameters: Sequence[nn.Parameter], optimizers: Sequence[torch.optim.Optimizer]
) -> None:
    """Raise NotElastic if weights, gradients, their sums and the state of these optimizers exceed the device."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    used_devices = {parameter.device for parameter in trained}
    if len(used_devices) != 1 or any(parameter.dtype in (torch.float64, torch.complex128) for parameter in trained):
        return  # the sums are then in host memory
    (device,) = used_devices
    available = devices.memory(device).total_bytes
    if not available:
        return
    elements = sum(parameter.numel() for parameter in trained)
    gradient_bytes = sum(parameter.nbytes for parameter in trained if parameter.grad is None)
    other_bytes = torch.accelerator.memory_allocated(device) + gradient_bytes

    def needed_bytes(kind: Numerics) -> int:
        return other_bytes + elements * dtype_of_sums(kind, device).itemsize

    if needed_bytes(numerics) + elements * STATE_BYTES_MAX <= available:  # fits with any optimizer
        return
    other_bytes += sum(
        _unallocated_state_bytes(optimizer, group) for optimizer in optimizers for group in optimizer.param_groups
    )
    if needed_bytes(numerics) <= available:
        return
    problem = f"needs {size(needed_bytes(numerics))} on {device} before any activation, and it has {size(available)}"
    remedy = "shard the model, see docs/sharded.md, or train fewer parameters"
    if (with_compact := needed_bytes(Numerics.COMPACT)) <= available:
        remedy = f"use --training.numerics=compact, which is reproducible, too, and needs {size(with_compact)}"
    raise NotElastic("training.numerics", str(numerics), problem, remedy)


def _unallocated_state_bytes(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> int:
    """Return the bytes of optimizer state that the first step allocates on the device for a parameter group."""
    trained = [parameter for parameter in group["params"] if parameter.requires_grad]
    stateless_by_dtype = grouped(
        (parameter.dtype, parameter) for parameter in trained if not optimizer.state.get(parameter)
    )
    return sum(
        state_width(optimizer, group, dtype, same_dtype[0].device) * sum(parameter.numel() for parameter in same_dtype)
        for dtype, same_dtype in stateless_by_dtype.items()
    )


def state_width(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], dtype: torch.dtype, device: torch.device
) -> int:
    """Return the least bytes of optimizer state that an element of a group gets, found by a trial step.

    Returns 0 if the optimizer can't be tried out.
    """
    try:
        trial = nn.Parameter(torch.ones(TRIAL_WIDTH, TRIAL_WIDTH, dtype=dtype, device=device))
        trial.grad = torch.ones_like(trial)
        state = step_apart(optimizer, group, trial, {})
    except Exception:
        return 0
    tensors = [value for value in state.values() if type(value) is torch.Tensor]  # a subclass may be quantized
    return sum(tensor.itemsize for tensor in tensors if (tensor.shape, tensor.device) == (trial.shape, trial.device))
