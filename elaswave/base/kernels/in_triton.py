"""Triton kernels for passes over tensors: each reads memory once, where torch operations read it several times.

One launch does all tensors: each program works on a part of one, whose addresses are in a row of a table. Sums across
programs are integer sums, so their order doesn't change the bits. AdamW needs no table, as it works on a flat shard.
Import this only if Triton is installed.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import triton
import triton.language as tl

from elaswave.base.kernels.operands import LANES, Before, Tensors, Weighing, magic, resolution

SIZE = 1024  # elements per program
ROW_MAX = 9  # integers in the longest row of a table
OPTIONS: dict[str, Any] = {"enable_fp_fusion": False}  # round every operation, as on the host
KINDS = {getattr(torch, name): getattr(tl, name) for name in ("float16", "bfloat16", "float32", "float64")}
WORDS = {1: tl.int8, 2: tl.int16, 4: tl.int32, 8: tl.int64}  # integer types by size in bytes
Rows = Sequence[tuple[int, ...]] | np.ndarray


@lru_cache(maxsize=256)
def _owners(counts: tuple[int, ...], device: torch.device) -> torch.Tensor:
    """Map each Triton program to the tensor it works on and its index within that tensor, as (programs, 2) int32."""
    owners = np.repeat(np.arange(len(counts)), counts)
    return torch.from_numpy(np.stack([owners, np.concatenate(list(map(np.arange, counts)))], 1).astype(np.int32)).to(
        device
    )


def _run(kernel: Any, rows: Rows, counts: Sequence[int], *others: Any, **sizes: Any) -> None:
    """Launch a Triton kernel once for many tensors.

    Args:
        rows: for each tensor the integers that the kernel needs of it, such as addresses and sizes.
        counts: for each tensor the number of programs that work on it.
        others: the kernel's further arguments; the first is a tensor, which tells the device.
        sizes: the kernel's compile-time constants.
    """
    device = others[0].device
    if sum(counts):
        table = _table_on(device, np.asarray(rows, np.int64))
        kernel[(sum(counts),)](table, _owners(tuple(counts), device), *others, **sizes, SIZE=SIZE, **OPTIONS)


def _table_on(device: torch.device, rows: np.ndarray) -> torch.Tensor:
    """Put a table on the device. A single row goes as a kernel's arguments, as a copy may have to wait for the bus."""
    if len(rows) > 1:
        table = torch.from_numpy(rows)
        return table if device.type == "cpu" else table.pin_memory().to(device, non_blocking=True)
    table = torch.empty(ROW_MAX, dtype=torch.int64, device=device)
    _write_row[(1,)](table, *rows[0].tolist(), *[0] * (ROW_MAX - len(rows[0])))
    return table


@triton.jit(do_not_specialize=[*"abcdefghi"])
def _write_row(
    row,
    a: tl.int64,
    b: tl.int64,
    c: tl.int64,
    d: tl.int64,
    e: tl.int64,
    f: tl.int64,
    g: tl.int64,
    h: tl.int64,
    i: tl.int64,
):
    """Store the `ROW_MAX` integers of a table's only row."""
    values = a, b, c, d, e, f, g, h, i
    for column in tl.static_range(len(values)):
        tl.store(row + column, values[column])


def _address_and_size(before: torch.Tensor | None) -> tuple[int, int]:
    return (0, 0) if before is None else (before.data_ptr(), before.numel())


def _bits(value: float) -> int:
    return struct.unpack("q", struct.pack("d", value))[0]


@triton.jit
def _add_fixed(rows, owners, largest, KIND: tl.constexpr, SUM: tl.constexpr, SIZE: tl.constexpr):
    """Round up to `SIZE` values of one tensor to fixed point, add earlier sums, and track the largest magnitude.

    This is the kernel of `add_fixed`, which builds the table `rows`. `owners` tells each program its tensor.
    """
    owner = tl.load(owners + 2 * tl.program_id(0)).to(tl.int64)
    number = tl.load(owners + 2 * tl.program_id(0) + 1).to(tl.int64)
    # A row: 0 width, 1 values' address, 2 bits of `magic`, 3 and 4 earlier sums' address and size,
    # 5 output's address, 6 and 7 strides of values and output, 8 the line to which the earlier sums are added.
    row = rows + 9 * owner
    width = tl.load(row)
    per_line = (width + SIZE - 1) // SIZE  # programs; a line is a row of the tensor
    line = number // per_line
    at = number % per_line * SIZE + tl.arange(0, SIZE)
    inside = at < width
    values = tl.load(row + 1).to(tl.pointer_type(KIND)) + line * tl.load(row + 6)
    value = tl.load(values + at, mask=inside, other=0.0).to(tl.float32)
    bits = tl.load(row + 2)
    fixed = (value.to(tl.float64) + bits.to(tl.float64, bitcast=True)).to(tl.int64, bitcast=True) - bits
    before = tl.load(row + 3).to(tl.pointer_type(SUM))
    num_before = tl.where(line == tl.load(row + 8), tl.load(row + 4), 0)
    fixed += tl.load(before + at, mask=at < num_before, other=0).to(tl.int64)
    tl.store(tl.load(row + 5).to(tl.pointer_type(SUM)) + line * tl.load(row + 7) + at, fixed.to(SUM), mask=inside)
    magnitude = value.to(tl.int32, bitcast=True) & 0x7FFFFFFF  # ordered as the floats are, with nan above all
    tl.atomic_max(largest + owner, tl.max(magnitude, 0))


