"""Checks before the first step that a sharded job fits in memory. All workers judge the same gathered figures."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import torch

from elaswave.base import device as devices
from elaswave.base import limits
from elaswave.base.log import worker_log
from elaswave.base.topology import MACHINE_DIGITS
from elaswave.communicator.reports import gather_json
from elaswave.communicator.torch_group import resolve
from elaswave.config import Collectives
from elaswave.engines.loop.memory import STATE_BYTES_MAX, state_width
from elaswave.engines.sharded.fsdp.dtensors import tensor_info_of
from elaswave.engines.sharded.master_weights import Master
from elaswave.engines.sharded.memory.estimates import ModelSize, connection_bytes
from elaswave.engines.sharded.memory.verdicts import Host, Outcome, Routes, Verdict, judge_devices, judge_hosts
from elaswave.engines.sharded.snapshots.copy_routes import copy_routes
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import NotElastic
from elaswave.launch.worker.status import this_worker


def check_hosts(engine: ShardedTraining) -> None:
    """Raise ConfigError if the snapshots exceed a machine or a container. Collective."""
    workers = engine.loop.workers
    view = engine.member.view
    if view is None or len(engine.able_to_compute(workers.ids)) < len(workers.ids):
        return  # a model-parallel group is incomplete, so the grid is not known yet
    is_pinned = engine.member.device != devices.CPU
    swap_bytes = 0 if is_pinned else limits.swap_space()
    container_bytes = limits.memory_limit()
    own_limits = [limits.physical_memory() + swap_bytes, container_bytes and container_bytes + swap_bytes]
    peers = {peer.worker_id: peer for peer in view.members}
    hosts = [
        Host(
            node=peers[worker_id].node_id,
            machine=peers[worker_id].host_id[:MACHINE_DIGITS],
            machine_bytes=machine_limit,
            container_bytes=container_limit,
            is_pinned=is_pinned,
        )
        for worker_id, (machine_limit, container_limit) in zip(
            workers.ids, gather_json(workers.group, own_limits), strict=True
        )
    ]

    def routes_of(copies: int) -> Routes:
        return copy_routes(workers.domains_of(workers.ids), copies, engine.grid)

    _apply_verdict(
        engine, lambda model: judge_hosts(model, _num_shards(engine), hosts, engine.shards.copies, routes_of)
    )


def check_devices(engine: ShardedTraining) -> None:
    """Raise ConfigError if a step exceeds a device's memory. Collective.

    An unedited script gets compact gradient sums instead, where these help.
    """
    member = engine.member
    _, first_unit = engine.registered.units[0]
    capacity = min(gather_json(engine.loop.workers.group, devices.memory(first_unit.device).total_bytes))
    may_use_compact = this_worker.is_unedited and "numerics" not in member.config.training.model_fields_set

    def judge(model: ModelSize) -> Verdict:
        return judge_devices(
            model,
            _num_shards(engine),
            engine.gradients.numerics,
            capacity,
            may_use_compact=may_use_compact,
            is_resumed=member.step > 0,
            nccl_bytes=_nccl_bytes(engine, first_unit.device),
        )

    if capacity:
        _apply_verdict(engine, judge)


def _nccl_bytes(engine: ShardedTraining, device: torch.device) -> int:
    """Estimate the memory of NCCL's connections on a device of the largest node; 0 if the job doesn't use NCCL."""
    if resolve(engine.member.config.elasticity.collectives, device) is not Collectives.NCCL:
        return 0
    shards = _num_shards(engine)
    mp_size = engine.script_grid.mp_size
    sizes = Counter(engine.shards.snapshots.nodes()).values()
    per_node = max(sizes) if len(sizes) > 1 else shards * mp_size
    return connection_bytes(shards, mp_size, per_node, engine.gradients.numerics)


def _num_shards(engine: ShardedTraining) -> int:
    """Return the number of shards to judge by: at least as many as the script has asked for.

    So a failure at the start can't make the job choose other gradient sums, which would change its results.
    """
    return max(engine.grid.shards, engine.script_grid.shards)


def _apply_verdict(engine: ShardedTraining, judge: Callable[[ModelSize], Verdict]) -> None:
    """Ask `judge` whether the model fits, and if not, refuse the job, switch to compact sums, or warn. Collective.

    The optimizers' state is measured, by trial steps, only if the model doesn't fit with the largest likely state.
    """
    workers = engine.loop.workers
    weights = size_of_weights(engine)

    def judge_with(optimizer_bytes: float) -> Verdict:
        return judge(replace(weights, state_bytes=weights.state_bytes + optimizer_bytes))

    fits_any_optimizer = judge_with(STATE_BYTES_MAX * weights.trained_elements).outcome is Outcome.FITS
    # after a failure in this check, some may have switched to compact sums
    if all(gather_json(workers.group, fits_any_optimizer)):
        return
    verdict = judge_with(min(gather_json(workers.group, _optimizer_bytes(engine))))
    if verdict.outcome is Outcome.REFUSED:
        raise NotElastic(
            "the sharded model", type(engine.registered.modules[0]).__name__, verdict.problem, verdict.remedy
        )
    if verdict.outcome is Outcome.USES_COMPACT:
        engine.gradients.narrow()
    if verdict.text and workers.is_first:
        worker_log.warning(f"the sharded model {verdict.text}")


def _elements_per_mp_rank(engine: ShardedTraining, parameter: torch.Tensor) -> int:
    """Return a parameter's number of elements per worker of a model-parallel group, before it is sharded."""
    grid = engine.script_grid
    tensor_info = tensor_info_of(parameter, grid.degrees)
    return math.prod(tensor_info.mp_local_shape) * tensor_info.mp_size // grid.mp_size


