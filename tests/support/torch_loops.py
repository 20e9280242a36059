"""The functions of `base/kernels/loops.py` by the operations that accelerators use, as the oracle for its C code."""

import ctypes
import struct
from collections.abc import Sequence

import numpy as np
import torch

from elaswave.base.kernels import in_torch
from elaswave.base.kernels.in_torch import _fixed

FACTORS = ("scale", "decay", "first_weight", "second_decay", "second_weight", "root", "eps", "rate")


def add_fixed(values: torch.Tensor, sums: torch.Tensor, exponent: int = 0) -> float:
    return float(in_torch.add_fixed(values, sums, exponent))


def to_float(sums: torch.Tensor, out: torch.Tensor, exponent: int = 0) -> None:
    out.copy_(in_torch.to_float(sums, exponent))


def largest(tensors: Sequence[torch.Tensor]) -> list[float]:
    return [float(tensor.abs().max()) for tensor in tensors]


def square_sums(values: torch.Tensor, starts: torch.Tensor) -> np.ndarray:
    return in_torch.square_sums(values, starts).numpy()


def adamw(before: Sequence[torch.Tensor], after: Sequence[torch.Tensor], stretches: torch.Tensor, **factors) -> None:
    in_torch.adamw(before, after, stretches, [factors[name] for name in FACTORS])


def weigh(values: torch.Tensor, pieces: torch.Tensor, weights: torch.Tensor) -> int:
    data, factors = values.view(torch.uint8).tolist(), weights.tolist()
    terms = (
        factor * (byte << 8 * (place % 8)) * factors[place // 8]
        for factor, offset, first, last in pieces.tolist()
        for place, byte in enumerate(data[first:last], offset)
    )
    return sum(terms) % 2**64


def mean(pieces: Sequence[Sequence[int]], weight: float) -> None:
    """Add up several workers' elements and divide them by `weight`, as `loops.mean` does.

    Each of the `pieces` has the addresses of its inputs and its output in host memory; `loops.mean` gives the format.
    """
    divisor = torch.tensor(weight, dtype=torch.float32)
    for size, shift_bits, unit_bits, target, *sources in pieces:
        shift, unit = struct.unpack("2d", struct.pack("2q", shift_bits, unit_bits))
        pairs = zip(sources[::2], sources[1::2], strict=True)
        parts = [_tensor_at(address, width, size) for address, width in pairs if address]
        if shift:  # fixed-point sums
            total = torch.zeros(size, dtype=torch.int64)
            for part in parts:
                total += part if part.dtype is torch.int64 else _fixed(part, shift)
            result = (total.double() * unit).float() / divisor
        else:
            result = torch.zeros(size, dtype=torch.float32)
            for part in parts:
                result += part * (1 / divisor)
        _tensor_at(target, 4, size).copy_(result)


def _tensor_at(address: int, width: int, size: int) -> torch.Tensor:
    """Return the host memory at an address as a tensor: int64 for a `width` of 8 bytes, or else float32."""
    dtype = torch.int64 if width == torch.int64.itemsize else torch.float32
    return torch.frombuffer((ctypes.c_char * (width * size)).from_address(address), dtype=dtype)
