"""The loops of `loops.c` as torch operations, for tensors on accelerators: the same bits, slower.

Each line is one operation: a compiler that fused several of them might round once where C rounds twice. On GPUs
Triton's kernels do the work instead, if they have the same bits there, which a process checks at first use.

`elaswave doctor` says why a process has fallen back to these operations.
"""

import struct
from collections.abc import Sequence
from functools import cache, partial
from itertools import pairwise
from types import ModuleType, SimpleNamespace

import numpy as np
import torch

from elaswave.base.kernels.operands import LANES, Before, Tensors, Weighing, magic, resolution
lazy from elaswave.base.kernels import in_triton

PIECES = 8  # in which a matrix is rounded, as each needs a copy in float64


def add_fixed(values: torch.Tensor, sums: torch.Tensor, exponent: int = 0, *, is_first: bool = False) -> torch.Tensor:
    """Add values to fixed-point sums as `loops.add_fixed` does, and return the largest magnitude.

    The result is a tensor, so that the host needn't wait.
    """
    return add_all([values], [None if is_first else sums], [sums], [exponent])[0]


def add_all(values: Tensors, before: Before, sums: Tensors, exponents: Sequence[int], row: int = 0) -> torch.Tensor:
    """Convert tensors of one dtype to fixed point, add the sums `before`, if any, and write the results to `sums`.

    Returns the largest magnitude of each tensor. Values and sums are flat, or some columns of a matrix. In that case
    the sums `before` are separate tensors, which are added to this `row` only.
    """
    return _kernels(values[0].device).add_fixed(values, before, sums, exponents, row)


def _add_fixed(values: Tensors, before: Before, sums: Tensors, exponents: Sequence[int], row: int = 0) -> torch.Tensor:
    """Quantize tensors to fixed point, and write them plus the earlier sums `before` to `sums`.

    Returns each tensor's largest magnitude. This is the plain torch version of `add_all`, for devices without Triton's
    kernels. Integer sums don't depend on the order of additions, which makes gradients reproducible.
    """
    largest = list[torch.Tensor]()
    for tensor, earlier_sum, target, exponent in zip(values, before, sums, exponents, strict=True):
        if tensor.ndim == 1:
            largest.append(_write_fixed(tensor, earlier_sum, target, exponent))
            continue
        pieces = zip(tensor.chunk(PIECES), target.chunk(PIECES), strict=True)
        largest.append(torch.stack([_write_fixed(piece, None, out, exponent) for piece, out in pieces]).amax())
        if earlier_sum is not None:
            target[row].add_(earlier_sum)
    return torch.stack(largest)


def add_stacks(
    stacks: Tensors, weights: torch.Tensor, before: Before, sums: Tensors, exponents: Sequence[int]
) -> torch.Tensor:
    """Add all rows of each matrix to a flat fixed-point sum, each row multiplied in float32 by one of the `weights`.

    The other arguments and the result are as for `add_all`.
    """
    return _kernels(weights.device).add_stacks(stacks, weights, before, sums, exponents)


def _add_stacks(
    stacks: Tensors, weights: torch.Tensor, before: Before, sums: Tensors, exponents: Sequence[int]
) -> torch.Tensor:
    """Accumulate the weighted rows of each matrix into a fixed-point sum; return each matrix's largest magnitude.

    This is the plain torch version of `add_stacks`, for devices without Triton's kernels.
    """
    largest = list[torch.Tensor]()
    for stack, earlier_sum, target, exponent in zip(stacks, before, sums, exponents, strict=True):
        # The first row is added to the earlier sum, and each further one to the result so far.
        magnitudes = [
            _write_fixed(values.float() * weight, target if row_index else earlier_sum, target, exponent)
            for row_index, (values, weight) in enumerate(zip(stack, weights, strict=True))
        ]
        largest.append(torch.stack(magnitudes).amax())
    return torch.stack(largest)


def _write_fixed(values: torch.Tensor, old: torch.Tensor | None, out: torch.Tensor, exponent: int) -> torch.Tensor:
    """Write the values in fixed point, plus the `old` sums if any, to `out`, and return the largest magnitude."""
    fixed = _fixed(wide := values.float(), magic(exponent))
    out.copy_(fixed if old is None else fixed.add_(old))
    low, high = torch.aminmax(wide) if wide.numel() else (wide.new_zeros(()),) * 2
    return torch.maximum(-low, high)


