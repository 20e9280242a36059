"""Attributes that a module sets together with a cache, such as the length up to which it has rotary embeddings.

A cache is a buffer that a batch replaces, and that isn't saved or gets another shape. If only the buffer were put back,
the attributes would describe a cache that the next batch doesn't find.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

PLAIN = (type(None), bool, int, float, str, torch.dtype, torch.Size)
MISSING = object()

Attributes = Mapping[str, Any]


def is_cache(owner: nn.Module, name: str, before: torch.Tensor | None) -> bool:
    """`before`: the buffer that a batch has found under this name."""
    after = owner._buffers[name]
    if before is None or after is None or before is after:
        return before is not after
    return name in owner._non_persistent_buffers_set or before.shape != after.shape


class CacheAttributes:
    def __init__(self, owners: Iterable[nn.Module]) -> None:
        self._at_start: dict[nn.Module, Attributes] = {owner: {} for owner in owners}

    def begin(self) -> None:
        """Every batch of a pass is to find the attributes as they are now."""
        self._at_start = {owner: vars(owner).copy() for owner in self._at_start}

    def put_back(self, owner: nn.Module) -> Attributes:
        """A batch has replaced a cache of this module; returns the attributes that it has set."""
        attributes = vars(owner)
        at_start = self._at_start[owner]
        changed = {
            name: value
            for name, value in attributes.items()
            if at_start.get(name, MISSING) is not value and name != "training" and _is_plain(value)
        }
        for name in changed:
            if name in at_start:
                attributes[name] = at_start[name]
            else:
                del attributes[name]
        return changed


def _is_plain(value: Any) -> bool:
    """Results of the batch aren't, which a module may keep for its script."""
    return type(value) in PLAIN or (type(value) is torch.Tensor and not value.requires_grad)
