"""A model of transformers that the script has loaded trains as it does in a plain loop, and is exported as it saves."""

import copy
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from support.huggingface import ROWS, save_config
from support.lazy import Lazy, needs
from support.orders import sample_ids
from support.scripts.pretrained_script import (
    BIAS,
    BIAS_RATE,
    KINDS,
    balance,
    make_model,
    make_samples,
    routers_of,
    train,
    with_lora,
)

import elaswave as ew
from elaswave.cli import export
from elaswave.errors import ConfigError
from elaswave.train import train as train_by_config

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
STEPS, BATCH, MICRO_BATCH = 2, 4, 2
SGD = partial(torch.optim.SGD, lr=0.5)


@pytest.fixture(autouse=True)
def run_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path))


def config_of(*settings):
    sizes = {"steps": STEPS, "train_batch_size": BATCH, "micro_batch_size": MICRO_BATCH, "clip_norm": 0, "seed": 1}
    words = [f"--training.{key}={value}" for key, value in sizes.items()]
    return ew.load_config(None, [*words, "--run.progress=false", *settings])


def padded_on_the_left(samples):
    longest = max(len(sample["input_ids"]) for sample in samples)

    def rows(values, filling):
        return torch.tensor([[filling] * (longest - len(row)) + row for row in values])

    tokens = [sample["input_ids"] for sample in samples]
    mask = rows([[1] * len(row) for row in tokens], 0)
    return {"input_ids": rows(tokens, 0), "attention_mask": mask, "labels": rows([s["labels"] for s in samples], -100)}


def plain_loop(net, data, collate):
    """Gradient accumulation in which every target has the same weight; routers' biases as in DeepSeek-V3."""
    optimizer, losses, choices = SGD(net.train().parameters()), [], {router: [] for router in routers_of(net)}
    for router in choices:
        router.register_forward_hook(lambda router, inputs, output: choices[router].append(output[2]))
    for step in range(1, STEPS + 1):
        sizes = {"micro_batch_size": MICRO_BATCH, "train_batch_size": BATCH, "num_samples": len(data)}
        ids = [sample_ids(seed=1, step=step, micro_batch=number, **sizes) for number in range(BATCH // MICRO_BATCH)]
        batches = [batch for numbers in ids for batch in collate([data[number] for number in numbers])]
        counts = [(batch["labels"][:, 1:] != -100).sum() for batch in batches]
        parts = [net(**batch, use_cache=False).loss * count for batch, count in zip(batches, counts, strict=True)]
        loss = sum(parts) / sum(counts)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        for router, chosen in choices.items():
            masks = [batch.get("attention_mask", torch.ones_like(batch["labels"])).flatten() for batch in batches]
            load = torch.bincount(torch.cat(chosen)[torch.cat(masks).bool()].flatten(), minlength=5).float()
            getattr(router, BIAS).add_(BIAS_RATE * torch.sign(load.mean() - load))
            chosen.clear()
    return losses


def assert_trains_alike(net, data, reference_collate, *settings, **options):
    reference = copy.deepcopy(net)
    expected = plain_loop(reference, data, reference_collate)
    balance(net)
    assert train(net, data, config_of(*settings), SGD, **options) == pytest.approx(expected, rel=1e-5)
    torch.testing.assert_close(net.state_dict(), reference.state_dict(), rtol=1e-4, atol=1e-5)


def as_one_batch(samples):
    return [padded_on_the_left(samples)]


def one_by_one(samples):
    """Each document is a batch of its own."""
    parts = [slice(4), slice(4, None)] if "position_ids" in samples[0] else [slice(None)]
    return [{name: torch.tensor([row[part]]) for name, row in sample.items()} for sample in samples for part in parts]


@pytest.mark.parametrize("kind", KINDS)
def test_masks_labels_and_routers_count_as_in_transformers(kind):
    assert_trains_alike(make_model(kind), make_samples(8), as_one_batch, collate=padded_on_the_left)


@pytest.mark.parametrize(("kind", "packed"), [("llama", True), ("gemma3_text", True), ("qwen3", False)])
def test_padding_changes_nothing_and_packed_documents_stay_apart(kind, packed):
    assert_trains_alike(make_model(kind), make_samples(8, packed=packed), one_by_one)


def test_a_mask_joins_no_packed_documents():
    samples = [sample | {"attention_mask": [1] * len(sample["labels"])} for sample in make_samples(8, packed=True)]
    assert_trains_alike(make_model("llama"), samples, one_by_one)


def test_routers_count_no_padding_behind_packed_documents():
    net = make_model("mixtral")
    unused = net.get_input_embeddings().weight[0].clone()
    train(net, make_samples(8, packed=True), config_of(), SGD)
    assert torch.equal(net.get_input_embeddings().weight[0], unused)


def test_a_model_whose_documents_see_each_other_is_refused():
    config = transformers.MambaConfig(vocab_size=256, hidden_size=8, num_hidden_layers=2, state_size=2)
    with pytest.raises(ConfigError, match="lets packed documents see each other"):
        train(transformers.AutoModelForCausalLM.from_config(config), make_samples(8, packed=True), config_of(), SGD)


@pytest.mark.parametrize("kind", ["qwen3_moe", "deepseek_v3"])
def test_adapters_and_recomputed_activations(kind):
    pytest.importorskip("peft")
    net = with_lora(make_model(kind), modules_to_save=["lm_head"])
    setting = "--training.activation_checkpointing=true"
    assert_trains_alike(net, make_samples(8), as_one_batch, setting, collate=padded_on_the_left)


def test_adapters_on_all_experts_and_their_routers():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    net = peft.get_peft_model(make_model("mixtral"), config)
    assert any(".experts.lora_A." in name for name, _ in net.named_parameters())
    assert_trains_alike(net, make_samples(8), as_one_batch, collate=padded_on_the_left)


def test_frozen_weights_are_not_in_the_state_and_absent_ones_are_fetched():
    net = make_model("llama").bfloat16().requires_grad_(False)
    net.model.norm.requires_grad_(True)
    with ew.join(config_of("--training.precision=bf16")) as job:
        model = job.pipeline(net, make_samples(8))
        assert [name for name, _ in model.named_parameters()] == ["model.norm.weight"]
        optimizer = job.shard(SGD(net.parameters()), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                name = "model.norm.weight"
                assert torch.equal(net.state_dict()[name], model.state_dict()[name])
                assert net(ROWS).logits.isfinite().all()
    assert net(ROWS).logits.isfinite().all()


def test_what_would_train_differently_is_refused():
    class Penalised(transformers.LlamaForCausalLM):
        def forward(self, **inputs):
            output = super().forward(**inputs)
            output["loss"] = output.get("loss", 0) + 1
            return output

    class Normalised(transformers.LlamaForCausalLM):
        def forward(self, input_ids=None, **inputs):
            output = super().forward(input_ids, **inputs)
            output["logits"] = output.logits * (1 if input_ids is None else 2)
            return output

    config, samples = make_model("llama").config, make_samples(8)
    for net, data, told in (
        (Penalised(config), samples, "computes other values"),
        (Normalised(config), samples, "computes other values"),
        (transformers.LlamaForSequenceClassification(config), samples, "cannot be cut"),
        (make_model("llama"), [sample | {"completion_mask": [1]} for sample in samples], "remove other columns"),
        (make_model("llama"), [{"text": "words"}], "tokenize"),
    ):
        with pytest.raises(ConfigError, match=told):
            train(net, data, config_of())


def test_a_model_that_was_collected_in_the_end_saves_itself_as_before(tmp_path):
    net = make_model("llama")
    net.save_pretrained(tmp_path / "before")
    train(net, make_samples(8), config_of("--training.precision=bf16"))
    net.save_pretrained(tmp_path / "after")
    before, after = ((tmp_path / name / "model.safetensors").read_bytes() for name in ("before", "after"))
    assert (len(before), before == after) == (len(after), False)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "after")
    torch.testing.assert_close(loaded.state_dict(), net.state_dict(), rtol=0, atol=0)


def save_tokenizer(folder):
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({"?": 0, "ahoy": 7}, unk_token="?"))
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)


