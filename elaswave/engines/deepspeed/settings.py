"""Reads a DeepSpeed config and its batch sizes, and adapts it for the stock engine and the pipeline engine."""

import json
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.optim import lr_scheduler
lazy from deepspeed.runtime import config as deepspeed_config

from elaswave.base.bundled import path_or_bundled
from elaswave.base.config_keys import AUTO, is_off
from elaswave.base.encoding import read_text
from elaswave.base.foreign_code import signature_of
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.config.loading import apply_overrides, from_mapping, read_toml, settings_in
from elaswave.engines.deepspeed.config import ZeroConfig, read_config
from elaswave.engines.deepspeed.library import import_deepspeed
from elaswave.engines.pipeline.data.completion import with_rate
from elaswave.errors import ConfigError, NotElastic

DEEPSPEED_CONFIG = Patch(
    name="deepspeed-config",
    replaces=("deepspeed.runtime.config:dist",),
    reason="For the moment of a check, DeepSpeed judges a config for each number of workers that the job may have.",
    tested="deepspeed",
    switch="Only with ElasWave's DeepSpeed engine; run the script unedited instead.",
)

REFUSED_KEYS = {  # by dotted key: why it is refused, and what to do
    "fp16.enabled": ("its loss scale has a history of its own", "use bf16"),
    "hifloat8": ("each new engine would convert the model's layers again", "remove it"),
    "pipeline.stages": ("is not elastic here", "list the layers of a PipelineModule on ElasWave's trainer instead"),
    "quantization": ("each new engine would convert the model's layers again", "remove it"),
    "sequence_parallel_size": ("only data parallelism is elastic here", "remove it"),
    "tensor_parallel": ("only data parallelism is elastic here", "remove it"),
    "zero_optimization.offload_optimizer.device": ("state on other devices is not copied", "remove it"),
    "zero_optimization.round_robin_gradients": ("parameters would change places with the number of ranks", "use false"),
    "zero_optimization.zenflow": ("its updates have a history of their own", "remove it"),
}


def read(settings: str | Path | Mapping[str, Any]) -> dict[str, Any]:
    """Return a DeepSpeed config as a dict, from a mapping or the path of a JSON file."""
    if isinstance(settings, Mapping):
        return dict(settings)
    try:
        parsed = _parse_json(read_text(path_or_bundled(settings)))
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError("--deepspeed", str(settings), f"cannot be read as JSON: {error}") from error
    if not isinstance(parsed, dict):
        raise ConfigError("--deepspeed", str(settings), "must be a JSON object")
    return parsed


def _parse_json(text: str) -> Any:
    """Parse JSON as DeepSpeed does: comments and trailing commas are allowed if its parser is installed."""
    try:
        import hjson
    except ImportError:
        return json.loads(text, object_pairs_hook=_without_repeated_keys)
    return hjson.loads(text, object_pairs_hook=_without_repeated_keys)


def _without_repeated_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Return the pairs as a dict; raise ValueError if a key is repeated, as DeepSpeed does."""
    names = [name for name, _ in pairs]
    if repeated := sorted({name for name in names if names.count(name) > 1}):
        raise ValueError(f"key {repeated[0]!r} comes twice; keep one")
    return dict(pairs)


def look_up(settings: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key; None if the key is not there."""
    value: Any = settings
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def check_engine(settings: Mapping[str, Any]) -> None:
    """Refuse what a stock engine can't do elastically."""
    stage = look_up(settings, "zero_optimization.stage")
    if stage not in (1, 2):
        raise NotElastic(
            "zero_optimization.stage", stage, "a stock engine is elastic with ZeRO stage 1 and 2", "use 1 or 2"
        )
    for key, (reason, remedy) in REFUSED_KEYS.items():
        if not is_off(value := look_up(settings, key)):
            raise NotElastic(key, value, reason, remedy)


# DeepSpeed no longer reads an `elasticity` block. Here it still means what it did: the batch that is divisible by the
# most numbers of ranks. With other numbers of ranks, the shares of the batch are uneven.

