"""Inner loops in one pass, in C. All tensors are flat and contiguous, and on CPU unless stated otherwise."""

import ctypes
import struct
from array import array
from collections.abc import Sequence
from functools import cache, lru_cache, partial
from itertools import chain

import numpy as np
import torch

from elaswave.base.kernels import in_torch, operands
from elaswave.base.kernels.library import LOOPS, load

STATE = 3  # tensors of the state that `adamw` steps: weights, first and second moment
NARROW_BLOCK = 1 << 17  # elements at a time that are added to int32 sums


def _address(tensor: torch.Tensor, dtype: torch.dtype, length: int) -> int:
    """Return a tensor's address, for C to read or write. Raises ValueError for another type, length or layout."""
    if tensor.dtype is not dtype or tensor.numel() != length or not tensor.is_cpu or not tensor.is_contiguous():
        actual = f"{tuple(tensor.shape)} {tensor.dtype} on {tensor.device}, strides {tensor.stride()}"
        raise ValueError(f"needs {length} elements of {dtype} on CPU without gaps, not {actual}")
    return tensor.data_ptr()


def _numbers(values: torch.Tensor, length: int) -> tuple[int, bool]:
    """Return the address of float32 values or int64 fixed-point sums, and whether they are sums."""
    are_sums = values.dtype is torch.int64
    return _address(values, torch.int64 if are_sums else torch.float32, length), are_sums


def add_fixed(values: torch.Tensor, sums: torch.Tensor, exponent: int = 0, *, is_first: bool = False) -> float:
    """Add float32 values, times 2**exponent, to fixed-point sums with 44 fractional bits; int32 ones wrap around.

    Returns the largest magnitude, nan if one is NaN; the sums are right only if it is below 128 * 2**-exponent.
    `is_first`: overwrite the sums.
    """
    n = values.numel()
    if sums.dtype is torch.int32:
        return _add_narrow(values, sums.zero_() if is_first else sums, exponent)
    addresses = _address(values, torch.float32, n), _address(sums, torch.int64, n)
    add = load(LOOPS).elaswave_begin_fixed if is_first else load(LOOPS).elaswave_add_fixed
    bits = add(*addresses, n, operands.magic(exponent))
    return struct.unpack("f", struct.pack("I", bits))[0]


def _add_narrow(values: torch.Tensor, sums: torch.Tensor, exponent: int) -> float:
    """Do the work of `add_fixed` for int32 sums: round blocks to int64 in the cache, and add their low halves."""
    wide = torch.empty(min(len(values), NARROW_BLOCK), dtype=torch.int64)
    magnitudes = list[float]()
    for part, target in zip(values.split(NARROW_BLOCK), sums.split(NARROW_BLOCK), strict=True):
        magnitudes.append(add_fixed(part, wide[: len(part)], exponent, is_first=True))
        target.add_(wide[: len(part)].int())
    return float(np.max(magnitudes))  # unlike Python's, it keeps a NaN


def to_float(sums: torch.Tensor, out: torch.Tensor, exponent: int = 0) -> None:
    """Convert fixed-point sums, rounded to float64 and then to float32; `out` may begin at the same address."""
    if not sums.is_cpu:
        out.copy_(in_torch.to_float(sums, exponent))
        return
    n = len(sums)
    addresses = _address(sums, torch.int64, n), _address(out, torch.float32, n)
    load(LOOPS).elaswave_to_float(*addresses, n, operands.resolution(exponent))


def largest(tensors: Sequence[torch.Tensor]) -> list[float]:
    """Return the largest magnitude in each of some float32 tensors; nan for one that contains NaN."""
    sizes = array("q", [tensor.numel() for tensor in tensors])
    addresses = array("q", [_address(tensor, torch.float32, size) for tensor, size in zip(tensors, sizes, strict=True)])
    magnitudes = array("f", [0.0] * len(tensors))
    load(LOOPS).elaswave_largest(
        addresses.buffer_info()[0], sizes.buffer_info()[0], len(tensors), magnitudes.buffer_info()[0]
    )
    return magnitudes.tolist()


