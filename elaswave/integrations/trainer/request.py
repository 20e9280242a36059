"""The sharding that a Trainer's arguments ask for. transformers must not see it: it would shard by itself."""

import json
import os
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from elaswave.base.config_keys import AUTO
from elaswave.engines.deepspeed import settings
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.sharding.fsdp import checked_groups, read_fsdp, refuse_groups
from elaswave.integrations.sharding.request import FP16_REFUSAL, Sharding
from elaswave.integrations.sharding.variables import (
    USE_DEEPSPEED,
    USE_FSDP,
    fsdp_options,
    is_on,
    parallelism_options,
    read_variables,
    take_variables,
)
from elaswave.integrations.sharding.zero import read_zero

TAKEN = "elaswave"
"""The key in `fsdp_config` that stores the sharding arguments which were hidden from transformers.

A field outlives `dataclasses.replace`, pickles and JSON.
"""
REFUSED_OF_TRL = {
    "ds3_gather_for_generation": (False, "each worker generates with the whole weights here"),
    "cast_lm_head_to_fp32": (True, "would convert a sharded layer"),
}
"""The arguments of TRL that a sharded model restricts, each with the refused value and the reason."""
REFUSED_OPTIMIZERS = re.compile(r"ademamix|galore\w+8bit", re.IGNORECASE)  # every worker would hold their whole state


def take_sharding(args: Any) -> Sharding | None:
    """Return the sharding that the arguments or the launcher ask for, or None, and keep that request under `TAKEN`.

    The arguments get the precision and clipping that a DeepSpeed config sets. Only `fsdp` stays, which callers hide
    from transformers' constructors. May be called again. Raises ConfigError for what can't be carried out.
    """
    is_new = args.fsdp and not (args.fsdp is True and (_taken_from(args) or {}).get("fsdp"))
    if is_new or args.deepspeed or args.parallelism_config:
        taken = _plain_arguments(args)
        args.fsdp = True if args.fsdp else None
        args.fsdp_config = (_as_normalized(taken["fsdp_config"]) if args.fsdp else {}) | {TAKEN: taken}
        args.deepspeed = args.parallelism_config = None
    sharding = _read(_taken_from(args))
    if sharding is None:
        return None
    for name, (refused, reason) in REFUSED_OF_TRL.items():
        if getattr(args, name, None) is refused:
            raise NotElastic(f"TrainingArguments.{name}", refused, reason, "leave it out")
    if sharding.optimizer is None and REFUSED_OPTIMIZERS.search(str(args.optim)):
        reason = "has a state that can't be sharded"
        raise NotElastic("TrainingArguments.optim", str(args.optim), reason, "use adamw_torch_fused or adamw_8bit")
    if sharding.zero is not None and sharding.zero.given.get("gradient_clipping") is None:
        args.max_grad_norm = sharding.clip_norm
    return _with_precision(sharding, args)


def auto_values(args: Any, max_steps: int) -> dict[str, dict[str, Any]]:
    """Return what "auto" stands for in the optimizer and scheduler of a DeepSpeed config, by the Trainer's `args`."""
    return {
        "optimizer": {
            "lr": args.learning_rate,
            "betas": (args.adam_beta1, args.adam_beta2),
            "eps": args.adam_epsilon,
            "weight_decay": args.weight_decay,
        },
        "scheduler": {
            "warmup_max_lr": args.learning_rate,
            "warmup_num_steps": max(1, args.get_warmup_steps(max_steps)),
            "total_num_steps": max_steps,
        },
    }


def check_agreement(sharding: Sharding, args: Any, workers: int, max_steps: int) -> None:
    """Raise ConfigError if a DeepSpeed config contradicts the arguments; transformers refuses that, too."""
    if (zero := sharding.zero) is None:
        return
    micro_batch_size = args.per_device_train_batch_size
    accumulation = args.gradient_accumulation_steps
    pairs: dict[str, tuple[Any, Any]] = {
        "train_micro_batch_size_per_gpu": (zero.micro_batch_size, micro_batch_size),
        "gradient_accumulation_steps": (zero.accumulation_steps, accumulation),
        "train_batch_size": (zero.batch_size, micro_batch_size * accumulation * workers),
        "gradient_clipping": (zero.clip_norm, args.max_grad_norm),
    }
    for section, values in auto_values(args, max_steps).items():
        for name, of_arguments in values.items():
            key = f"{section}.params.{name}"
            pairs[key] = settings.look_up(zero.given, key), of_arguments
    for key, (given, of_arguments) in pairs.items():
        if (tuple(given) if isinstance(given, list) else given) not in (None, AUTO, of_arguments):
            raise ConfigError(f"deepspeed.{key}", given, f'the TrainingArguments have {of_arguments}; write "auto"')


