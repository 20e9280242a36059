"""What scripts ask of FSDP and DeepSpeed ZeRO: no key of a config gets lost, and torch has DeepSpeed's results."""

import dataclasses
import json
import pickle

import pytest
import torch
from support import warm
from support.lazy import Lazy
from torch import nn

from elaswave.engines.deepspeed.library import import_deepspeed
from elaswave.errors import ConfigError
from elaswave.integrations.sharding.added_attributes import add_attribute
from elaswave.integrations.sharding.fsdp import read_fsdp
from elaswave.integrations.sharding.model import blocks_of
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.request import Groups, Sharding, Wrapping
from elaswave.integrations.sharding.variables import read_variables
from elaswave.integrations.sharding.zero import read_zero

transformers = Lazy("transformers")
arguments = Lazy("elaswave.integrations.training_arguments")
request = Lazy("elaswave.integrations.trainer.request")

PARALLEL = {"ACCELERATE_USE_PARALLELISM_CONFIG": "true"}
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
        (
            {"dp_shard_size": "4", "cp_size": "2", "cp_comm_strategy": "alltoall"},
            [],
            {"groups": Groups(context=2, shards=4, rotation="alltoall")},
        ),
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
    assert (sharding.bf16, sharding.clip_norm, sharding.zero.batch_size, sharding.zero.accumulation_steps) == (
        None,
    ) * 4
    assert (sharding.offload, sharding.reshard_after_forward, sharding.efficient_loading) == (True,) * 3
    import_deepspeed()
    from deepspeed.runtime.constants import GRADIENT_CLIPPING_DEFAULT

    assert read_zero({"zero_optimization": {"stage": 2}}).clip_norm == GRADIENT_CLIPPING_DEFAULT


@pytest.mark.parametrize(
    ("read", "config", "named"),
    [
        (read_fsdp, {"xla": True}, "xla"),
        (read_fsdp, {"new_option": "on", "newer_option": 7}, "new_option.*newer_option"),
        (read_fsdp, {"sp_size": 2}, "sp_size"),
        (read_variables, PARALLEL | {"PARALLELISM_CONFIG_CP_SIZE": "2"}, "cp_size.*needs FSDP"),
        (read_variables, PARALLEL | {"PARALLELISM_CONFIG_TP_SIZE": "2", "ACCELERATE_USE_FSDP": "1"}, "tp_size"),
        (read_variables, PARALLEL | {"PARALLELISM_CONFIG_SP_SIZE": "2", "ACCELERATE_USE_DEEPSPEED": "1"}, "sp_size"),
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
        assert sharding.origin == "DeepSpeed ZeRO-3"
        assert sharding.clip_norm == 0.5
        assert sharding.efficient_loading is False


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


@pytest.mark.slow
def test_optimizer_sections_train_as_deepspeed_does(tmp_path):
    """With `torch_adam`, as DeepSpeed's own kernels need a compiler. The first config clips by default."""
    schedule = {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 3, "total_num_steps": 8, "warmup_max_lr": 0.1}}
    usual = {"train_batch_size": 2, "zero_optimization": {"stage": 2}, "zero_allow_untested_optimizer": True}
    configs = [
        usual | {"optimizer": {"type": kind, "params": {"lr": 0.1, **params}}, "scheduler": schedule, **more}
        for kind, params, more in (
            ("Adam", {"torch_adam": True}, {}),
            ("Adam", {"torch_adam": True, "adam_w_mode": False, "weight_decay": 0.3}, {"gradient_clipping": 0}),
            ("AdamW", {"torch_adam": True, "betas": [0.8, 0.9], "weight_decay": 0.3}, {"gradient_clipping": 2.0}),
            ("SGD", {"momentum": 0.9}, {"gradient_clipping": 0.5}),
        )
    ]
    output = tmp_path / "weights.json"
    done = warm.run(["-m", "support.frameworks.deepspeed_plain", "sections", "", str(output), json.dumps(configs)], 200)
    assert done.returncode == 0, done.stderr
    for config, expected in zip(configs, json.loads(output.read_text()), strict=True):
        sharding = read_zero(config)
        torch.manual_seed(0)
        model = nn.Linear(4, 3)
        optimizer = make_optimizer(sharding.optimizer, model.parameters(), {})
        scheduler = make_scheduler(sharding.scheduler, optimizer, {})
        for x in torch.randn(8, 2, 4):
            model(x).square().sum().backward()
            nn.utils.clip_grad_norm_(model.parameters(), sharding.clip_norm or torch.inf)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        torch.testing.assert_close(model.weight.detach(), torch.tensor(expected))


def test_a_block_has_no_shared_weight_and_no_output_layer():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1}
    text = {"vocab_size": 9, "tie_word_embeddings": True, **sizes}
    config = transformers.LlavaConfig(text_config=text, vision_config={"patch_size": 2, "image_size": 4, **sizes})
    model = transformers.LlavaForConditionalGeneration(config)
    model.lm_head.weight = model.get_input_embeddings().weight

    def classes(**fields):
        return {type(block).__name__ for block in blocks_of(model, Sharding(**fields))}

    assert classes() >= {"LlamaDecoderLayer", "CLIPEncoderLayer"}
    by_size = blocks_of(model, Sharding(wrapping=Wrapping.BY_SIZE, min_parameters=1))
    assert model.get_decoder().norm in by_size
    assert not any(parameter is model.lm_head.weight for block in by_size for parameter in block.parameters())
    with pytest.raises(ConfigError, match="GemmaDecoderLayer"):
        classes(block_classes=("GemmaDecoderLayer",))


