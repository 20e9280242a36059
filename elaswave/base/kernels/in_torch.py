"""The loops of `loops.c` as torch operations, for tensors on any device: the same bits, slower.

Each line is one operation: a compiler that fused several of them might round once where C rounds twice. On GPUs
Triton's kernels add up and digest instead, if they have the same bits there, which a process checks at first use.
"""

import ctypes
import struct
from collections.abc import Sequence
from functools import cache
from types import ModuleType, SimpleNamespace

import numpy as np
import torch

FRACTION_BITS = 44  # fractional bits of fixed-point sums, at a scale of 1
Tensors = Sequence[torch.Tensor]
Before = Sequence[torch.Tensor | None]  # sums to which others are added; None where they are the first
PIECES = 8  # in which a matrix is rounded, as each needs a copy in float64
LANES = 8  # squares are added in so many lanes in turn; at the end halves of the lanes are added


def resolution(exponent: int) -> float:
    """The value of one unit in sums of values that were multiplied by 2**exponent."""
    return 2.0 ** -(FRACTION_BITS + exponent)


def magic(exponent: int) -> float:
    """Added to a float64, it rounds the value to whole units, and moves them into the lowest bits."""
    return 1.5 * 2.0**52 * resolution(exponent)


def add_fixed(values: torch.Tensor, sums: torch.Tensor, exponent: int = 0, *, is_first: bool = False) -> torch.Tensor:
    """See `loops.add_fixed`; returns the largest magnitude as a tensor, so that the host needn't wait."""
    return add_all([values], [None if is_first else sums], [sums], [exponent])[0]


def add_all(values: Tensors, before: Before, sums: Tensors, exponents: Sequence[int], row: int = 0) -> torch.Tensor:
    """Write to `sums` those `before`, if any, with the values of one dtype added; returns the largest magnitudes.

    Values and sums are flat, or some columns of a matrix. Those `before` are then other tensors, for this `row`.
    """
    return _kernels(values[0].device).add_fixed(values, before, sums, exponents, row)


def _add_fixed(values: Tensors, before: Before, sums: Tensors, exponents: Sequence[int], row: int = 0) -> torch.Tensor:
    largest = list[torch.Tensor]()
    for tensor, old, target, exponent in zip(values, before, sums, exponents, strict=True):
        if tensor.ndim == 1:
            largest.append(_write_fixed(tensor, old, target, exponent))
            continue
        pieces = zip(tensor.chunk(PIECES), target.chunk(PIECES), strict=True)
        largest.append(torch.stack([_write_fixed(piece, None, out, exponent) for piece, out in pieces]).amax())
        if old is not None:
            target[row].add_(old)
    return torch.stack(largest)


def _write_fixed(values: torch.Tensor, old: torch.Tensor | None, out: torch.Tensor, exponent: int) -> torch.Tensor:
    fixed = _fixed(wide := values.float(), magic(exponent))
    out.copy_(fixed if old is None else fixed.add_(old))
    low, high = torch.aminmax(wide) if wide.numel() else (wide.new_zeros(()),) * 2
    return torch.maximum(-low, high)


def _fixed(values: torch.Tensor, shift: float) -> torch.Tensor:
    return values.double().add_(shift).view(torch.int64).sub_(struct.unpack("q", struct.pack("d", shift))[0])


def to_float(sums: torch.Tensor, exponent: int = 0) -> torch.Tensor:
    return (sums.double() * resolution(exponent)).float()


def convert_all(sums: Tensors, out: Tensors, exponents: Sequence[int]) -> None:
    """As `to_float`, for many tensors."""
    if sums:
        _kernels(sums[0].device).to_float(sums, out, exponents)


def _to_float(sums: Tensors, out: Tensors, exponents: Sequence[int]) -> None:
    for tensor, target, exponent in zip(sums, out, exponents, strict=True):
        target.copy_(to_float(tensor, exponent))