def add_fixed(values: Tensors, before: Before, sums: Tensors, exponents: Sequence[int], row: int = 0) -> torch.Tensor:
    """Add tensors to fixed-point sums in one launch, and return each one's largest magnitude.

    The arguments are those of `in_torch.add_all`.
    """
    largest = torch.zeros(len(values), dtype=torch.int32, device=values[0].device)
    values = [tensor if tensor.stride(-1) == 1 else tensor.contiguous() for tensor in values]
    rows = [
        (
            *(tensor.size(-1), tensor.data_ptr(), _bits(magic(exponent)), *_address_and_size(old), target.data_ptr()),
            *(tensor.stride(0), target.stride(0), row),
        )
        for tensor, old, target, exponent in zip(values, before, sums, exponents, strict=True)
    ]
    kinds = {"KIND": KINDS[values[0].dtype], "SUM": WORDS[sums[0].itemsize]}
    counts = [tensor.shape[:-1].numel() * -(-tensor.size(-1) // SIZE) for tensor in values]
    _run(_add_fixed, rows, counts, largest, **kinds)
    return largest.view(torch.float32)


@triton.jit
def _add_stacks(rows, owners, largest, weights, KIND: tl.constexpr, SUM: tl.constexpr, SIZE: tl.constexpr):
    """Add up to `SIZE` columns of one matrix to fixed-point sums, each of its rows times one of the `weights`.

    This is the kernel of `add_stacks`, which builds the table `rows`. `owners` tells each program its matrix.
    """
    owner = tl.load(owners + 2 * tl.program_id(0)).to(tl.int64)
    at = tl.load(owners + 2 * tl.program_id(0) + 1).to(tl.int64) * SIZE + tl.arange(0, SIZE)
    # A row: 0 width, 1 values' address, 2 bits of `magic`, 3 and 4 earlier sums' address and size,
    # 5 output's address, 6 stride of the values, 7 number of lines.
    row = rows + 8 * owner
    inside = at < tl.load(row)
    values = tl.load(row + 1).to(tl.pointer_type(KIND)) + at
    bits = tl.load(row + 2)
    before = tl.load(row + 3).to(tl.pointer_type(SUM))
    fixed = tl.load(before + at, mask=at < tl.load(row + 4), other=0).to(tl.int64)
    stride = tl.load(row + 6)
    num_lines = tl.load(row + 7)  # as a constant, it would make each new number of workers wait for the compiler
    magnitude = tl.zeros((SIZE,), tl.int32)
    line = num_lines * 0  # a zero of the same type
    while line < num_lines:
        value = tl.load(values + line * stride, mask=inside, other=0.0).to(tl.float32) * tl.load(weights + line)
        fixed += (value.to(tl.float64) + bits.to(tl.float64, bitcast=True)).to(tl.int64, bitcast=True) - bits
        magnitude = tl.maximum(magnitude, value.to(tl.int32, bitcast=True) & 0x7FFFFFFF)
        line += 1
    tl.store(tl.load(row + 5).to(tl.pointer_type(SUM)) + at, fixed.to(SUM), mask=inside)
    tl.atomic_max(largest + owner, tl.max(magnitude, 0))


def add_stacks(
    stacks: Tensors, weights: torch.Tensor, before: Before, sums: Tensors, exponents: Sequence[int]
) -> torch.Tensor:
    """Add each matrix's weighted rows to a fixed-point sum in one launch, and return each one's largest magnitude.

    The arguments are those of `in_torch.add_stacks`.
    """
    largest = torch.zeros(len(stacks), dtype=torch.int32, device=weights.device)
    rows = [
        (
            *(stack.size(1), stack.data_ptr(), _bits(magic(exponent)), *_address_and_size(old), target.data_ptr()),
            *(stack.stride(0), stack.size(0)),
        )
        for stack, old, target, exponent in zip(stacks, before, sums, exponents, strict=True)
    ]
    kinds = {"KIND": KINDS[stacks[0].dtype], "SUM": WORDS[sums[0].itemsize]}
    _run(_add_stacks, rows, [-(-stack.size(1) // SIZE) for stack in stacks], largest, weights, **kinds)
    return largest.view(torch.float32)


@triton.jit
def _to_float(rows, owners, _, SUM: tl.constexpr, SIZE: tl.constexpr):
    """Convert up to `SIZE` fixed-point sums of one tensor to float32; the kernel of `to_float`, which builds `rows`."""
    at = tl.load(owners + 2 * tl.program_id(0) + 1).to(tl.int64) * SIZE + tl.arange(0, SIZE)
    # A row: 0 size, 1 sums' address, 2 output's address, 3 bits of the resolution.
    row = rows + 4 * tl.load(owners + 2 * tl.program_id(0)).to(tl.int64)
    inside = at < tl.load(row)
    value = tl.load(tl.load(row + 1).to(tl.pointer_type(SUM)) + at, mask=inside, other=0).to(tl.float64)
    converted = (value * tl.load(row + 3).to(tl.float64, bitcast=True)).to(tl.float32)
    tl.store(tl.load(row + 2).to(tl.pointer_type(tl.float32)) + at, converted, mask=inside)


def to_float(sums: Tensors, out: Tensors, exponents: Sequence[int]) -> None:
    """Convert many fixed-point sums to float32 in one launch, and write them to `out`; see `in_torch.convert_all`."""
    rows = [
        (target.numel(), tensor.data_ptr(), target.data_ptr(), _bits(resolution(exponent)))
        for tensor, target, exponent in zip(sums, out, exponents, strict=True)
    ]
    _run(_to_float, rows, [-(-size // SIZE) for size, *_ in rows], sums[0], SUM=WORDS[sums[0].itemsize])


@triton.jit
def _weigh(
    rows,
    owners,
    totals,
    table,
    WORD: tl.constexpr,
    WIDENING: tl.constexpr,
    PER_WORD: tl.constexpr,
    BLOCK: tl.constexpr,
    SIZE: tl.constexpr,
):
    """Add up to `SIZE` elements of one tensor, each times its position's weight, to the tensor's digest sum.

    This is the kernel of `weigh`. `PER_WORD` elements form a 64-bit word, and `WIDENING` is the shift that makes a
    bfloat16 a float32.
    """
    owner = tl.load(owners + 2 * tl.program_id(0)).to(tl.int64)
    # A row: 0 size, 1 values' address, 2 position of the first value, 3 address of the blocks' weights.
    row = rows + 4 * owner
    start = tl.load(row + 2)
    first = start // SIZE * SIZE + tl.load(owners + 2 * tl.program_id(0) + 1).to(tl.int64) * SIZE
    position = first + tl.arange(0, SIZE)  # all elements of a program are in one block
    inside = (position >= start) & (position < start + tl.load(row))
    value = tl.load(tl.load(row + 1).to(tl.pointer_type(WORD)) + position - start, mask=inside, other=0).to(tl.int64)
    if PER_WORD > 1:
        width: tl.constexpr = 64 // PER_WORD
        value = ((value << WIDENING) & ((1 << width) - 1)) << (position % PER_WORD * width)
    weight = tl.load(table + position % BLOCK // PER_WORD)
    block = tl.load(tl.load(row + 3).to(tl.pointer_type(tl.int64)) + first // BLOCK - start // BLOCK)
    tl.atomic_add(totals + owner, tl.sum(value * weight, 0) * block)


_prepared = WeakKeyDictionary[Weighing, tuple[np.ndarray, tuple[int, ...]]]()


def _prepare(weighing: Weighing) -> tuple[np.ndarray, tuple[int, ...]]:
    """Return the checksum kernel's table of arguments for a layout of tensors, and each tensor's number of programs.

    The result is cached for all steps, so the table has offsets, to which `weigh` adds the tensors' addresses.
    """
    if weighing not in _prepared:
        rows = [
            (size, first * weighing.dtype.itemsize, position, blocks.data_ptr())
            for (first, size, position), blocks in zip(weighing.spans, weighing.blocks, strict=True)
        ]
        counts = tuple(-(-(position % SIZE + size) // SIZE) for _, size, position in weighing.spans)
        _prepared[weighing] = np.array(rows, np.int64), counts
    return _prepared[weighing]


def weigh(values: Tensors, weighing: Weighing) -> torch.Tensor:
    """Return a 64-bit checksum of each tensor in one launch: the sum of its words times position-dependent weights."""
    totals = torch.zeros(len(values), dtype=torch.int64, device=weighing.table.device)
    rows, counts = _prepare(weighing)
    rows = rows.copy()
    rows[:, 1] += np.fromiter(map(torch.Tensor.data_ptr, values), np.int64, len(rows))  # offsets become addresses
    width = weighing.dtype.itemsize
    # a bfloat16 has the upper bits of the same number in float32
    sizes = {"WIDENING": 16, "PER_WORD": 2} if weighing.is_widened else {"WIDENING": 0, "PER_WORD": 8 // width}
    _run(_weigh, rows, counts, totals, weighing.table, WORD=WORDS[width], BLOCK=len(weighing.table), **sizes)
    return totals


@triton.jit
def _square_lanes(rows, owners, out, LANES: tl.constexpr, SIZE: tl.constexpr):
    """Compute up to `SIZE` partial sums of squares of one matrix, `LANES` for each of its rows.

    This is the kernel of `square_lanes`, which builds the table `rows`. `owners` tells each program its matrix.
    """
    # A row: 0 height of the matrix, 1 its width, 2 its address, 3 its first row in `out`.
    row = rows + 4 * tl.load(owners + 2 * tl.program_id(0)).to(tl.int64)
    at = tl.load(owners + 2 * tl.program_id(0) + 1).to(tl.int64) * SIZE + tl.arange(0, SIZE)  # among the matrix's lanes
    inside = at < tl.load(row) * LANES
    width = tl.load(row + 1)
    first = tl.load(row + 2).to(tl.pointer_type(tl.float32)) + at // LANES * width + at % LANES
    total = tl.zeros((SIZE,), tl.float64)
    column = width * 0  # a zero of the same type
    while column < width:
        value = tl.load(first + column, mask=inside & (column + at % LANES < width), other=0.0).to(tl.float64)
        total += value * value
        column += LANES
    tl.store(out + tl.load(row + 3) * LANES + at, total, mask=inside)


def square_lanes(matrices: Tensors) -> torch.Tensor:
    """Return `LANES` partial sums of squares for each row of all matrices, as (rows, LANES) in float64."""
    matrices = [*map(torch.Tensor.contiguous, matrices)]
    lengths = [matrix.shape[0] for matrix in matrices]
    starts = [*accumulate(lengths, initial=0)]
    partial_sums = torch.empty(starts[-1], LANES, dtype=torch.float64, device=matrices[0].device)
    rows = [
        (length, matrix.numel() // max(1, length), matrix.data_ptr(), start)
        for matrix, length, start in zip(matrices, lengths, starts, strict=False)
    ]
    _run(_square_lanes, rows, [-(-length * LANES // SIZE) for length in lengths], partial_sums, LANES=LANES)
    return partial_sums


@triton.jit
def _divide(dividend, divisor):
    """Divide float32 numbers with correct rounding: Triton's own division is approximate, but not that of float64."""
    return (dividend.to(tl.float64) / divisor.to(tl.float64)).to(tl.float32)


# A variant for each alignment would make a new layout of the shards wait for the compiler.
@triton.jit(
    do_not_specialize=["weights", "first", "second", "gradient", "new_weights", "new_first", "new_second", "size"]
)
def _adamw(
    weights,
    first,
    second,
    gradient,
    new_weights,
    new_first,
    new_second,
    size,
    scale,
    decay,
    first_weight,
    second_decay,
    second_weight,
    root,
    eps,
    rate,
    RESOLUTION: tl.constexpr,
    SIZE: tl.constexpr,
):
    """Update up to `SIZE` elements by the formulas of `loops.adamw`; `RESOLUTION` is 0 for a float32 gradient."""
    at = tl.program_id(0).to(tl.int64) * SIZE + tl.arange(0, SIZE)
    inside = at < size
    value = tl.load(gradient + at, mask=inside, other=0)
    if RESOLUTION > 0:
        value = (value.to(tl.float64) * RESOLUTION).to(tl.float32)
    value *= scale
    mean = tl.load(first + at, mask=inside, other=0.0)
    mean += (value - mean) * first_weight
    square = tl.load(second + at, mask=inside, other=0.0) * second_decay + (value * value) * second_weight
    deviation = tl.sqrt(square.to(tl.float64)).to(tl.float32)
    change = _divide(mean * rate, _divide(deviation, tl.full((SIZE,), root, tl.float32)) + eps)
    tl.store(new_weights + at, tl.load(weights + at, mask=inside, other=0.0) * decay - change, mask=inside)
    tl.store(new_first + at, mean, mask=inside)
    tl.store(new_second + at, square, mask=inside)


def adamw(before: Tensors, after: Tensors, factors: Sequence[float]) -> None:
    """Apply one AdamW update to contiguous tensors in one launch; the arguments are those of `in_torch.adamw`."""
    size = before[0].numel()
    unit = resolution(0) if before[-1].dtype is torch.int64 else 0.0
    if size:
        _adamw[(-(-size // SIZE),)](*before, *after, size, *map(float, factors), RESOLUTION=unit, SIZE=SIZE, **OPTIONS)