def _fixed(values: torch.Tensor, shift: float) -> torch.Tensor:
    """Round values to int64 fixed point by adding `shift`, a result of `magic`, and reading the bits."""
    return values.double().add_(shift).view(torch.int64).sub_(struct.unpack("q", struct.pack("d", shift))[0])


def to_float(sums: torch.Tensor, exponent: int = 0) -> torch.Tensor:
    """Convert fixed-point sums of values that were multiplied by 2**exponent back to float32."""
    return (sums.double() * resolution(exponent)).float()


def convert_all(sums: Tensors, out: Tensors, exponents: Sequence[int]) -> None:
    """Convert many fixed-point sums to float32 as `to_float` does, and write them to `out`.

    An output is contiguous, and takes the first sums if there are more.
    """
    if sums:
        _kernels(sums[0].device).to_float(sums, out, exponents)


def _to_float(sums: Tensors, out: Tensors, exponents: Sequence[int]) -> None:
    """Do the work of `convert_all` with plain torch operations, for devices without Triton's kernels."""
    for tensor, target, exponent in zip(sums, out, exponents, strict=True):
        target.view(-1).copy_(to_float(tensor[: target.numel()], exponent))


def adamw(before: Tensors, after: Tensors, stretches: torch.Tensor, factors: Sequence[float]) -> None:
    """Apply one AdamW update on any device, bitwise identical to the C kernel `loops.adamw`.

    `before` contains the weights, both moments and the gradient, and `after` receives their new values. `stretches`
    lists the (start, stop) ranges to update, and `factors` the hyperparameters.
    """
    is_dense = all(tensor.is_contiguous() for tensor in (*before, *after))
    keeps_gradient = len(after) == len(before)
    kernels = _kernels(before[0].device) if is_dense and not keeps_gradient else PLAIN
    for start, stop in stretches.tolist():
        kernels.adamw([tensor[start:stop] for tensor in before], [tensor[start:stop] for tensor in after], factors)


def _adamw(before: Tensors, after: Tensors, factors: Sequence[float]) -> None:
    """Update one stretch of `adamw` with plain torch operations, for devices without Triton's kernels."""
    # as tensors: some devices divide by a number by multiplying with its reciprocal
    on_host = torch.tensor(factors, dtype=torch.float32, pin_memory=not before[0].is_cpu)
    on_device = on_host.to(before[0].device, non_blocking=True)
    scale, decay, first_weight, second_decay, second_weight, bias_correction2_sqrt, eps, rate = on_device.unbind()
    weights, exp_avg, exp_avg_sq, gradient = before
    if gradient.dtype is torch.int64:
        gradient = to_float(gradient)
    gradient = gradient * scale
    exp_avg = exp_avg + (gradient - exp_avg) * first_weight
    exp_avg_sq = exp_avg_sq * second_decay + (gradient * gradient) * second_weight
    deviation = exp_avg_sq.double().sqrt().float()  # some libraries don't round float32 roots correctly
    new_weights = weights * decay - exp_avg * rate / (deviation / bias_correction2_sqrt + eps)
    # The gradient may have no output.
    for tensor, value in zip(after, (new_weights, exp_avg, exp_avg_sq, gradient), strict=False):
        tensor.copy_(value)


def weigh(values: Tensors, weighing: Weighing) -> torch.Tensor:
    """Return each contiguous tensor's part of a digest: the sum of its 64-bit words, each times its position's weight.

    The sums are int64, and overflows wrap around.
    """
    return _kernels(weighing.table.device).weigh(values, weighing)


def _weigh(values: Tensors, weighing: Weighing) -> torch.Tensor:
    """Return a 64-bit checksum of each tensor: the sum of its words, each times a weight for its position.

    This is the plain torch version of `weigh`, for devices without Triton's kernels.
    """
    sums = list[torch.Tensor]()
    for tensor, (first, size, position), blocks in zip(values, weighing.spans, weighing.blocks, strict=True):
        elements = tensor.detach().as_strided((tensor.numel(),), (1,)).view(weighing.dtype)[first : first + size]
        sums.append(
            _digest_of_tensor(elements.float() if weighing.is_widened else elements, position, weighing.table, blocks)
        )
    return torch.stack(sums)


