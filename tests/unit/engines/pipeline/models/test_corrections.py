"""Models train as their libraries train them, and a training that an earlier release began resumes with its weights."""

from functools import partial

import pytest
import torch
from support.configured import train
from support.frameworks.deepspeed_pipelines import CASES
from support.huggingface import ROWS, save_config
from support.lazy import Lazy, needs
from support.optimizing import run_attempts
from support.scripts.pretrained_script import make_model, make_samples
from support.scripts.pretrained_script import train as train_by_script

import elaswave as ew
from elaswave.config import Model, Parallelism
from elaswave.engines.pipeline.export.pretrained import write_pretrained
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models import comparison, huggingface
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.errors import ConfigError
from elaswave.integrations.deepspeed.pipeline import Pipeline
from elaswave.lab.bench.workloads.workload import WholeModel
from elaswave.state.checkpoint.export import read_parameters
from elaswave.state.checkpoint.manifests import read_manifest
from elaswave.state.checkpoint.weights import open_weights

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
HEAD, EMBEDDING = "lm_head.weight", "model.embed_tokens.weight"
ZAMBA = {"layers_block_type": ["hybrid", "mamba", "hybrid"], "n_mamba_heads": 2, "mamba_d_state": 4, "chunk_size": 8}


def config_of(folder, steps, *more):
    """Goes on from the newest checkpoint in a folder, and saves the last step there."""
    sizes = [f"--training.steps={steps}", "--training.train_batch_size=2", "--training.micro_batch_size=2"]
    kept = [f"--checkpoint.every_steps={steps}", f"--checkpoint.folder={folder}", "--checkpoint.resume=auto"]
    return ew.load_config(None, [*sizes, *kept, "--optimizer.schedule=constant", "--optimizer.warmup_steps=0", *more])


def naming(model_folder):
    model = {"name": "transformers", "path": model_folder, "sequence_length": 16, "vocabulary": 256}
    return [f"--model.{key}={value}" for key, value in model.items()]


def built_from(model_folder):
    return build_model(Model(name="transformers", path=str(model_folder), sequence_length=16), 1)


def save_with_head(folder, *, differs=True, is_pickled=False):
    """Save a model whose config ties the head, although the files have one, and return what transformers loads."""
    model = make_model("llama", tie_word_embeddings=False)
    if not differs:
        model.lm_head.weight.data.copy_(model.get_input_embeddings().weight)
    model.config.tie_word_embeddings = True
    model.save_pretrained(folder)
    if is_pickled:
        (folder / "model.safetensors").unlink()
        torch.save(model.state_dict(), folder / "pytorch_model.bin")
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def exported(checkpoint):
    with open_weights([checkpoint]) as weights:
        write_pretrained(weights, checkpoint.parent / "exported")
    return transformers.AutoModelForCausalLM.from_pretrained(checkpoint.parent / "exported")


@pytest.mark.parametrize("is_pickled", [False, True])
@pytest.mark.parametrize("differs", [False, True])
def test_a_stored_head_is_tied_only_if_it_equals_the_embedding(differs, is_pickled, tmp_path):
    stock = save_with_head(tmp_path, differs=differs, is_pickled=is_pickled)
    layers = Layers(built_from(tmp_path), seed=0)
    assert (HEAD in layers.parameter_table.shapes()) == differs
    torch.testing.assert_close(WholeModel(layers)(ROWS), stock(ROWS).logits)


def test_the_export_of_a_config_keeps_a_separate_head(tmp_path):
    save_with_head(tmp_path / "model")
    train(config_of(tmp_path / "saved", 1, *naming(tmp_path / "model")))
    checkpoint = tmp_path / "saved" / "step-00000001"
    model = exported(checkpoint)
    assert not model.config.tie_word_embeddings
    torch.testing.assert_close(dict(model.state_dict()), dict(read_parameters(checkpoint)))


@pytest.mark.parametrize("frozen", [[], [HEAD], [HEAD, EMBEDDING]])
def test_the_export_of_a_script_keeps_a_separate_head(frozen, tmp_path):
    net = save_with_head(tmp_path / "model")
    for name in frozen:
        net.get_parameter(name).requires_grad_(False)
    train_by_script(net, make_samples(8), config_of(tmp_path / "saved", 1))
    torch.testing.assert_close(exported(tmp_path / "saved" / "step-00000001").state_dict(), net.state_dict())


