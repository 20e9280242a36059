"""Gradient sums of sharded parameters: FSDP2 reduces them unit by unit in backward, and each worker gets its shard.

They are exact as in any loop, see `numerics.flat_sums`: each worker adds up fixed-point numbers, so no bit depends on
who computes which batch, or on the number of workers. With replicas they are summed as torch does it: among the shards
of each replica, and then among the replicas.

Where the devices with the shards are on one node, gradients travel as they are, mostly in 2 bytes, and their receiver
rounds and adds them. Otherwise the sender rounds, and a reduce-scatter adds 8 bytes: its rings use all network cards
at once, which sends between pairs of workers may not. Where model parallelism leaves a node only one shard of a tensor,
a ring has no more cards than a send, so the receiver rounds again. Both ways add the same integers, so they give the
same bits.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.base.allocation import scratch
from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead, Read, untracked
from elaswave.base.kernels import in_torch
from elaswave.config import Numerics
from elaswave.engines.sharded.fsdp.dtensors import contiguous_strides, dtensor_like, gradient_of, local_shard_of
from elaswave.engines.sharded.fsdp.units import Unit, trained_parts
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.guards import BatchGradients
from elaswave.errors import ConfigError
from elaswave.state.numerics.audit import SumAudit, SumDigests
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.digests import Digests, combine
from elaswave.state.numerics.flat_sums import (
    MagnitudeReader,
    add_exactly,
    add_to_row,
    convert_all,
    divisor_on,
    dtype_of_sums,
)
from elaswave.state.numerics.scales import Scaled

CONVERSIONS = 8  # of sums to gradients, each of which frees its sums
WEIGHED_TOO_LATE = "must come before backward(), which reduces the gradients of a sharded model at once"


class Columns(NamedTuple):
    """The range of a parameter's gradient in each worker's row of a unit's buffer."""

    number: int  # of the parameter in the sums
    start: int
    stop: int


class UnitSums(NamedTuple):
    """This worker's row of a unit's buffer, summed over the workers: fixed-point numbers, or float32 if fast."""

    values: torch.Tensor
    has_totals: bool = False  # the sums of the step's earlier batches are in it


class Addend(NamedTuple):
    """A unit's gradients of one backward pass, (shards, elements); without a `weight`, another worker counts them."""

    rows: torch.Tensor
    columns: Sequence[Columns]
    weight: float | None


def _allocate_sums(gradients: torch.Tensor, columns: Sequence[Columns], dtype: torch.dtype) -> torch.Tensor:
    """Allocate a tensor for sums in the shape of `gradients`.

    It is zeroed if the columns leave gaps, which are never written and must not be arbitrary.
    """
    has_gaps = sum(stop - start for _, start, stop in columns) < gradients.shape[-1]
    return (torch.zeros_like if has_gaps else torch.empty_like)(gradients, dtype=dtype)


def _unpadded(sums: torch.Tensor, shape: torch.Size) -> torch.Tensor:
    """View the first elements of flat sums in a local shard's `shape`, which leaves out FSDP2's padding."""
    return sums.as_strided(shape, contiguous_strides(shape))


def axes_with_direct_sends(grid: Grid, nodes: Sequence[str], rank: int) -> list[str]:
    """Return the sharding axes along which gradients are sent as they are, and rounded by their receiver.

    That mostly sends fewer bytes than a reduce-scatter of fixed-point sums. All workers along such axes find the same.
    `nodes`: the node of each rank.
    """

    def suits(axes: str) -> bool:
        """Return whether the group is on one node, or model parallelism has left each node one of its workers."""
        size, distance = grid.stride(axes)
        num_nodes = len({nodes[peer] for peer in grid.ranks_along(axes, rank)})
        return num_nodes == 1 or (num_nodes == size and distance > 1)

    return [*filter(suits, grid.all_shard_axes)]