def _digest_of_tensor(values: torch.Tensor, start: int, table: torch.Tensor, blocks: torch.Tensor) -> torch.Tensor:
    """Return one flat tensor's part of a digest: the sum of its 64-bit words, each times its position's weight.

    The first element is at position `start`. A word's weight is the entry of `table` for its place within its block,
    times the entry of `blocks` for that block.
    """
    # Pad with zeros on both sides: to whole blocks, or only to whole words if all values are in one block.
    offset_in_block = start % len(table)
    size = values.numel()
    alignment = 8  # elements that fill words, whatever their dtype
    skipped = offset_in_block // alignment * alignment if len(blocks) == 1 else 0
    padding = -(offset_in_block + size) % (alignment if len(blocks) == 1 else len(table))
    words = (
        torch.nn.functional.pad(values, (offset_in_block - skipped, padding)).view(torch.int64).view(len(blocks), -1)
    )
    first_word = skipped * values.itemsize // 8
    return ((words * table[first_word : first_word + words.shape[1]]).sum(1) * blocks).sum()


def square_sums(values: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Return the sum of squares of every chunk, for a gradient's norm; `starts` has each chunk's first element.

    The bits are those of `loops.square_sums`. The result stays on the device, so that the host needn't wait.
    """
    if values.dtype is torch.int64:
        values = to_float(values)
    lengths = np.diff(starts.numpy(), append=len(values))
    matrices = list[torch.Tensor]()
    offset = 0
    run_starts = np.flatnonzero(np.diff(lengths, prepend=-1))
    for first, last in pairwise([*run_starts.tolist(), len(lengths)]):
        size = int(lengths[first])  # neighbouring chunks of the same length
        matrices.append(values[offset : offset + size * (last - first)].view(last - first, size))
        offset += size * (last - first)
    return square_sums_of_rows(matrices) if matrices else values.new_empty(0, dtype=torch.float64)


def square_sums_of_rows(matrices: Tensors) -> torch.Tensor:
    """Return the sum of squares of each row of some float32 tensors, one tensor after another.

    A row is an index of the first dimension.
    """
    partial_sums = _kernels(matrices[0].device).square_lanes(matrices)
    while partial_sums.shape[1] > 1:
        half = partial_sums.shape[1] // 2
        partial_sums = partial_sums[:, :half] + partial_sums[:, half:]
    return partial_sums[:, 0]


def _square_lanes(matrices: Tensors) -> torch.Tensor:
    """Return `LANES` partial sums of squares for each row of all matrices, as (rows, LANES) in float64."""
    return torch.cat([*map(_square_lanes_of, matrices)])


def _square_lanes_of(matrix: torch.Tensor) -> torch.Tensor:
    """Return `LANES` partial sums of squares for each row of one matrix, added in the same order as in C."""
    matrix = matrix.detach().reshape(len(matrix), -1)
    padded = torch.nn.functional.pad(matrix, (0, -matrix.shape[1] % LANES))
    squares = padded.view(len(matrix), -1, LANES).double().square()
    partial_sums = torch.zeros_like(squares[:, 0])
    for index in range(squares.shape[1]):
        partial_sums += squares[:, index]
    return partial_sums


KINDS = ("cuda", "xpu")  # device types that Triton supports
TRIED = 70_001  # elements in a comparison: not a multiple of a vector, and more than one block of positions
PLAIN = SimpleNamespace(
    add_fixed=_add_fixed,
    add_stacks=_add_stacks,
    to_float=_to_float,
    weigh=_weigh,
    square_lanes=_square_lanes,
    adamw=_adamw,
)


def _kernels(device: torch.device) -> ModuleType | SimpleNamespace:
    """Return Triton's kernels if they work on the device with the same bits, or else the plain torch operations."""
    return PLAIN if device.type not in KINDS or why_not(device) else in_triton


@cache
def why_not(device: torch.device) -> str:
    """Return the reason why a device doesn't use Triton's kernels; empty if it does."""
    try:
        kernels = in_triton  # its first use imports it
    except ImportError as error:
        return f"there is no Triton ({error})"
    try:
        return differs(kernels, device)
    except Exception as error:  # a compiler can raise anything
        return f"Triton fails: {type(error).__name__}: {error}"


def differs(kernels: ModuleType | SimpleNamespace, device: torch.device) -> str:
    """Run `kernels` and the plain torch operations on test data, and name a kernel whose bits differ; empty if none.

    Each inner function tries one kernel with the implementation that it is given, and returns the results to compare.
    """
    random = torch.Generator().manual_seed(1)
    sizes = torch.logspace(-12, 1.5, TRIED, dtype=torch.float32)
    values = (torch.randn(TRIED, dtype=torch.float32, generator=random) * sizes).to(device)
    table, blocks = (torch.randint(-(1 << 62), 1 << 62, (size,), generator=random).to(device) for size in (1 << 12, 19))

    # gradients of stacked or summed parameters have gaps
    inputs = [values, values[3:], values[:0], values[::2], values[:1].expand(TRIED // 2)]
    exponents = [-5, 0, 1, 3, 0]

    def added(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        """Try `add_fixed` on flat tensors and on columns of a matrix, and return all results for the comparison."""
        results = list[torch.Tensor]()
        for dtype, coarser in ((torch.int64, 0), (torch.int32, 30)):
            scales = [exponent - coarser for exponent in exponents]
            sums = [torch.zeros(len(tensor), dtype=dtype, device=device) for tensor in inputs]
            results += [
                implementation.add_fixed(inputs, [None] * len(inputs), sums, scales),
                *(tensor.clone() for tensor in sums),
            ]
            results += [implementation.add_fixed(inputs, [*sums[:-1], None], sums, scales), *sums]
            results += [implementation.add_fixed(inputs[1:2], sums[1:2], sums[1:2], scales[1:2])]
            matrix = values[-3 * 1500 :].view(3, -1)
            fixed = torch.zeros(3, 1400, dtype=dtype, device=device)
            columns = [matrix[:, 7:1307], matrix[:, :5]]
            targets = [fixed[:, 100:], fixed[:, 1:6]]
            results += [implementation.add_fixed(columns, [sums[0][-1300:], None], targets, scales[:2], 1), fixed]
        return results

    def stacked(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        """Try `add_stacks` with 64-bit and 32-bit sums, and return all results for the comparison."""
        results = list[torch.Tensor]()
        weights = torch.tensor([1.0, 0.3, 0.7], dtype=torch.float32).to(device)
        for kind, dtype, scales in ((torch.bfloat16, torch.int64, [-5, 0, 0]), (torch.float32, torch.int32, [-30] * 3)):
            matrix = values[-3 * 1500 :].to(kind).view(3, -1)
            stacks = [matrix[:, 7:1307], matrix[:, :5], matrix[:, :0]]
            fixed = torch.zeros(1400, dtype=dtype, device=device)
            targets = [fixed[100:], fixed[1:6], fixed[:0]]
            earlier = [(table[:1300] >> 40).to(dtype), None, None]
            results += [implementation.add_stacks(stacks, weights, earlier, targets, scales), fixed]
        return results

    def converted(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        """Try `to_float` on 64-bit and 32-bit sums, and return the results for the comparison."""
        out = [torch.zeros(len(tensor), dtype=torch.float32, device=device) for tensor in (table, blocks, table)]
        out[0] = out[0][:4000].view(40, 100)
        implementation.to_float([table, blocks], out[:2], exponents[:2])
        implementation.to_float([table.int()], out[2:], exponents[:1])
        return out

    def weighed(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        """Try the digest kernel `weigh` on float32 and bfloat16, and return the results for the comparison."""
        spans = [(0, TRIED, 4099), (5, 1000, 4099)]
        block_weights = [blocks[: -(-(3 + size) // len(table))] for _, size, _ in spans]
        weighing = partial(Weighing, spans=spans, table=table, blocks=block_weights)
        in_bfloat16 = values.bfloat16()
        return [
            implementation.weigh([values, values[:2000].view(2, -1)], weighing(dtype=torch.int32)),
            implementation.weigh([in_bfloat16, in_bfloat16], weighing(dtype=torch.bfloat16)),
            implementation.weigh([in_bfloat16, in_bfloat16], weighing(dtype=torch.bfloat16, is_widened=True)),
        ]

    def squared(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        return [implementation.square_lanes([values[-131 * 45 :].view(131, 5, 9), values[-3:]])]

    def stepped(implementation: ModuleType | SimpleNamespace) -> list[torch.Tensor]:
        """Try `adamw` in place, with a float32 gradient and with fixed-point sums, and return the new state."""
        size = len(table) - 1
        state = [values[-size:].clone(), values[:size].clone(), values[:size].square()]
        factors = 0.37, 1 - 3e-5, 0.1, 0.999, 0.001, 0.083, 1e-8, 6e-3
        for gradient in (values[:: TRIED // size][:size].contiguous(), table[1:] >> 20):
            implementation.adamw([*state, gradient], state, factors)
        return state

    checks = {
        "sums": added,
        "received gradients": stacked,
        "means": converted,
        "digests": weighed,
        "norms": squared,
        "AdamW": stepped,
    }
    for name, check in checks.items():
        if not all(map(torch.equal, check(kernels), check(PLAIN), strict=True)):
            return f"Triton's kernel for {name} gives other results there than torch"
    return ""
