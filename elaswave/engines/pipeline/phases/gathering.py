"""Gathers the new weights of a member's layers after the update, from the shards of all that hold these layers."""

from collections.abc import Container, Sequence
from functools import partial

import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device, in_blocks
from elaswave.base.ranges import intersect
from elaswave.communicator.spans import blocks
from elaswave.core.collective_backend import Carrying, Via
from elaswave.core.member import Member
from elaswave.engines.pipeline.execution.held_layers import HeldLayers
from elaswave.engines.pipeline.phases.exchange import HeldBucket
from elaswave.engines.pipeline.shards.buckets import BucketKey
from elaswave.engines.pipeline.shards.local_shards import LocalShards, select_ranges
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.state.zero.optimizer import DeviceOptimizer
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.stepper import runs_in_shard
lazy from elaswave.communicator.device_group import block_elements


def gather_weights(
    member: Member, held: HeldLayers, shards: LocalShards, buckets: Sequence[HeldBucket], version: int
) -> None:
    """All-gather this worker's weights after step `version`, in place of those that the step was computed with."""
    pieces = dict(shards.layout.pieces(shards.index))
    weights = held.weights
    state, _ = shards.optimizer.host_slot()
    master = state.tensors[MASTER]
    # A bucket that only this worker holds needs no gather: its weights can be a view of the master weights.
    complete_on_host = {
        key: master[slice(*pieces[number][0])]
        for number, key, _, group in buckets
        if group.size == len(pieces[number]) == 1 and master.dtype is weights.dtype
    }
    weights.begin_version(complete_on_host)
    held.bind()  # frees the old weights before the new ones are allocated
    gather_all = partial(_gather_buckets, member, held, shards, buckets, version, set(complete_on_host))
    collective_backend = member.collective_backend
    on_device = (
        collective_backend.carry_on(member.world(), held.device, gather_all)
        if collective_backend.is_on
        else gather_all(lambda group: group)
    )
    for key, gathered in on_device.items():
        if key in complete_on_host:  # the optimizer's own copy to the host brings these weights
            assert isinstance(shards.optimizer, DeviceOptimizer)
            weights.put_from_device(key, gathered, version, shards.optimizer.arrival(len(master)))
        else:
            assert held.host_copies is not None
            arrived = held.host_copies.begin(in_blocks(weights.flat(key), gathered))
            weights.put_from_device(key, gathered, version, arrived)


def gather_float32(member: Member, held: HeldLayers, state: ShardedState) -> None:
    """Fetch the few weights that compute in float32, such as routers' biases, from the shards. Collective."""
    if not held.float32_parameters:
        return
    state.migration.await_shard()  # a recovery moves parts of the state in the background
    shards = state.shards
    ranges = shards.layout.ranges(shards.index)
    master = shards.optimizer.state(member.step).tensors[MASTER]
    if writes := member.body.writes():  # what the script has written into weights since the last step
        master = writes.applied_to(ranges, master)
    parameters = [held.weights.table.parameters[index] for index in held.float32_parameters]
    sizes = [parameter.stop - parameter.start for parameter in parameters]
    all_values = torch.zeros(sum(sizes), dtype=torch.float32)
    for parameter, values in zip(parameters, all_values.split(sizes), strict=True):
        for part in intersect(ranges, [(parameter.start, parameter.stop)]):
            (in_shard,) = runs_in_shard(ranges, [part])
            values[part[0] - parameter.start : part[1] - parameter.start] = master[slice(*in_shard)]
    member.world().all_reduce(all_values.view(torch.int32))  # each element is in one shard, so the sum has its bits
    held.set_float32(dict(zip(held.float32_parameters, all_values.split(sizes), strict=True)))


def _gather_buckets(
    member: Member,
    held: HeldLayers,
    shards: LocalShards,
    buckets: Sequence[HeldBucket],
    version: int,
    complete_on_host: Container[BucketKey],
    backend_of: Via,
) -> dict[BucketKey, torch.Tensor]:
    """All-gather the new weights of each bucket of this worker, and return those gathered on the device, by bucket.

    Args:
        complete_on_host: buckets whose host weights are this shard's own memory, and so need no gathering.
        backend_of: gives the collective backend for a group.
    """
    state, _ = shards.optimizer.host_slot()
    on_device = dict[BucketKey, torch.Tensor]()
    pieces = dict(shards.layout.pieces(shards.index))
    optimizer = shards.optimizer
    device_master = optimizer.master_on_device()  # if the shard's step has failed, the commit discards these weights
    for bucket in buckets:
        number, key, _, group = bucket
        collective_backend = backend_of(group)
        spans = shards.layout.spans(number)
        # A shared bucket is gathered where its backend works; an unshared one stays where its master weights are.
        on_host = collective_backend.device == CPU if group.size > 1 else device_master is None
        if on_host:
            if key not in complete_on_host:
                _gather_on_host(member, held, shards, bucket, version, collective_backend)
            held.weights.mark_filled(key, version)
            continue
        own_part = select_ranges(state.tensors[MASTER] if device_master is None else device_master, pieces[number])
        own_part = copy_to_device(own_part, held.device).to(held.weights.dtype)
        on_device[key] = own_part
        if group.size > 1:
            on_device[key] = own_part.new_empty(held.weights.buckets.size(key))
            collective_backend.all_gather(own_part, on_device[key], spans)
    return on_device


def _gather_on_host(
    member: Member,
    held: HeldLayers,
    shards: LocalShards,
    bucket: HeldBucket,
    version: int,
    collective_backend: Carrying,
) -> None:
    """All-gather the updated weights of one bucket in host memory.

    With a device this is done in blocks, and the device gets finished layers while later blocks are gathered.
    """
    number, key, *_ = bucket
    state, _ = shards.optimizer.host_slot()
    own_ranges = dict(shards.layout.pieces(shards.index))[number]
    weights = held.weights
    spans = shards.layout.spans(number)
    master = state.tensors[MASTER]
    if held.device == CPU:
        collective_backend.all_gather(select_ranges(master, own_ranges).to(weights.dtype), weights.flat(key), spans)
        return
    size = block_elements(collective_backend.size)
    optimizer = shards.optimizer
    all_blocks = blocks(spans, size)
    own_blocks = blocks([own_ranges], size)
    for index, block in enumerate(all_blocks):
        # Before each block is gathered, this worker's part of it must have arrived from the device.
        own_part = own_blocks[index][0] if index < len(own_blocks) else []
        if own_part and isinstance(optimizer, DeviceOptimizer) and (arrived := optimizer.arrival(own_part[-1][1])):
            member.communicator.await_device(arrived)
        collective_backend.all_gather(select_ranges(master, own_part).to(weights.dtype), weights.flat(key), block)
        next_block = all_blocks[index + 1] if index + 1 < len(all_blocks) else []
        # Units that end before the next block are complete, so the device can load them now.
        first_missing = min((ranges[0][0] for ranges in next_block if ranges), default=weights.buckets.size(key))
        weights.mark_filled([unit for unit in key if weights.buckets.of_unit(unit).stop <= first_missing], version)
        weights.refresh_device()