def test_a_training_that_has_tied_a_stored_head_keeps_the_tie_for_good(tmp_path, monkeypatch):
    save_with_head(tmp_path / "model")
    model = naming(tmp_path / "model")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(huggingface.StoredWeights, "differ", lambda *_: False)
        expected = train(config_of(tmp_path / "whole", 3, *model))
        train(config_of(tmp_path / "saved", 1, *model))
    train(config_of(tmp_path / "saved", 2, *model))
    assert train(config_of(tmp_path / "saved", 3, *model)) == expected
    checkpoint = tmp_path / "saved" / "step-00000003"
    assert torch.equal(exported(checkpoint).lm_head.weight, read_parameters(checkpoint)[EMBEDDING])


def test_a_training_of_wrongly_cut_blocks_resumes_and_is_told_to_start_anew(tmp_path, monkeypatch, capfd):
    save_config(tmp_path / "model", "zamba2", **ZAMBA)
    model = naming(tmp_path / "model")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(huggingface.CausalLM, "_compared_cut", lambda self: self._cuts[0])
        earlier_release.setattr(huggingface.CausalLM, "_repeated_uses", lambda self: {HEAD: EMBEDDING})
        expected = train(config_of(tmp_path / "whole", 2, *model))
        train(config_of(tmp_path / "saved", 1, *model))
    assert train(config_of(tmp_path / "saved", 2, *model)) == expected
    assert "start it anew" in capfd.readouterr().err
    train(config_of(tmp_path / "new", 1, *model))
    train(config_of(tmp_path / "new", 2, *model))
    assert "earlier release" not in capfd.readouterr().err


def test_the_comparison_of_a_config_draws_nothing(tmp_path):
    save_config(tmp_path, "llama")
    before = torch.get_rng_state()
    built_from(tmp_path)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(
    ("name", "value", "why"),
    [
        ("PARAMETERS_MAX", 10, "can't be compared"),
        ("loss_of", lambda _: lambda *_: torch.zeros(()), "has another loss"),
    ],
)
def test_a_config_is_refused_unless_its_layers_are_seen_to_give_the_loss(name, value, why, tmp_path, monkeypatch):
    save_config(tmp_path, "llama")
    monkeypatch.setattr(comparison, name, value)
    with pytest.raises(ConfigError, match=why):
        built_from(tmp_path)


@pytest.mark.parametrize("origin", ["config", "script"])
def test_stages_without_a_block_are_told(origin, tmp_path):
    def cut(kind):
        stock = transformers.AutoModelForCausalLM.from_config(save_config(tmp_path, kind))
        return built_from(tmp_path) if origin == "config" else LoadedLM(stock, checks_loss=True)

    falcon, llama = cut("falcon"), cut("llama")
    assert falcon.check_stages(Parallelism()) == llama.check_stages(Parallelism(stages=3)) == ""
    assert "3 blocks for 4 stages" in llama.check_stages(Parallelism(stages=2, virtual_stages=2))
    assert "one stage holds and computes them all" in falcon.check_stages(Parallelism(stages=2))
    with pytest.raises(ConfigError, match="blocks cannot be separated"):
        falcon.check_stages(Parallelism(stages=3))


def test_a_job_tells_of_inseparable_blocks_at_its_start(tmp_path, capfd):
    save_config(tmp_path, "falcon")
    train(config_of(tmp_path / "saved", 1, *naming(tmp_path), "--parallelism.stages=2"))
    assert "blocks cannot be separated" in capfd.readouterr().err


def train_shared_block(folder, steps, *, as_before=False):
    case = CASES["a block thrice in a stage"]
    layers = Pipeline(case.layers(pytest.importorskip("deepspeed.pipe")), case.loss_fn)
    layers._shares_whole_modules = not as_before
    with ew.join(config_of(folder, steps)) as job:
        model = job.pipeline(layers, case.data)
        run_attempts(job, model, job.shard(partial(torch.optim.SGD, lr=0.1), model))
        return job.loss


def test_a_pipeline_module_with_separate_biases_keeps_them(tmp_path):
    expected = train_shared_block(tmp_path / "whole", 3, as_before=True)
    train_shared_block(tmp_path / "saved", 1, as_before=True)
    train_shared_block(tmp_path / "saved", 2)
    assert train_shared_block(tmp_path / "saved", 3) == expected
    train_shared_block(tmp_path / "new", 1)
    tied = {name for name in read_manifest(tmp_path / "new" / "step-00000001").shapes if "block" in name}
    assert tied == {"tied_modules.block.weight", "tied_modules.block.bias"}
