"""Read a DeepSpeed config as options of FSDP2, which runs in place of ZeRO (pure)."""

from collections.abc import Mapping
from typing import Any

from elaswave.engines.deepspeed.settings import IGNORED_KEYS
from elaswave.integrations.sharding.optimizers import check_sections
from elaswave.integrations.sharding.request import AUTO, FP16_REFUSAL, Keys, Sharding

DEFAULT_CLIP_NORM = 1.0  # DeepSpeed's, in a config without the key

WITHOUT_EFFECT = (IGNORED_KEYS - {"elasticity"}) | {
    *("activation_checkpointing", "aio", "checkpoint", "compile", "data_types", "disable_allgather"),
    *("gradient_predivide_factor", "prescale_gradients", "sparse_gradients", "timers"),
    *("comet", "csv_monitor", "tensorboard", "wandb"),
}
"""Gradients are summed exactly, whatever their order and type; DeepSpeed's own checkpointing API is opt-in by code."""
ZERO_WITHOUT_EFFECT = {
    *("allgather_bucket_size", "allgather_partitions", "allgather_sequential", "contiguous_gradients", "overlap_comm"),
    *("reduce_bucket_size", "reduce_scatter", "round_robin_gradients", "use_multi_rank_bucket_allreduce"),
    *("max_live_parameters", "max_reuse_distance", "prefetch_bucket_size", "sub_group_size", "zero_hpz_partition_size"),
    *("model_persistence_threshold", "module_granularity_threshold", "param_persistence_threshold", "leaf_module"),
    *("cpu_offload_use_pin_memory", "elastic_checkpoint", "ignore_unused_parameters", "load_from_fp32_weights"),
    *("compute_grad_norm", "enable_sanity_checks", "log_trace_cache_warnings", "memory_efficient_linear"),
    *("mics_hierarchical_params_gather", "override_module_apply", "parameter_alignment"),
    "use_all_reduce_for_fetch_params",
}
"""Within `zero_optimization`; DeepSpeed also takes some of them with "stage3_" in front."""
GATHERS_WEIGHTS = [
    f"{prefix}gather_{bits}_weights_on_model_save" for prefix in ("stage3_", "") for bits in ("16bit", "fp16")
]
OFFLOAD_WITHOUT_EFFECT = {
    *("buffer_count", "buffer_size", "fast_init", "max_in_cpu", "nvme_path", "pin_memory", "ratio"),
    *("pipeline_read", "pipeline_write"),
}


def read_zero(config: Mapping[str, Any], source: str = "deepspeed.") -> Sharding:
    """Values that are "auto" become None. Raises ConfigError for what can't be carried out.

    All stages shard weights, gradients and the optimizer's state. Stages 1 and 2 keep a block's weights from its
    forward to its backward pass, and stage 0 has a replica on each worker.
    """
    keys = Keys(config, source)
    zero = keys.section("zero_optimization")
    stage = zero.number("stage") or 0
    if stage not in range(4):
        raise zero.error("stage", stage, "use 0, 1, 2 or 3")
    offloads = [_is_offloaded(zero.section(name)) for name in ("offload_optimizer", "offload_param")]
    offloads += [zero.flag(name) for name in ("cpu_offload", "cpu_offload_param")]
    shard_size = max(0, zero.number("mics_shard_size") or 0) if stage else 1
    gathers_weights = zero.flag(*GATHERS_WEIGHTS)
    optimizer = keys.take("optimizer")
    scheduler = keys.take("scheduler")
    check_sections(optimizer, scheduler)
    clip_norm = keys.number("gradient_clipping", float)
    if clip_norm is None and config.get("gradient_clipping") != AUTO:
        clip_norm = DEFAULT_CLIP_NORM
    return Sharding(
        origin=f"DeepSpeed ZeRO-{stage}",
        reshard_after_forward=stage == 3,
        shard_size=shard_size or None,
        offload=any(offloads),
        bf16=_read_precision(keys),
        efficient_loading=stage == 3,
        sharded_checkpoints=stage == 3 and not gathers_weights,
        exports_bf16=True,
        ends_whole=stage < 3,
        clip_norm=clip_norm,
        micro_batch_size=keys.number("train_micro_batch_size_per_gpu"),
        accumulation_steps=keys.number("gradient_accumulation_steps"),
        batch_size=keys.number("train_batch_size"),
        optimizer=optimizer,
        scheduler=scheduler,
        without_effect=(
            *keys.finish(WITHOUT_EFFECT),
            *zero.finish({prefix + key for key in ZERO_WITHOUT_EFFECT for prefix in ("", "stage3_")}),
        ),
    )


def _is_offloaded(offload: Keys) -> bool:
    device = offload.take("device", default="none")
    if device not in ("none", "cpu"):
        raise offload.error("device", device, 'has no counterpart in FSDP2; use "cpu"')
    offload.finish(OFFLOAD_WITHOUT_EFFECT)
    return device == "cpu"


def _read_precision(keys: Keys) -> bool | None:
    fp16 = keys.section("fp16")  # its other keys count only if it is enabled
    if fp16.flag("enabled"):
        raise fp16.error("enabled", True, FP16_REFUSAL)
    bf16 = Keys(keys.take("bf16", "bfloat16", default={}), "bf16.")
    is_enabled = bf16.flag("enabled")
    bf16.finish({"immediate_grad_update"})
    return is_enabled
