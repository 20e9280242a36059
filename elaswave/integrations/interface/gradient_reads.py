"""Finds a script's reads of `.grad` within a batch, where it has only that batch's gradients.

DDP leaves the rank's earlier batches there, and at last the mean of all ranks. A batch that depended on those couldn't
be computed by another worker.

A read is refused in a Trainer's own `training_step`, `compute_loss` or `floating_point_ops`. In Lightning it is refused
in the hooks from a batch's transfer to `on_after_backward`, and in `optimizer_step` before its closure. With an
unsharded model, `on_train_batch_start` lacks only the last step's gradients. With a sharded one, `.grad` is None in
`on_train_batch_end` between two accumulated batches.
"""

import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.base.patches import Patch

GRADIENT_READS = Patch(
    name="gradient-reads",
    replaces=("torch.nn:Parameter.grad",),
    reads=("torch._C:_current_graph_task_id", "torch.nn:Module._apply"),
    reason="Within a batch, `.grad` lacks the other batches. A script that reads it there is not elastic.",
    tested="torch",
    switch="Only for the Trainer and Lightning; `ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)


@contextmanager
def watching_gradient_reads(on_read: Callable[[torch.Tensor | None], None]) -> Generator[None]:
    """Call `on_read` with each `.grad` of a trainable parameter that this thread reads in this context.

    Reads in a backward pass, by the compiler or by `Module.to` don't count. Of nested contexts, only the outermost
    watches.
    """
    GRADIENT_READS.check()
    plain: Any = torch.Tensor.grad
    thread = threading.get_ident()

    def read(parameter: nn.Parameter) -> torch.Tensor | None:
        """Return `parameter.grad`, and report the read unless autograd, the compiler or another thread makes it."""
        gradient = plain.__get__(parameter)
        if torch.compiler.is_compiling() or torch._C._current_graph_task_id() >= 0:
            return gradient
        is_moved = sys._getframe(1).f_code is nn.Module._apply.__code__
        if threading.get_ident() == thread and parameter.requires_grad and not is_moved:
            on_read(gradient)
        return gradient

    kind: Any = nn.Parameter
    is_outermost = "grad" not in vars(kind)
    if is_outermost:
        kind.grad = property(read, plain.__set__, plain.__delete__)
    try:
        yield
    finally:
        if is_outermost:
            del kind.grad
