"""The sharding that `accelerate launch` asks for, by variables of the environment; and what scripts see of it."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from elaswave.base.config_keys import AUTO, TRUTH
from elaswave.base.patches import Patch
from elaswave.engines.deepspeed import settings
from elaswave.integrations.sharding.fsdp import checked_groups, read_fsdp, refuse_groups
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.sharding.zero import read_zero

SHARDING_PLUGINS = Patch(
    name="sharding-plugins",
    reads=("accelerate.state:AcceleratorState.deepspeed_plugin",),
    reason=(
        "Scripts use the plugin for DeepSpeed or FSDP in `accelerator.state`, which has none where these don't run. "
        "That one object gets a subclass."
    ),
    tested="accelerate",
    switch="Only with FSDP or ZeRO; as accelerate-roles.",
)

USE_FSDP = "ACCELERATE_USE_FSDP"
USE_DEEPSPEED = "ACCELERATE_USE_DEEPSPEED"
USE_PARALLELISM = "ACCELERATE_USE_PARALLELISM_CONFIG"

FSDP_OPTIONS = (
    *("activation_checkpointing", "activation_checkpointing_offload", "auto_wrap_policy", "cpu_ram_efficient_loading"),
    *("ignored_modules", "min_num_params", "offload_params", "reshard_after_forward", "sharding_strategy"),
    *("state_dict_type", "transformer_cls_to_wrap", "version"),
)
"""Accelerate's FSDP options that have an effect. Other programs have variables that begin with FSDP_, too."""
PARALLELISM_OPTIONS = ("dp_replicate_size", "dp_shard_size", "tp_size", "cp_size", "sp_size")

_hidden_switches: dict[str, str] = {}


def take_variables() -> Mapping[str, str]:
    """Return the environment as the launcher has set it, and hide its switches for sharding from frameworks.

    Frameworks would start DeepSpeed or FSDP on a process group of fixed size.
    """
    switches = [name for name in (USE_FSDP, USE_DEEPSPEED, USE_PARALLELISM) if name in os.environ]
    _hidden_switches.update({name: os.environ.pop(name) for name in switches})
    return {**os.environ, **_hidden_switches}


def show_plugins(accelerator: Any, **plugins: Any) -> None:
    """Add attributes to this accelerator's state. Other accelerators, which share its values, don't get them."""
    SHARDING_PLUGINS.check()
    kind = type(accelerator.state)
    accelerator.state.__class__ = type(kind.__name__, (kind,), {"__module__": kind.__module__, **plugins})


def asks_for_sharding(variables: Mapping[str, str]) -> bool:
    return any(is_on(variables, name) for name in (USE_FSDP, USE_DEEPSPEED, USE_PARALLELISM))


def read_variables(variables: Mapping[str, str]) -> Sharding | None:
    """Return the sharding that the variables ask for, or None; raise ConfigError for what can't be carried out."""
    if is_on(variables, USE_DEEPSPEED):
        refuse_groups(fsdp_options(variables))
        sharding = read_zero(deepspeed_config(variables))
        is_lazy = is_on(variables, "ACCELERATE_DEEPSPEED_ZERO3_INIT", default="true")
        return replace(sharding, efficient_loading=sharding.efficient_loading and is_lazy)
    if is_on(variables, USE_FSDP) or is_on(variables, USE_PARALLELISM):
        sharding = read_fsdp({"version": 1} | fsdp_options(variables))
        return checked_groups(sharding, asks_for_fsdp=is_on(variables, USE_FSDP))
    return None


def fsdp_options(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the options for `read_fsdp` that the variables give; a framework's own options take precedence."""
    return _options_in(variables, "FSDP_", FSDP_OPTIONS) | parallelism_options(None, variables)


def parallelism_options(config: Any, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the options for `read_fsdp` from a `ParallelismConfig`, or without one from the launcher's variables."""
    if config is None:
        options = (*PARALLELISM_OPTIONS, "cp_comm_strategy") if is_on(variables, USE_PARALLELISM) else ()
        return _options_in(variables, "PARALLELISM_CONFIG_", options)
    rotation = {"cp_comm_strategy": config.cp_handler.cp_comm_strategy} if config.cp_enabled else {}
    return {name: getattr(config, name, None) for name in PARALLELISM_OPTIONS} | rotation


def _options_in(variables: Mapping[str, str], prefix: str, options: Iterable[str]) -> dict[str, Any]:
    names = {option: f"{prefix}{option.upper()}" for option in options}
    return {option: variables[name] for option, name in names.items() if variables.get(name, "None") != "None"}


def deepspeed_config(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the DeepSpeed config for `read_zero` that the variables give.

    It is the file that they name, with its "auto" values filled in from them; without a file, it is made of them alone.
    """
    values = {
        "gradient_accumulation_steps": variables.get("ACCELERATE_GRADIENT_ACCUMULATION_STEPS", AUTO),
        "gradient_clipping": variables.get("ACCELERATE_GRADIENT_CLIPPING", AUTO).replace("none", AUTO),
        "zero_optimization": {
            "stage": variables.get("ACCELERATE_DEEPSPEED_ZERO_STAGE", 2),
            "stage3_gather_16bit_weights_on_model_save": variables.get("ACCELERATE_DEEPSPEED_ZERO3_SAVE_16BIT_MODEL"),
            "offload_optimizer": {"device": variables.get("ACCELERATE_DEEPSPEED_OFFLOAD_OPTIMIZER_DEVICE", "none")},
            "offload_param": {"device": variables.get("ACCELERATE_DEEPSPEED_OFFLOAD_PARAM_DEVICE", "none")},
        },
    }
    path = variables.get("ACCELERATE_DEEPSPEED_CONFIG_FILE", "none")
    return values if path == "none" else _filled(settings.read(path), values)


def _filled(config: Any, values: Any) -> Any:
    """Return a config with each "auto" replaced by the value at the same place in `values`, if there is one."""
    if not (isinstance(config, Mapping) and isinstance(values, Mapping)):
        return values if config == AUTO else config
    return {key: _filled(value, values[key]) if key in values else value for key, value in config.items()}


def is_on(variables: Mapping[str, str], name: str, default: str = "false") -> bool:
    return TRUTH.get(variables.get(name, default).lower(), False)
