"""A layer is built from its own tensors in the files, with the bits of `from_pretrained`, and nothing else is kept."""

import gc
import json
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.huggingface import SHAPE, save_config
from support.lazy import Lazy, needs

from elaswave.base.heap import live_instances
from elaswave.config import Model
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.huggingface import from_path
from elaswave.engines.pipeline.models.stored_weights import StoredWeights, find_weight_files
from elaswave.errors import ConfigError

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
HEADS = {"num_key_value_heads": 4}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16, **HEADS}
KINDS: dict[str, dict[str, Any]] = {
    "llama": HEADS,
    "qwen3_moe": {"num_experts": 12, **EXPERTS},
    "deepseek_v3": {"n_routed_experts": 8, "first_k_dense_replace": 1, "n_group": 2, "topk_group": 1, **EXPERTS}
    | {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 8},
}
BLOCK = "model.layers.1"


def saved(folder: Path, kind: str, **settings: Any) -> dict[str, torch.Tensor]:
    """Save a model in bfloat16 whose buffers aren't the initial ones either; returns the tensors in its file."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(save_config(folder, kind, **KINDS[kind], **settings))
    for tensor in model.state_dict().values():
        tensor.normal_()
    model.bfloat16().save_pretrained(folder)
    return {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}


def layers_in(folder: Path) -> dict[str, Any]:
    model = from_path(Model(name="transformers", path=str(folder), sequence_length=12))
    return {spec.name: spec.build for spec in model.layers()}


def stock_values(folder: Path) -> dict[str, torch.Tensor]:
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).state_dict()


def check(layer: torch.nn.Module, name: str, stock: dict[str, torch.Tensor]) -> None:
    values = dict(layer.named_parameters(name)) | {key: x for key, x in layer.named_buffers(name) if key in stock}
    assert values
    torch.testing.assert_close(values, {key: stock[key] for key in values}, rtol=0, atol=0)


def bytes_of_tensors() -> int:
    gc.collect()
    return sum(tensor.numel() * tensor.itemsize for tensor in live_instances(torch.Tensor) if tensor.is_cpu)


@pytest.mark.parametrize(("kind", "suffix"), [*((kind, "safetensors") for kind in KINDS), ("qwen3_moe", "bin")])
def test_a_block_needs_no_file_of_other_layers_and_leaves_nothing_in_memory(kind: str, suffix: str, tmp_path: Path):
    stored = saved(tmp_path, kind)
    (tmp_path / "model.safetensors").unlink()
    file_of = {key: f"{'own' if key.startswith(BLOCK) else 'others'}.{suffix}" for key in stored}
    for file in {*file_of.values()}:
        save = torch.save if suffix == "bin" else save_file
        save({key: stored[key] for key in stored if file_of[key] == file}, tmp_path / file)
    index = f"{'pytorch_model' if suffix == 'bin' else 'model'}.{suffix}.index.json"
    (tmp_path / index).write_text(json.dumps({"metadata": {}, "weight_map": file_of}))
    stock = stock_values(tmp_path)
    build = layers_in(tmp_path)[BLOCK]
    (tmp_path / f"others.{suffix}").unlink()
    before = bytes_of_tensors()
    for _ in range(2):
        check(build(), BLOCK, stock)
    assert bytes_of_tensors() == before


@pytest.mark.parametrize(("kind", "num_converted"), [("llama", 0), ("qwen3_moe", 1)])
def test_a_start_reads_a_block_once_and_draws_no_weights_for_it(kind: str, num_converted: int, tmp_path, monkeypatch):
    stored = saved(tmp_path, kind)
    layers = Layers(from_path(Model(name="transformers", path=str(tmp_path), sequence_length=12)), seed=0)
    number = layers.names.index(BLOCK)
    unit = layers.parameter_table.layers_by_unit.index((number,))
    spies = {
        name: create_autospec(method, side_effect=method)
        for name, method in vars(StoredWeights).items()
        if name in ("_read", "_convert")
    }
    for name, spy in spies.items():
        monkeypatch.setattr(StoredWeights, name, spy)
    layers.initial_values(unit)
    layers.build_for_computation(number, torch.float32)
    read = [key for call in spies["_read"].call_args_list for key in call.args[1]]
    assert sorted(read) == sorted(key for key in stored if key.startswith(f"{BLOCK}."))
    assert spies["_convert"].call_count == num_converted
    build = layers_in(tmp_path)[BLOCK]
    before = torch.get_rng_state()
    build()
    assert torch.equal(torch.get_rng_state(), before)


def test_a_converted_block_resets_as_many_modules_in_a_model_of_any_depth(tmp_path: Path, monkeypatch):
    apply = create_autospec(torch.nn.Module._apply, side_effect=torch.nn.Module._apply)
    monkeypatch.setattr(torch.nn.Module, "_apply", apply)
    counts = []
    for blocks in (2, 6):
        monkeypatch.setitem(SHAPE, "num_hidden_layers", blocks)
        saved(tmp_path, "qwen3_moe")
        build = layers_in(tmp_path)[BLOCK]
        apply.reset_mock()
        build()
        counts.append(apply.call_count)
    assert counts[0] == counts[1] > 0


def test_the_files_are_checked_without_reading_a_value(tmp_path: Path):
    """Values that were read at the start would be those of the first file."""
    stored = saved(tmp_path, "qwen3_moe")
    builds = layers_in(tmp_path)
    save_file({key: -value for key, value in stored.items()}, tmp_path / "model.safetensors")
    stock = stock_values(tmp_path)
    for name, build in builds.items():
        check(build(), name, stock)


def test_blocks_of_8_bits_are_scaled(tmp_path: Path):
    """As DeepSeek-V3 is published."""
    quantization = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [8, 8]}
    stored = saved(tmp_path, "deepseek_v3")
    for key in [key for key in stored if "proj" in key]:
        stored[f"{key}_scale_inv"] = torch.rand([size // 8 for size in stored[key].shape])
        stored[key] = stored[key].to(torch.float8_e4m3fn)
    save_file(stored, tmp_path / "model.safetensors")
    save_config(tmp_path, "deepseek_v3", **KINDS["deepseek_v3"], quantization_config=quantization)
    stock = stock_values(tmp_path)
    key = f"{BLOCK}.self_attn.o_proj.weight"
    assert stock[key][0, 0] == stored[key][0, 0].float() * stored[f"{key}_scale_inv"][0, 0]
    for name, build in layers_in(tmp_path).items():
        check(build(), name, stock)


def test_a_tied_weight_may_be_stored_under_either_name_and_other_forms_are_left_alone(tmp_path: Path):
    stored = saved(tmp_path, "llama", tie_word_embeddings=True)
    stored["lm_head.weight"] = stored.pop("model.embed_tokens.weight")
    save_file(stored, tmp_path / "model.safetensors")
    save_file({"other": torch.ones(1)}, tmp_path / "consolidated.safetensors")
    stock = stock_values(tmp_path)
    for name, build in layers_in(tmp_path).items():
        check(build(), name, stock)


@pytest.mark.parametrize(
    "lost", ["experts.3.down_proj.weight", "experts.3.up_proj.weight", "gate.e_score_correction_bias"]
)
def test_a_missing_part_of_any_layer_is_refused_at_the_start(lost: str, tmp_path: Path):
    stored = saved(tmp_path, "deepseek_v3")
    del stored[f"model.layers.2.mlp.{lost}"]
    save_file(stored, tmp_path / "model.safetensors")
    with pytest.raises(ConfigError, match=r"the files have .* for model\.layers\.2\.mlp"):
        layers_in(tmp_path)


@pytest.mark.parametrize(
    "name",
    ["model.safetensors.index.json", "pytorch_model.bin.index.json", "model.safetensors.part", "model.safetensors"],
)
def test_a_folder_that_has_only_traces_of_its_weights_is_refused(name: str, tmp_path: Path):
    save_config(tmp_path, "llama")
    assert not find_weight_files(tmp_path)
    if name == "model.safetensors":  # as in a copy of a folder in the Hub's cache
        (tmp_path / name).symlink_to("../../blobs/0123")
    else:
        (tmp_path / name).write_text("{}")
    with pytest.raises(ConfigError, match=f"has {name}, but no file with weights"):
        find_weight_files(tmp_path)
