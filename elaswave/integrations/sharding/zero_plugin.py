"""The config in Accelerate's `DeepSpeedPlugin`, which scripts change until `prepare`, and read afterwards."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import nn

from elaswave.engines.deepspeed.config import DEFAULT_CLIP_NORM
from elaswave.errors import NotElastic
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.sharding.zero import read_zero

FIXED_KEYS = {  # by field of `ZeroConfig`; they have had their effect when the job is joined
    "stage": "zero_optimization.stage",
    "shard_size": "zero_optimization.mics_shard_size",
    "offloads": "zero_optimization.offload_optimizer or offload_param",
    "bf16": "bf16.enabled",
    "accumulation_steps": "gradient_accumulation_steps",
}


def read_plugin(plugin: Any) -> Sharding:
    """Return the sharding that a `DeepSpeedPlugin` asks for; raise ConfigError for what can't be carried out."""
    sharding = read_zero(plugin.deepspeed_config)
    clip_norm = DEFAULT_CLIP_NORM if sharding.clip_norm is None else sharding.clip_norm
    return replace(sharding, clip_norm=clip_norm, efficient_loading=plugin.zero3_init_flag)


def read_again(plugin: Any, before: Sharding) -> Sharding:
    """Return the plugin's sharding with the script's changes; raise NotElastic if one of `FIXED_KEYS` has changed.

    DeepSpeed gets the config only in `prepare`, with what the script has changed since `before`.
    """
    sharding = read_plugin(plugin)
    for field, key in FIXED_KEYS.items():
        if (value := getattr(sharding.zero, field)) != getattr(before.zero, field):
            reason = "was changed after the Accelerator was created"
            raise NotElastic(f"deepspeed.{key}", value, reason, "set it before")
    return sharding


def fill_auto(plugin: Any, values: Mapping[str, Any], prefix: str = "") -> None:
    """Set these values in the plugin's config, but only for keys that are "auto"."""
    for key, value in values.items():
        plugin.fill_match(prefix + key, must_match=False, **{prefix + key: value})


def fill_sizes(plugin: Any, objects: Sequence[Any], workers: int, *, splits_batches: bool) -> None:
    """Fill in the "auto" values that Accelerate derives from the models and loaders that `prepare` is given."""
    values: dict[str, Any] = {"gradient_clipping": DEFAULT_CLIP_NORM}
    if sizes := [size for given in objects if isinstance(size := getattr(given, "batch_size", None), int)]:
        sizes = [size // workers for size in sizes] if splits_batches else sizes
        fill_auto(plugin, {"train_micro_batch_size_per_gpu": min(sizes) if plugin.is_train_batch_min else max(sizes)})
    if isinstance(size := plugin.get_value("train_micro_batch_size_per_gpu"), int):
        values["train_batch_size"] = size * plugin.get_value("gradient_accumulation_steps") * workers
    fill_auto(plugin, values)
    of_zero: dict[str, Any] = {"stage3_gather_16bit_weights_on_model_save": False}
    for config in (getattr(given, "config", None) for given in objects if isinstance(given, nn.Module)):
        if width := getattr(config, "hidden_size", None):
            of_zero["reduce_bucket_size"] = width * width  # Accelerate's own formulas
            of_zero["stage3_prefetch_bucket_size"] = int(0.9 * width * width)
            of_zero["stage3_param_persistence_threshold"] = 10 * width
    fill_auto(plugin, of_zero, "zero_optimization.")
