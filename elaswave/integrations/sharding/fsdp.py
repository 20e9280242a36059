"""Read the options of FSDP, versions 1 and 2, by the names that transformers and Accelerate give them (pure)."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from elaswave.base.config_keys import TRUTH, Keys
from elaswave.errors import NotElastic
from elaswave.integrations.sharding.request import FP16_REFUSAL, Groups, Sharding, Wrapping

STRATEGIES: Mapping[str, Mapping[str, Any]] = {  # in the order of their numbers, from 1
    "full_shard": {},
    "shard_grad_op": {"reshard_after_forward": False},
    "no_shard": {"reshard_after_forward": False, "shard_size": 1},
    "hybrid_shard": {"shards_within_node": True},
    "hybrid_shard_zero2": {"shards_within_node": True, "reshard_after_forward": False},
}
WITHOUT_EFFECT = {
    *("backward_prefetch", "backward_prefetch_policy", "forward_prefetch", "limit_all_gathers", "use_orig_params"),
    "sync_module_states",  # FSDP1 always starts from rank 0's weights here
    "final_state_dict_type",
    *("cp_backend", "sp_backend", "sp_seq_length_is_variable", "sp_attn_implementation"),
}


def read_fsdp(config: Mapping[str, Any], words: Iterable[str] = (), source: str = "fsdp_config.") -> Sharding:
    """Return the sharding that FSDP's options ask for; raise ConfigError for what can't be carried out.

    Args:
        config: FSDP's options, with or without "fsdp_" before the keys; may have those of Accelerate's
            `ParallelismConfig`, too.
        words: the words of the older form `fsdp="full_shard auto_wrap offload"`.
    """
    options = {key.removeprefix("fsdp_"): value for key, value in config.items()}
    for word in map(str.lower, words):
        if word == "offload":
            options["cpu_offload"] = True
        elif word != "auto_wrap" and word not in TRUTH:
            options["sharding_strategy"] = word
    keys = Keys(options, source)
    version = keys.number("version") or 2
    layout = _read_strategy(keys) | _read_replicas(keys)
    state_dict_type = str(keys.take("state_dict_type", default="")).lower()
    return Sharding(
        origin=f"FSDP{version}",
        **layout,
        **_read_wrapping(keys),
        offload=bool(keys.flag("cpu_offload", "offload_params")),
        bf16=_read_precision(keys),
        activation_checkpointing=bool(keys.flag("activation_checkpointing")),
        offload_activations=bool(keys.flag("activation_checkpointing_offload")),
        efficient_loading=bool(keys.flag("cpu_ram_efficient_loading")),
        sharded_checkpoints="sharded" in state_dict_type or "local" in state_dict_type,
        without_effect=keys.finish(WITHOUT_EFFECT),
    )


def _read_strategy(keys: Keys) -> dict[str, Any]:
    """Return the fields of `Sharding` for the strategy in `sharding_strategy` or `reshard_after_forward`.

    Either key may name it; `accelerate launch` sets both, one of them to its default.
    """
    by_value = {
        **STRATEGIES,
        **{word: STRATEGIES["full_shard" if is_on else "shard_grad_op"] for word, is_on in TRUTH.items()},
        **{str(number): fields for number, fields in enumerate(STRATEGIES.values(), 1)},
    }
    layout = dict[str, Any]()
    for name in ("sharding_strategy", "reshard_after_forward"):
        value = keys.take(name, default="full_shard")
        if (fields := by_value.get(str(value).lower().lstrip("_"))) is None:
            raise keys.error(name, value, f"use true, false, or one of {', '.join(STRATEGIES)}")
        layout |= fields
    return layout


def _read_replicas(keys: Keys) -> dict[str, Any]:
    """Return the fields of `Sharding` for hybrid sharding, or for tensor and context parallelism.

    The number of replicas follows from that of the workers.
    """
    replicas = keys.number("dp_replicate_size") or 1
    shard_size = keys.number("dp_shard_size") or 1
    if (size := keys.number("sp_size") or 1) > 1:
        raise keys.refusal("sp_size", size, "is not elastic", "divide the sequences by cp_size instead")
    groups = Groups(
        tensor=keys.number("tp_size") or 1,
        context=keys.number("cp_size") or 1,
        replicas=replicas,
        shards=shard_size,
        rotation=keys.take("cp_comm_strategy", default="allgather"),
    )
    if groups.size > 1:
        return {"groups": groups}
    return {"shard_size": shard_size} if replicas > 1 else {}


def checked_groups(sharding: Sharding, *, asks_for_fsdp: bool) -> Sharding:
    """Return the sharding, or raise NotElastic for tensor or context parallelism that Accelerate itself can't run.

    An unedited script then falls back, and gets Accelerate's message.
    """
    groups = sharding.groups
    if groups is not None and groups.tensor > 1 and (asks_for_fsdp or groups.context > 1):
        reason = "excludes FSDP's plugin and cp_size"
        remedy = "shard the model by DistributedConfig(fsdp_size=...)"
        raise NotElastic("parallelism_config.tp_size", groups.tensor, reason, remedy)
    if groups is not None and groups.context > 1 and not (asks_for_fsdp and sharding.origin == "FSDP2"):
        reason = "needs FSDP with version 2"
        raise NotElastic("parallelism_config.cp_size", groups.context, reason, "give a plugin with fsdp_version=2")
    return sharding


def refuse_groups(options: Mapping[str, Any]) -> None:
    """Refuse the sequence, tensor or context parallelism of a `ParallelismConfig` beside a config of DeepSpeed."""
    keys = Keys(options, "parallelism_config.")
    for name in ("sp_size", "tp_size", "cp_size"):
        if (size := keys.number(name) or 1) > 1:
            raise keys.refusal(name, size, "is not elastic with DeepSpeed", "use cp_size with FSDP2")


def _read_wrapping(keys: Keys) -> dict[str, Any]:
    """Return the fields of `Sharding` that say which modules are gathered one at a time, and which stay unsharded."""
    policy = keys.take("auto_wrap_policy", default=Wrapping.BLOCKS.value)
    policies = [wrapping.value for wrapping in Wrapping]
    if str(policy).lower() not in policies:
        raise keys.error("auto_wrap_policy", policy, f"use one of {', '.join(policies).upper()}")
    classes = keys.take("transformer_layer_cls_to_wrap", "transformer_cls_to_wrap", default=())
    ignored = keys.take("ignored_modules")
    try:
        re.compile(ignored or "")
    except re.error, TypeError:
        raise keys.error("ignored_modules", ignored, "give a regular expression for the modules' names") from None
    return {
        "wrapping": Wrapping(policy.lower()),
        "block_classes": tuple(re.findall(r"\w+", classes if isinstance(classes, str) else " ".join(classes))),
        "min_parameters": keys.number("min_num_params") or 0,
        "ignored_modules": ignored,
    }


def _read_precision(keys: Keys) -> bool | None:
    """Return whether the options ask for bfloat16; None if they name no precision. Any but fp32 and bf16 is refused."""
    policy = keys.take("mixed_precision_policy")
    if policy not in (None, "bf16", "fp32"):
        raise keys.refusal("mixed_precision_policy", policy, *FP16_REFUSAL)
    return policy and policy == "bf16"
