"""The one reader of a DeepSpeed config, for the engines that train by it in DeepSpeed's place (pure)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from elaswave.base.config_keys import AUTO, Keys

DEFAULT_CLIP_NORM = 1.0  # DeepSpeed's, in a config without the key

WITHOUT_EFFECT = {
    *("comms_logger", "communication_data_type", "dump_state", "flops_profiler", "memory_breakdown"),
    *("steps_per_print", "wall_clock_breakdown", "zero_allow_untested_optimizer", "zero_force_ds_cpu_optimizer"),
    *("activation_checkpointing", "aio", "checkpoint", "compile", "data_types", "disable_allgather"),
    *("gradient_predivide_factor", "prescale_gradients", "sparse_gradients", "timers"),
    *("comet", "csv_monitor", "tensorboard", "wandb"),
}
"""Config keys that change no result: gradients are summed exactly, whatever their order and type, and DeepSpeed's own
checkpointing API is opt-in by code."""
ZERO_WITHOUT_EFFECT = {
    *("allgather_bucket_size", "allgather_partitions", "allgather_sequential", "contiguous_gradients", "overlap_comm"),
    *("reduce_bucket_size", "reduce_scatter", "round_robin_gradients", "use_multi_rank_bucket_allreduce"),
    *("max_live_parameters", "max_reuse_distance", "prefetch_bucket_size", "sub_group_size", "zero_hpz_partition_size"),
    *("model_persistence_threshold", "module_granularity_threshold", "param_persistence_threshold", "leaf_module"),
    *("cpu_offload_use_pin_memory", "elastic_checkpoint", "ignore_unused_parameters", "load_from_fp32_weights"),
    *("compute_grad_norm", "enable_sanity_checks", "log_trace_cache_warnings", "memory_efficient_linear"),
    *("mics_hierarchical_params_gather", "override_module_apply", "parameter_alignment"),
    *("retain_gpu_grad_partition_until_step", "use_all_reduce_for_fetch_params"),
}
"""Keys of `zero_optimization` that change no result; DeepSpeed also takes some of them with "stage3_" in front."""
GATHERS_WEIGHTS = [
    f"{prefix}gather_{bits}_weights_on_model_save" for prefix in ("stage3_", "") for bits in ("16bit", "fp16")
]
OFFLOAD_WITHOUT_EFFECT = {
    *("buffer_count", "buffer_size", "fast_init", "max_in_cpu", "nvme_path", "pin_memory", "ratio"),
    *("pipeline_read", "pipeline_write"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ZeroConfig:
    """The settings of a config as DeepSpeed understands them.

    None stands for "auto", or for a value that follows from others.

    Attributes:
        given: the config as it was written.
        shard_size: the number of workers that share one copy of the state; 0 for all.
        offloads: the keys of `zero_optimization` that move something to the host.
        checks_bf16_overflow: the value of `bf16.check_grad_overflow`.
        optimizer: the config's `optimizer` section, which may have "auto" values; `scheduler` likewise.
        without_effect: keys that only tune the speed or the output of DeepSpeed.
    """

    given: Mapping[str, Any]
    stage: int
    shard_size: int
    offloads: tuple[str, ...]
    gathers_weights_on_save: bool
    bf16: bool | None
    checks_bf16_overflow: bool
    clip_norm: float | None
    batch_size: int | None
    micro_batch_size: int | None
    accumulation_steps: int | None
    optimizer: Mapping[str, Any] | None
    scheduler: Mapping[str, Any] | None
    without_effect: tuple[str, ...]

    def skips_overflows(self, *, in_bf16: bool) -> bool:
        """Return whether a step with a gradient that isn't finite leaves optimizer and scheduler as they are."""
        return self.stage in (1, 2) and (self.checks_bf16_overflow or not in_bf16)


def read_config(config: Mapping[str, Any], source: str = "") -> ZeroConfig:
    """Read a DeepSpeed config into a `ZeroConfig`.

    Raises ConfigError for settings that no engine carries out; `source` precedes a key in messages.
    """
    keys = Keys(config, source)
    zero = keys.section("zero_optimization")
    stage = zero.number("stage") or 0
    if stage not in range(4):
        raise zero.error("stage", stage, "use 0, 1, 2 or 3")
    offloads = [name for name in ("offload_optimizer", "offload_param") if _is_offloaded(zero.section(name))]
    offloads += filter(zero.flag, ("cpu_offload", "cpu_offload_param"))
    fp16 = keys.section("fp16")  # its other keys count only if it is enabled
    if fp16.flag("enabled"):
        raise fp16.error("enabled", True, "has a loss scale, which is not elastic with a sharded state; use bf16")
    bf16 = Keys(keys.take("bf16", "bfloat16", default={}), f"{source}bf16.")
    clip_norm = keys.number("gradient_clipping", float)
    if clip_norm is None and config.get("gradient_clipping") != AUTO:
        clip_norm = DEFAULT_CLIP_NORM
    return ZeroConfig(
        given=config,
        stage=stage,
        shard_size=max(0, zero.number("mics_shard_size") or 0) if stage else 1,
        offloads=tuple(offloads),
        gathers_weights_on_save=bool(zero.flag(*GATHERS_WEIGHTS)),
        bf16=bf16.flag("enabled"),
        checks_bf16_overflow=bf16.flag("check_grad_overflow") is not False,
        clip_norm=clip_norm,
        batch_size=keys.number("train_batch_size"),
        micro_batch_size=keys.number("train_micro_batch_size_per_gpu"),
        accumulation_steps=keys.number("gradient_accumulation_steps"),
        optimizer=_typed_section(keys, "optimizer"),
        scheduler=_typed_section(keys, "scheduler"),
        without_effect=(
            *keys.finish(WITHOUT_EFFECT),
            *bf16.finish({"immediate_grad_update"}),
            *zero.finish({prefix + key for key in ZERO_WITHOUT_EFFECT for prefix in ("", "stage3_")}),
        ),
    )


def _typed_section(keys: Keys, name: str) -> Mapping[str, Any] | None:
    """Take the `optimizer` or `scheduler` section, if there is one; raise ConfigError if it is malformed."""
    section = keys.take(name)
    if section is None or (isinstance(section, Mapping) and isinstance(section.get("params", {}), Mapping)):
        return section
    raise keys.error(name, section, 'must be an object with "type" and "params"')


def _is_offloaded(offload: Keys) -> bool:
    """Return whether an offload section names the CPU; raise ConfigError for other devices, such as NVMe."""
    device = offload.take("device", default="none")
    if device not in ("none", "cpu"):
        raise offload.error("device", device, 'has no counterpart here; use "cpu"')
    offload.finish(OFFLOAD_WITHOUT_EFFECT)
    return device == "cpu"
