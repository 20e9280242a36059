"""Make the modules of a layer compute the same bits for a micro-batch on any worker.

These things work as in torch:

- `register_hook` on a parameter sees one micro-batch's part of the step's gradient, as with gradient accumulation, in
  the dtype of `training.precision`.
- Forward and backward hooks of modules are also called when a micro-batch is recomputed.
- With `weight_norm`, `prune` and `parametrizations.orthogonal`, the underlying parameters are trained.
- Dropout and other random draws depend on seed, step, micro-batch and layer, not on the worker; see `seeding`.
- A parameter with `requires_grad_(False)` before `job.pipeline` keeps its value.
- What the script changes in its modules, such as their modes, counts from the next step on; see `execution.following`.
- A module on which `compile()` was called runs compiled.
- The gradient of `nn.Embedding(sparse=True)` is made dense.
- With `nn.Embedding(max_norm=...)`, the rows that a step looks up are renormalised before its update. An evaluation
  renormalises none.
- A dict from the dataset reaches the first layer unchanged, and the last layer may return a dict for the loss.

These things are refused:

- A loss that draws random numbers, as it may be computed more than once.
- Batch norms outside of `eval()`, and other state that changes in forward and that an output depends on, as it would
  depend on the distribution of work.
- `spectral_norm`, which updates an estimate in each forward pass.
- `max_norm` on a weight that another layer uses differently, whose worker would not see the renormalised rows.
- `register_post_accumulate_grad_hook`, as no worker has the accumulated gradient.
- A hook on a weight that LayerSpecs share, or one that clamps a weight that modules share, as it sees only one use.
- Parameters that are not float32, as weights are updated in float32.
- A tensor that `__init__` computes from parameters, as it would never be recomputed.

Most of this is checked before the training, and `trial_pass` checks more in the first step. Buffers are checked
during it: small ones in every micro-batch, and those above 4 KiB less and less often.
"""

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn


@contextmanager
def evaluating(layer: nn.Module) -> Generator[None]:
    """Put a layer into evaluation mode; afterwards each of its modules has its former mode."""
    modes = {module: module.training for module in layer.modules()}
    layer.eval()
    try:
        yield
    finally:
        layer.train(modes[layer])
        for module, mode in modes.items():
            module.training = mode


Tensors = tuple[torch.Tensor, ...]


def cast(inputs: Any, dtype: torch.dtype) -> Any:
    """Return a copy of the model's inputs, which may be nested, with the floating-point tensors in `dtype`.

    The first layer may change the copy in place, while the batch is cached, and may share memory with its targets.
    A list becomes a tuple, as `default_collate` has made it of one.
    """
    if isinstance(inputs, Mapping):
        return {name: cast(value, dtype) for name, value in inputs.items()}
    if isinstance(inputs, torch.Tensor):
        return inputs.to(dtype if inputs.is_floating_point() else inputs.dtype, copy=True)
    if not isinstance(inputs, tuple | list):
        return inputs
    parts = tuple(cast(part, dtype) for part in inputs)
    return type(inputs)(*parts) if hasattr(inputs, "_fields") else parts


def tensors_in(inputs: Any) -> list[torch.Tensor]:
    if isinstance(inputs, torch.Tensor):
        return [inputs]
    if isinstance(inputs, Mapping):
        inputs = list(inputs.values())
    if not isinstance(inputs, tuple | list):
        return []
    return [tensor for part in inputs for tensor in tensors_in(part)]


def dense(gradient: torch.Tensor) -> torch.Tensor:
    return gradient if gradient.layout is torch.strided else gradient.to_dense()
