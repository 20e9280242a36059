"""What Accelerate's plugins and Lightning's strategies ask for is read as they would carry it out, or refused."""

from functools import partial
from importlib import import_module
from types import SimpleNamespace

import pytest
import torch
from support.lazy import Lazy, needs
from torch import nn

from elaswave.errors import ConfigError
from elaswave.integrations.sharding.request import Groups, Sharding

pytestmark = needs("dev", "accelerate", "lightning")

accelerate = Lazy("accelerate")
of_trainer = Lazy("lightning.pytorch.strategies")
of_fabric = Lazy("lightning.fabric.strategies")
fsdp = Lazy("torch.distributed.fsdp")
fsdp1 = Lazy("elaswave.integrations.sharding.fsdp1")
plugins = Lazy("elaswave.integrations.accelerate.sharded")
strategies = Lazy("elaswave.integrations.lightning.sharding_options")
tensor_parallel = Lazy("elaswave.integrations.sharding.tensor_parallel")


def divided(style):
    """As `from_pretrained` marks a model with tensor parallelism."""
    model = nn.Linear(2, 2)
    config = SimpleNamespace(distributed_config=SimpleNamespace(tp_size=2, dp_replicate_size=1, fsdp_size=1))
    vars(model).update(_tp_size=2, tp_plan={"weight": style}, config=config)
    return model


def random_model(depth):
    if not depth or torch.rand(()) < 0.2:
        return nn.Linear(3, int(torch.randint(1, 9, ())))
    return nn.Sequential(*(random_model(depth - 1) for _ in range(int(torch.randint(1, 4, ())))))


@pytest.mark.parametrize("seed", range(20))
def test_a_wrap_policy_chooses_the_modules_that_torch_would(seed):
    wrap = import_module("torch.distributed.fsdp.wrap")
    torch.manual_seed(seed)
    model = nn.Sequential(random_model(3), random_model(3))
    policy = partial(wrap.size_based_auto_wrap_policy, min_num_params=10 + 3 * seed)
    is_block = fsdp1.wrap_policy_of(policy)(model)
    chosen = [*filter(is_block, [*model.modules()][1:])]
    by_torch = []
    wrap._recursive_wrap(model, policy, lambda module: by_torch.append(module) or module, set(), set(), True)
    assert {*chosen} == {*by_torch}


def test_the_options_of_plugins_are_carried_out():
    plugin = accelerate.FullyShardedDataParallelPlugin(
        sharding_strategy="SHARD_GRAD_OP", auto_wrap_policy="size_based_wrap", min_num_params=7, cpu_offload=True
    )
    sharding = plugins.take_plugins(arguments := {"fsdp_plugin": plugin, "cpu": True}).sharding
    assert arguments == {"cpu": True}
    assert sharding.origin == "FSDP1"
    assert sharding.reshard_after_forward is False
    assert sharding.offload is True
    assert sharding.wrapping.name == "BY_SIZE"
    assert sharding.min_parameters == 7
    assert sharding.sharded_checkpoints is False

    plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2, mixed_precision_policy="bf16")
    sharding = plugins.take_plugins({"fsdp_plugin": plugin}).sharding
    assert sharding.bf16 is True
    assert sharding.offload is False
    assert sharding.sharded_checkpoints is True

    plugin = accelerate.DeepSpeedPlugin(zero_stage=2, gradient_accumulation_steps=4, offload_optimizer_device="cpu")
    sharding = plugins.take_plugins({"deepspeed_plugin": plugin}).sharding
    assert sharding.origin == "DeepSpeed ZeRO-2"
    assert sharding.zero.accumulation_steps == 4
    assert sharding.offload is True
    assert sharding.clip_norm == 1.0


def test_the_options_of_strategies_are_carried_out():
    for kinds in (of_trainer, of_fabric):
        precision = fsdp.MixedPrecision(torch.bfloat16)
        strategy = kinds.FSDPStrategy(sharding_strategy="HYBRID_SHARD", device_mesh=(2, 4), mixed_precision=precision)
        sharding = strategies.read_strategy(strategy, None).sharding
        assert sharding.shard_size == 4
        assert sharding.bf16 is True
        assert sharding.offload is False
    assert strategies.read_strategy("fsdp_cpu_offload", "bf16-mixed").sharding.offload


@pytest.mark.parametrize(
    ("read", "named"),
    [
        (lambda: strategies.read_strategy("fsdp", "16-mixed"), "precision"),
        (lambda: strategies.read_strategy(of_trainer.FSDPStrategy(param_init_fn=print), None), "param_init_fn"),
        (lambda: strategies.read_strategy(type("Own", (of_fabric.FSDPStrategy,), {})(), None), "Own"),
        (lambda: strategies.read_strategy(of_trainer.ModelParallelStrategy(2, 2), None), "tensor_parallel_size"),
        (lambda: plugins.take_plugins({"parallelism_config": accelerate.ParallelismConfig(cp_size=2)}), "cp_size"),
        (
            lambda: plugins.take_plugins(
                {"deepspeed_plugin": "any", "parallelism_config": accelerate.ParallelismConfig(sp_size=2)}
            ),
            "sp_size",
        ),
        (lambda: tensor_parallel.sharding_for(nn.Linear(2, 2), Sharding(groups=Groups(tensor=2))), "tp_size"),
        (lambda: tensor_parallel.sharding_for(divided("colwise"), Sharding()), "excludes FSDP"),
        (lambda: tensor_parallel.sharding_for(divided("packed_colwise"), None), "packed_colwise"),
        (lambda: tensor_parallel.sharding_for(nn.Sequential(divided("colwise")), None), "adapters"),
        (lambda: plugins.take_plugins({"deepspeed_plugins": {"student": 1, "teacher": 2}}), "student, teacher"),
    ],
)
def test_what_has_no_counterpart_is_refused_by_name(read, named):
    with pytest.raises(ConfigError, match=named):
        read()
