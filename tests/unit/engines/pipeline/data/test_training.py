"""A config trains packed documents and chats as transformers does, and its export stops at the end of text."""

import math
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.configured import train
from support.lazy import Lazy, needs
from support.models.corpora import CHAT_TEMPLATE, END, write_llama, write_rows, write_tokenizer

from elaswave.cli import export
from elaswave.config import load
from elaswave.engines.pipeline.models.comparison import separates_documents
from elaswave.engines.pipeline.models.head import Z_LOSS
from elaswave.errors import ConfigError
from elaswave.run.events import Recorder

pytestmark = needs("hf", "tokenizers", "transformers")
transformers = Lazy("transformers")
ONE_STEP = ["--training.steps=1", "--training.train_batch_size=2", "--training.micro_batch_size=2"]
ONE_STEP += ["--model.name=transformers", "--model.path=model", "--data.source=datasets", "--data.path=rows.jsonl"]


@pytest.fixture
def net(tmp_path, monkeypatch):
    """A saved Llama whose config names an ordinary token as its end of text."""
    monkeypatch.chdir(tmp_path)
    write_llama(tmp_path / "model", eos_token_id=2)
    torch.manual_seed(0)
    net = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("model"))
    net.save_pretrained("model")
    return net


def mean_loss(net, samples):
    """Return the loss of transformers over all targets of some pairs of tokens and labels, each computed alone."""
    counts = [sum(label >= 0 for label in labels[1:]) for _, labels in samples]
    losses = [net(torch.tensor([ids]), labels=torch.tensor([labels])).loss.item() for ids, labels in samples]
    return sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)


def test_masked_documents_have_the_loss_of_each_alone(tmp_path, net):
    tokenizer = write_tokenizer(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [{"text": text} for text in ("Rome", "Amsterdam", "X")])
    parts = [tokenizer.encode(text).ids for text in (f"Rome{END}", "Amst", f"terdam{END}", f"X{END}")]
    expected = pytest.approx(mean_loss(net, [(ids, ids) for ids in parts]), rel=1e-6)
    words = [*ONE_STEP, "--model.sequence_length=8"]
    assert train(load(None, [*words, "--data.document_masking=true"]), recorder=Recorder(())) == expected
    assert train(load(None, words), recorder=Recorder(())) != expected


def test_the_routers_loss_counts_no_padding(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    routers = {"output_router_logits": True, "router_aux_loss_coef": 1.0, "num_key_value_heads": 2}
    write_llama(tmp_path / "model", model_type="mixtral", **routers)
    write_tokenizer(tmp_path / "model")
    net = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("model"))
    net.save_pretrained("model")
    ids = torch.arange(1, 25).view(2, 12)
    write_rows(tmp_path / "rows.jsonl", [{"input_ids": x, "labels": x} for x in (ids[0].tolist(), ids[1, :3].tolist())])
    mask = torch.arange(11) < torch.tensor([[11], [2]])  # the last token of a row is only a target
    targets = ids[:, 1:].masked_fill(~mask, -100)
    expected = net(ids[:, :-1], attention_mask=mask, labels=targets, shift_labels=targets).loss.item()
    assert train(load(None, ONE_STEP), recorder=Recorder(())) == pytest.approx(expected, rel=1e-5)


MAMBA = {"attn_layer_indices": [1], "mamba_n_heads": 4, "mamba_d_state": 4, "mamba_chunk_size": 8}
AUXILIARY = {
    "router_loss": ("mixtral", {"output_router_logits": True, "router_aux_loss_coef": 0.1, "num_local_experts": 4}),
    "z_loss": ("bamba", {"z_loss_coefficient": 0.01, **MAMBA}),
}