def mean(pieces: Sequence[Sequence[int]], weight: float) -> None:
    divisor = torch.tensor(weight, dtype=torch.float32)
    for size, shift_bits, unit_bits, target, *sources in pieces:
        shift, unit = struct.unpack("2d", struct.pack("2q", shift_bits, unit_bits))
        pairs = zip(sources[::2], sources[1::2], strict=True)
        parts = [_tensor_at(address, width, size) for address, width in pairs if address]
        if shift:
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
    dtype = torch.int64 if width == torch.int64.itemsize else torch.float32
    return torch.frombuffer((ctypes.c_char * (width * size)).from_address(address), dtype=dtype)


def adamw(before: Tensors, after: Tensors, stretches: torch.Tensor, factors: Sequence[float]) -> None:
    """See `loops.adamw`; `factors` are in its order. Computes no digests."""
    # as tensors: some devices divide by a number by multiplying with its reciprocal
    on_host = torch.tensor(factors, dtype=torch.float32, pin_memory=not before[0].is_cpu)
    on_device = on_host.to(before[0].device, non_blocking=True)
    scale, decay, first_weight, second_decay, second_weight, root, eps, rate = on_device.unbind()
    for start, stop in stretches.tolist():
        weights, first, second, gradient = (tensor[start:stop] for tensor in before)
        if gradient.dtype is torch.int64:
            gradient = to_float(gradient)
        gradient = gradient * scale
        first = first + (gradient - first) * first_weight
        second = second * second_decay + (gradient * gradient) * second_weight
        deviation = second.double().sqrt().float()  # some libraries don't round float32 roots correctly
        new = weights * decay - first * rate / (deviation / root + eps)
        for tensor, value in zip(
            after, (new, first, second, gradient), strict=False
        ):  # the gradient may have no output
            tensor[start:stop].copy_(value)


def weigh(values: Tensors, starts: Sequence[int], table: torch.Tensor, blocks: Tensors) -> torch.Tensor:
    """For each tensor the sum of words times weights: part of a digest, in int64; overflows wrap around.

    `table` has the weight of each word in a block; only the first ones are used if a word holds several elements.
    `blocks` has for each tensor the weights of its blocks, beginning with that of its position in `starts`.
    """
    return _kernels(table.device).weigh(values, starts, table, blocks)


def _weigh(values: Tensors, starts: Sequence[int], table: torch.Tensor, blocks: Tensors) -> torch.Tensor:
    return torch.stack(
        [
            _weigh_one(tensor, start, table, its_blocks)
            for tensor, start, its_blocks in zip(values, starts, blocks, strict=True)
        ]
    )


def _weigh_one(values: torch.Tensor, start: int, table: torch.Tensor, blocks: torch.Tensor) -> torch.Tensor:
    low = start % len(table)
    size = values.numel()
    whole = 8  # elements that fill words, whatever their dtype
    skipped = low // whole * whole if len(blocks) == 1 else 0
    padding = -(low + size) % (whole if len(blocks) == 1 else len(table))
    words = torch.nn.functional.pad(values, (low - skipped, padding)).view(torch.int64).view(len(blocks), -1)
    at = skipped * values.itemsize // 8
    return ((words * table[at : at + words.shape[1]]).sum(1) * blocks).sum()