def mean(pieces: Sequence[Sequence[int]], weight: float) -> None:
    """Compute weighted means: add up the elements of several workers, and divide by a weight.

    Each piece has 4 + 2 * workers integers: number of elements; the two of `scale_bits`, or zeros to add in float32;
    address of the output; then per worker the address of its elements (0: none) and their size in bytes, 4 for float32
    or 8 for fixed-point sums.
    """
    table = array("q", chain.from_iterable(pieces))
    load(LOOPS).elaswave_mean(table.buffer_info()[0], len(pieces), (len(pieces[0]) - 4) // 2, weight)


@cache
def scale_bits(exponent: int) -> tuple[int, int]:
    """Return the two constants of a fixed-point scale as integers, as the pieces of `mean` hold them.

    They are the bits of the float64 results of `operands.magic` and `operands.resolution`.
    """
    return struct.unpack("2q", struct.pack("2d", operands.magic(exponent), operands.resolution(exponent)))


def square_sums(values: torch.Tensor, starts: torch.Tensor) -> np.ndarray:
    """Return the sum of the squares of every chunk, as (chunks,) float64.

    The order of additions depends only on a chunk's length.

    `values` are float32, or fixed-point sums, which are converted as by `to_float`; on the host. `starts`, ascending
    from 0, has the first element of each chunk.
    """
    n = len(values)
    chunks = len(starts)
    sums = torch.empty(len(starts), dtype=torch.float64)
    load(LOOPS).elaswave_square_sums(
        *_numbers(values, n), n, _address(starts, torch.int64, chunks), chunks, sums.data_ptr()
    )
    return sums.numpy()


def weigh(values: torch.Tensor, pieces: torch.Tensor, weights: torch.Tensor) -> int:
    """Return the sum of words times weights, modulo 2**64, which is the core of a digest.

    The bytes of the values, of any dtype, form the words, little-endian. `pieces` is (p, 4) int64. Per piece: a factor
    for its sum; the byte in the weighted words where it begins; its first byte in the values, and the byte after its
    last. A partly covered word is filled with 0.
    """
    return _weigh_in_c(_address(values, values.dtype, values.numel()), values.nbytes, pieces, weights)


def _weigh_in_c(first: int, num_bytes: int, pieces: torch.Tensor, weights: torch.Tensor) -> int:
    """Compute a checksum in C: the sum of the 64-bit words at the address `first`, each times one of the `weights`.

    `pieces` selects the byte ranges among the `num_bytes` there; see `weigh`.
    """
    total = ctypes.c_uint64()
    words = _address(weights, torch.int64, weights.numel()), weights.numel()
    piece_table = _address(pieces, torch.int64, pieces.numel()), pieces.numel() // 4
    if not load(LOOPS).elaswave_weigh(first, num_bytes, *words, *piece_table, ctypes.byref(total)):
        raise ValueError(f"a piece reaches outside of {num_bytes} bytes and {weights.numel()} weights")
    return total.value


class WeighAll:
    """A callable that sums the results of `weigh` for many tensors with these pieces, modulo 2**64, in one call."""

    def __init__(self, pieces_by_tensor: Sequence[np.ndarray]) -> None:
        self._placed = lru_cache(maxsize=1)(partial(_placed, pieces_by_tensor))  # the tensors' addresses rarely change

    def __call__(self, tensors: Sequence[torch.Tensor], weights: torch.Tensor) -> int:
        """Return the digest sum of all tensors together; `weights` has a factor for each word, as in `weigh`."""
        memory = tuple((_address(tensor, tensor.dtype, tensor.numel()), tensor.nbytes) for tensor in tensors)
        return _weigh_in_c(*self._placed(memory), weights)


def _placed(pieces_by_tensor: Sequence[np.ndarray], memory: Sequence[tuple[int, int]]) -> tuple[int, int, torch.Tensor]:
    """Describe many tensors as one stretch of memory, so that a single call of C can compute their digest sum.

    `memory` has the address and size of each tensor. Returns the stretch's address and size, and all pieces (see
    `weigh`) with offsets within it.
    """
    first = min(address for address, _ in memory)
    end = max(address + num_bytes for address, num_bytes in memory)
    pieces = np.concatenate(pieces_by_tensor)
    pieces[:, 2:] += np.repeat([address - first for address, _ in memory], [*map(len, pieces_by_tensor)])[:, None]
    return first, end - first, torch.from_numpy(pieces)


def adamw(
    before: Sequence[torch.Tensor],
    after: Sequence[torch.Tensor],
    stretches: torch.Tensor,
    *,
    scale: float,
    decay: float,
    first_weight: float,
    second_decay: float,
    second_weight: float,
    root: float,
    eps: float,
    rate: float,
) -> None:
    """Apply one AdamW update, element by element. Every factor and every operation is rounded to float32.

        gradient *= scale
        first += (gradient - first) * first_weight
        second = second * second_decay + (gradient * gradient) * second_weight
        weights = weights * decay - rate * first / (sqrt(second) / root + eps)

    Args:
        before: weights, first and second moment, and gradient, all float32; the gradient may also be fixed-point sums.
            All, with the outputs, may be on another device.
        after: the outputs, in the order of `before`; each is the same tensor as its input, or shares no memory with any
            other. Without the last one, the scaled gradient isn't stored.
        stretches: (s, 2) int64: begin and end of the elements to update; they must not overlap.
    """
    factors = (scale, decay, first_weight, second_decay, second_weight, root, eps, rate)
    if not before[0].is_cpu:
        in_torch.adamw(before, after, stretches, factors)
        return
    n = before[0].numel()
    gradient, are_sums = _numbers(before[STATE], n)
    sources = _FourPointers(*(_address(x, torch.float32, n) for x in before[:STATE]), gradient)
    targets = _FourPointers(*(_address(x, torch.float32, n) for x in after))
    stretch_table = _address(stretches, torch.int64, 2 * len(stretches)), len(stretches)
    if not load(LOOPS).elaswave_adamw(sources, targets, are_sums, n, *stretch_table, _Factors(*factors)):
        raise ValueError(f"a stretch reaches outside of {n} elements")


_FourPointers = ctypes.c_void_p * 4
_Factors = ctypes.c_float * 8
