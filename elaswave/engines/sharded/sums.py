"""Gradient sums of sharded parameters: FSDP2 reduces them unit by unit in backward, and each worker gets its rows.

They are exact as in any loop, see `numerics.flat_sums`: each worker adds up fixed-point numbers, so no bit depends on
who computes which batch, or on the number of workers.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from elaswave.base.device import PendingRead, Read, bring
from elaswave.base.kernels import in_torch, loops
from elaswave.config import Numerics
from elaswave.engines.sharded import torch_fsdp
from elaswave.engines.sharded.guards import BatchGradients
from elaswave.engines.sharded.torch_fsdp import ReduceScatter, Unit, own_rows
from elaswave.errors import ConfigError
from elaswave.state.numerics.collectives import Collectives
from elaswave.state.numerics.digests import Digests
from elaswave.state.numerics.scales import Scaled, bound_of
from elaswave.state.numerics.sums import Sums


class ShardedSums(Scaled):
    """This worker's rows of the sums; the same methods as `Sums`.

    Args:
        parts: torch's `FSDPParam`s.
        carry: runs an operation of all workers, given the tensors' device.
        weight: returns that of the present batch; None if another worker counts it.
    """

    def __init__(
        self,
        numerics: Numerics,
        parts: Sequence[Any],
        exponents: Sequence[int],
        carry: Callable[[torch.device, Callable[[Collectives], None]], object],
        weight: Callable[[], float | None],
    ) -> None:
        self._parts = list(parts)
        self.exponents = list(exponents)
        self._carry = carry
        self._weight = weight
        self.parameters: list[nn.Parameter] = [part.sharded_param for part in parts]
        self._index = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self._is_exact = numerics is not Numerics.FAST
        for part in parts:  # otherwise a parameter that was frozen is unfrozen only when it is gathered next
            part._unsharded_param.requires_grad_(True)
        self._hooks = [
            part._unsharded_param.register_post_accumulate_grad_hook(lambda _, index=index: self._touch(index))
            for index, part in enumerate(parts)
        ]
        self.batch_gradients = BatchGradients()
        self._hooks += [
            parameter.register_post_accumulate_grad_hook(self.batch_gradients.watch) for parameter in self.parameters
        ]
        self.begin()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _touch(self, index: int) -> None:
        self.touched[index] |= self._weight() is not None

    def begin(self, batches: int = 1) -> None:
        self.largest = [0.0] * len(self._parts)
        self.touched = [False] * len(self._parts)
        self._bound = bound_of(batches)
        self._used = list[float]()
        self._totals: list[torch.Tensor | None] = [None] * len(self._parts)
        self._unread: list[tuple[list[int], torch.Tensor]] = []  # parameters, and their largest gradients on a device
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = None

    def accumulate(self, weight: float) -> None:
        if any(used != weight for used in self._used):
            why = "must come before backward(), which sums the gradients of a sharded model at once"
            raise ConfigError("step.weigh", weight, why)
        self._used = []

    def prepare_batch(self) -> None:
        """Sums are always complete."""

    def pending_reads(self) -> list[PendingRead]:
        return [(torch.cat([largest for _, largest in self._unread]), self._take)] if self._unread else []

    def _take(self, values: torch.Tensor) -> None:
        indices = [index for unit_indices, _ in self._unread for index in unit_indices]
        self._unread.clear()
        for index, largest in zip(indices, values.tolist(), strict=True):
            self._note(index, largest)

    def expect(self, unit: Unit, *, counts: bool) -> None:
        """FSDP2 has computed the gradients of a unit, and will set `.grad` next."""
        parameters = (part.sharded_param for part in unit.fsdp_params)
        self.batch_gradients.expect(
            [parameter for parameter in parameters if id(parameter) in self._index], counts=counts
        )

    def give_zeros(self) -> None:
        """For the rest of a step that will be offered again: the script takes its gradients for granted."""
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = torch_fsdp.with_rows(torch.zeros_like(own_rows(parameter)), parameter)

    @torch.no_grad()
    def add(self, unit: Unit, rows: torch.Tensor) -> None:
        """Add the gradients of one backward pass, (workers, elements): what every worker's rows get."""
        trained = [part for part in unit.fsdp_params if part.sharded_param.requires_grad]
        widths = [part.padded_sharded_param_size.numel() for part in trained]
        if sum(widths) != rows.shape[1]:
            raise RuntimeError(f"a unit's buffer has {rows.shape[1]} elements per worker, its parameters {sum(widths)}")
        starts = np.cumsum([0, *widths])
        places = [
            (self._index[id(part.sharded_param)], int(start), int(start) + width)
            for part, start, width in zip(trained, starts, widths, strict=False)
            if id(part.sharded_param) in self._index
        ]
        weighted = rows.float()
        weight = self._weight()
        sums = list[torch.Tensor]()
        if weight is not None:
            self._used.append(weight)
            weighted = weighted if weight == 1.0 else weighted * weight
        self._carry(
            rows.device, lambda workers: sums.append(self._summed(workers, weighted, places, counts=weight is not None))
        )
        for index, start, stop in places if sums else ():
            if (total := self._totals[index]) is None:
                self._totals[index] = sums[-1][start:stop]
            else:
                total.add_(sums[-1][start:stop])

    def _summed(
        self, workers: Collectives, rows: torch.Tensor, places: Sequence[tuple[int, int, int]], *, counts: bool
    ) -> torch.Tensor:
        """This worker's rows, summed over all that have the same layers: fixed-point numbers, or float32 if fast.

        `rows`: by number of the shard; with replicas, each is that of several workers.
        """
        size = rows.shape[1]
        kind = torch.int64 if self._is_exact else torch.float32
        own_row = workers.rank % len(rows)
        if workers.size == 1:
            return self._converted(rows, places)[0] if counts else rows.new_zeros(size, dtype=kind)
        if rows.is_cpu:
            exposed = rows.view(-1) if counts else None
            with workers.exposing([exposed]) as others:
                if others is not None:
                    parts = []
                    for rank, ((address, width),) in enumerate(others.tables.tolist()):
                        if address and rank == workers.rank:
                            parts.append(rows[own_row])
                        elif address:
                            parts.append(torch.empty(size, dtype=torch.float32))
                            there = np.array([[address + width * size * own_row, width * size]])
                            others.copy(rank, there, np.array([[parts[-1].data_ptr(), width * size]]))
                    return self._add_up(parts, places)
        every = self._converted(rows, places) if counts else rows.new_zeros(rows.shape, dtype=kind)
        if workers.size > len(rows):
            every = every.repeat(workers.size // len(rows), 1)
        workers.reduce_scatter(every.view(-1), own_sums := rows.new_empty(size, dtype=kind))
        return own_sums

    def _converted(self, rows: torch.Tensor, places: Sequence[tuple[int, int, int]]) -> torch.Tensor:
        """Gradients as they are summed; a device converts all in one launch, and keeps the largest until the vote."""
        if not self._is_exact:
            return rows.clone()
        fixed = rows.new_zeros(rows.shape, dtype=torch.int64)
        indices = [index for _ in range(len(rows)) for index, _, _ in places]
        values = [row[start:stop] for row in rows for _, start, stop in places]
        targets = [row[start:stop] for row in fixed for _, start, stop in places]
        exponents = [self.exponents[index] for index in indices]
        if rows.is_cpu:
            for index, largest in zip(indices, map(loops.add_fixed, values, targets, exponents), strict=True):
                self._note(index, largest)
        elif indices:
            self._unread.append((indices, in_torch.add_all(values, [None] * len(values), targets, exponents)))
        return fixed

    def _add_up(self, parts: Sequence[torch.Tensor], places: Sequence[tuple[int, int, int]]) -> torch.Tensor:
        """The sum of what several workers have computed for this one's rows, on the host."""
        size = len(parts[0]) if parts else max((stop for *_, stop in places), default=0)
        if not self._is_exact:
            return torch.stack(list(parts)).sum(0) if parts else torch.zeros(size, dtype=torch.float32)
        total = torch.zeros(size, dtype=torch.int64)
        for part in parts:
            for index, start, stop in places:
                self._note(index, loops.add_fixed(part[start:stop], total[start:stop], self.exponents[index]))
        return total

    def reduce(self, workers: Collectives, weight: float) -> None:
        self._divisor = weight

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set the mean over the step as the gradient of this worker's rows."""
        divisor = cache(partial(bring, torch.tensor(self._divisor, dtype=torch.float32)))  # by device
        for index, part in enumerate(self._parts):
            total = self._totals[index]
            if not touched[index] or total is None:
                part.sharded_param.grad = None
                continue
            mean = total
            if self._is_exact:
                mean = torch.empty(len(total), dtype=torch.float32, device=total.device)
                loops.to_float(total, mean, self.exponents[index])
            if self._divisor != 1.0:
                mean.div_(divisor(mean.device))
            if math.isinf(largest[index]):
                mean.fill_(math.nan)
            part.sharded_param.grad = torch_fsdp.gradient_of(part, mean.to(part.sharded_param.dtype))

    def digests(self, read: Read) -> list[int]:
        digests = Digests(read)
        for index, total in enumerate(self._totals):
            if total is not None:
                digests.add(index, None, {"": total})
        results = digests.results()
        return [results.get(index, 0) for index in range(len(self._totals))]


class BothSums:
    """Sums of parameters that every worker has, followed by those of sharded ones; the same methods as `Sums`."""

    def __init__(self, whole: Sums, sharded: ShardedSums) -> None:
        self._both = (whole, sharded)
        self._bound = len(whole.parameters)
        self.sharded_sums = sharded
        self.parameters = [*whole.parameters, *sharded.parameters]
        self.device = whole.device

    exponents = property(lambda self: self._joined("exponents"))
    largest = property(lambda self: self._joined("largest"))
    touched = property(lambda self: self._joined("touched"))

    def _joined(self, name: str) -> list[Any]:
        return [value for sums in self._both for value in getattr(sums, name)]

    def _parts(self, values: Sequence[Any]) -> Iterable[tuple[Any, Sequence[Any]]]:
        return zip(self._both, (values[: self._bound], values[self._bound :]), strict=True)

    def begin(self, batches: int = 1) -> None:
        for sums in self._both:
            sums.begin(batches)

    def accumulate(self, weight: float, *, is_last: bool = False) -> None:
        self._both[0].accumulate(weight, is_last=is_last)
        self.sharded_sums.accumulate(weight)

    def prepare_batch(self) -> None:
        self._both[0].prepare_batch()

    def pending_reads(self) -> list[PendingRead]:
        return [*self._both[0].pending_reads(), *self.sharded_sums.pending_reads()]

    def needs_rescaling(self, largest: Sequence[float]) -> bool:
        return any(sums.needs_rescaling(magnitudes) for sums, magnitudes in self._parts(largest))

    def rescale(self, largest: Sequence[float]) -> None:
        for sums, magnitudes in self._parts(largest):
            sums.rescale(magnitudes)

    def reduce(self, workers: Collectives, weight: float) -> None:
        for sums in self._both:
            if sums.parameters:
                sums.reduce(workers, weight)

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        for (sums, is_touched), (_, magnitudes) in zip(self._parts(touched), self._parts(largest), strict=True):
            sums.set_gradients(is_touched, magnitudes)


class Reduce(ReduceScatter):
    """Takes the place of FSDP2's reduction for one unit."""

    def __init__(self, unit: Unit, add: Callable[[Unit, torch.Tensor], None]) -> None:
        self._unit = unit
        self._add = add

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> None:
        output_tensor.zero_()
        self._add(self._unit, input_tensor.view(group.size(), -1))

    def alone(self, reduced: torch.Tensor) -> None:
        """FSDP2 reduces nothing for a single worker, and only calls this hook behind it."""
        if self._unit.mesh_info.shard_mesh_size == 1:
            self._add(self._unit, reduced.view(1, -1))
