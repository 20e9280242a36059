"""Finds the script's hooks for training batches, and reports what they do that a batch's takeover would lack."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain, product
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from elaswave.base import lightning_names
from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.launched import world
from elaswave.integrations.interface.runtime import digest_of_local
from elaswave.integrations.lightning.package import ProgressBar
from elaswave.integrations.trainer.attributes import replaced

BATCH_START = "on_train_batch_start"
BATCH_END = "on_train_batch_end"
AROUND_BACKWARD = ("on_before_zero_grad", "on_before_backward", "on_after_backward")
CHANGES_BATCH = (
    "changes its batch, but doesn't run for a batch that a worker takes over",
    "change it in on_after_batch_transfer",
)
CHANGES_MODULE = (
    "changes the module's weights or buffers, which a failed worker's earlier batches would see",
    "change them only when trainer.global_step has risen",
)
READS_GRADIENTS = (
    "{} reads .grad, which there has only the present batch's gradients, as any worker may compute any batch. Under "
    "torchrun it also has those of earlier batches or other ranks; on_before_optimizer_step has the step's whole sum"
)


def hooks_of_script(trainer: Any, *names: str) -> list[tuple[Any, str]]:
    """Return the owner and name of each of these hooks that isn't Lightning's own or a progress bar's."""
    owners = [trainer.lightning_module, trainer.datamodule, *trainer.callbacks]
    return [
        (owner, name)
        for owner, name in product(owners, names)
        if hasattr(owner, name) and not isinstance(owner, ProgressBar) and not _is_of_library(getattr(owner, name))
    ]


def _is_of_library(hook: Any) -> bool:
    return getattr(hook, "__module__", "").partition(".")[0] in lightning_names.PACKAGES


@contextmanager
def watching_batch(batch: Any) -> Iterator[None]:
    """Report a difference if a part of the batch is replaced or written to in this context."""
    leaves = tree_leaves(batch)
    before = [*map(_write_mark, leaves)]
    yield
    if before != [*map(_write_mark, tree_leaves(batch))]:
        launched.report_difference(NotElastic("a hook", BATCH_START, *CHANGES_BATCH))


@contextmanager
def watching_module(module: torch.nn.Module, *, compares_values: bool) -> Iterator[None]:
    """Report a difference if a weight or buffer changes in this context.

    A write through `.data` shows only if this `compares_values`, which waits for the device.
    """
    given = [*chain(module.parameters(), module.buffers())]  # FSDP swaps them in a forward pass

    def marks() -> tuple[Any, ...]:
        return compares_values and digest_of_local(given), *map(_write_mark, chain(given, module.buffers()))

    before = marks()
    yield
    if marks() != before:
        launched.report_difference(NotElastic("a hook", "between two accumulated batches", *CHANGES_MODULE))


def _write_mark(value: Any) -> tuple[int, int]:
    return id(value), value._version if isinstance(value, torch.Tensor) and not value.is_inference() else 0


@contextmanager
def watching_gradient_reads(trainer: Any) -> Iterator[None]:
    """Tell the user if one of the script's hooks around the backward pass reads a gradient in this context."""
    with ExitStack() as stack:
        for owner, name in hooks_of_script(trainer, *AROUND_BACKWARD):
            watch = GradientWatch(READS_GRADIENTS.format(f"{type(owner).__name__}.{name}"))
            stack.enter_context(replaced(owner, **{name: partial(watch.call, getattr(owner, name))}))
        yield


class GradientWatch(TorchFunctionMode):
    """A context that warns the user if a parameter's `.grad` is read in it."""

    def __init__(self, warning: str) -> None:
        super().__init__()
        self._warning = warning

    def call(self, hook: Callable[..., Any], *args: Any, **more: Any) -> Any:
        with self:
            return hook(*args, **more)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__self__", None) is torch.Tensor.grad and isinstance(args[0], torch.nn.Parameter):
            world.tell(self._warning)
        return func(*args, **kwargs or {})