def _taken_from(args: Any) -> Mapping[str, Any] | None:
    return args.fsdp_config.get(TAKEN) if isinstance(args.fsdp_config, Mapping) else None


def _as_normalized(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `fsdp_config` with the keys that a script finds there once transformers has read it."""
    defaults = {"min_num_params": 0, "xla": False, "xla_fsdp_v2": False, "xla_fsdp_grad_ckpt": False}
    return defaults | {key.removeprefix("fsdp_"): value for key, value in options.items()}


def _plain_arguments(args: Any) -> dict[str, Any]:
    """Return the arguments that ask for sharding as JSON values, with the content of files in place of paths."""
    if args.deepspeed and args.fsdp:
        raise ConfigError("TrainingArguments.fsdp", str(args.fsdp), "excludes deepspeed; give one of them")
    parallelism = parallelism_options(args.parallelism_config, {})
    if args.deepspeed:
        refuse_groups(parallelism)
        return {"deepspeed": _content(args.deepspeed, "deepspeed")}
    earlier = _taken_from(args)
    config = args.fsdp_config if earlier is None else earlier.get("fsdp_config")
    options = _content(config or {}, "fsdp_config") if args.fsdp else {}
    options |= parallelism
    words = args.fsdp if isinstance(args.fsdp, list | tuple) else str(args.fsdp or "").split()
    return {"fsdp": [getattr(word, "value", word) for word in words], "fsdp_config": options}


def _content(config: Any, argument: str) -> dict[str, Any]:
    """Return the content of a config that is given as a dict, a JSON text or a file."""
    try:
        return json.loads(config) if isinstance(config, str) and config.startswith("{") else settings.read(config)
    except ValueError as error:
        why = getattr(error, "remedy", f"cannot be read as JSON: {error}")
        raise ConfigError(f"TrainingArguments.{argument}", str(config), why) from error


def _read(taken: Mapping[str, Any] | None) -> Sharding | None:
    """Return the sharding that the `taken` arguments and the launcher's variables ask for, if any."""
    variables = take_variables()
    if taken is None:
        return read_variables(variables)
    if "deepspeed" in taken:
        refuse_groups(fsdp_options(variables))
        return read_zero(taken["deepspeed"])
    if is_on(variables, USE_DEEPSPEED):
        refuse_groups(taken["fsdp_config"])
    sharding = read_fsdp(fsdp_options(variables) | taken["fsdp_config"], taken["fsdp"])
    return checked_groups(sharding, asks_for_fsdp=bool(taken["fsdp"]) or is_on(variables, USE_FSDP))


def _with_precision(sharding: Sharding, args: Any) -> Sharding:
    """Reconcile the precision of the sharding and of the arguments, and return the sharding. fp16 is refused."""
    of_launcher = os.environ.get("ACCELERATE_MIXED_PRECISION", "no")
    precision = "fp16" if args.fp16 or args.fp16_full_eval else "bf16" if args.bf16 or sharding.bf16 else of_launcher
    if precision not in ("no", "bf16"):
        raise NotElastic("mixed precision", precision, *FP16_REFUSAL)
    if sharding.is_tensor_parallel:  # only autocast narrows its weights
        return sharding
    if precision == "bf16" and sharding.bf16 is False:
        raise ConfigError("TrainingArguments.bf16", True, f'the config of {sharding.origin} turns it off; write "auto"')
    if precision == "no" and args.bf16_full_eval:
        raise NotElastic("TrainingArguments.bf16_full_eval", True, "would convert a sharded model", "set bf16 instead")
    if sharding.bf16:
        args.bf16 = True
    args.bf16_full_eval = False  # FSDP2 gathers the weights in bfloat16
    return replace(sharding, bf16=precision == "bf16")