def test_training_arguments_hide_their_sharding_from_transformers_and_keep_it_in_copies(tmp_path):
    path = tmp_path / "zero.json"
    path.write_text(json.dumps(ZERO3 | {"gradient_clipping": 0.25, "train_batch_size": 32}))
    args = arguments.TrainingArguments(use_cpu=True, bf16=True, max_grad_norm=0.25, deepspeed=str(path))
    assert args.deepspeed is None
    assert args.deepspeed_plugin is None
    assert args.max_grad_norm == 0.25
    for copy in (dataclasses.replace(args, seed=1), pickle.loads(pickle.dumps(args))):
        assert request.take_sharding(copy) == dataclasses.replace(read_zero(json.loads(path.read_text())), bf16=True)


@pytest.mark.parametrize(
    ("key", "agrees", "differs"),
    [
        ("train_batch_size", 32, 16),
        ("gradient_clipping", 1, 0.5),
        ("optimizer.params.lr", 2e-5, 1e-3),
        ("optimizer.params.betas", [0.9, 0.999], [0.9, 0.95]),
        ("optimizer.params.weight_decay", 0, 0.1),
        ("scheduler.params.total_num_steps", 1000, 10),
        ("scheduler.params.warmup_num_steps", 1, 50),
        ("scheduler.params.warmup_max_lr", 2e-5, 1e-3),
    ],
)
def test_a_config_that_contradicts_the_arguments_is_refused(key, agrees, differs):
    def check(value):
        config = {"optimizer": {"type": "AdamW", "params": {}}}
        config["scheduler"] = {"type": "WarmupDecayLR", "params": {"total_num_steps": "auto"}}
        *section, name = key.split(".")
        (config[section[0]]["params"] if section else config)[name] = value
        args = arguments.TrainingArguments(use_cpu=True, learning_rate=2e-5, deepspeed=config)
        request.check_agreement(request.take_sharding(args), args, workers=4, max_steps=1000)

    check("auto")
    check(agrees)
    with pytest.raises(ConfigError, match=f"{key} = .*: the TrainingArguments have"):
        check(differs)


@pytest.mark.parametrize(
    ("stage", "checks", "in_bf16", "skips"),
    [(2, None, True, True), (1, False, True, False), (1, False, False, True), (3, True, True, False)],
)
def test_zero_1_and_2_skip_overflows_unless_bf16_turns_that_off(stage, checks, in_bf16, skips):
    zero = read_zero({"zero_optimization": {"stage": stage}, "bf16": {"check_grad_overflow": checks}}).zero
    assert zero.skips_overflows(in_bf16=in_bf16) is skips


def test_only_its_owner_lists_an_attribute_of_deepspeed():  # torch.compile reads all that `dir` lists
    owner, other = (kind := type("Model", (nn.Module,), {}))(), kind()
    add_attribute(kind, "ds_id", [owner], id)
    assert {*dir(owner)} - {*dir(other)} == {"ds_id"}


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_adam_is_fused_on_a_gpu(device):
    optimizer = make_optimizer({"type": "Adam"}, [nn.Parameter(torch.ones(1))], {}, device)
    assert bool(optimizer.defaults["fused"]) is (device == "cuda")


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"fsdp": True, "fp16": True}, "fp16"),
        ({"fsdp": True, "optim": "paged_ademamix_32bit"}, "paged_ademamix_32bit.*can't be sharded"),
        ({"deepspeed": ZERO3, "optim": "galore_adamw_8bit"}, "galore_adamw_8bit.*can't be sharded"),
        ({"fsdp": True, "fsdp_config": '{"xla": true}'}, "xla"),
        ({"fsdp": True, "deepspeed": ZERO3}, "excludes deepspeed"),
        ({"deepspeed": "missing.json"}, "missing.json.*cannot be read"),
        ({"deepspeed": {"bf16": {"enabled": False}}, "bf16": True}, "turns it off"),
    ],
)
def test_training_arguments_name_what_is_not_carried_out(given, named):
    with pytest.raises(ConfigError, match=named):
        arguments.TrainingArguments(use_cpu=True, **given)