def exported(run_folder):
    assert export.run([str(run_folder), str(run_folder / "out"), "--transformers"]) == 0
    assert transformers.AutoTokenizer.from_pretrained(run_folder / "out")("ahoy").input_ids == [7]
    return transformers.AutoModelForCausalLM.from_pretrained(run_folder / "out")


@pytest.mark.parametrize(("kind", "trained"), [("llama", "all"), ("llama", "lora"), ("deepseek_v3", "norm")])
def test_the_export_is_the_model_that_the_script_ends_with(kind, trained, tmp_path):
    make_model(kind).save_pretrained(tmp_path / "base")
    save_tokenizer(tmp_path / "base")
    net = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    if trained == "lora":
        pytest.importorskip("peft")
        net = with_lora(net)
    elif trained == "norm":
        net.requires_grad_(False).model.norm.requires_grad_(True)
    before = net(ROWS).logits
    balance(net)
    train(net, make_samples(8), config_of("--checkpoint.every_steps=2"))
    assert not torch.allclose(net.eval()(ROWS).logits, before, atol=1e-3)
    torch.testing.assert_close(exported(tmp_path)(ROWS).logits, net(ROWS).logits)


@pytest.mark.parametrize(
    "options",
    [{"trainable_token_indices": [3, 4]}, {"init_lora_weights": "pissa"}, {"init_lora_weights": "pissa_niter_1"}],
)
def test_peft_loads_a_scripts_adapters_onto_the_original_model(options, tmp_path):
    """Those that fit only the weights which their random start has left are merged into them."""
    peft = pytest.importorskip("peft")
    make_model("llama").save_pretrained(tmp_path / "base")
    save_tokenizer(tmp_path / "base")
    load_base = partial(transformers.AutoModelForCausalLM.from_pretrained, tmp_path / "base")
    net = peft.get_peft_model(load_base(), peft.LoraConfig(r=2, task_type="CAUSAL_LM", **options))
    train(net, make_samples(8), config_of("--checkpoint.every_steps=2"))
    if options.get("init_lora_weights") == "pissa_niter_1":
        loaded = exported(tmp_path)
    else:
        assert export.run([str(tmp_path), str(tmp_path / "out"), "--transformers"]) == 0
        loaded = peft.PeftModel.from_pretrained(load_base(), tmp_path / "out")
    torch.testing.assert_close(loaded(ROWS).logits, net.eval()(ROWS).logits)


def test_the_model_of_a_config_is_exported_with_its_tokenizer(tmp_path):
    save_config(tmp_path / "base", "qwen3_moe", **KINDS["qwen3_moe"])
    save_tokenizer(tmp_path / "base")
    model = ["--model.name=transformers", f"--model.path={tmp_path / 'base'}", "--model.sequence_length=16"]
    train_by_config(config_of(*model, "--checkpoint.every_steps=2", "--data.encoding=binary"))
    export.run([str(tmp_path), str(tmp_path / "flat.safetensors")])
    torch.testing.assert_close(dict(exported(tmp_path).state_dict()), load_file(tmp_path / "flat.safetensors"))
