"""Weights that `from_pretrained` converts wait in files for their sharding, and equal those of a plain load."""

import gc
import inspect
import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch
from support.lazy import needs

from elaswave.errors import ConfigError
from elaswave.integrations.sharding.request import Sharding
from elaswave.state import mapped_tensors
from elaswave.state.mapped_tensors import regions_of, spill

pytestmark = needs("dev", "transformers")


@pytest.fixture
def pretrained(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """The module; its patch is undone after the test."""
    from transformers import PreTrainedModel, core_model_loading

    from elaswave.integrations.sharding import pretrained

    for kind in (core_model_loading.WeightRenaming, core_model_loading.WeightConverter):
        monkeypatch.setattr(kind, "convert", inspect.unwrap(kind.convert))
    monkeypatch.setattr(PreTrainedModel, "from_pretrained", vars(PreTrainedModel)["from_pretrained"])
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")
    caches = pretrained.watch_loading, pretrained._watch_conversions, pretrained._folder_of_node

    def reset():  # other tests of this process ask for sharding, too
        pretrained.end_loading()
        for cached in (*caches, mapped_tensors.warn_once):
            cached.cache_clear()

    reset()
    yield pretrained
    reset()


def unmapped(model):
    names, parameters = zip(*model.named_parameters(), strict=True)
    return [name for name, region in zip(names, regions_of(parameters), strict=True) if region is None]


def test_cast_and_fused_weights_are_those_of_a_plain_load(pretrained, tmp_path: Path, capsys, monkeypatch):
    from transformers import MixtralConfig, MixtralForCausalLM, MixtralForSequenceClassification

    sizes = {"vocab_size": 41, "hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 2}
    config = MixtralConfig(**sizes, num_attention_heads=2, num_key_value_heads=1, tie_word_embeddings=True)
    MixtralForCausalLM(config).bfloat16().save_pretrained(tmp_path / "model")

    def load(kind):
        torch.manual_seed(0)
        return kind.from_pretrained(tmp_path / "model", dtype=torch.float32)

    plain = load(MixtralForSequenceClassification)
    pretrained.warn_if_held_whole(plain)
    assert "each process holds" in capsys.readouterr().err
    pretrained.keep_weights_in_files(Sharding())
    with_new_head = load(MixtralForSequenceClassification)
    tied = load(MixtralForCausalLM)
    pretrained.warn_if_held_whole(tied)
    assert "elaswave" not in capsys.readouterr().err
    torch.testing.assert_close(with_new_head.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert unmapped(with_new_head) == ["score.weight"]
    assert unmapped(tied) == []
    assert tied.lm_head.weight is tied.model.embed_tokens.weight

    norms = [module.weight for name, module in tied.named_modules() if name.endswith("norm")]
    norms[0].data.zero_()  # all of them share a file, as they are equal
    assert [bool(norm.any()) for norm in norms] == [False, *[True] * 4]

    pretrained._folder_of_node.cache_clear()
    monkeypatch.setattr(tempfile, "tempdir", tempfile.mkdtemp())
    monkeypatch.setattr(mapped_tensors, "FREE_SHARE_MIN", 1.0)
    without_room = load(MixtralForSequenceClassification)
    torch.testing.assert_close(without_room.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert capsys.readouterr().err.count("No space left on device); set TMPDIR") == 1


def test_a_framework_that_sees_no_sharding_holds_no_weights(pretrained, tmp_path: Path, monkeypatch):
    """axolotl asks by variables and loads before it makes its arguments; LLaMA-Factory names a GPU, and casts."""
    from support.scripts.pretrained_script import make_model
    from transformers import AutoModelForCausalLM

    make_model("llama").half().save_pretrained(tmp_path / "model")
    pretrained.watch_loading()
    load = partial(AutoModelForCausalLM.from_pretrained, tmp_path / "model", dtype=torch.bfloat16)
    plain = load().float()
    assert len(unmapped(plain)) == len([*plain.parameters()])

    with monkeypatch.context() as variables:
        variables.setenv("ACCELERATE_USE_FSDP", "true")
        with pytest.raises(ValueError, match="nowhere"):
            load(device_map="nowhere")
        variables.setenv("FSDP_CPU_RAM_EFFICIENT_LOADING", "true")
        model = load(device_map="nowhere")
        maps = []
        variables.setattr("transformers.modeling_utils.check_and_set_device_map", maps.append)
        load(device_map={"": torch.device("cpu")})
        assert maps == [{"": torch.device("cpu")}]
    assert unmapped(model) == []
    assert unmapped(model.float()) == []
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)

    pretrained.end_loading()
    assert unmapped(model.double()) == unmapped(plain)
    with pytest.raises(ValueError, match="nowhere"):
        load(device_map="nowhere")


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.uint8, torch.bool])
def test_a_spilled_tensor_is_equal_and_leaves_no_file(dtype, pretrained, tmp_path: Path):
    tensor = torch.arange(15).view(3, 5).to(dtype)
    spilled = spill(tensor)
    assert torch.equal(spilled, tensor)
    assert str(tmp_path) in Path("/proc/self/maps").read_text()
    assert not any(tmp_path.iterdir())
    del spilled
    gc.collect()
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_a_checkpoint_without_all_shards_is_never_resumed(tmp_path: Path):
    from elaswave.integrations.trainer.checkpoint_shards import SHARDS_FOLDER, finished_checkpoint, mark_unfinished

    mark_unfinished(tmp_path / "checkpoint-10", "run")
    assert finished_checkpoint(True, str(tmp_path)) is None
    for name in ("checkpoint-9", "checkpoint-20", "checkpoint-2"):
        (tmp_path / name / SHARDS_FOLDER).mkdir(parents=True)
    assert finished_checkpoint(True, str(tmp_path)) is True
    mark_unfinished(tmp_path / "checkpoint-20", "another run")
    assert finished_checkpoint(True, str(tmp_path)) == str(tmp_path / "checkpoint-9")
    (tmp_path / "checkpoint-30/global_step30").mkdir(parents=True)
    with pytest.raises(ConfigError, match="global_step30, a format of DeepSpeed"):
        finished_checkpoint(True, str(tmp_path))
