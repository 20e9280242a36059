"""Dropout masks that a device draws itself, with the bits of numpy's `Philox` on the host.

That generator (Philox4x64-10) turns a key and a counter into four words of 64 bits, and its counter begins at 1. So all
words can be computed at once: by one kernel of Triton, or without it by some hundred operations of torch.
"""

import contextlib
from collections.abc import Callable
from functools import cache

import torch

from elaswave.base.splitmix import signed
lazy from elaswave.state.philox_in_triton import masks as in_triton

ROUNDS = 10
MULTIPLIERS = (0xD2E7470EE14C6C93, 0xCA5A826395121157)
KEY_STEPS = (0x9E3779B97F4A7C15, 0xBB67AE8584CAA73B)
PER_COUNTER = 16  # values of 16 bits
LOW = 0xFFFFFFFF
TRIAL_KEYS = (1, -(3**39))
TRIAL_SIZE = 5000  # more than one program of the kernel computes, and no multiple of `PER_COUNTER`

Draw = Callable[[torch.Tensor, int, int], torch.Tensor]


def masks(keys: torch.Tensor, size: int, threshold: int) -> torch.Tensor:
    """Return which of the first `size` values of each key's stream are below `threshold`, on the keys' device.

    `keys` is (rows,) int64, and the result (rows, size) bool. The values have 16 bits.
    """
    return _draw_for(keys.device)(keys, size, threshold)


@cache
def _draw_for(device: torch.device) -> Draw:
    """Return Triton's kernel if it gives the right bits on this device, or else torch's operations."""
    with contextlib.suppress(Exception):  # Triton may be missing, and a compiler can raise anything
        trial = torch.tensor(TRIAL_KEYS, device=device), TRIAL_SIZE, 1 << 15
        if torch.equal(in_triton(*trial), _in_torch(*trial)):
            return in_triton
    return _in_torch


def _in_torch(keys: torch.Tensor, size: int, threshold: int) -> torch.Tensor:
    """Compute `masks` in int64, whose products and sums wrap around to the bits of unsigned ones."""
    counters = torch.arange(1, -(-size // PER_COUNTER) + 1, device=keys.device).expand(len(keys), -1)
    words = [counters, *[torch.zeros_like(counters)] * 3]
    for number in range(ROUNDS):
        words = [
            _high_half(words[2], MULTIPLIERS[1]) ^ words[1] ^ (keys[:, None] + signed(number * KEY_STEPS[0])),
            words[2] * signed(MULTIPLIERS[1]),
            _high_half(words[0], MULTIPLIERS[0]) ^ words[3] ^ signed(number * KEY_STEPS[1]),
            words[0] * signed(MULTIPLIERS[0]),
        ]
    values = torch.stack(words, 2).flatten(1).view(torch.int16)[:, :size]
    return (values.int() & 0xFFFF) < threshold


def _high_half(words: torch.Tensor, factor: int) -> torch.Tensor:
    """Return the upper 64 bits of unsigned products of 128 bits, from products of halves."""
    low = words & LOW
    high = _upper(words)
    middle = high * (factor & LOW) + _upper(low * (factor & LOW))
    return high * (factor >> 32) + _upper(middle) + _upper(low * (factor >> 32) + (middle & LOW))


def _upper(words: torch.Tensor) -> torch.Tensor:
    return (words >> 32) & LOW
