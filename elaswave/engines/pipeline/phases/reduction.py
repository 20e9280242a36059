"""Reduces the gradient sums of all that hold a layer, so that each member has the gradient of its shard."""

from collections.abc import Sequence

import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device
from elaswave.base.ranges import count as num_elements
from elaswave.communicator.spans import Spans, blocks, spread
from elaswave.communicator.torch_group import TorchGroup
from elaswave.core.collective_backend import Carrying, Via
from elaswave.engines.pipeline.phases.exchange import HeldBucket
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.engines.pipeline.shards.local_shards import LocalShards, select_ranges
from elaswave.state.numerics.audit import SumAudit
from elaswave.state.numerics.flat_sums import to_float
from elaswave.state.zero import stepper
from elaswave.state.zero.optimizer import DeviceOptimizer
lazy from elaswave.communicator.device_group import block_elements

ShardScales = Sequence[tuple[int, int, int]]  # see `Rescaler.scales_in_shard`

BLOCK = 1 << 18
"""Elements of each member that are reduced at a time, so that sums wider than float32 need little memory."""


def reduce_shard(
    gradients: StageGradients,
    shards: LocalShards,
    buckets: Sequence[HeldBucket],
    shard_scales: ShardScales,
    other_sums: torch.Tensor | None,
    backend_of: Via,
    audit: SumAudit | None,
) -> torch.Tensor:
    """Reduce the gradients, and return this member's shard of the sum as a flat tensor.

    The tensor is float32, or holds fixed-point sums if this member is the only contributor. `other_sums` are the sums
    for this shard from members that no longer hold its layers.
    """
    steps_on_device = isinstance(shards.optimizer, DeviceOptimizer)
    is_sent = not steps_on_device and shards.layout.num_shards > 1  # as float32, while the sums' memory is lent
    needs_own_memory = is_sent or (shard_scales and not (steps_on_device and gradients.dtype is torch.int32))
    if len(buckets) == 1 and other_sums is None and not needs_own_memory:
        ((_, key, _, group),) = buckets
        if group.size == 1:  # the shard is the bucket
            return gradients.sums[key].source if steps_on_device else gradients.sums[key].buffer
    device = gradients.device if steps_on_device else CPU
    shard = shards.memory_for_gradient(device)
    are_sums_float32 = gradients.dtype is shard.dtype
    pieces = dict(shards.layout.pieces(shards.index))
    for number, key, members, group in buckets:
        backend = backend_of(group)
        block_size = BLOCK if gradients.device == CPU else _block_on_device(backend)
        all_blocks = blocks(shards.layout.spans(number), block_size)
        own_blocks = [ranges for (ranges,) in blocks([pieces[number]], block_size)]
        own_blocks += [()] * (len(all_blocks) - len(own_blocks))  # it takes part in the blocks of larger shards, too
        addends = gradients.sums[key].source
        needs_no_reduction = group.size == 1 and addends.device == shard.device and other_sums is None
        if audit is not None:
            _audit_parts(audit, addends, shards.layout.spans(number), members)
        with backend.reducing(addends, all_blocks) as reduce_next:
            for ranges, block in zip(own_blocks, all_blocks, strict=True):
                if needs_no_reduction:
                    sums = select_ranges(addends, block[0])
                elif are_sums_float32:  # the result needs no conversion, so it may go straight into the shard
                    reduce_next(sums := select_ranges(shard, ranges))
                else:
                    reduce_next(sums := torch.empty(num_elements(ranges), dtype=gradients.dtype, device=device))
                if audit is not None:
                    audit.add_total([(start, stop) for start, stop in block[group.rank]], sums)
                if other_sums is not None:
                    sums += copy_to_device(select_ranges(other_sums, ranges), device)
                if are_sums_float32:
                    spread(sums, ranges, shard)
                else:
                    # by default one range with exponent 0
                    to_float(sums, ranges, shard, shard_scales or [(0, len(shard), 0)])
    return shard


def _block_on_device(backend: Carrying) -> int:
    """Return how many elements of each member are reduced at once: few if they pass through the host's buffers."""
    if backend.size == 1:  # as for experts without a replica; small blocks would keep the device waiting for launches
        return stepper.DEVICE_BLOCK
    return backend.block_elements if isinstance(backend, TorchGroup) else block_elements(backend.size)


def _audit_parts(audit: SumAudit, addends: torch.Tensor, spans: Spans, receivers: Sequence[int]) -> None:
    """Record in the audit what this member contributes to each receiver's range of a bucket, before the reduction."""
    for receiver, ranges in zip(receivers, spans, strict=True):
        for start, stop in ranges:
            audit.add_part(receiver, [(start, stop)], addends[start:stop])


def convert_in_place(gradients: StageGradients, sums: torch.Tensor, shard_scales: ShardScales) -> torch.Tensor:
    """Overwrite compact sums that are this worker's whole shard with their float32 values, which saves memory."""
    gradients.are_spent = True
    gradient = sums.view(torch.float32)
    for (ranges,) in blocks([((0, len(sums)),)], stepper.DEVICE_BLOCK):
        to_float(select_ranges(sums, ranges), ranges, gradient, shard_scales)
    return gradient
