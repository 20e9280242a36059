"""What becomes of a torchtitan config: what is refused, and what is replaced."""

import copy
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.quantization.utils import has_quantization
from torchtitan.components.validate import Validator
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.common.dist_gemm import AllGatherFusedFeedForward, AllGatherFusedQKVLinear, RowParallelLinear
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher, LocalTokenDispatcher

from elaswave.engines.sharded.grid import Grid, fit_grid
from elaswave.errors import ConfigError

BACKEND = "partial_dtensor"  # in the others, a batch is part of one tensor whose size depends on the workers
DIST_GEMM = (AllGatherFusedFeedForward, AllGatherFusedQKVLinear, RowParallelLinear)
LOOP_METHODS = ("train", "train_step", "batch_generator", "should_continue_training", "init_distributed")


def refusals(config: Any, kind: type, elastic: type) -> Iterator[str]:
    """Yield the name of each thing that keeps a trainer of class `kind` from being elastic.

    `elastic` is its base class.
    """
    parallelism = config.parallelism
    model = config.model_spec.model
    if (degree := parallelism.pipeline_parallel_degree) > 1:
        yield f"parallelism.pipeline_parallel_degree = {degree}"
    if parallelism.context_parallel_degree > 1 and [*model.traverse(ScaledDotProductAttention.Config)]:
        yield "context parallelism with ScaledDotProductAttention"
    if parallelism.expert_parallel_degree > 1:  # the kernels of the others can't be aborted
        dispatchers = {type(dispatcher) for _, dispatcher, _, _ in model.traverse(LocalTokenDispatcher.Config)}
        yield from sorted(kind._owner.__name__ for kind in dispatchers - {AllToAllTokenDispatcher.Config})
    if parallelism.tensor_parallel_degree > 1:  # symmetric memory needs a store that all ranks share
        if config.compile.enable_async_tensor_parallel:
            yield "compile.enable_async_tensor_parallel"
        if any([*model.traverse(layer.Config)] for layer in DIST_GEMM):
            yield "tp_gemm_backend = dist_gemm"
    if config.comm.mode != "default":
        yield f"comm.mode = {config.comm.mode}"
    if config.checkpoint.create_seed_checkpoint:
        yield "checkpoint.create_seed_checkpoint"
    if has_quantization(config.model_spec.model):
        yield "a quantized model"
    if any(group.optimizer_name == "DistMuon" for group in config.optimizer.param_groups):
        yield "the optimizer DistMuon"
    yield from _overridden(kind, elastic, *LOOP_METHODS)
    yield from _overridden(config.dataloader._owner, ParallelAwareDataloader, "state_dict", "load_state_dict")
    if config.checkpoint.enable:
        yield from _overridden(config.checkpoint._owner, CheckpointManager, "_save", "_load")
    if config.validator.enable:
        yield from _overridden(config.validator._owner, Validator, "validate")


def _overridden(kind: type, base: type, *methods: str) -> Iterator[str]:
    return (f"{kind.__name__}.{name}" for name in methods if getattr(kind, name, None) is not getattr(base, name))


def batches_per_step(config: Any, workers: int) -> int:
    """Return how many batches a step has; `workers` is the number that the job has started with."""
    training = config.training
    if training.global_batch_size < 0:
        grid = _wanted_grid(config.parallelism, workers, experts=1)
        return grid.replicas * grid.shards
    batches, remainder = divmod(training.global_batch_size, training.local_batch_size)
    if remainder or not batches:
        why = f"must be a multiple of training.local_batch_size, {training.local_batch_size}"
        raise ConfigError("training.global_batch_size", training.global_batch_size, why)
    return batches


def _wanted_grid(parallelism: Any, workers: int, experts: int) -> Grid:
    """Return the replicas, shards and model-parallel groups that a config's `parallelism` asks for.

    `experts` is the degree of expert parallelism. If the config names no number of shards, they fill the `workers`.
    """
    group = Grid.of_one_group(parallelism.tensor_parallel_degree, parallelism.context_parallel_degree, experts)
    replicas = parallelism.data_parallel_replicate_degree
    given = parallelism.data_parallel_shard_degree
    shards = given // group.batches if given > 0 else workers // (replicas * group.mp_size)
    return replace(group, replicas=replicas, shards=max(1, shards))


def adapted(config: Any, workers: int, initial_workers: int, seed: int) -> tuple[Any, list[str]]:
    """Return the config with which torchtitan builds its parts for these workers, and the changes users must know."""
    notices = list[str]()
    config = copy.copy(config)
    for name in ("parallelism", "training", "checkpoint", "debug", "metrics"):
        setattr(config, name, copy.copy(getattr(config, name)))
    parallelism = config.parallelism
    if initial_workers % (degree := parallelism.expert_parallel_degree):
        parallelism.expert_parallel_degree = 1
        notices.append(
            f"experts are sharded like all other weights, as {degree} doesn't divide {initial_workers} workers"
        )
    if parallelism.spmd_backend != BACKEND:
        parallelism.spmd_backend = BACKEND
        notices.append(f"parallelism.spmd_backend is {BACKEND}")
    if not config.training.disable_cuda_graphs:
        config.training.disable_cuda_graphs = True
        notices.append("CUDA graphs are off")
    if parallelism.enable_fsdp_symm_mem:
        parallelism.enable_fsdp_symm_mem = False
        notices.append("FSDP uses no symmetric memory")
    if config.checkpoint.enable and config.checkpoint.async_mode != "disabled":
        config.checkpoint.async_mode = "disabled"
        notices.append("checkpoints are written synchronously")
    if config.debug.seed is None:
        config.debug.seed = seed
        notices.append(f"debug.seed is {seed}")
    wanted = _wanted_grid(parallelism, workers, parallelism.expert_parallel_degree)
    if workers % wanted.mp_size:
        degrees = f"tp={wanted.tensor}, cp={wanted.context}, ep={wanted.experts}"
        raise ConfigError(
            "parallelism", degrees, f"needs groups of {wanted.mp_size}, which can't divide {workers} workers"
        )
    grid = fit_grid(wanted, workers)
    parallelism.data_parallel_replicate_degree = grid.replicas
    parallelism.data_parallel_shard_degree = grid.shards * grid.batches
    config.training.global_batch_size = -1  # torchtitan demands equally many batches for all workers
    config.metrics.enable_tensorboard = config.metrics.enable_wandb = False  # until a worker is the main one
    return config, notices
