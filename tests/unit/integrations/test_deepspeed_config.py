"""A ds_config.json means here what it means there, for any number of ranks; what has no counterpart is refused."""

import json

import pytest

from elaswave.config import load
from elaswave.engines.deepspeed.settings import (
    Batch,
    batch_of,
    check_engine,
    fitting_rank_counts,
    overrides_for,
    overrides_of,
    read,
    solve_elasticity,
)
from elaswave.errors import ConfigError

TOTAL, MICRO, STEPS = "train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"
ADAM = {"optimizer": {"type": "AdamW", "params": {"lr": 0.01}}}
BATCH = Batch(train_batch_size=12, micro_batch_size=2)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({TOTAL: 12}, (12, 4)),
        ({TOTAL: 12, MICRO: 2}, (12, 2)),
        ({TOTAL: 12, STEPS: 2}, (12, 2)),
        ({MICRO: 2}, (6, 2)),
        ({MICRO: 2, STEPS: 4}, (24, 2)),
        ({TOTAL: 12, MICRO: 2, STEPS: 2}, (12, 2)),
        ({TOTAL: 16, MICRO: 2, STEPS: 2}, (16, 2)),  # of four ranks
        ({TOTAL: 14, MICRO: 2}, (14, 2)),  # seven micro-batches for three ranks
    ],
)
def test_two_sizes_tell_the_third(given, expected):
    batch = batch_of(given, 3)
    assert (batch.train_batch_size, batch.micro_batch_size) == expected


@pytest.mark.parametrize(
    ("given", "key"),
    [({}, TOTAL), ({TOTAL: 12, MICRO: 2, STEPS: 4}, TOTAL), ({TOTAL: "auto"}, TOTAL), ({MICRO: 0}, MICRO)],
)
def test_sizes_that_contradict_are_refused(given, key):
    with pytest.raises(ConfigError) as caught:
        batch_of(given, 3)
    assert caught.value.key == key


def test_an_elasticity_block_has_the_batch_that_deepspeed_found():
    elastic = {"enabled": True, "max_train_batch_size": 2000, "micro_batch_sizes": [2, 4, 6], "min_gpus": 1}
    assert solve_elasticity(elastic) == Batch(train_batch_size=1680, micro_batch_size=6)
    assert len(fitting_rank_counts(1680, [2, 4, 6], 1, 10000)) == 32  # as DeepSpeed 0.19.7 says
    assert batch_of({"elasticity": elastic, TOTAL: 7}, 59).num_micro_batches == 280


def test_the_trainer_gets_the_same_settings():
    settings = {
        **ADAM,
        TOTAL: 12,
        "bf16": {"enabled": True},
        "gradient_clipping": 0.5,
        "zero_optimization": {"stage": 2, "overlap_comm": True, "retain_gpu_grad_partition_until_step": True},
        "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 5}},
        "pipeline": {"stages": 2},
        "steps_per_print": 10,
    }
    config = load(None, overrides_for(settings, BATCH))
    assert config.training.train_batch_size == 12
    assert config.training.clip_norm == 0.5
    assert config.training.precision == "bf16"
    assert config.optimizer.lr == 0.01
    assert config.optimizer.beta2 == 0.999
    assert config.optimizer.decay == "all"
    assert config.optimizer.scheduler == "deepspeed.runtime.lr_schedules:WarmupLR"
    assert config.optimizer.scheduler_options == {"warmup_num_steps": 5}
    assert config.parallelism.stages == 2
    assert overrides_for({**ADAM, "gradient_clipping": None, "scheduler": None}, BATCH) == overrides_for(ADAM, BATCH)


@pytest.mark.parametrize(
    ("block", "key"),
    [
        ({"zero_optimization": {"stage": 3}}, "zero_optimization.stage"),
        (
            {"zero_optimization": {"stage": 1, "offload_optimizer": {"device": "cpu"}}},
            "zero_optimization.offload_optimizer",
        ),
        ({"fp16": {"enabled": True}}, "fp16.enabled"),
        ({"optimizer": {"type": "Lamb"}}, "optimizer.type"),
        ({"optimizer": {"type": "Adam", "params": {"amsgrad": True}}}, "optimizer.params.amsgrad"),
        *(
            ({"optimizer": {"type": "Adam", "params": params}}, "optimizer.params.bias_correction")
            for params in ({"bias_correction": False}, {"bias_correction": False, "adam_w_mode": False})
        ),
        ({"compression_training": {"weight_quantization": {"on": 1}}}, "compression_training"),
        ({"quantization": {"subchannel": {"int8": {"enabled": True}}}}, "quantization"),
    ],
)
def test_what_the_trainer_does_not_do_is_refused_by_name(block, key):
    with pytest.raises(ConfigError) as caught:
        overrides_for({**ADAM, **block}, BATCH)
    assert caught.value.key == key


def test_a_pipeline_clips_by_default_and_needs_no_monitor():
    overrides = overrides_for({**ADAM, "wandb": {"enabled": True}}, BATCH)
    assert "--training.clip_norm=1.0" in overrides


def test_asking_for_the_usual_bias_correction_changes_nothing():
    plain, asked = ({"optimizer": {"type": "Adam", "params": params}} for params in ({}, {"bias_correction": True}))
    assert overrides_for(asked, BATCH) == overrides_for(plain, BATCH)


