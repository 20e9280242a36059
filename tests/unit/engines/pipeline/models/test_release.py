"""An export is ready for release: a mean in any dtype, with all of its model, from the checkpoint alone."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from support.huggingface import ROWS, SHAPE, save_config
from support.lazy import Lazy, needs
from support.scripts.pretrained_script import BIAS, KINDS, balance, make_model, make_samples, with_lora
from support.scripts.pretrained_script import train as train_by_script

from elaswave.cli import export
from elaswave.config import from_mapping
from elaswave.engines.pipeline.export.original import add_to_files, without_place
from elaswave.errors import ConfigError
from elaswave.train import train

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
FIRST, SECOND = "saved/step-00000001", "saved/step-00000002"
SETTINGS = {
    "training": {"steps": 2, "train_batch_size": 2, "micro_batch_size": 2},
    "checkpoint": {"folder": "saved", "every_steps": 1},
    "run": {"progress": False},
}
HEAD = {"mtp.fc.weight": torch.arange(6.0).view(2, 3), "mtp.layers.0.mlp.experts.down_proj": torch.ones(2, 2, 2)}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path / "run"))


def tune(**model):
    np.save("tokens.npy", np.arange(3, 60, dtype=np.uint16))
    sections = {
        "model": {"name": "transformers", "path": "base", "sequence_length": 8, **model},
        "data": {"source": "tokens", "path": "tokens.npy"},
        "optimizer": {"lr": 0.01, "schedule": "constant", "warmup_steps": 0},
    }
    train(from_mapping(SETTINGS | sections))


def loaded(*words):
    export.run([*words, "out", "--transformers"])
    model, report = transformers.AutoModelForCausalLM.from_pretrained("out", output_loading_info=True)
    assert not report["missing_keys"]
    return model


def flat(*words):
    export.run([*words, "flat.safetensors"])
    return {name: tensor.clone() for name, tensor in load_file("flat.safetensors").items()}


def test_a_mean_in_bfloat16_needs_no_original_and_keeps_the_biases_exact():
    original = make_model("deepseek_v3")
    biases = {name: x.copy_(4 + torch.rand_like(x)) for name, x in original.state_dict().items() if BIAS in name}
    original.save_pretrained("base")
    tune()
    shutil.rmtree("base")
    first, second = flat(FIRST), flat(SECOND)
    expected = {name: ((x.double() + second[name]) / 2).float().bfloat16() for name, x in first.items()} | biases
    options = ["--average", "--dtype", "bfloat16", FIRST, SECOND]
    torch.testing.assert_close(flat(*options), expected, rtol=0, atol=0)
    model = loaded(*options)
    assert model.dtype is torch.bfloat16
    routers = {name: ((x.double() + second[name]) / 2).float() for name, x in first.items() if ".gate.weight" in name}
    torch.testing.assert_close(dict(model.state_dict()), expected | routers, rtol=0, atol=0)


def test_experts_generate_on_a_padded_batch_with_the_config_of_their_training():
    save_config(Path("base"), "qwen3_moe", **KINDS["qwen3_moe"])
    tune(config={"output_router_logits": True, "rms_norm_eps": 0.25})
    model = loaded("saved")
    assert model.config.rms_norm_eps == 0.25
    prompts = torch.tensor([[1, 1, 5, 6], [7, 8, 9, 10]])
    model.generate(prompts, attention_mask=(prompts != 1).long(), min_new_tokens=2, max_new_tokens=2)


def test_an_untrained_head_is_carried_over_or_no_longer_declared(capfd):
    sizes = SHAPE | {"num_hidden_layers": 2, "layer_types": ["full_attention"] * 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model("qwen3_5_text", **sizes, mtp_num_hidden_layers=1)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained("base")
    weights = {name: x.clone() for name, x in load_file("base/model.safetensors").items()}
    save_file(weights | HEAD, "base/model.safetensors", {"format": "pt"})
    tune()
    assert loaded("saved").config.mtp_num_hidden_layers == 1
    torch.testing.assert_close({name: load_file("out/model.safetensors")[name] for name in HEAD}, HEAD)
    save_file(weights, "base/model.safetensors", {"format": "pt"})
    assert loaded("saved").config.mtp_num_hidden_layers == 0
    assert "lacks the untrained mtp.fc.weight" in capfd.readouterr().err


def test_a_head_joins_the_index_of_several_files():
    make_model("llama").save_pretrained("out", max_shard_size="20KB")
    add_to_files([*Path("out").glob("*.safetensors")], HEAD)
    files = json.loads(Path("out/model.safetensors.index.json").read_text())["weight_map"]
    assert all(name in load_file(f"out/{file}") for name, file in files.items())
    assert files.keys() >= HEAD.keys()


@pytest.mark.parametrize(
    ("kind", "names", "lost"),
    [
        ("gpt2", ["wte.weight", "h.0.attn.bias", "h.0.attn.c_attn.weight"], []),
        ("llama", ["lm_head.weight", "model.layers.0.self_attn.rotary_emb.inv_freq"], ["visual.proj.weight"]),
        ("mixtral", ["model.layers.0.block_sparse_moe.experts.1.w1.weight"], []),
        (
            "deepseek_v3",
            ["model.layers.1.mlp.experts.0.up_proj.weight", "model.layers.1.mlp.experts.0.up_proj.weight_scale_inv"],
            ["model.layers.61.mlp.experts.0.up_proj.weight", "model.layers.61.enorm.weight"],
        ),
    ],
)
def test_renamed_tensors_are_not_taken_for_lost(kind, names, lost):
    assert without_place(make_model(kind), [*names, *lost]) == lost


def test_an_adapter_needs_its_own_base_and_has_no_mean():
    pytest.importorskip("peft")
    make_model("llama").save_pretrained("base")
    tune(lora={"r": 2}, config={"rms_norm_eps": 0.25})
    export.run(["saved", "out", "--transformers", "--dtype", "bfloat16"])
    assert {x.dtype for x in load_file("out/adapter_model.safetensors").values()} == {torch.bfloat16}
    assert transformers.AutoConfig.from_pretrained("out/base_config.json").rms_norm_eps == 0.25
    with pytest.raises(ConfigError, match="add_weighted_adapter"):
        flat("--average", FIRST, SECOND)
    make_model("llama", intermediate_size=24).save_pretrained("base")
    with pytest.raises(ConfigError, match="has other weights than the training began with"):
        loaded("saved")


def test_a_scripts_trained_biases_and_frozen_weights_are_exported():
    pytest.importorskip("peft")
    net = with_lora(make_model("deepseek_v3"))
    balance(net)
    train_by_script(net, make_samples(8), from_mapping(SETTINGS))
    torch.testing.assert_close(flat("saved"), dict(net.get_base_model().state_dict()))
    torch.testing.assert_close(loaded("saved")(ROWS).logits, net.eval()(ROWS).logits, rtol=1e-4, atol=1e-5)