def square_sums(values: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """See `loops.square_sums`; the result is on the device, so that the host needn't wait."""
    if values.dtype is torch.int64:
        values = to_float(values)
    lengths = np.diff(starts.numpy(), append=len(values))
    matrices = list[torch.Tensor]()
    at = 0
    edges = np.flatnonzero(np.diff(lengths, prepend=-1))
    for first, last in zip(edges.tolist(), [*edges[1:].tolist(), len(lengths)], strict=True):
        size = int(lengths[first])  # neighbouring chunks of the same length
        matrices.append(values[at : at + size * (last - first)].view(last - first, size))
        at += size * (last - first)
    return square_sums_of_rows(matrices) if matrices else values.new_empty(0, dtype=torch.float64)


def square_sums_of_rows(matrices: Tensors) -> torch.Tensor:
    """The sums for all rows of some float32 matrices, one after another."""
    lanes = _kernels(matrices[0].device).square_lanes(matrices)
    while lanes.shape[1] > 1:
        half = lanes.shape[1] // 2
        lanes = lanes[:, :half] + lanes[:, half:]
    return lanes[:, 0]


def _square_lanes(matrices: Tensors) -> torch.Tensor:
    """Returns (rows of all, LANES) in float64."""
    return torch.cat([*map(_square_lanes_of, matrices)])


def _square_lanes_of(matrix: torch.Tensor) -> torch.Tensor:
    padded = torch.nn.functional.pad(matrix, (0, -matrix.shape[1] % LANES))
    squares = padded.view(len(matrix), -1, LANES).double().square()
    lanes = torch.zeros_like(squares[:, 0])
    for index in range(squares.shape[1]):
        lanes += squares[:, index]
    return lanes


KINDS = ("cuda", "xpu")  # device types that Triton supports
TRIED = 70_001  # elements in a comparison: not a multiple of a vector, and more than one block of positions
PLAIN = SimpleNamespace(add_fixed=_add_fixed, to_float=_to_float, weigh=_weigh, square_lanes=_square_lanes)


def _kernels(device: torch.device) -> ModuleType | SimpleNamespace:
    return PLAIN if device.type not in KINDS or why_not(device) else _in_triton()


def _in_triton() -> ModuleType:
    from elaswave.base.kernels import in_triton

    return in_triton


@cache
def why_not(device: torch.device) -> str:
    """The reason why a device doesn't use Triton's kernels; empty if it does."""
    try:
        kernels = _in_triton()
    except ImportError as error:
        return f"there is no Triton ({error})"
    try:
        return differs(kernels, device)
    except Exception as error:  # a compiler can raise anything
        return f"Triton fails: {type(error).__name__}: {error}"


def differs(kernels: ModuleType | SimpleNamespace, device: torch.device) -> str:
    """Name a kernel whose bits differ from those of the torch operations; empty if none does."""
    random = torch.Generator().manual_seed(1)
    sizes = torch.logspace(-12, 1.5, TRIED, dtype=torch.float32)
    values = (torch.randn(TRIED, dtype=torch.float32, generator=random) * sizes).to(device)
    table, blocks = (torch.randint(-(1 << 62), 1 << 62, (size,), generator=random).to(device) for size in (1 << 12, 19))

    # gradients of stacked or summed parameters have gaps
    tried = [values, values[3:], values[:0], values[::2], values[:1].expand(TRIED // 2)]
    exponents = [-5, 0, 1, 3, 0]

    def added(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        results = list[torch.Tensor]()
        for dtype, coarser in ((torch.int64, 0), (torch.int32, 30)):
            scales = [exponent - coarser for exponent in exponents]
            sums = [torch.zeros(len(tensor), dtype=dtype, device=device) for tensor in tried]
            results += [
                implementation.add_fixed(tried, [None] * len(tried), sums, scales),
                *(tensor.clone() for tensor in sums),
            ]
            results += [implementation.add_fixed(tried, [*sums[:-1], None], sums, scales), *sums]
            matrix = values[-3 * 1500 :].view(3, -1)
            fixed = torch.zeros(3, 1400, dtype=dtype, device=device)
            columns = [matrix[:, 7:1307], matrix[:, :5]]
            targets = [fixed[:, 100:], fixed[:, 1:6]]
            results += [implementation.add_fixed(columns, [sums[0][-1300:], None], targets, scales[:2], 1), fixed]
        return results

    def converted(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        out = [torch.zeros(len(tensor), dtype=torch.float32, device=device) for tensor in (table, blocks, table)]
        implementation.to_float([table, blocks], out[:2], exponents[:2])
        implementation.to_float([table.int()], out[2:], exponents[:1])
        return out

    def weighed(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        tensors = [values, values.bfloat16(), values[::2], values[:0]]
        return [
            implementation.weigh(
                tensors, [4099] * 4, table, [blocks[: -(-(3 + tensor.numel()) // 4096)] for tensor in tensors]
            )
        ]

    def squared(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        return [implementation.square_lanes([values[-131 * 45 :].view(131, 45), values[-3:].view(3, 1)])]

    for name, trial in (("sums", added), ("means", converted), ("digests", weighed), ("norms", squared)):
        if not all(map(torch.equal, trial(kernels), trial(PLAIN))):
            return f"Triton's kernel for {name} gives other results there than torch"
    return ""
