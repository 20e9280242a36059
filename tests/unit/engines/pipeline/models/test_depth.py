"""A layer of a model of transformers costs the same at any depth, and its block gets what the whole model gives it."""

import cProfile
import json
import pstats
from dataclasses import replace

import pytest
import torch
from support.lazy import Lazy, needs

from elaswave.config import Model
from elaswave.engines.pipeline.models.cutting import ModuleLayer, find_cuts, shell_of
from elaswave.engines.pipeline.models.huggingface import CausalLM, from_path
from elaswave.errors import ConfigError

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
TOKENS = torch.arange(3, 27).view(2, 12)


def config_of(kind: str, blocks: int, **options):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_key_value_heads": 2}
    return transformers.AutoConfig.for_model(
        kind, num_hidden_layers=blocks, vocab_size=32, head_dim=8, **sizes, **options
    )


def calls_to_build_and_compute(kind: str, blocks: int) -> list[int]:
    building, computing = cProfile.Profile(), cProfile.Profile()
    with building:
        layers = [spec.build() for spec in CausalLM(config_of(kind, blocks)).layers()]
    with computing:
        torch.nn.Sequential(*layers).eval()(TOKENS)
    return [pstats.Stats(profile).total_calls for profile in (building, computing)]


@pytest.mark.parametrize("kind", ["llama", "gemma2"])
def test_six_times_the_blocks_take_six_times_the_work(kind):
    _, few, many = (calls_to_build_and_compute(kind, blocks) for blocks in (2, 8, 48))  # the first one imports
    assert many[0] < 6.5 * few[0]
    assert many[1] < 6.5 * few[1]


@pytest.mark.parametrize(
    ("kind", "options", "places"),
    [
        ("llama", {}, [0, 0, 0, 0, 0, 0]),
        ("gemma2", {"sliding_window": 4}, [0, 1, 0, 1, 0, 1]),
        ("qwen2", {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 4}, [0, 0, 0, 0, 4, 4]),
    ],
)
def test_a_short_list_of_blocks_gives_the_bits_of_the_whole_one(kind, options, places):
    model = transformers.AutoModelForCausalLM.from_config(config_of(kind, 6, **options)).train()
    short = find_cuts(model, "model")[0]
    assert list(short.places.values()) == places

    def logits_of(parts):
        x = TOKENS
        for number, name in enumerate(parts.layers):
            torch.manual_seed(number)
            x = ModuleLayer(shell_of(model, parts, name), name, parts)(x)
        return x

    assert torch.equal(logits_of(short), logits_of(replace(short, places={})))


@pytest.mark.parametrize(
    ("sizes", "told"),
    [({"num_hidden_layers": 10**6}, "has 1,000,000 blocks"), ({"vocab_size": 10**15}, "parameters exceed the memory")],
)
def test_an_absurd_model_is_refused(tmp_path, sizes, told):
    (tmp_path / "config.json").write_text(json.dumps(config_of("llama", 2).to_dict() | sizes))
    with pytest.raises(ConfigError, match=told):
        from_path(Model(name="transformers", path=str(tmp_path)), has_weights=False)
