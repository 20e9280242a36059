"""Prints what becomes of torchtitan's features whose kernels need GPUs."""

import support.frameworks.titan_on_cpu  # noqa: F401

# isort: split
from unittest.mock import patch

import torch
from support.frameworks.titan_recipes import experts, llama
from torch._inductor import config as inductor
from torch._inductor.virtualized import V
from torchtitan.models import llama3
from torchtitan.models.common.attention import FlexAttention

from elaswave.integrations.torchtitan import recipe
from elaswave.integrations.torchtitan.flex_tiles import use_default_tiles
from elaswave.integrations.torchtitan.trainer import Trainer

for dispatch in ("standard", "deepep"):
    config = experts(4, dispatch)
    config.parallelism.expert_parallel_degree = 2
    print(f"{dispatch}:", *recipe.refusals(config, Trainer, Trainer))  # noqa: T201

for degree in (1, 2):
    config = llama()
    config.model_spec = llama3.model_registry("debugmodel", tp_gemm_backend="dist_gemm")
    config.compile.enable_async_tensor_parallel = True
    config.parallelism.tensor_parallel_degree = degree
    print(f"tp {degree}:", *recipe.refusals(config, Trainer, Trainer))  # noqa: T201

for changes in (list, lambda: use_default_tiles(config)):
    told = changes()
    is_tuned = FlexAttention._compiled_flex_attn.get_compiler_config()["max_autotune"]
    with patch("torch.cuda.get_device_capability", return_value=(9, 0)), inductor.patch(max_autotune=is_tuned):
        first, *_ = V.choices.get_flex_attention_bwd_configs(128, torch.bfloat16, "cuda")
    print(f"tiles {first.block_m1} x {first.block_n1}:", *told)  # noqa: T201
