"""What the kernels of torch and of Triton both take: fixed-point units, lists of tensors, and a digest's weights."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

FRACTION_BITS = 44  # fractional bits of fixed-point sums, at a scale of 1
Tensors = Sequence[torch.Tensor]
Before = Sequence[torch.Tensor | None]  # sums to which others are added; None where they are the first
LANES = 8  # squares are added in this many interleaved partial sums, as in SIMD; these are then added pairwise


def resolution(exponent: int) -> float:
    """Return the value of one unit in fixed-point sums of values that were multiplied by 2**exponent."""
    return 2.0 ** -(FRACTION_BITS + exponent)


def magic(exponent: int) -> float:
    """Return the constant that, added to a float64, rounds it to whole units and moves them into the lowest bits.

    The sum lies between 2**52 and 2**53 units, for values of either sign, and there a float64's last bit is one unit.
    """
    return 1.5 * 2.0**52 * resolution(exponent)


@dataclass(frozen=True, eq=False, kw_only=True)
class Weighing:
    """The layout and weights that `weigh` needs for some tensors. It has no addresses, so it can serve in every step.

    Attributes:
        dtype: the type as which the tensors' memory is read.
        is_widened: the tensors are bfloat16, and count as float32.
        spans: for each tensor the first element that counts, their number, and the position of the first.
        table: the weight of each word in a block; only the first ones are used if a word holds several elements.
        blocks: for each tensor the weights of its blocks, beginning with that of the first position.
    """

    dtype: torch.dtype
    is_widened: bool = False
    spans: Sequence[tuple[int, int, int]]
    table: torch.Tensor
    blocks: Tensors
