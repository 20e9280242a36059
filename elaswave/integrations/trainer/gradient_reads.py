"""Warns a script that uses `.grad` within `training_step`, where it has only the present batch's gradients.

DDP leaves the rank's earlier batches there, and at last the mean of all ranks. A batch that depended on those couldn't
be computed by another worker.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.base.patches import Patch
from elaswave.integrations.interface.launched import world
from elaswave.integrations.trainer.attributes import overrides

GRADIENT_READS = Patch(
    name="gradient-reads",
    replaces=("torch.nn:Parameter.grad",),
    reads=("torch._C:_current_graph_task_id",),
    reason="In a Trainer's batch, `.grad` lacks the other batches. A script that reads it there gets a warning.",
    tested="torch",
    switch="Only while an elastic Trainer trains; `ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)
METHODS = ("training_step", "compute_loss", "floating_point_ops")  # of a Trainer, which run within a batch
OF_ONE_BATCH = (
    ".grad is read within training_step, where it has only this batch's gradients, as any worker may compute any "
    "batch. Those of the whole step are there in on_pre_optimizer_step; see docs/parity.md"
)


def are_possible(trainer: Any) -> bool:
    """Return whether a trainer has methods of its own within a batch, and if so check the patch."""
    if has_methods := overrides(trainer, *METHODS):
        GRADIENT_READS.check()
    return has_methods


@contextmanager
def telling_of_reads(*, is_first_round: bool) -> Iterator[None]:
    """Warn if a parameter's gradient is read in this context, except in a backward pass or by the compiler."""
    plain: Any = torch.Tensor.grad
    thread = threading.get_ident()

    def read(parameter: nn.Parameter) -> torch.Tensor | None:
        gradient = plain.__get__(parameter)
        if torch.compiler.is_compiling() or torch._C._current_graph_task_id() >= 0:
            return gradient
        if threading.get_ident() == thread and not (is_first_round and gradient is None):
            world.tell(OF_ONE_BATCH)
        return gradient

    kind: Any = nn.Parameter
    kind.grad = property(read, plain.__set__, plain.__delete__)
    try:
        yield
    finally:
        del kind.grad
