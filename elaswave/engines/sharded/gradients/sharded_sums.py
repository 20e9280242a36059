"""Gradient sums of sharded parameters: FSDP2 reduces them unit by unit in backward, and each worker gets its shard.

They are exact as in any loop, see `numerics.flat_sums`: each worker adds up fixed-point numbers, so no bit depends on
who computes which batch, or on the number of workers. With replicas they are summed as torch does it: among the shards
of each replica, and then among the replicas.

Where the devices with the shards are on one node, gradients travel as they are, mostly in 2 bytes, and their receiver
rounds and adds them. Otherwise the sender rounds, and a reduce-scatter adds 8 bytes: its rings use all network cards
at once, which sends between pairs of workers may not. Where model parallelism leaves a node only one shard of a tensor,
a ring has no more cards than a send, so the receiver rounds again. Both ways add the same integers, so they give the
same bits.

On GPUs, NCCL gathers and reduces in FSDP2's streams, as often as without ElasWave.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.base.allocation import scratch
from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead, Read
from elaswave.base.kernels import in_torch
from elaswave.config import Numerics
from elaswave.engines.sharded.fsdp.dtensors import contiguous_strides, dtensor_like, gradient_of, local_shard_of
from elaswave.engines.sharded.fsdp.units import Unit, trained_params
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
from elaswave.state.numerics.scales import FixedPointScales

NUM_CONVERSION_GROUPS = 8  # of sums to gradients, each of which frees its sums
WEIGHED_TOO_LATE = "must come before backward(), which reduces the gradients of a sharded model at once"


class ParamSlice(NamedTuple):
    """The range of one parameter's gradient in each rank's row of a unit's flat gradient buffer."""

    index: int  # of the parameter in the sums
    start: int
    stop: int


class UnitSums(NamedTuple):
    """This worker's row of a unit's buffer, summed over the workers: fixed-point numbers, or float32 if fast."""

    values: torch.Tensor
    has_totals: bool = False  # the sums of the step's earlier batches are in it


class UnitGradients(NamedTuple):
    """A unit's gradients of one backward pass, (shards, elements). Without a `weight`, another worker adds them."""

    flat_gradients: torch.Tensor
    param_slices: Sequence[ParamSlice]
    weight: float | None


def _allocate_sums(gradients: torch.Tensor, param_slices: Sequence[ParamSlice], dtype: torch.dtype) -> torch.Tensor:
    """Allocate a tensor for gradient sums, with the shape of `gradients` and this `dtype`.

    It is zeroed if the parameters' slices leave gaps, which are never written and must not be arbitrary.
    """
    has_gaps = sum(stop - start for _, start, stop in param_slices) < gradients.shape[-1]
    return (torch.zeros_like if has_gaps else torch.empty_like)(gradients, dtype=dtype)


def _unpadded(sums: torch.Tensor, shape: torch.Size) -> torch.Tensor:
    """View the first elements of flat sums in a local shard's `shape`, which leaves out FSDP2's padding."""
    return sums.as_strided(shape, contiguous_strides(shape))


def axes_with_direct_sends(grid: Grid, nodes: Sequence[str], rank: int) -> list[str]:
    """Return the sharding axes along which gradients are sent as they are, and rounded by their receiver.

    That mostly sends fewer bytes than a reduce-scatter of fixed-point sums. All workers along such axes find the same.
    `nodes`: the node of each rank.
    """

    def prefers_direct_sends(axes: str) -> bool:
        """Return whether the group is on one node, or model parallelism has left each node one of its workers."""
        size, distance = grid.stride(axes)
        num_nodes = len({nodes[peer] for peer in grid.ranks_along(axes, rank)})
        return num_nodes == 1 or (num_nodes == size and distance > 1)

    return [*filter(prefers_direct_sends, grid.all_shard_axes)]


