"""Tells transformers whether a batch is *plain*, that is neither padded nor packed, so that it needn't ask the device.

Only a model that keeps its own attention needs that. The host finds the answer once; see `documents`.
"""

from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any

import torch

from elaswave.base.patches import Patch

PLAIN_BATCHES = Patch(
    name="plain-batches",
    replaces=("transformers.masking_utils:{fast_all, find_packed_sequence_indices}",),
    reason=(
        "Each layer of a pipeline builds the attention mask, and would wait for the GPU to tell whether the batch is "
        "padded or packed. While a layer runs, these functions give the answer that the host has found."
    ),
    tested="transformers",
    switch="Only for a pipeline's model that keeps its own attention, not on CPUs. With other releases, layers wait.",
)


@contextmanager
def known_as(is_plain: bool) -> Generator[None]:
    """Patch transformers in this context to take `is_plain` as given, instead of inspecting tensors on the GPU."""
    if not _can_tell():
        yield
        return
    PLAIN_BATCHES.check()
    masking: Any = import_module("transformers.masking_utils")
    originals = masking.fast_all, masking.find_packed_sequence_indices
    masking.fast_all = lambda mask: is_plain
    masking.find_packed_sequence_indices = lambda positions: None if is_plain else _document_numbers(positions)
    try:
        yield
    finally:
        masking.fast_all, masking.find_packed_sequence_indices = originals


@cache
def _can_tell() -> bool:
    """Return whether this release of transformers has the functions that `known_as` replaces."""
    return PLAIN_BATCHES.problem() is None


def _document_numbers(positions: torch.Tensor) -> torch.Tensor:
    """Return each token's document in its row; a new one begins wherever the position doesn't rise by one."""
    return (positions.diff(prepend=positions[:, :1] - 1) != 1).cumsum(1)