def test_an_engine_is_elastic_with_zero_1_and_2():
    check_engine({"zero_optimization": {"stage": 1}, "fp16": {"enabled": False}})
    for block in (
        {},
        {"zero_optimization": {"stage": 3}},
        {"zero_optimization": {"stage": 1}, "fp16": {"enabled": True}},
        {"zero_optimization": {"stage": 1}, "quantization": {"torchao": {"fp8": {"enabled": True}}}},
        {"zero_optimization": {"stage": 1}, "hifloat8": {"enabled": True}},
    ):
        with pytest.raises(ConfigError):
            check_engine(block)


def test_deepspeed_judges_every_size_of_the_job():
    pytest.importorskip("deepspeed", reason="needs pip install '.[deepspeed]'")
    from elaswave.engines.deepspeed.settings import validate

    batch = Batch(train_batch_size=14, micro_batch_size=2)
    validate({**ADAM, "elasticity": {"enabled": True}}, batch, range(1, 5))
    with pytest.raises(ConfigError, match="DeepSpeed refuses it"):
        validate({**ADAM, "zero_optimization": {"stagee": 1}}, batch, range(1, 5))


def test_a_file_is_read_as_deepspeed_reads_it(tmp_path):
    path = tmp_path / "ds_config.json"
    path.write_bytes('{\r\n  # ours\r\n  "train_batch_size": 12,  // samples\r\n}\r\n'.encode("utf-8-sig"))
    assert read(path) == {TOTAL: 12}


def test_a_key_that_comes_twice_is_refused(tmp_path):
    path = tmp_path / "ds_config.json"
    path.write_text('{"optimizer": {"params": {"lr": 0.1, "lr": 0.01}}}')
    with pytest.raises(ConfigError, match="'lr' comes twice"):
        read(path)


def config_with(settings, folder, *given):
    """Return the config that `elaswave launch` makes of a TOML file and these settings of DeepSpeed."""
    pytest.importorskip("deepspeed", reason="needs pip install '.[deepspeed]'")
    (folder / "job.toml").write_text(
        "training = {steps = 30, train_batch_size = 8, micro_batch_size = 4, clip_norm = 0.5}\n"
        "optimizer = {beta1 = 0.8, beta2 = 0.9, eps = 1e-7, weight_decay = 0.05, warmup_steps = 7}"
    )
    (folder / "ds.json").write_text(json.dumps(settings))
    return load(
        folder / "job.toml", [*overrides_of(str(folder / "ds.json"), 2, str(folder / "job.toml"), given), *given]
    )


FOR_TRAINER = {
    **dict.fromkeys((TOTAL, MICRO, STEPS, "gradient_clipping"), "auto"),
    "fp16": {"enabled": "auto"},
    "bf16": {"enabled": "auto"},
    "zero_optimization": {"stage": 2, "reduce_bucket_size": "auto"},
}


def test_auto_has_the_value_of_the_config(tmp_path):
    params = {"lr": 0.002, "betas": [0.8, 0.9], "eps": 1e-7, "weight_decay": 0.05}
    rates = {"warmup_max_lr": 0.002, "warmup_num_steps": 7, "total_num_steps": 30}

    def blocks(params, rates):
        return {
            "optimizer": {"type": "AdamW", "params": params},
            "scheduler": {"type": "WarmupDecayLR", "params": rates},
        }

    auto = FOR_TRAINER | blocks(dict.fromkeys(params, "auto"), dict.fromkeys([*rates, "warmup_min_lr"], "auto"))
    numbers = {TOTAL: 8, MICRO: 4, "gradient_clipping": 0.5} | blocks(params, rates)
    assert config_with(auto, tmp_path, "--optimizer.lr=2e-3") == config_with(numbers, tmp_path)


def test_an_auto_rate_is_that_of_a_pretrained_model(tmp_path):
    for name in ("config.json", "model.safetensors"):
        (tmp_path / name).touch()
    (tmp_path / "ds.json").write_text(json.dumps({TOTAL: 8, "optimizer": {"type": "AdamW", "params": {"lr": "auto"}}}))
    assert "--optimizer.lr=2e-05" in overrides_of(str(tmp_path / "ds.json"), 2, given=[f"--model.path={tmp_path}"])


def test_a_file_that_leaves_all_to_the_trainer_changes_nothing(tmp_path):
    assert config_with(FOR_TRAINER, tmp_path).model_dump() == load(tmp_path / "job.toml").model_dump()


def test_two_sizes_of_the_file_decide_a_third_that_is_auto(tmp_path):
    assert config_with(FOR_TRAINER | {MICRO: 3, STEPS: 5}, tmp_path).training.train_batch_size == 30


@pytest.mark.parametrize(
    ("in_toml", "in_json", "given", "replicas"),
    [(1, "auto", (), 4), (2, "auto", (), 2), (2, 4, (), 1), (1, 4, ("--parallelism.stages", "2"), 2), (8, 8, (), 1)],
)
def test_a_batch_grows_with_the_replicas_wherever_the_stages_are_set(in_toml, in_json, given, replicas, tmp_path):
    pytest.importorskip("deepspeed", reason="needs pip install '.[deepspeed]'")
    (tmp_path / "job.toml").write_text(f"[parallelism]\nstages = {in_toml}")
    (tmp_path / "ds.json").write_text(json.dumps({**ADAM, MICRO: 2, STEPS: 3, "pipeline": {"stages": in_json}}))
    overrides = overrides_of(str(tmp_path / "ds.json"), 4, str(tmp_path / "job.toml"), given)
    assert f"--training.train_batch_size={6 * replicas}" in overrides
