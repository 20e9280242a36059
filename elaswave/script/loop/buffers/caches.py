"""Attributes that a module sets together with a cache, such as the length up to which it has rotary embeddings.

A cache is a buffer that a batch replaces, and that isn't saved or gets another shape. If only the buffer were restored,
the attributes would describe a cache that the next batch doesn't find.

So the numbers and tensors that such a batch sets as attributes of that module take the first batch's values, too.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

PLAIN = (type(None), bool, int, float, str, torch.dtype, torch.Size)
MISSING = sentinel("MISSING")

Attributes = Mapping[str, Any]


def is_cache(owner: nn.Module, name: str, before: torch.Tensor | None) -> bool:
    """Return whether a batch has replaced this buffer as a cache. `before` is the buffer that the batch has found."""
    after = owner._buffers[name]
    if before is None or after is None or before is after:
        return before is not after
    return name in owner._non_persistent_buffers_set or before.shape != after.shape


class CacheAttributes:
    """Undoes a batch's changes to the plain attributes of modules whose caches it has replaced."""

    def __init__(self, owners: Iterable[nn.Module]) -> None:
        self._at_start: dict[nn.Module, Attributes] = {owner: {} for owner in owners}

    def begin(self) -> None:
        """Record the attributes as they are now, which is how every batch of the pass is to find them."""
        self._at_start = {owner: vars(owner).copy() for owner in self._at_start}

    def put_back(self, owner: nn.Module) -> Attributes:
        """Restore the attributes of a module whose cache a batch has replaced, and return the batch's values."""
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
    """Return whether a value is of a plain type, or a tensor that needs no gradient.

    Results of the batch, which a module may keep for its script, are not.
    """
    return type(value) in PLAIN or (type(value) is torch.Tensor and not value.requires_grad)