def _all_to_all_gradients(
    workers: CollectiveGroup, flat_gradients: torch.Tensor, weight: float | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Send each worker the gradients of its shard; return by rank those received, and the weights of their batches.

    Without a `weight` the batch doesn't count. Zeros are sent then, as no weight would make a NaN harmless.
    """
    if flat_gradients.dtype is torch.float64:
        flat_gradients = flat_gradients.float()
    received = flat_gradients.new_empty(flat_gradients.shape)
    weights = flat_gradients.new_full((workers.size,), 1.0 if weight is None else weight, dtype=torch.float32)
    outgoing = (
        flat_gradients.new_zeros(flat_gradients.shape[1]).expand_as(flat_gradients)
        if weight is None
        else flat_gradients
    ).unbind()
    incoming = received.unbind()
    by_rank = weights.split(1)
    incoming[workers.rank].copy_(outgoing[workers.rank])
    peers = [rank for rank in range(workers.size) if rank != workers.rank]
    workers.shift(
        [(peer, tensor) for peer in peers for tensor in (outgoing[peer], by_rank[workers.rank])],
        [(peer, tensor) for peer in peers for tensor in (incoming[peer], by_rank[peer])],
    )
    return received, weights


class ShardedSums(FixedPointScales):
    """This worker's shard of the gradient sums, with the same methods as `Sums`.

    On a device, all of a batch is queued in FSDP2's stream for reductions, and the host waits for nothing.

    Args:
        fsdp_params: torch's `FSDPParam`s.
        run_collective: runs an operation of all workers, given the tensors' device and the axes of its groups.
        grid: returns how the workers share the model now.
        weight: returns the weight of the current batch; None if another worker counts it.
        is_audited: returns whether the sums of the current pass are checked.
        with_direct_sends: returns `axes_with_direct_sends` for the current workers.

    Attributes:
        retains: the gradients are kept until the step's gradients are set, for `sum_again`.
    """

    retains = False

    def __init__(
        self,
        numerics: Numerics,
        fsdp_params: Sequence[Any],
        exponents: Sequence[int],
        run_collective: Callable[[torch.device, Callable[[CollectiveGroup], None], str], object],
        grid: Callable[[], Grid],
        weight: Callable[[], float | None],
        is_audited: Callable[[], bool],
        with_direct_sends: Callable[[], Sequence[str]],
    ) -> None:
        """Create empty gradient accumulators for these FSDP2 parameters, and hook their gradients in backward."""
        self._fsdp_params = list(fsdp_params)
        self.exponents = list(exponents)
        self._run_collective = run_collective
        self._grid = grid
        self._weight = weight
        self._is_audited = is_audited
        self._with_direct_sends = with_direct_sends
        self.parameters: list[nn.Parameter] = [fsdp_param.sharded_param for fsdp_param in fsdp_params]
        self._index = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self._numerics = numerics
        self._is_exact = numerics is not Numerics.FAST
        self._is_compact = numerics is Numerics.COMPACT
        self._magnitudes = MagnitudeReader(self._note_magnitude)
        # otherwise a parameter that was frozen is unfrozen only when it is gathered next
        for fsdp_param in fsdp_params:
            fsdp_param._unsharded_param.requires_grad_(True)
        self._hooks = [
            fsdp_param._unsharded_param.register_post_accumulate_grad_hook(
                lambda _, index=index: self._mark_has_gradient(index)
            )
            for index, fsdp_param in enumerate(fsdp_params)
        ]
        self.batch_gradients = BatchGradients()
        self._hooks += [
            parameter.register_post_accumulate_grad_hook(self.batch_gradients.watch) for parameter in self.parameters
        ]
        self.begin()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _mark_has_gradient(self, index: int) -> None:
        """Note that a parameter has got a gradient, unless another worker counts this batch; a hook of backward."""
        self.touched[index] |= self._weight() is not None

    def begin(self, batches: int = 1) -> None:
        """Discard all sums and gradients, to begin a step with so many `batches` on all workers together."""
        self.touched = [False] * len(self._fsdp_params)
        self._set_limits(batches)
        self._used_weights = list[float]()
        self._retained = list[UnitGradients]()
        self._clear_totals()
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = None

    def _clear_totals(self) -> None:
        """Discard the accumulated gradients, their largest magnitudes, and their checksums."""
        self.largest = [0.0] * len(self._fsdp_params)
        self._totals = dict[int, torch.Tensor]()  # by index of the parameter
        self._audits = dict[str, SumAudit]()  # by the axis along which the workers have summed
        self._magnitudes.clear()

    def sum_again(self) -> None:
        """Sum the retained gradients again with the current scales.

        The bits are the same as if the batches were computed again.
        """
        self._clear_totals()
        for unit_gradients in self._retained:
            self._add(unit_gradients)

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

    def expect(self, unit: Unit, *, is_step_valid: bool) -> bool:
        """Note that FSDP2 is about to set `.grad` for a unit, and return whether all of these will be unreadable.

        They are guarded only in a step that no failure has invalidated; see `BatchGradients`.
        """
        parameters = [fsdp_param.sharded_param for fsdp_param in unit.fsdp_params]
        summed = [parameter for parameter in parameters if id(parameter) in self._index]
        self.batch_gradients.expect(summed, is_step_valid=is_step_valid)
        return is_step_valid and all(
            id(parameter) in self._index for parameter in parameters if parameter.requires_grad
        )

    def drop_totals(self) -> None:
        """Free the sums and the retained gradients: after a failure they are invalid, and their memory is needed."""
        self._totals = {}
        self._retained = []

    def set_zero_gradients(self) -> None:
        """Set all gradients to zero for the rest of a step that will be offered again.

        The script takes its gradients for granted.
        """
        self.drop_totals()
        self.batch_gradients.forget()
        for parameter in self.parameters:
            parameter.grad = dtensor_like(torch.zeros_like(local_shard_of(parameter)), parameter)

    # -- the gradients of a unit -------------------------------------------------------------------------------

    def add(self, unit: Unit, flat_gradients: torch.Tensor) -> None:
        """Reduce-scatter an FSDP2 unit's gradients of one backward pass, and add this rank's shard to the step's sums.

        `flat_gradients`: (shards, elements), a row for each rank.
        """
        unit_gradients = UnitGradients(
            flat_gradients, self._param_slices_of(unit, flat_gradients.shape[1]), self._weight()
        )
        if unit_gradients.weight is not None:
            self._used_weights.append(unit_gradients.weight)
        if self.retains:  # FSDP2 makes the gradients of a single shard from the same memory
            self._retained.append(
                unit_gradients._replace(flat_gradients=flat_gradients.clone())
                if len(flat_gradients) == 1
                else unit_gradients
            )
        self._add(unit_gradients)

    @torch.no_grad()
    def _add(self, unit_gradients: UnitGradients) -> None:
        """Sum one unit's gradients over the shards and then the replicas, and add the result to the step's totals.

        Nothing is added if a worker fails meanwhile.
        """
        flat_gradients, param_slices, weight = unit_gradients
        receiver_rounds = self._does_receiver_round(flat_gradients)
        if weight is not None and not receiver_rounds:
            flat_gradients = self._weighted(flat_gradients, weight)
        results = list[UnitSums]()

        def reduce(shards: CollectiveGroup) -> None:
            if receiver_rounds:
                results[:] = [self._exchange_then_round(shards, flat_gradients, param_slices, weight)]
            else:
                results[:] = [
                    self._round_then_reduce(shards, flat_gradients, param_slices, is_counted=weight is not None)
                ]

        def reduce_replicas(replicas: CollectiveGroup) -> None:
            results[1:] = [UnitSums(self._all_reduce_over_replicas(replicas, results[0].values))]

        if not self._run_collective(flat_gradients.device, reduce, self._grid().shard_axes(len(flat_gradients))):
            return
        if self._grid().replicas > 1 and not self._run_collective(flat_gradients.device, reduce_replicas, "replicas"):
            return
        own_sums, has_totals = results[-1]
        sums = {index: own_sums[start:stop] for index, start, stop in param_slices}
        if has_totals:
            self._totals |= sums
        else:
            self._add_to_totals(sums)

    def _param_slices_of(self, unit: Unit, row_length: int) -> list[ParamSlice]:
        """Return where each summed parameter lies in a row of a unit's buffer.

        A unit may have other parameters, which no optimizer trains.
        """
        trained = trained_params(unit)
        bounds = [*accumulate((fsdp_param.padded_sharded_param_size.numel() for fsdp_param in trained), initial=0)]
        if bounds[-1] != row_length:
            raise RuntimeError(f"a unit's buffer has {row_length} elements per worker, its parameters {bounds[-1]}")
        return [
            ParamSlice(self._index[id(fsdp_param.sharded_param)], start, stop)
            for fsdp_param, start, stop in zip(trained, bounds, bounds[1:], strict=False)
            if id(fsdp_param.sharded_param) in self._index
        ]

    def _does_receiver_round(self, flat_gradients: torch.Tensor) -> bool:
        """Return whether these gradients are sent as floats, and converted to fixed point by their receiver.

        All workers get the same answer. While the sums are checked for errors (audited), the senders convert, as the
        check compares their integers with the sums.
        """
        if not self._is_exact or flat_gradients.is_cpu or len(flat_gradients) == 1:
            return False
        return self._grid().shard_axes(len(flat_gradients)) in self._with_direct_sends() and not self._is_audited()

    def _weighted(self, flat_gradients: torch.Tensor, weight: float) -> torch.Tensor:
        """Return the gradients times the batch's weight, in float32.

        With a weight of 1, a device rounds narrower gradients as they are, which saves a pass over them.
        """
        if flat_gradients.is_cpu or not self._is_exact or flat_gradients.dtype is torch.float64:
            flat_gradients = flat_gradients.float()
        if weight == 1.0:
            return flat_gradients
        # unlike a scalar, this promotes to float32
        return flat_gradients * flat_gradients.new_full((1,), weight, dtype=torch.float32)

    def _add_to_totals(self, sums: dict[int, torch.Tensor]) -> None:
        """Add sums, keyed by index of the parameter, to the step's totals; a parameter's first becomes its total."""
        if existing := [index for index in sums if index in self._totals]:
            torch._foreach_add_([self._totals[index] for index in existing], [sums[index] for index in existing])
        self._totals = sums | self._totals

    def _round_then_reduce(
        self,
        workers: CollectiveGroup,
        flat_gradients: torch.Tensor,
        param_slices: Sequence[ParamSlice],
        *,
        is_counted: bool,
    ) -> UnitSums:
        """Convert gradients to fixed point, reduce-scatter them within one replica, and return this rank's shard.

        `flat_gradients` has a row for each rank, and `param_slices` locate the parameters in a row. Unless its batch
        `is_counted`, this worker contributes zeros.
        """
        is_audited = self._is_audited()
        if flat_gradients.is_cpu and workers.size > 1 and not is_audited:
            own_sums = self._reduce_from_peer_memory(
                workers, flat_gradients if is_counted else None, flat_gradients.shape[1], param_slices
            )
            if own_sums is not None:
                return UnitSums(own_sums)
        dtype = torch.int64 if is_audited else dtype_of_sums(self._numerics, flat_gradients.device)
        # The kernel that rounds can add the totals on its way, which saves two of three passes over them.
        has_totals = is_counted and self._is_exact and self._grid().replicas == 1
        if is_counted:
            addends = self._to_fixed_point(flat_gradients, param_slices, dtype, workers.rank if has_totals else None)
        else:
            addends = flat_gradients.new_zeros(flat_gradients.shape, dtype=dtype)
        if workers.size == 1:
            return UnitSums(addends[0].clone() if addends is flat_gradients else addends[0], has_totals)
        return UnitSums(self._reduce_scatter(workers, addends, self._grid().shard_axes(workers.size)), has_totals)

    def _exchange_then_round(
        self,
        workers: CollectiveGroup,
        flat_gradients: torch.Tensor,
        param_slices: Sequence[ParamSlice],
        weight: float | None,
    ) -> UnitSums:
        """Reduce-scatter by an all-to-all of float gradients; the receiver weighs them and sums them in fixed point.

        Unlike in `_round_then_reduce`, the largest gradients that are recorded are those of this worker's shard.
        """
        received, weights = _all_to_all_gradients(workers, flat_gradients, weight)
        has_totals = self._grid().replicas == 1
        own_sums = _allocate_sums(received[0], param_slices, dtype_of_sums(self._numerics, flat_gradients.device))
        if indices := [index for index, _, _ in param_slices]:
            stacks = [received[:, start:stop] for _, start, stop in param_slices]
            targets = [own_sums[start:stop] for _, start, stop in param_slices]
            previous_totals = [self._totals.get(index) if has_totals else None for index in indices]
            exponents = [*map(self._kernel_exponent, indices)]
            self._magnitudes.add(indices, in_torch.add_stacks(stacks, weights, previous_totals, targets, exponents))
        return UnitSums(own_sums, has_totals)

    def _all_reduce_over_replicas(self, replicas: CollectiveGroup, addends: torch.Tensor) -> torch.Tensor:
        """All-reduce gradient sums over the HSDP replicas.

        It is a reduce-scatter and an all-gather, so that checksums can tell which worker has added wrongly.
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
        full_range = [(0, len(own_sums))]
        for receiver, row in enumerate(addends):
            audit.add_part(receiver, full_range, row)
        audit.add_total(full_range, own_sums)

    def _to_fixed_point(
        self, flat_gradients: torch.Tensor, param_slices: Sequence[ParamSlice], dtype: torch.dtype, own_row: int | None
    ) -> torch.Tensor:
        """Return the gradients as fixed-point numbers, or unchanged for fast sums.

        This worker's totals are added to row `own_row`, if given. Each parameter's largest gradient is noted, to
        check the scales after the batches.
        """
        if not self._is_exact:
            return flat_gradients
        fixed_point = _allocate_sums(flat_gradients, param_slices, dtype)
        gradients = [flat_gradients[:, start:stop] for _, start, stop in param_slices]
        targets = [fixed_point[:, start:stop] for _, start, stop in param_slices]
        indices = [index for index, _, _ in param_slices]
        previous_totals = [None if own_row is None else self._totals.get(index) for index in indices]
        exponents = [*map(self._kernel_exponent, indices)]
        self._magnitudes.add(indices, add_to_row(gradients, previous_totals, targets, exponents, own_row or 0))
        return fixed_point

    def _reduce_from_peer_memory(
        self,
        workers: CollectiveGroup,
        flat_gradients: torch.Tensor | None,
        size: int,
        param_slices: Sequence[ParamSlice],
    ) -> torch.Tensor | None:
        """Reduce-scatter on CPUs by reading the peers' gradients from their memory; return None if that is forbidden.

        `flat_gradients`: this worker's gradients, `size` elements for each rank; None if its batch doesn't count.
        """
        own_row = workers.rank
        with workers.exposing([None if flat_gradients is None else flat_gradients.view(-1)]) as peers:
            if peers is None:
                return None
            received = scratch(size)

            def gradients() -> Iterator[torch.Tensor]:
                for rank, ((address, width),) in enumerate(peers.tables):
                    if flat_gradients is not None and rank == workers.rank:
                        yield flat_gradients[own_row]
                    elif address:
                        peers.copy(rank, [(address + width * size * own_row, received.data_ptr(), width * size)])
                        yield received

            return self._sum_on_host(gradients(), size, param_slices)

    def _sum_on_host(
        self, gradients: Iterable[torch.Tensor], size: int, param_slices: Sequence[ParamSlice]
    ) -> torch.Tensor:
        """Return the sum of the gradients that several workers have computed for this worker's shard, on the host."""
        total = scratch(size, torch.int64 if self._is_exact else torch.float32)
        is_uninitialized = self._is_exact and sum(stop - start for _, start, stop in param_slices) == size
        if not is_uninitialized:  # otherwise the first gradients write all of it, which saves a pass
            total.zero_()
        indices = [index for index, _, _ in param_slices]
        exponents = [*map(self._kernel_exponent, indices)]
        targets = [total[start:stop] for _, start, stop in param_slices]
        for gradient in gradients:
            if self._is_exact:
                pieces = [gradient[start:stop] for _, start, stop in param_slices]
                previous_totals = [None] * len(targets) if is_uninitialized else targets
                self._magnitudes.add(indices, add_exactly(pieces, previous_totals, targets, exponents))
                is_uninitialized = False
            else:
                total += gradient
        return total.zero_() if is_uninitialized else total

    # -- when all batches are computed -------------------------------------------------------------------------

    def reduce(self, workers: CollectiveGroup, weight: float) -> None:
        """Note the step's total weight as the divisor; backward has reduced the gradients already."""
        self._divisor = weight

    def reduce_audited(self, workers: CollectiveGroup, weight: float) -> SumDigests | None:
        """Record the divisor as `reduce` does, and return checksums that reveal a worker that has added wrongly.

        They cover all reduce-scatters of the step: what this worker has sent to each of the `workers`, and the sums
        that it has computed. Return None if the step isn't checked.
        """
        self.reduce(workers, weight)
        if not self._audits:
            return None
        sent_digests = [0] * workers.size
        result_digests = list[int]()
        for axis, audit in self._audits.items():
            axis_digests, total = audit.digests()
            result_digests.append(total)
            for receiver, digest in zip(self._grid().ranks_along(axis, workers.rank), axis_digests, strict=True):
                sent_digests[receiver] = combine([sent_digests[receiver], digest])
        return SumDigests(sent_digests, combine(result_digests))

    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set each parameter's `.grad` to its local shard of the step's mean gradient, and free the sums.

        By parameter, over all workers: `touched` tells if it had a gradient, and an infinite `largest` one makes its
        mean NaN.
        """
        totals = {index: total for index, total in self._totals.items() if touched[index]}
        self.drop_totals()
        for parameter in self.parameters:
            parameter.grad = None
        indices = sorted(totals)
        # Converting a few at a time frees their sums before the next means are allocated.
        length = max(1, math.ceil(len(indices) / NUM_CONVERSION_GROUPS))
        for start in range(0, len(indices), length):
            converted = indices[start : start + length]
            means = self._means_of({index: totals.pop(index) for index in converted})
            for index, mean in zip(converted, means, strict=True):
                if largest[index] == math.inf:
                    mean.fill_(math.nan)
                self.parameters[index].grad = gradient_of(self._fsdp_params[index], mean)

    def _means_of(self, totals: dict[int, torch.Tensor]) -> list[torch.Tensor]:
        """Convert sums to float32 means in the shapes of the local shards, without the padding after them."""
        sums = [*totals.values()]
        device = sums[0].device
        shapes = [self._fsdp_params[index].sharded_size for index in totals]
        if not self._is_exact:
            means = [*map(_unpadded, sums, shapes, strict=True)]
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
        """Start to digest the sums so far, keyed by index of the parameter."""
        digests = Digests(read)
        for index, total in self._totals.items():
            digests.add(index, None, {"": total})
        return digests
