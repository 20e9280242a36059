"""Layers are prepared by one list of transforms, and models have one protocol."""

import pytest
import torch
from support.lazy import Lazy, needs
from support.models.groups import Group, assert_alike, token_batches
from support.models.rounding import RoundedGPT
from torch import nn

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.config import Model
from elaswave.engines.pipeline.layers import split_backward
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.split_backward import DeferredProducts, backward
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.models.huggingface import CausalLM

transformers = Lazy("transformers")
SIZES = Model(layers=2, width=24, heads=6, sequence_length=7, vocabulary=257)
TWO = Degrees(tensor=2)


def test_a_further_transform_works_within_a_groups_collectives():
    batches = token_batches(1, 257)
    rounded = Group(RoundedGPT(SIZES), NO_GROUPS).run(batches)
    assert_alike(Group(RoundedGPT(SIZES), TWO).run(batches), rounded)
    with pytest.raises(AssertionError):
        assert_alike(Group(GPT(SIZES), TWO).run(batches), rounded, 1e-2)


@pytest.mark.parametrize("degrees", [NO_GROUPS, TWO], ids=str)
def test_transformed_linear_modules_keep_their_split_backward(degrees, monkeypatch):
    group = Group(RoundedGPT(SIZES), degrees)
    ((tokens, targets),) = token_batches(1, 257)
    deferred = DeferredProducts()
    monkeypatch.setattr(split_backward, "_active_deferred", deferred)  # the ranks are threads, and share it

    def count_gradients(rank: int) -> int:
        model = nn.Sequential(*group.stacks[rank])
        weights = [module.weight for module in model.modules() if isinstance(module, nn.Linear)]
        loss = group.ranks[rank].loss_sum(model(tokens), targets)
        return sum(gradient is not None for gradient in backward([loss], None, weights, deferred))

    assert set(group.together(count_gradients)) == {0}
    assert len(deferred) == (4 * SIZES.layers + 1) * degrees.group_size


def attention_in(model) -> list[list[str]]:
    layers = Layers(model, seed=0, loss=nn.MSELoss())
    skeletons = map(layers.skeleton, range(layers.num_layers))
    return [[type(module).__name__ for module in layers.model.attention_modules(layer)] for layer in skeletons]


def test_a_built_in_model_and_a_plain_list_tell_their_attention_and_their_head():
    assert attention_in(GPT(SIZES)) == [[], ["Block"], ["Block"], []]
    assert f"{GPT.head_name}.weight" in Layers(GPT(SIZES), seed=0).parameter_table.shapes()
    assert attention_in([nn.Linear(2, 2)]) == [[]]


@needs("transformers")
@pytest.mark.parametrize(("kind", "attention"), [("llama", "LlamaAttention"), ("gpt2", "GPT2Attention")])
def test_a_model_of_transformers_tells_them(kind, attention):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "vocab_size": 32}
    with torch.random.fork_rng(devices=[]):
        model = CausalLM(transformers.AutoConfig.for_model(kind, **sizes, bos_token_id=1, eos_token_id=2))
    assert attention_in(model) == [[], [attention], [attention], [], []]
    assert model.head_name == "lm_head"
    assert set(model.attention_heads()) == {2}
