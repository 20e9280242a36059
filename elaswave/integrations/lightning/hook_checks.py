"""Finds the script's hooks for training batches, and reports effects that another worker couldn't reproduce.

If a hook changes weights or buffers between two accumulated batches, a failed worker's earlier batches would see the
new values. A write through `.data` is found only in steps 1, 2, 4, 8 and so on. A batch that `on_train_batch_start`
changes would stay unchanged in a job that has shrunk, as that hook doesn't run for another rank's batch.
"""

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from itertools import chain, product
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from elaswave.errors import NotElastic
from elaswave.integrations import lightning_names
from elaswave.integrations.interface.gradient_reads import watching_gradient_reads
from elaswave.integrations.interface.launched import world
from elaswave.integrations.interface.runtime import digest_of_local
from elaswave.integrations.lightning.package import ProgressBar

BATCH_START = "on_train_batch_start"
BATCH_END = "on_train_batch_end"
TRANSFER = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
BEFORE_ZERO_GRAD = ("training_step", "on_before_zero_grad")
AROUND_BACKWARD = ("on_before_backward", "backward")
AFTER_BACKWARD = "on_after_backward"
BEFORE_UPDATE = (AFTER_BACKWARD, "on_before_optimizer_step", "configure_gradient_clipping", "optimizer_step")
CHANGES_BATCH = (
    "changes its batch, but doesn't run for a batch that a worker takes over",
    "change it in on_after_batch_transfer",
)
CHANGES_MODULE = (
    "changes the module's weights or buffers, which a failed worker's earlier batches would see",
    "change them only when trainer.global_step has risen",
)
READS_GRADIENTS = (
    "lacks the gradients of earlier batches and other ranks there, as any worker may compute any batch",
    "read those of the whole step in on_before_optimizer_step",
)


def hooks_of_script(trainer: Any, *names: str) -> list[tuple[Any, str]]:
    """Return the owner and name of each of these hooks that isn't Lightning's own or a progress bar's."""
    owners = [trainer.lightning_module, trainer.datamodule, *trainer.callbacks]
    return [
        (owner, name)
        for owner, name in product(owners, names)
        if hasattr(owner, name) and not isinstance(owner, ProgressBar) and not is_of_lightning(getattr(owner, name))
    ]


def is_of_lightning(definition: Any) -> bool:
    """Return whether a function or class is defined in Lightning."""
    return getattr(definition, "__module__", "").partition(".")[0] in lightning_names.PACKAGES


@contextmanager
def watching_batch(batch: Any) -> Generator[None]:
    """Report a difference if a part of the batch is replaced or written to in this context."""
    leaves = tree_leaves(batch)
    before = [*map(write_mark, leaves)]
    yield
    if before != [*map(write_mark, tree_leaves(batch))]:
        world.require_own_ranks(NotElastic("a hook", BATCH_START, *CHANGES_BATCH))


@contextmanager
def watching_module(module: torch.nn.Module, *, compares_values: bool) -> Generator[None]:
    """Report a difference if a weight or buffer changes in this context.

    A write through `.data` shows only if this `compares_values`, which waits for the device.
    """
    given = [*chain(module.parameters(), module.buffers())]  # FSDP swaps them in a forward pass

    def marks() -> tuple[Any, ...]:
        return compares_values and digest_of_local(given), *map(write_mark, chain(given, module.buffers()))

    before = marks()
    yield
    if marks() != before:
        world.require_own_ranks(NotElastic("a hook", "between two accumulated batches", *CHANGES_MODULE))


def write_mark(value: Any) -> tuple[int, int]:
    """Return a fingerprint that changes when a value is replaced, or a tensor is written to."""
    return id(value), value._version if isinstance(value, torch.Tensor) and not value.is_inference() else 0


def refusing_gradient_reads(module: Any, *hooks: str) -> AbstractContextManager[None]:
    """Return a context that raises NotElastic if one of these hooks, of the module or a callback, reads a gradient."""

    def refuse(_: torch.Tensor | None) -> None:
        if (running_hook := module._current_fx_name) in hooks:
            raise NotElastic(".grad", f"read in {running_hook}", *READS_GRADIENTS)

    return watching_gradient_reads(refuse)
