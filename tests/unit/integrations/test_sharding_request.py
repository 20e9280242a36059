"""What scripts ask of FSDP and DeepSpeed ZeRO: no key of a config gets lost, and torch has DeepSpeed's results."""

import json

import pytest
import torch
from torch import nn

from elaswave.engines.deepspeed.engine import import_deepspeed
from elaswave.errors import ConfigError
from elaswave.integrations.sharding.fsdp import read_fsdp
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.request import Sharding, Wrapping
from elaswave.integrations.sharding.variables import read_variables
from elaswave.integrations.sharding.zero import read_zero

ZERO3 = {
    "bf16": {"enabled": "auto"},
    "fp16": {"enabled": "auto", "loss_scale": 0, "hysteresis": 2},
    "zero_optimization": {
        "stage": 3,
        "offload_optimizer": {"device": "cpu", "pin_memory": True},
        "stage3_prefetch_bucket_size": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
    **dict.fromkeys(["train_batch_size", "gradient_accumulation_steps", "gradient_clipping"], "auto"),
}


@pytest.mark.parametrize(
    ("config", "words", "expected"),
    [
        ({}, ["True"], {}),
        ({"fsdp_version": 1}, ["shard_grad_op", "auto_wrap"], {"origin": "FSDP1", "reshard_after_forward": False}),
        ({"reshard_after_forward": "False"}, ["offload"], {"reshard_after_forward": False, "offload": True}),
        (
            {"sharding_strategy": "FULL_SHARD", "reshard_after_forward": "HYBRID_SHARD"},
            [],
            {"shards_within_node": True},
        ),
        ({"sharding_strategy": 3}, [], {"reshard_after_forward": False, "shard_size": 1}),
        ({"dp_replicate_size": "2", "dp_shard_size": "4", "tp_size": "1"}, [], {"shard_size": 4}),
        ({"fsdp_transformer_layer_cls_to_wrap": "A, B"}, [], {"block_classes": ("A", "B")}),
        (
            {"auto_wrap_policy": "SIZE_BASED_WRAP", "min_num_params": "1e3"},
            [],
            {"wrapping": Wrapping.BY_SIZE, "min_parameters": 1000},
        ),
        ({"use_orig_params": True, "xla": False}, [], {"without_effect": ("use_orig_params", "xla")}),
    ],
)
def test_options_of_fsdp_are_read_in_all_their_spellings(config, words, expected):
    assert read_fsdp(config, words, source="") == Sharding(**expected)


def test_auto_values_are_left_to_the_framework_and_a_missing_clip_norm_is_that_of_deepspeed():
    sharding = read_zero(ZERO3)
    assert (sharding.bf16, sharding.clip_norm, sharding.batch_size, sharding.accumulation_steps) == (None,) * 4
    assert (sharding.offload, sharding.reshard_after_forward, sharding.efficient_loading) == (True,) * 3
    import_deepspeed()
    from deepspeed.runtime.constants import GRADIENT_CLIPPING_DEFAULT

    assert read_zero({"zero_optimization": {"stage": 2}}).clip_norm == GRADIENT_CLIPPING_DEFAULT


@pytest.mark.parametrize(
    ("read", "config", "named"),
    [
        (read_fsdp, {"xla": True}, "xla"),
        (read_fsdp, {"new_option": "on", "newer_option": 7}, "new_option.*newer_option"),
        (read_fsdp, {"cp_size": 2}, "cp_size"),
        (read_fsdp, {"cpu_offload": "perhaps"}, "cpu_offload"),
        (read_fsdp, {"reshard_after_forward": 8}, "reshard_after_forward"),
        (read_zero, {"fp16": {"enabled": True}}, "fp16.enabled"),
        (read_zero, {"tensor_parallel": {"autotp_size": 2}}, "tensor_parallel"),
        (read_zero, {"zero_optimization": {"stage": 3, "zero_quantized_weights": True}}, "zero_quantized_weights"),
        (read_zero, {"zero_optimization": {"offload_param": {"device": "nvme"}}}, "offload_param.device"),
        (read_zero, {"zero_optimization": 3}, "zero_optimization"),
        (read_zero, {"train_batch_size": "many"}, "train_batch_size"),
        (read_zero, {"optimizer": {"type": "Lamb"}}, "optimizer.type"),
        (read_zero, {"optimizer": {"type": "Adam", "params": {"freeze_step": 4}}}, "freeze_step"),
        (read_zero, {"scheduler": {"type": "OneCycle"}}, "scheduler.type"),
        (read_zero, {"scheduler": {"type": "WarmupDecayLR"}}, "total_num_steps"),
    ],
)
def test_what_is_not_carried_out_is_named(read, config, named):
    with pytest.raises(ConfigError, match=named):
        read(config)


def test_variables_of_accelerate_fill_in_a_deepspeed_file(tmp_path):
    path = tmp_path / "zero.json"
    path.write_text(json.dumps({"zero_optimization": {"stage": "auto"}, "gradient_clipping": "auto"}), "utf-8-sig")
    variables = {"ACCELERATE_DEEPSPEED_ZERO_STAGE": "3", "ACCELERATE_GRADIENT_CLIPPING": "0.5"}
    assert read_variables(variables) is None
    variables |= {"ACCELERATE_USE_DEEPSPEED": "true", "ACCELERATE_DEEPSPEED_ZERO3_INIT": "false"}
    for more in ({}, {"ACCELERATE_DEEPSPEED_CONFIG_FILE": str(path)}):
        sharding = read_variables(variables | more)
        assert (sharding.origin, sharding.clip_norm, sharding.efficient_loading) == ("DeepSpeed ZeRO-3", 0.5, False)


@pytest.mark.parametrize("warmup", [{"warmup_num_steps": 1}, {"warmup_num_steps": 5, "warmup_type": "linear"}, {}])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("WarmupLR", {}),
        ("WarmupLR", {"warmup_min_lr": 1e-4, "warmup_max_lr": 0.02}),
        ("WarmupDecayLR", {"total_num_steps": 12, "warmup_min_lr": 1e-4}),
        ("WarmupCosineLR", {"total_num_steps": 12, "warmup_min_ratio": 0.1}),
    ],
)
def test_a_scheduler_section_has_the_rates_of_deepspeed(kind, options, warmup):
    import_deepspeed()
    from deepspeed.runtime import lr_schedules

    options = {"warmup_num_steps": 4} | options | warmup
    section = {"type": kind, "params": dict.fromkeys(options, "auto")}
    weight = nn.Parameter(torch.ones(1))
    ours = make_optimizer({"type": "SGD", "params": {"lr": "auto"}}, [weight], {"lr": 0.03})
    theirs = torch.optim.SGD([weight], lr=0.03)
    schedulers = make_scheduler(section, ours, options), getattr(lr_schedules, kind)(theirs, **options)
    for _ in range(15):
        assert ours.param_groups[0]["lr"] == theirs.param_groups[0]["lr"]
        ours.step()
        for scheduler in schedulers:
            scheduler.step()