def size_of_weights(engine: ShardedTraining) -> ModelSize:
    """Return the size of the registered models without the optimizers' state.

    Until the first snapshot, all frozen weights count as being in files.
    """
    trained_ids = {id(parameter) for parameter in engine.registered.parameters() if parameter.requires_grad}
    unit_elements = list[int]()
    trained_bytes = 0
    frozen_bytes = 0
    for _, unit in engine.registered.units:
        unit_elements.append(0)
        for parameter in (fsdp_param.sharded_param for fsdp_param in unit.fsdp_params):
            elements = _elements_per_mp_rank(engine, parameter)
            if id(parameter) in trained_ids:
                unit_elements[-1] += elements
                trained_bytes += elements * parameter.itemsize
            else:
                frozen_bytes += elements * parameter.itemsize
    bytes_in_files = sum(
        shard.tensor_info.mp_local_shape[0] * shard.tensor_info.row_bytes for shard in engine.shards.frozen.values()
    )
    masters = [
        fsdp_param
        for _, unit in engine.registered.units
        for fsdp_param in unit.fsdp_params
        if isinstance(fsdp_param, Master)
    ]
    return ModelSize(
        state_bytes=trained_bytes,
        trained_elements=sum(unit_elements),
        block_elements=max(unit_elements),
        frozen_bytes=frozen_bytes,
        copied_frozen_bytes=max(0, frozen_bytes - bytes_in_files) if engine.shards.have_copies else 0,
        unsharded_bytes=sum(master.unsharded.nbytes for master in masters),
        viewed_bytes=sum(
            master.unsharded.nbytes for master in masters if master.unsharded.dtype == master.sharded_param.dtype
        ),
        is_offloaded=engine.registered.device == devices.CPU,
    )


def _optimizer_bytes(engine: ShardedTraining) -> int:
    """Return the bytes of state that the optimizers have for the sharded parameters after the first step."""
    sharded = {id(fsdp_param.sharded_param) for _, unit in engine.registered.units for fsdp_param in unit.fsdp_params}
    total = 0
    for optimizer in engine.registered.optimizers:
        for group in optimizer.param_groups:
            trained = [weight for weight in group["params"] if weight.requires_grad and id(weight) in sharded]
            for dtype in {weight.dtype for weight in trained}:
                elements = sum(_elements_per_mp_rank(engine, weight) for weight in trained if weight.dtype is dtype)
                total += elements * state_width(optimizer, group, dtype, engine.registered.device)
    return total