SIZE_KEYS = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
ELASTIC_MAX = 1_000_000  # for ranks and batch sizes, as numbers of ranks are tried one by one
# fmt: off
HIGHLY_COMPOSITE = (
    1, 2, 4, 6, 12, 24, 36, 48, 60, 120, 180, 240, 360, 720, 840, 1260, 1680, 2520, 5040, 7560, 10080, 15120, 20160,
    25200, 27720, 45360, 50400, 55440, 83160, 110880, 166320, 221760, 277200, 332640, 498960, 554400, 665280, 720720,
)
# fmt: on
"""Numbers up to `ELASTIC_MAX` with more divisors than any smaller one (https://oeis.org/A002182)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The samples of a step, independent of the number of ranks."""

    train_batch_size: int
    micro_batch_size: int

    @property
    def num_micro_batches(self) -> int:
        return self.train_batch_size // self.micro_batch_size

    def share(self, rank: int, num_ranks: int) -> range:
        """Return the micro-batches of a rank: adjacent ones, shared as evenly as possible; there may be none."""
        total = self.num_micro_batches
        return range(rank * total // num_ranks, (rank + 1) * total // num_ranks)


def batch_of(settings: Mapping[str, Any], num_ranks: int) -> Batch:
    """Return the batch that a config describes for a number of ranks; two of its three sizes determine the third.

    If all three are given, they need not match the present number of ranks.
    """
    elastic = settings.get("elasticity") or {}
    if not isinstance(elastic, Mapping):
        raise ConfigError("elasticity", elastic, "must be an object")
    if elastic.get("enabled"):
        return solve_elasticity(elastic)
    total, micro_batch_size, accumulation_steps = (settings.get(name) for name in SIZE_KEYS)
    for name in SIZE_KEYS:
        value = settings.get(name)
        if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 1):
            raise ConfigError(name, value, "use a positive number")
    if total is None and micro_batch_size is None:
        raise ConfigError(SIZE_KEYS[0], None, f"give it, or {SIZE_KEYS[1]}")
    if total is None:
        total = micro_batch_size * (accumulation_steps or 1) * num_ranks
    elif micro_batch_size is None:
        micro_batch_size = max(1, total // (num_ranks * (accumulation_steps or 1)))
    if total % (micro_batch_size * (accumulation_steps or 1)):
        why = f"is no multiple of {SIZE_KEYS[1]} = {micro_batch_size}"
        if accumulation_steps:
            why += f" times {SIZE_KEYS[2]} = {accumulation_steps}"
        raise ConfigError(SIZE_KEYS[0], total, why)
    return Batch(train_batch_size=total, micro_batch_size=micro_batch_size)


def settings_for_ranks(settings: Mapping[str, Any], batch: Batch, num_ranks: int) -> dict[str, Any]:
    """Return the config that DeepSpeed gets: one micro-batch per rank and step, as `EngineProxy` accumulates them."""
    sizes = batch.micro_batch_size * num_ranks, batch.micro_batch_size, 1
    without_elasticity = {name: value for name, value in settings.items() if name != "elasticity"}
    return without_elasticity | dict(zip(SIZE_KEYS, sizes, strict=True))


def solve_elasticity(elastic: Mapping[str, Any]) -> Batch:
    """Return the batch of an `elasticity` block: the one that the most numbers of ranks can divide evenly."""
    batch_size_max = elastic.get("max_train_batch_size", 2000)
    sizes = elastic.get("micro_batch_sizes", [2, 4, 6])
    ranks_min = elastic.get("min_gpus", 1)
    ranks_max = elastic.get("max_gpus", 10000)
    for name, value in (("max_train_batch_size", batch_size_max), ("min_gpus", ranks_min), ("max_gpus", ranks_max)):
        if not isinstance(value, int) or not 0 <= value <= ELASTIC_MAX:
            raise ConfigError(f"elasticity.{name}", value, f"use a number up to {ELASTIC_MAX}")
    if not isinstance(sizes, list) or not sizes or any(not isinstance(size, int) or size < 1 for size in sizes):
        raise ConfigError("elasticity.micro_batch_sizes", sizes, "list positive numbers")
    if max(sizes) > batch_size_max:
        raise ConfigError("elasticity.max_train_batch_size", batch_size_max, f"is below a micro-batch of {max(sizes)}")
    preference = 1 if elastic.get("prefer_larger_batch", True) else -1
    candidates = {
        _largest_multiple(base, batch_size_max) for base in (*sizes, math.lcm(*sizes)) if base <= batch_size_max
    }
    best = max(
        candidates, key=lambda total: (len(fitting_rank_counts(total, sizes, ranks_min, ranks_max)), preference * total)
    )
    fitting = [size for size in sizes if best % size == 0]
    if not fitting_rank_counts(best, sizes, ranks_min, ranks_max):
        raise ConfigError(
            "elasticity.min_gpus", ranks_min, f"no batch of at most {batch_size_max} samples fits so many ranks"
        )
    return Batch(train_batch_size=best, micro_batch_size=max(fitting) if preference > 0 else min(fitting))


def fitting_rank_counts(total: int, sizes: Sequence[int], ranks_min: int, ranks_max: int) -> tuple[int, ...]:
    """Return the numbers of ranks over which a batch divides evenly into micro-batches of one of these sizes."""
    rank_counts = {
        ranks
        for size in sizes
        for ranks in range(max(1, ranks_min), min(total // size, ranks_max) + 1)
        if total % (size * ranks) == 0
    }
    return tuple(sorted(rank_counts))


def _largest_multiple(base: int, limit: int) -> int:
    """Return `base` times the largest highly composite number that fits into `limit`, as that has many divisors."""
    return base * max(number for number in HIGHLY_COMPOSITE if base * number <= limit)


Overrides = list[str]
SCHEDULERS = "deepspeed.runtime.lr_schedules"  # learning-rate schedulers, which are used as they are
PIPELINE_KEYS = ("activation_checkpointing", "elasticity", "pipeline")  # only the pipeline engine carries them out
CLIPS_BY_DEFAULT = (
    "the config has no gradient_clipping, so gradients are clipped at DeepSpeed's default of 1.0; to continue a run "
    "that wasn't clipped, set it to 0"
)
IMPLEMENTATION_PARAMS = {"adam_w_mode", "torch_adam", "fused", "foreach"}  # choose a kernel
TORCH_OPTIMIZERS = {name.lower(): name for name in ("Adam", "AdamW", "SGD", "Adagrad", "RMSprop")}


def _read_for_pipeline(settings: Mapping[str, Any]) -> ZeroConfig:
    """Read a config for the pipeline engine, and raise ConfigError for settings that it can't carry out.

    ZeRO stages 0 to 2 are the same here: optimizer state is always sharded, and gradients are reduced to their owners.
    """
    config = read_config({key: value for key, value in settings.items() if key not in PIPELINE_KEYS})
    if config.stage == 3:
        raise ConfigError("zero_optimization.stage", 3, "use 0, 1 or 2: weights are whole on every worker of a stage")
    for key in config.offloads:
        raise ConfigError(f"zero_optimization.{key}", "cpu", "has no counterpart here; remove it")
    return config


def overrides_for(settings: Mapping[str, Any], batch: Batch) -> Overrides:
    """Translate a DeepSpeed config into overrides of ElasWave's config, such as `--training.clip_norm=1.0`.

    Without an `optimizer`, as for the Trainer, that config's own optimizer and schedule remain.
    """
    config = _read_for_pipeline(settings)
    overrides = [
        f"--training.train_batch_size={batch.train_batch_size}",
        f"--training.micro_batch_size={batch.micro_batch_size}",
        f"--training.clip_norm={config.clip_norm}",
    ]
    if config.bf16:
        overrides.append("--training.precision=bf16")
    for key in BLOCKS:
        if settings.get(key) is not None:
            overrides += _translate_block(key, settings[key])
    if config.optimizer is not None:
        overrides.append("--optimizer.decay=all")
    if config.optimizer is not None and config.scheduler is None:
        overrides += ["--optimizer.schedule=constant", "--optimizer.warmup_steps=0"]
    return overrides


def _translate_block(key: str, block: Any) -> Overrides:
    """Translate one block of a DeepSpeed config, such as `optimizer`, into overrides of ElasWave's config."""
    try:
        return BLOCKS[key](block)
    except ConfigError:
        raise
    except (AttributeError, TypeError, ValueError) as error:
        raise ConfigError(key, block, f"is not valid for DeepSpeed: {error}") from error


def torch_optimizer_of(block: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the name in `torch.optim` of the optimizer that has the results of DeepSpeed's, and its arguments."""
    kind = str(block.get("type", ""))
    params = dict(block.get("params", {}))
    if not params.pop("bias_correction", True):
        why = "the optimizers here always correct the bias, and so would train otherwise; remove it to accept that"
        raise ConfigError("optimizer.params.bias_correction", False, why)
    name = TORCH_OPTIMIZERS.get(kind.lower().removeprefix("fused").removeprefix("deepspeedcpu"))
    if name is None:
        why = "use Adam, AdamW, SGD, Adagrad or RMSprop; state of others cannot be cut"
        raise ConfigError("optimizer.type", kind, why)
    options = {option: value for option, value in params.items() if option not in IMPLEMENTATION_PARAMS}
    if name == "AdamW" or (name == "Adam" and params.get("adam_w_mode", True)):
        # DeepSpeed's own Adam has no weight decay by default, while torch's AdamW has 0.01.
        return "AdamW", {"weight_decay": 0.01 if params.get("torch_adam") else 0.0} | options
    return name, options


def _optimizer_overrides(block: Mapping[str, Any]) -> Overrides:
    """Translate DeepSpeed's `optimizer` block into `--optimizer.*` overrides of ElasWave's config."""
    kind, options = torch_optimizer_of(block)
    default_rate = signature_of(getattr(torch.optim, kind)).parameters["lr"].default
    rate = f"--optimizer.lr={options.pop('lr', default_rate)}"
    if kind != "AdamW":
        overrides = [f"--optimizer.options.{name}={json.dumps(value)}" for name, value in options.items()]
        return [f"--optimizer.name=torch.optim:{kind}", rate, *overrides]
    understood = {"lr", "eps", "betas", "weight_decay"}
    for name in options.keys() - understood:
        raise ConfigError(f"optimizer.params.{name}", options[name], f"unknown; use {', '.join(sorted(understood))}")
    beta1, beta2 = options.get("betas", (0.9, 0.999))
    values = {"eps": options.get("eps", 1e-8), "beta1": beta1, "beta2": beta2, "weight_decay": options["weight_decay"]}
    return ["--optimizer.name=adamw", rate, *(f"--optimizer.{name}={value}" for name, value in values.items())]


def _scheduler_overrides(block: Mapping[str, Any]) -> Overrides:
    """Translate DeepSpeed's `scheduler` block into `--optimizer.scheduler*` overrides of ElasWave's config."""
    kind = str(block.get("type", ""))
    if not kind.isidentifier():
        raise ConfigError("scheduler.type", kind, "name a scheduler of DeepSpeed or torch, such as WarmupLR")
    module = lr_scheduler.__name__ if hasattr(lr_scheduler, kind) else SCHEDULERS
    options = block.get("params", {}).items()
    overrides = [f"--optimizer.scheduler_options.{name}={json.dumps(value)}" for name, value in options]
    return [f"--optimizer.scheduler={module}:{kind}", *overrides]


def _checkpointing_overrides(block: Mapping[str, Any]) -> Overrides:
    """Translate an `activation_checkpointing` block into overrides; refuse options that move activations."""
    for key in ("partition_activations", "cpu_checkpointing"):
        if block.get(key):
            why = "use false: inputs of layers stay where they are"
            raise ConfigError(f"activation_checkpointing.{key}", True, why)
    return ["--training.activation_checkpointing=true"]


def _pipeline_overrides(block: Mapping[str, Any]) -> Overrides:
    """Translate the stages and the activation checkpointing of a `pipeline` block into overrides.

    The planner decides how layers are divided; `partition` only asks for an even division.
    """
    stages = block.get("stages", AUTO)
    overrides = [] if stages == AUTO else [f"--parallelism.stages={stages}"]
    if block.get("activation_checkpoint_interval"):
        overrides.append("--training.activation_checkpointing=true")
    return overrides


BLOCKS: Mapping[str, Callable[[Any], Overrides]] = {
    "activation_checkpointing": _checkpointing_overrides,
    "optimizer": _optimizer_overrides,
    "pipeline": _pipeline_overrides,
    "scheduler": _scheduler_overrides,
}


def validate(settings: Mapping[str, Any], batch: Batch, sizes: Iterable[int]) -> None:
    """Let DeepSpeed check a config, for every number of ranks that a job may have."""
    import_deepspeed()
    DEEPSPEED_CONFIG.check()
    real_dist = deepspeed_config.dist
    logger = logging.getLogger("DeepSpeed")
    level = logger.level
    size = 0
    logger.setLevel(logging.ERROR)
    try:
        for size in sizes:
            # without a process group DeepSpeed would assume a single rank
            deepspeed_config.dist = SimpleNamespace(get_rank=lambda *_: 0, get_world_size=lambda *_, size=size: size)
            deepspeed_config.DeepSpeedConfig(settings_for_ranks(settings, batch, size))
    except Exception as error:  # assertions, type errors and errors of its own
        raise ConfigError("--deepspeed", f"{size} ranks", f"DeepSpeed refuses it: {error}") from error
    finally:
        deepspeed_config.dist = real_dist
        logger.setLevel(level)


def overrides_of(path: str, workers: int, config_file: str = "", given: Sequence[str] = ()) -> Overrides:
    """Read and validate a DeepSpeed config file, and return the overrides of ElasWave's config that it means.

    The job starts with `workers`, which is also its largest number of workers. Its own `config_file`, and the
    overrides that the user has `given`, may set the number of stages, and say what "auto" means.
    """
    values = read_toml(Path(config_file), "config") if config_file else {}
    settings = _without_auto(read(path), apply_overrides(values, given))
    replicas = max(1, workers // _stages_of(settings, values, given))
    batch = batch_of(settings, replicas)
    overrides = overrides_for(settings, batch)
    validate(settings, batch, range(1, workers + 1))
    if unused := _read_for_pipeline(settings).without_effect:
        log.info(f"these options of DeepSpeed have no effect here: {', '.join(unused)}")
    if settings.get("gradient_clipping") is None:
        log.info(CLIPS_BY_DEFAULT)
    return overrides


AUTO_SETTINGS = {
    "train_batch_size": ("training.train_batch_size",),
    "train_micro_batch_size_per_gpu": ("training.micro_batch_size",),
    "gradient_clipping": ("training.clip_norm",),
    "optimizer.params.lr": ("optimizer.lr",),
    "optimizer.params.betas": ("optimizer.beta1", "optimizer.beta2"),
    "optimizer.params.eps": ("optimizer.eps",),
    "optimizer.params.weight_decay": ("optimizer.weight_decay",),
    "scheduler.params.warmup_max_lr": ("optimizer.lr",),
    "scheduler.params.warmup_num_steps": ("optimizer.warmup_steps",),
    "scheduler.params.total_num_steps": ("training.steps",),
}
"""By dotted key of DeepSpeed, the settings that "auto" stands for. Any other key with "auto" counts as left out."""


def _without_auto(settings: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a DeepSpeed config in which each "auto" has its value in ElasWave's config, whose tables are `values`."""
    sizes = [settings.get(key) for key in SIZE_KEYS]
    # What the file's own numbers decide, the config must not contradict.
    implied = SIZE_KEYS if sum(isinstance(size, int) for size in sizes) == len(SIZE_KEYS) - 1 else ()
    if (rate := look_up(settings, "optimizer.params.lr")) not in (None, AUTO):
        values = apply_overrides(values, [f"--optimizer.lr={rate}"])
    elif look_up(values, "model.path") and look_up(values, "optimizer.lr") is None:  # the default depends on the model
        of_model = from_mapping({name: values.get(name, {}) for name in ("model", "checkpoint")})
        values = apply_overrides(values, [f"--optimizer.lr={with_rate(of_model, None).optimizer.lr}"])

    def filled(block: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
        for name, value in block.items():
            if value != AUTO:
                yield name, dict(filled(value, f"{prefix}{name}.")) if isinstance(value, Mapping) else value
            elif (key := prefix + name) in AUTO_SETTINGS and key not in implied:
                numbers = [_number_in(values, setting) for setting in AUTO_SETTINGS[key]]
                yield name, numbers if len(numbers) > 1 else numbers[0]

    return dict(filled(settings, ""))


def _number_in(values: Mapping[str, Any], key: str) -> float:
    """Return a setting of ElasWave's config. It is read alone, as the config is complete only with DeepSpeed's."""
    default = look_up(settings_in({}), key)
    value = look_up(values, key)
    try:
        return default if value is None else type(default)(value)
    except (TypeError, ValueError) as error:
        raise ConfigError(key, value, f"use a number such as {default}") from error


def _stages_of(settings: Mapping[str, Any], values: Mapping[str, Any], given: Sequence[str]) -> int:
    """Return the job's number of stages: that of the overrides, or else of DeepSpeed's config, or else of its own."""
    values = apply_overrides(values, [*_translate_block("pipeline", settings.get("pipeline") or {}), *given])
    return from_mapping({"parallelism": values.get("parallelism", {})}).parallelism.stages
