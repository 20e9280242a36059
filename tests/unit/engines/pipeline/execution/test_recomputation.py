"""Recomputation covers the share of layers that is asked for, may keep attention, and changes no bit."""

from collections import Counter

import pytest
import torch
from support.stages import VOCABULARY, compute, same_sums, sums_of, whole_stage
from torch import nn
from torch.nn import functional
from transformers import LlamaConfig

from elaswave.config import from_mapping, load
from elaswave.engines.pipeline.execution import recomputation
from elaswave.engines.pipeline.layers import compilation
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import changes_in

BLOCKS = 4
FLASH = "aten::_scaled_dot_product_flash_attention_for_cpu"


@pytest.fixture(scope="module")
def llama():
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "vocab_size": VOCABULARY}
    return CausalLM(LlamaConfig(num_hidden_layers=BLOCKS, **sizes))


def train(model, **options):
    """The sums of two micro-batches, and the kernels that the second has run."""
    worker = whole_stage(Layers(model, seed=0), **options)
    way = [(0, 0, worker.layers.num_layers)]
    compute([worker], way, 0)
    with torch.autograd.profiler.profile() as profile:
        compute([worker], way, 1)
    # A dispatch mode shows an operator once more, around its own work, also if it runs no kernel.
    kernels = [x.name for x in profile.function_events if all(y.name != "PythonDispatchMode" for y in x.cpu_children)]
    return sums_of([worker]), Counter(kernels)


@pytest.mark.parametrize("share", [0.1, 0.25, 0.5, 0.7, True, False])
def test_every_stage_of_every_cut_recomputes_its_share(share):
    training = from_mapping({"training": {"activation_checkpointing": share}}).training
    for start in range(30):
        for length in range(1, 30):
            assert abs(sum(map(training.recomputes, range(start, start + length))) - share * length) < 1 + 1e-9


@pytest.mark.parametrize(("word", "value"), [("true", True), ("1", True), ("false", False), ("0.25", 0.25)])
def test_the_setting_is_a_switch_or_a_share(word, value):
    assert load(None, [f"--training.activation_checkpointing={word}"]).training.activation_checkpointing == value


@pytest.mark.parametrize("word", ["12", "-0.5", "selective"])
def test_any_other_value_is_refused(word):
    with pytest.raises(ConfigError, match=r"training\.activation_checkpointing = .*true, false or a share below 1"):
        load(None, [f"--training.activation_checkpointing={word}"])


@pytest.mark.parametrize(("share", "recomputed"), [(True, BLOCKS), (0.5, BLOCKS // 2)])
def test_only_the_share_is_computed_again(llama, share, recomputed):
    expected, before = train(llama)
    sums, kernels = train(llama, checkpointing=share)
    assert same_sums(sums, expected)
    assert (before["aten::silu"], kernels["aten::silu"]) == (BLOCKS, BLOCKS + recomputed)


@pytest.mark.filterwarnings("ignore:The .grad attribute")
@pytest.mark.parametrize("compiles", [False, True])
def test_kept_attention_is_computed_once(llama, monkeypatch, compiles):
    monkeypatch.setattr(compilation, "BACKEND", "aot_eager")
    expected, repeated = train(llama, checkpointing=True, compiles=compiles)
    sums, kernels = train(llama, checkpointing=True, keeps_attention=True, compiles=compiles)
    torch.compiler.reset()
    assert same_sums(sums, expected)
    assert kernels["aten::silu"] == repeated["aten::silu"] >= 2 * BLOCKS
    assert repeated[FLASH] == 2 * BLOCKS
    assert kernels[FLASH] == BLOCKS


def test_a_resume_may_recompute_otherwise_without_a_warning():
    recomputing = {"activation_checkpointing": 0.5, "keep_attention": True}
    before, after = (from_mapping({"training": x}).model_dump(mode="json") for x in ({}, recomputing | {"threads": 2}))
    assert changes_in(before, after, ["training"]) == ["training.threads = 2, was 1"]


def test_attention_with_dropout_is_not_kept():
    flash = torch.ops.aten._scaled_dot_product_flash_attention.default
    policies = [recomputation._keep_attention(None, flash, *"qkv", *rest).name for rest in ((), (0.0, True), (0.1,))]
    assert policies == ["MUST_SAVE", "MUST_SAVE", "MUST_RECOMPUTE"]


def test_a_layer_that_takes_a_gradient_itself_is_recomputed_twice():
    class Slope(nn.Linear):
        def forward(self, x):
            y = functional.linear(x, self.weight).tanh()
            return y + torch.autograd.grad(y.sum(), x, create_graph=True)[0]

    def sums(checkpointing):
        torch.manual_seed(0)
        layers = [nn.Embedding(VOCABULARY, VOCABULARY), Slope(VOCABULARY, VOCABULARY, bias=False)]
        worker = whole_stage(Layers(layers, seed=0, loss=lambda y, _: y.square().sum()), checkpointing=checkpointing)
        compute([worker], [(0, 0, 2)], 0)
        return sums_of([worker])

    assert same_sums(sums(True), sums(False))