def _exchange_rows(
    workers: CollectiveGroup, rows: torch.Tensor, weight: float | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Send each worker the gradients of its shard; return by rank those received, and the weights of their batches.

    Without a `weight` the batch doesn't count. Zeros are sent then, as no weight would make a NaN harmless.
    """
    if rows.dtype is torch.float64:
        rows = rows.float()
    received = rows.new_empty(rows.shape)
    weights = rows.new_full((workers.size,), 1.0 if weight is None else weight, dtype=torch.float32)
    outgoing = untracked(rows.new_zeros(rows.shape[1]).expand_as(rows) if weight is None else rows).unbind()
    incoming = untracked(received).unbind()
    by_rank = weights.split(1)
    incoming[workers.rank].copy_(outgoing[workers.rank])
    peers = [rank for rank in range(workers.size) if rank != workers.rank]
    workers.shift(
        [(peer, tensor) for peer in peers for tensor in (outgoing[peer], by_rank[workers.rank])],
        [(peer, tensor) for peer in peers for tensor in (incoming[peer], by_rank[peer])],
    )
    return received, weights


class ShardedSums(Scaled):
    """This worker's shard of the gradient sums, with the same methods as `Sums`.

    On a device, all of a batch is queued in FSDP2's stream for reductions, and the host waits for nothing.

    Args:
        parts: torch's `FSDPParam`s.
        carry: runs an operation of all workers, given the tensors' device and the axes of its groups.
        grid: returns how the workers share the model now.
        weight: returns the weight of the present batch; None if another worker counts it.
        is_audited: returns whether the sums of the present pass are checked.
        with_direct_sends: returns `axes_with_direct_sends` for the present members.

    Attributes:
        retains: the addends are kept until the step's gradients are set, for `sum_again`.
    """

    retains = False

    def __init__(
        self,
        numerics: Numerics,
        parts: Sequence[Any],
        exponents: Sequence[int],
        carry: Callable[[torch.device, Callable[[CollectiveGroup], None], str], object],
        grid: Callable[[], Grid],
        weight: Callable[[], float | None],
        is_audited: Callable[[], bool],
        with_direct_sends: Callable[[], Sequence[str]],
    ) -> None:
        self._parts = list(parts)
        self.exponents = list(exponents)
        self._carry = carry
        self._grid = grid
        self._weight = weight
        self._is_audited = is_audited
        self._with_direct_sends = with_direct_sends
        self.parameters: list[nn.Parameter] = [part.sharded_param for part in parts]
        self._index = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self._numerics = numerics
        self._is_exact = numerics is not Numerics.FAST
        self._is_compact = numerics is Numerics.COMPACT
        self._magnitudes = MagnitudeReader(self._note_magnitude)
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
        """Note that a parameter has got a gradient, unless another worker counts this batch; a hook of backward."""
        self.touched[index] |= self._weight() is not None

    def begin(self, batches: int = 1) -> None:
        """Discard all sums and gradients, to begin a step with so many `batches` on all workers together."""
        self.touched = [False] * len(self._parts)
        self._set_limits(batches)
        self._used_weights = list[float]()
        self._retained = list[Addend]()
        self._clear_totals()
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = None

    def _clear_totals(self) -> None:
        self.largest = [0.0] * len(self._parts)
        self._totals = dict[int, torch.Tensor]()  # by number of the parameter
        self._audits = dict[str, SumAudit]()  # by the axis along which the workers have summed
        self._magnitudes.clear()

    def sum_again(self) -> None:
        """Sum the retained gradients again with the present scales.

        The bits are the same as if the batches were computed again.
        """
        self._clear_totals()
        for addend in self._retained:
            self._add(addend)

    def _set_limits(self, num_batches: int) -> None:
        """Leave room in the fixed-point sums for all gradients that so many batches add to one parameter."""
        super()._set_limits(self._grid().num_addends(num_batches))

    def accumulate(self, weight: float) -> None:
        """End a batch, whose gradients backward has added already; raise ConfigError if it was weighed after that."""
        if any(used != weight for used in self._used_weights) and not self._grid().mixes_gradients:
            raise ConfigError("step.weigh", weight, WEIGHED_TOO_LATE)
        self._used_weights = []

    def pending_reads(self) -> list[PendingRead]:
        return self._magnitudes.pending_reads()

    def expect(self, unit: Unit, *, counts: bool) -> bool:
        """Note that FSDP2 is about to set `.grad` for a unit, and return whether all of these will be unreadable.

        They are guarded only if the step `counts`, that is, no failure has made it invalid; see `BatchGradients`.
        """
        parameters = [part.sharded_param for part in unit.fsdp_params]
        summed = [parameter for parameter in parameters if id(parameter) in self._index]
        self.batch_gradients.expect(summed, counts=counts)
        return counts and all(id(parameter) in self._index for parameter in parameters if parameter.requires_grad)

    def drop_totals(self) -> None:
        """Free the sums and the retained gradients: after a failure they are invalid, and their memory is needed."""
        self._totals = {}
        self._retained = []

    def give_zeros(self) -> None:
        """Set all gradients to zero for the rest of a step that will be offered again.

        The script takes its gradients for granted.
        """
        self.drop_totals()
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = dtensor_like(torch.zeros_like(local_shard_of(parameter)), parameter)

    # -- the gradients of a unit -------------------------------------------------------------------------------

    def add(self, unit: Unit, rows: torch.Tensor) -> None:
        """Add a unit's gradients of one backward pass to the sums. `rows`: (shards, elements), a row for each shard."""
        addend = Addend(rows, self._columns_of(unit, rows.shape[1]), self._weight())
        if addend.weight is not None:
            self._used_weights.append(addend.weight)
        if self.retains:  # FSDP2 makes the gradients of a single shard from the same memory
            self._retained.append(addend._replace(rows=rows.clone()) if len(rows) == 1 else addend)
        self._add(addend)

    @torch.no_grad()
    def _add(self, addend: Addend) -> None:
        """Sum one unit's gradients over the shards and then the replicas, and add the result to the step's totals.

        Nothing is added if a worker fails meanwhile.
        """
        rows, columns, weight = addend
        receiver_rounds = self._does_receiver_round(rows)
        if weight is not None and not receiver_rounds:
            rows = self._weighted(rows, weight)
        results = list[UnitSums]()

        def reduce(shards: CollectiveGroup) -> None:
            if receiver_rounds:
                results[:] = [self._summed_on_receipt(shards, rows, columns, weight)]
            else:
                results[:] = [self._summed(shards, rows, columns, counts=weight is not None)]

        def reduce_replicas(replicas: CollectiveGroup) -> None:
            results[1:] = [UnitSums(self._summed_over_replicas(replicas, results[0].values))]

        if not self._carry(rows.device, reduce, self._grid().shard_axes(len(rows))):
            return
        if self._grid().replicas > 1 and not self._carry(rows.device, reduce_replicas, "replicas"):
            return
        own_sums, has_totals = results[-1]
        sums = {number: own_sums[start:stop] for number, start, stop in columns}
        if has_totals:
            self._totals |= sums
        else:
            self._add_to_totals(sums)

    def _columns_of(self, unit: Unit, row_length: int) -> list[Columns]:
        """Return where each summed parameter lies in a row of a unit's buffer.

        A unit may have other parameters, which no optimizer trains.
        """
        trained = trained_parts(unit)
        bounds = [*accumulate((part.padded_sharded_param_size.numel() for part in trained), initial=0)]
        if bounds[-1] != row_length:
            raise RuntimeError(f"a unit's buffer has {row_length} elements per worker, its parameters {bounds[-1]}")
        return [
            Columns(self._index[id(part.sharded_param)], start, stop)
            for part, start, stop in zip(trained, bounds, bounds[1:], strict=False)
            if id(part.sharded_param) in self._index
        ]

    def _does_receiver_round(self, rows: torch.Tensor) -> bool:
        """Return whether these gradients are sent as floats, and converted to fixed point by their receiver.

        All workers get the same answer. While the sums are checked for errors (audited), the senders convert, as the
        check compares their integers with the sums.
        """
        if not self._is_exact or rows.is_cpu or len(rows) == 1:
            return False
        return self._grid().shard_axes(len(rows)) in self._with_direct_sends() and not self._is_audited()

    def _weighted(self, rows: torch.Tensor, weight: float) -> torch.Tensor:
        """Return the gradients times the batch's weight, in float32.

        With a weight of 1, a device rounds narrower gradients as they are, which saves a pass over them.
        """
        if rows.is_cpu or not self._is_exact or rows.dtype is torch.float64:
            rows = rows.float()
        if weight == 1.0:
            return rows
        return rows * rows.new_full((1,), weight, dtype=torch.float32)  # unlike a scalar, this promotes to float32

    def _add_to_totals(self, sums: dict[int, torch.Tensor]) -> None:
        """Add sums, keyed by number of the parameter, to the step's totals; a parameter's first becomes its total."""
        if begun := [number for number in sums if number in self._totals]:
            torch._foreach_add_([self._totals[number] for number in begun], [sums[number] for number in begun])
        self._totals = sums | self._totals

    def _summed(
        self, workers: CollectiveGroup, rows: torch.Tensor, columns: Sequence[Columns], *, counts: bool
    ) -> UnitSums:
        """Round the gradients, sum them over the shards of one replica, and return this worker's row of the sum.

        `rows` has one for each shard; `columns` locate the parameters in a row. Unless its batch `counts`, this worker
        adds zeros.
        """
        is_audited = self._is_audited()
        if rows.is_cpu and workers.size > 1 and not is_audited:
            own_sums = self._summed_from_memory(workers, rows if counts else None, rows.shape[1], columns)
            if own_sums is not None:
                return UnitSums(own_sums)
        dtype = torch.int64 if is_audited else dtype_of_sums(self._numerics, rows.device)
        # The kernel that rounds can add the totals on its way, which saves two of three passes over them.
        has_totals = counts and self._is_exact and self._grid().replicas == 1
        if counts:
            addends = self._rounded(rows, columns, dtype, workers.rank if has_totals else None)
        else:
            addends = rows.new_zeros(rows.shape, dtype=dtype)
        if workers.size == 1:
            return UnitSums(addends[0].clone() if addends is rows else addends[0], has_totals)
        return UnitSums(self._reduce_scatter(workers, addends, self._grid().shard_axes(workers.size)), has_totals)

    def _summed_on_receipt(
        self, workers: CollectiveGroup, rows: torch.Tensor, columns: Sequence[Columns], weight: float | None
    ) -> UnitSums:
        """Exchange unweighted gradients, then weigh, round and sum those for this worker's shard.

        Unlike in `_summed`, the largest gradients that are noted are those of this worker's shard.
        """
        received, weights = _exchange_rows(workers, rows, weight)
        has_totals = self._grid().replicas == 1
        own_sums = _allocate_sums(received[0], columns, dtype_of_sums(self._numerics, rows.device))
        if numbers := [number for number, _, _ in columns]:
            stacks = [received[:, start:stop] for _, start, stop in columns]
            targets = [own_sums[start:stop] for _, start, stop in columns]
            earlier = [self._totals.get(number) if has_totals else None for number in numbers]
            exponents = [*map(self._kernel_exponent, numbers)]
            self._magnitudes.add(numbers, in_torch.add_stacks(stacks, weights, earlier, targets, exponents))
        return UnitSums(own_sums, has_totals)

    def _summed_over_replicas(self, replicas: CollectiveGroup, addends: torch.Tensor) -> torch.Tensor:
        """Return the sum over all replicas.

        It is a reduce-scatter and an all-gather, so that an audit can tell who has added wrongly.
        """
        padding = -len(addends) % replicas.size
        pieces = (nn.functional.pad(addends, (0, padding)) if padding else addends).view(replicas.size, -1)
        own_sums = self._reduce_scatter(replicas, pieces, "replicas")
        all_sums = torch.empty_like(pieces)
        replicas.all_gather(own_sums, all_sums.view(-1))
        if self._is_audited():
            self._add_to_audit("replicas", own_sums.expand_as(pieces), all_sums.sum(0))
        return all_sums.view(-1)[: len(addends)]

    def _reduce_scatter(self, workers: CollectiveGroup, addends: torch.Tensor, axis: str) -> torch.Tensor:
        """Sum `addends`, a row for each worker, and return this worker's row; an audit records it under `axis`."""
        own_sums = addends.new_empty(addends.shape[1])
        workers.reduce_scatter(addends.view(-1), own_sums)
        if self._is_audited():
            self._add_to_audit(axis, addends, own_sums)
        return own_sums

    def _add_to_audit(self, axis: str, addends: torch.Tensor, own_sums: torch.Tensor) -> None:
        """Record digests of a reduction's inputs and result, which later tell whether a worker has added wrongly.

        `addends` has a row for each worker along the axis.
        """
        audit = self._audits.setdefault(axis, SumAudit(len(addends)))
        whole_row = [(0, len(own_sums))]
        for receiver, row in enumerate(addends):
            audit.add_part(receiver, whole_row, row)
        audit.add_total(whole_row, own_sums)

    def _rounded(
        self, rows: torch.Tensor, columns: Sequence[Columns], dtype: torch.dtype, row_of_totals: int | None
    ) -> torch.Tensor:
        """Return the gradients as fixed-point numbers, or unchanged for fast sums.

        This worker's totals are added to row `row_of_totals`, if given. Each parameter's largest gradient is noted, to
        check the scales after the batches.
        """
        if not self._is_exact:
            return rows
        fixed = _allocate_sums(rows, columns, dtype)
        gradients = [rows[:, start:stop] for _, start, stop in columns]
        targets = [fixed[:, start:stop] for _, start, stop in columns]
        numbers = [number for number, _, _ in columns]
        earlier = [None if row_of_totals is None else self._totals.get(number) for number in numbers]
        exponents = [*map(self._kernel_exponent, numbers)]
        self._magnitudes.add(numbers, add_to_row(gradients, earlier, targets, exponents, row_of_totals or 0))
        return fixed

    def _summed_from_memory(
        self, workers: CollectiveGroup, rows: torch.Tensor | None, size: int, columns: Sequence[Columns]
    ) -> torch.Tensor | None:
        """Sum the gradients for this worker's shard from the others' memory; return None if they don't allow that.

        `rows`: this worker's gradients, `size` elements for each shard; None if its batch doesn't count.
        """
        own_row = workers.rank
        with workers.exposing([None if rows is None else rows.view(-1)]) as others:
            if others is None:
                return None
            received = scratch(size)

            def gradients() -> Iterator[torch.Tensor]:
                for rank, ((address, width),) in enumerate(others.tables):
                    if rows is not None and rank == workers.rank:
                        yield rows[own_row]
                    elif address:
                        others.copy(rank, [(address + width * size * own_row, received.data_ptr(), width * size)])
                        yield received

            return self._add_up(gradients(), size, columns)

    def _add_up(self, gradients: Iterable[torch.Tensor], size: int, columns: Sequence[Columns]) -> torch.Tensor:
        """Return the sum of the gradients that several workers have computed for this worker's shard, on the host."""
        total = scratch(size, torch.int64 if self._is_exact else torch.float32)
        is_blank = self._is_exact and sum(stop - start for _, start, stop in columns) == size
        if not is_blank:  # otherwise the first gradients write all of it, which saves a pass
            total.zero_()
        numbers = [number for number, _, _ in columns]
        exponents = [*map(self._kernel_exponent, numbers)]
        targets = [total[start:stop] for _, start, stop in columns]
        for gradient in gradients:
            if self._is_exact:
                pieces = [gradient[start:stop] for _, start, stop in columns]
                earlier = [None] * len(targets) if is_blank else targets
                self._magnitudes.add(numbers, add_exactly(pieces, earlier, targets, exponents))
                is_blank = False
            else:
                total += gradient
        return total.zero_() if is_blank else total

    # -- when all batches are computed -------------------------------------------------------------------------

    def reduce(self, workers: CollectiveGroup, weight: float) -> None:
        """Note the step's total weight as the divisor; backward has reduced the gradients already."""
        self._divisor = weight

    def reduce_audited(self, workers: CollectiveGroup, weight: float) -> SumDigests | None:
        """Do as `reduce`, and return the digests that tell whether a worker has added wrongly; None if unchecked.

        They cover all reductions of the batches: what this worker has sent to each of the `workers`, and the sums that
        it has made.
        """
        self.reduce(workers, weight)
        if not self._audits:
            return None
        parts = [0] * workers.size
        totals = list[int]()
        for axis, audit in self._audits.items():
            own_parts, total = audit.digests()
            totals.append(total)
            for receiver, part in zip(self._grid().ranks_along(axis, workers.rank), own_parts, strict=True):
                parts[receiver] = combine([parts[receiver], part])
        return SumDigests(parts, combine(totals))

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set the mean over the step as the gradient of this worker's local shards, and free the sums.

        By parameter, over all workers: `touched` tells if it had a gradient, and an infinite `largest` one makes its
        mean NaN.
        """
        totals = {number: total for number, total in self._totals.items() if touched[number]}
        self.drop_totals()
        for parameter in self.parameters:
            parameter.grad = None
        numbers = sorted(totals)
        # Converting a few at a time frees their sums before the next means are allocated.
        length = max(1, math.ceil(len(numbers) / CONVERSIONS))
        for start in range(0, len(numbers), length):
            converted = numbers[start : start + length]
            means = self._means_of({number: totals.pop(number) for number in converted})
            for number, mean in zip(converted, means, strict=True):
                if largest[number] == math.inf:
                    mean.fill_(math.nan)
                self.parameters[number].grad = gradient_of(self._parts[number], mean)

    def _means_of(self, totals: dict[int, torch.Tensor]) -> list[torch.Tensor]:
        """Convert sums to float32 means in the shapes of the local shards, without the padding after them."""
        sums = [*totals.values()]
        device = sums[0].device
        shapes = [self._parts[number].sharded_size for number in totals]
        if not self._is_exact:
            means = [*map(_unpadded, sums, shapes)]
        elif device == CPU:
            means = [scratch(shape.numel()).view(shape) for shape in shapes]
            flat_sums = [total[: shape.numel()] for total, shape in zip(sums, shapes, strict=True)]
            convert_all(flat_sums, [mean.view(-1) for mean in means], [*map(self._kernel_exponent, totals)])
        else:
            means = [torch.empty(shape, dtype=torch.float32, device=device) for shape in shapes]
            convert_all(sums, means, [*map(self._kernel_exponent, totals)])
        if self._divisor != 1.0:
            torch._foreach_div_(means, divisor_on(device, self._divisor))
        return means

    def start_digests(self, read: Read) -> Digests:
        """Start to digest the sums so far, keyed by number of the parameter."""
        digests = Digests(read)
        for number, total in self._totals.items():
            digests.add(number, None, {"": total})
        return digests
