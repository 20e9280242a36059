"""The first cut of well-known models is the best one by the products that a token needs."""

from itertools import pairwise

import pytest
import torch
from support.huggingface import SHAPE
from support.lazy import Lazy, needs

from elaswave.config import Parallelism
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.active_experts import active_experts
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.engines.pipeline.planner.pipeline_resharding import CutKind, cuts_of

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
# Blocks, width, heads, heads of keys, size of a head, hidden units that a token passes, experts, words, and stages.
MODELS = {
    "Llama-3-8B": (32, 4096, 32, 8, 128, 14336, 0, 128256, [2]),
    "Llama-3-70B": (80, 8192, 64, 8, 128, 28672, 0, 128256, [4, 8]),
    "Qwen3-30B-A3B": (48, 2048, 32, 4, 128, 8 * 768, 128, 151936, [8]),
}
SCALE = 32  # widths and words are divided by this, which keeps the proportions of all matrices but the routers'


def slowest(costs, bounds, stages):
    chunks = [sum(costs[start:stop]) for start, stop in pairwise(bounds)]
    return max(sum(chunks[stage::stages]) for stage in range(stages))


@pytest.mark.parametrize("name", MODELS)
def test_the_slowest_stage_is_as_fast_as_whole_blocks_allow(name):
    blocks, width, heads, key_heads, head_size, hidden, experts, words, all_stages = MODELS[name]
    options = {"num_hidden_layers": 1, "hidden_size": width // SCALE, "vocab_size": words // SCALE}
    options |= {"num_attention_heads": heads, "num_key_value_heads": key_heads, "head_dim": head_size // SCALE}
    if experts:
        options |= {"num_experts": experts, "num_experts_per_tok": 8, "moe_intermediate_size": hidden // 8 // SCALE}
    config = transformers.AutoConfig.for_model(
        "qwen3_moe" if experts else "llama", intermediate_size=hidden // SCALE, **options
    )
    first, planned, *last = Layers(CausalLM(config), seed=0).profile().costs
    planned -= experts * (width // SCALE) * (1 - 1 / SCALE)
    moving = 3 * hidden if experts else 0  # the rows of experts as small as these cost as much as their products
    block = width * (2 * (heads + key_heads) * head_size + 3 * hidden + moving + experts)
    assert (planned - first) * SCALE**2 == pytest.approx(block)
    costs = [0, *[block] * blocks, 0, width * words]
    for stages in all_stages:
        best = min(max(costs[-1] + n * block, -(-(blocks - n) // (stages - 1)) * block) for n in range(blocks))
        for chunks in (1, 2) if experts else (1, 2, 4):  # a head of several chunks' cost stalls any schedule
            parallel = Parallelism(stages=stages, virtual_stages=chunks)
            bounds = cuts_of((1,) * stages, 32, parallel, (first, *[planned] * blocks, *last), CutKind.WHOLE)[0]
            # Each of the last stage's other chunks has at least one block.
            assert slowest(costs, bounds, stages) == max(best, costs[-1] + (chunks - 1) * block), (stages, chunks)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("qwen3_moe", {"num_experts": 8, "num_experts_per_tok": 3}),
        ("aria_text", {"moe_num_experts": 8, "moe_topk": 3}),
        ("gemma4_text", {"enable_moe_block": True, "num_experts": 8, "top_k_experts": 3, "moe_intermediate_size": 8}),
    ],
)
def test_the_active_experts_are_found_whatever_their_config_calls_them(kind, options):
    config = transformers.AutoConfig.for_model(kind, num_key_value_heads=4, **SHAPE, **options)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    assert active_experts(model) == 3
