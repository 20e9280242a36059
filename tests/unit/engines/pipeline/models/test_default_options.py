"""Each architecture that the manual lists trains with its default options, only smaller."""

import pytest
import torch
from support.huggingface import ROWS, SHAPE
from support.lazy import Lazy, needs
from support.stages import compute, layers_of, same_sums, sums_of, whole_stage
from torch import nn

from elaswave.config import Model
from elaswave.engines.pipeline.layers.dropout import KeyedDropout, use_keyed_dropouts
from elaswave.engines.pipeline.models.build import adapt, build_model
from elaswave.engines.pipeline.models.cutting import find_cuts, shell_of
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.lab.bench.workloads.workload import WholeModel

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
HEADS = {"num_key_value_heads": 2, "head_dim": 8}
SIZES = {
    "llama": {},
    "qwen3": HEADS,
    "qwen3_moe": HEADS | {"num_experts": 16, "moe_intermediate_size": 8},
    "gemma": HEADS,
    "gemma2": HEADS,
    "gemma3_text": HEADS,
    "gpt2": {},
    "deepseek_v3": {"num_hidden_layers": 4, "n_routed_experts": 32, "moe_intermediate_size": 8}
    | {"num_key_value_heads": 4, "q_lora_rank": 8, "kv_lora_rank": 8},
}


def make_model(kind):
    torch.manual_seed(1)
    return transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(kind, **SHAPE | SIZES[kind]))


@pytest.mark.parametrize("origin", ["config", "script"])
@pytest.mark.parametrize("kind", SIZES)
def test_it_computes_the_stock_logits_and_trains_alike_wherever_it_is_cut(kind, origin, tmp_path):
    stock = make_model(kind).eval()
    stock.save_pretrained(tmp_path)

    def layers():
        if origin == "script":
            return layers_of(LoadedLM(make_model(kind), checks_loss=True))
        return layers_of(build_model(Model(name="transformers", path=str(tmp_path), sequence_length=16), 1))

    torch.testing.assert_close(WholeModel(layers()).eval()(ROWS), stock(ROWS).logits, rtol=1e-5, atol=1e-6)
    alone, *two = (whole_stage(layers()) for _ in range(3))
    depth = alone.layers.num_layers
    assert depth == stock.config.num_hidden_layers + 3
    assert compute([alone], [(0, 0, depth)], 0) == compute(two, [(0, 0, 2), (1, 2, depth)], 0)
    assert same_sums(sums_of([alone]), sums_of(two))


def test_placeholders_have_the_attributes_of_what_they_replace():
    model = make_model("gpt2")
    trunk = shell_of(model, find_cuts(model, "model")[0], "lm_head").transformer
    assert trunk.drop.p == 0.1
    assert trunk.wte.num_embeddings == 256
    assert trunk.wpe.embedding_dim == 32
    assert trunk.ln_f.eps == 1e-5
    assert not [*trunk.parameters()]


def test_a_keyed_dropout_keeps_attributes_and_hooks():
    model = nn.Sequential(nn.Dropout(0.3))
    model[0].label = "mine"
    model[0].register_forward_hook(lambda module, inputs, output: output + 1)
    use_keyed_dropouts(model.eval(), 0)
    assert isinstance(model[0], KeyedDropout)
    assert model[0].p == 0.3
    assert model[0].label == "mine"
    assert model[0].training is False
    assert model(torch.zeros(1)).item() == 1


def test_an_adapter_is_trained_by_a_module_that_reads_its_weight():
    attention = nn.MultiheadAttention(8, 2)
    adapter = adapt(attention, ["out_proj"], rank=2, alpha=2)["out_proj"]
    attention(*torch.randn(3, 5, 8))[0].sum().backward()
    assert adapter.in_features == 8
    assert adapter.up.grad.any()
