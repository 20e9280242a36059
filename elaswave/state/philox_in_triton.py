"""`philox.masks` as one kernel. Import this only if Triton is installed."""

# ruff: noqa: ANN001, ANN202  # Triton has its own types

from typing import Any

import torch
import triton
import triton.language as tl

PER_COUNTER = 16  # the kernel's four words of four values each
COUNTERS = 128  # per program


@triton.jit
def _draw(keys, out, size, threshold, COUNTERS: tl.constexpr):
    """Fill a part of one row of `out`. A counter gives four words, and each word four values, the lowest bits first."""
    row = tl.program_id(1).to(tl.int64)
    numbers = tl.program_id(0).to(tl.int64) * COUNTERS + tl.arange(0, COUNTERS)[:, None]
    first, second, third, fourth = tl.philox(tl.load(keys + row), numbers + 1, numbers * 0, numbers * 0, numbers * 0)
    lanes = tl.arange(0, 16)[None, :]
    words = tl.where(lanes < 8, tl.where(lanes < 4, first, second), tl.where(lanes < 12, third, fourth))
    values = (words >> (lanes % 4 * 16).to(tl.uint64)).to(tl.int32) & 0xFFFF
    columns = numbers * 16 + lanes
    tl.store(out + row * size + columns, values < threshold, mask=columns < size)


def masks(keys: torch.Tensor, size: int, threshold: int) -> torch.Tensor:
    out = keys.new_empty((len(keys), size), dtype=torch.bool)
    kernel: Any = _draw
    kernel[triton.cdiv(size, COUNTERS * PER_COUNTER), len(keys)](keys, out, size, threshold, COUNTERS=COUNTERS)
    return out