@pytest.mark.parametrize("name", AUXILIARY)
def test_an_auxiliary_loss_is_trained_and_told_apart_but_no_part_of_the_perplexity(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    kind, options = AUXILIARY[name]
    sizes = {"vocab_size": 256, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
    config = transformers.AutoConfig.for_model(kind, **sizes, num_attention_heads=2, num_key_value_heads=2, **options)
    torch.manual_seed(0)
    net = transformers.AutoModelForCausalLM.from_config(config)
    net.save_pretrained("model")
    tokens = torch.randint(256, (17,))
    np.save("trained.npy", tokens.numpy())
    np.save("held_out.npy", tokens.numpy())
    rows = tokens.unfold(0, 9, 8)[:, None]
    loss = sum(net(row[:, :-1], labels=row[:, 1:], shift_labels=row[:, 1:], use_cache=False).loss for row in rows) / 2
    loss.backward()
    norm = torch.nn.utils.get_total_norm([weight.grad for weight in net.parameters() if weight.grad is not None])
    entropy = torch.nn.functional.cross_entropy(net(tokens[:-1].view(2, 8)).logits.flatten(0, 1), tokens[1:]).item()

    events = []
    words = ["--data.source=tokens", "--data.path=trained.npy", "--data.held_out_path=held_out.npy"]
    words += ["--model.sequence_length=8", "--training.micro_batch_size=1"]
    train(load(None, [*ONE_STEP, *words]), recorder=Recorder((SimpleNamespace(emit=events.append, close=list),)))
    first = {event["kind"]: event for event in reversed(events)}
    assert first["held_out"]["perplexity"] == pytest.approx(math.exp(entropy), rel=1e-5)
    assert first["step_committed"]["loss"] == pytest.approx(loss.item(), rel=1e-6)
    assert first["step_committed"]["auxiliary"] == {name: pytest.approx(loss.item() - entropy, rel=1e-4)}
    assert first["step_committed"]["norm"] == pytest.approx(norm.item(), rel=1e-5)


def test_no_causal_model_of_transformers_has_another_kind_of_z_loss():
    sources = [file.read_text() for file in Path(transformers.models.__path__[0]).glob("*/modeling_*.py")]
    causal = [source for source in sources if "z_loss" in source and "ForCausalLM(" in source]
    assert {name for source in causal for name in re.findall(r"\w*z_loss\w+", source)} == {Z_LOSS}


def test_token_ids_without_an_end_of_text_cannot_be_masked(tmp_path, net):
    write_tokenizer(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [{"input_ids": [5, 6, 7]}] * 9)
    with pytest.raises(ConfigError, match=r"document_masking = True: rows\.jsonl has no end of text, token 256"):
        train(load(None, [*ONE_STEP, "--model.sequence_length=8", "--data.document_masking=true"]))


def test_a_small_multiplier_hides_no_leak_between_documents():
    sizes = {"vocab_size": 32, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    mamba = {"mamba_d_ssm": 32, "mamba_n_heads": 4, "mamba_d_state": 4, "mamba_chunk_size": 8}
    hybrid = transformers.FalconH1Config(**sizes, **mamba, lm_head_multiplier=0.04, ssm_out_multiplier=1e-6)
    assert not separates_documents(transformers.AutoModelForCausalLM.from_config(hybrid).eval())
    assert separates_documents(transformers.AutoModelForCausalLM.from_config(transformers.MixtralConfig(**sizes)))


def test_a_model_that_ignores_positions_cannot_mask_documents(tmp_path, net):
    write_tokenizer(tmp_path / "model")
    (tmp_path / "model/model.safetensors").unlink()
    transformers.BloomConfig(vocab_size=258, hidden_size=8, n_head=2).save_pretrained("model")
    write_rows(tmp_path / "rows.jsonl", [{"text": "Rome" * 9}])
    with pytest.raises(ConfigError, match="not seen to keep documents apart in BloomForCausalLM"):
        train(load(None, [*ONE_STEP, "--model.sequence_length=8", "--data.document_masking=true"]))
    with pytest.raises(ConfigError, match="needs position_ids"):
        load(None, ["--data.document_masking=true"])


def test_chats_have_the_loss_of_their_answers_and_the_export_is_ready(tmp_path, net, monkeypatch):
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path))
    tokenizer = write_tokenizer(tmp_path / "tokenizer")
    chats = {"Where?": "In Rome.", "And when is that?": "Now."}
    rows = [[{"role": "user", "content": x}, {"role": "assistant", "content": y}] for x, y in chats.items()]
    write_rows(tmp_path / "rows.jsonl", [{"messages": row} for row in rows])
    samples = []
    for question, answer in chats.items():
        prompt = tokenizer.encode(f"<|turn|>user\n{question}{END}\n<|turn|>assistant\n").ids
        targets = tokenizer.encode(f"{answer}{END}\n").ids
        samples.append((prompt + targets, [-100] * len(prompt) + targets))
    loss = train(load(None, [*ONE_STEP, "--data.tokenizer=tokenizer/tokenizer.json"]), recorder=Recorder(()))
    assert loss == pytest.approx(mean_loss(net, samples), rel=1e-6)
    packed = ["--data.tokenizer=tokenizer/tokenizer.json", "--data.document_masking=true"]
    packed += ["--training.train_batch_size=1", "--training.micro_batch_size=1"]
    with monkeypatch.context() as patched:
        patched.delenv("ELASWAVE_RUN_FOLDER")
        assert train(load(None, [*ONE_STEP, *packed]), recorder=Recorder(())) == pytest.approx(loss, rel=1e-6)
    export.run([str(tmp_path), "tuned", "--transformers"])
    exported = transformers.AutoTokenizer.from_pretrained("tuned")
    assert exported.eos_token == END
    assert exported.chat_template == CHAT_TEMPLATE
    assert transformers.GenerationConfig.from_pretrained("tuned").eos_token_id == [exported.eos_token_id]
