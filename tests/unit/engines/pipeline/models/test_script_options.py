"""What a script has set on its model of transformers stays: modes, compilation, checkpointing, rotary frequencies."""

import copy
from functools import partial

import pytest
import torch
from support.huggingface import SHAPE
from support.lazy import Lazy, needs
from support.optimizing import run_attempts
from support.scripts.pretrained_script import make_model, make_samples, train, with_lora
from support.stages import compute, layers_of, same_sums, sums_of, whole_stage
from torch.nn.utils import prune

import elaswave as ew
from elaswave.config import Model
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.models.loaded import LoadedLM

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
pytestmark = [pytestmark, pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated")]
SGD = partial(torch.optim.SGD, lr=0.5)
SAMPLE = make_samples(1)
BATCH = {name: torch.tensor([row]) for name, row in SAMPLE[0].items()}


def config_of(*settings):
    sizes = ["--training.steps=2", "--training.train_batch_size=1", "--training.micro_batch_size=1"]
    return ew.load_config(None, [*sizes, "--run.progress=false", *settings])


def plain_losses(net, change=lambda net: None):
    optimizer, losses = SGD(net.parameters()), []
    for _ in range(2):
        loss = net(**BATCH, use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        change(net)
    return pytest.approx(losses, rel=1e-5)


def dropping_all(kind):
    """A model whose dropouts drop everything, so that they draw alike everywhere."""
    if kind == "gpt2":
        return make_model("gpt2", embd_pdrop=0.0, resid_pdrop=1.0)
    if kind == "llama":
        return make_model("llama", attention_dropout=1.0)
    config = transformers.GPTNeoConfig(
        vocab_size=256, hidden_size=32, num_layers=2, attention_types=[[["global"], 2]], resid_dropout=1.0
    )
    return transformers.GPTNeoForCausalLM(config)


@pytest.mark.parametrize("is_late", [False, True], ids=["before job.pipeline", "after it"])
@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("llama", "model.layers.1"),
        ("llama", "model.layers.2.self_attn"),
        ("llama", "model"),
        ("gpt2", "transformer.h.0.mlp.dropout"),
        ("gpt_neo", "transformer.h.1"),  # all its blocks are one layer
    ],
)
def test_a_part_in_eval_stays_so_as_in_torch(kind, path, is_late):
    net = dropping_all(kind).train()
    reference = copy.deepcopy(net)
    reference.get_submodule(path).eval()
    assert reference(**BATCH).loss != net(**BATCH).loss
    net.get_submodule(path).train(is_late)
    losses = []
    with ew.join(config_of()) as job:
        model = job.pipeline(net, SAMPLE)
        if is_late:
            net.get_submodule(path).eval()
        optimizer = job.shard(SGD(net.parameters()), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
    assert [part.training for part in net.modules()] == [part.training for part in reference.modules()]
    assert losses == plain_losses(reference)


LATER_CHANGES = {
    "mode": lambda net: net.train(),
    "number": lambda net: setattr(net.model.layers[1].self_attn, "scaling", 30.0),
    "config": lambda net: setattr(net.config, "num_hidden_layers", 0),
    "frequencies": lambda net: net.model.rotary_emb.inv_freq.mul_(3),
    "activation": lambda net: setattr(net.model.layers[0].mlp, "act_fn", torch.nn.Sigmoid()),
    "pruning": lambda net: prune.l1_unstructured(net.model.layers[0].mlp.down_proj, "weight", 0.9),
    "adapters": lambda net: net.model.layers[0].self_attn.v_proj.scaling.update(default=100.0),
}


@pytest.mark.parametrize("name", LATER_CHANGES)
def test_a_change_in_the_loop_takes_effect_as_in_torch(name):
    net = dropping_all("llama").eval()
    if name == "adapters":
        peft = pytest.importorskip("peft")
        net = peft.get_peft_model(net, peft.LoraConfig(r=2, target_modules=["v_proj"])).get_base_model()
    reference, unchanged = copy.deepcopy(net), plain_losses(copy.deepcopy(net))
    losses = []
    with ew.join(config_of()) as job:
        model = job.pipeline(net, SAMPLE)
        optimizer = job.shard(SGD(net.parameters()), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
                LATER_CHANGES[name](net)
    assert losses == plain_losses(reference, LATER_CHANGES[name])
    assert losses != unchanged


def test_a_block_that_drops_by_its_own_mode_follows_eval():
    net = make_model("llama").train()
    modes = []
    net.model.layers[1].eval().register_forward_pre_hook(lambda block, inputs: modes.append(block.training))
    train(net, SAMPLE, config_of(), SGD)
    assert modes
    assert not any(modes)


@pytest.mark.parametrize("has_adapters", [False, True])
def test_a_model_as_it_was_loaded_trains_without_dropout_as_in_torch(has_adapters):
    net = dropping_all("gpt2").eval()
    if has_adapters:
        peft = pytest.importorskip("peft")
        options = {"target_modules": ["c_proj"], "modules_to_save": ["ln_f"], "fan_in_fan_out": True}
        net = peft.get_peft_model(net, peft.LoraConfig(r=2, task_type="CAUSAL_LM", **options))
    expected = plain_losses(copy.deepcopy(net))
    assert train(net, SAMPLE, config_of(), SGD) == expected


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads
def test_a_compiled_block_runs_compiled_in_training_only():
    net = make_model("llama")
    expected = plain_losses(copy.deepcopy(net))
    calls = []

    def backend(graph, inputs):
        return lambda *arguments: calls.append(torch.is_grad_enabled()) or graph(*arguments)

    net.model.layers[1].compile(backend=backend)
    with ew.join(config_of()) as job:
        model = job.pipeline(net, SAMPLE)
        assert not calls
        run_attempts(job, model, job.shard(SGD(net.parameters()), model))
        assert job.loss == pytest.approx(expected.expected[-1], rel=1e-5)
    assert len(calls) >= 2
    torch.compiler.reset()


@pytest.mark.parametrize("options", [None, {"use_reentrant": True}, {"use_reentrant": False}])
@pytest.mark.parametrize("kind", ["llama", "llama with adapters", "qwen3_moe", "gpt2"])
def test_activation_checkpointing_recomputes_blocks_and_changes_no_bit(kind, options):
    def run(*, checkpoints):
        dropout = {"resid_pdrop": 0.2} if kind == "gpt2" else {"attention_dropout": 0.2}
        net = make_model(kind.split()[0], **dropout)
        calls = []
        norm = net.get_submodule("transformer.h.1.ln_1" if kind == "gpt2" else "model.layers.1.input_layernorm")
        norm.register_forward_hook(lambda *_: calls.append(None))
        if checkpoints:
            net.gradient_checkpointing_enable(options)
        if "adapters" in kind:
            pytest.importorskip("peft")
            net = with_lora(net, lora_dropout=0.2)
            if checkpoints:
                net.enable_input_require_grads()
        return train(net, SAMPLE, config_of(), SGD), len(calls)

    (expected, plain_calls), (losses, calls) = run(checkpoints=False), run(checkpoints=True)
    assert losses == expected
    assert calls >= plain_calls + 2


def test_checkpointed_adapters_have_the_same_bits_wherever_they_are_cut():
    pytest.importorskip("peft")

    def worker():
        net = make_model("llama")
        net.gradient_checkpointing_enable({"use_reentrant": True})
        return whole_stage(layers_of(LoadedLM(with_lora(net, lora_dropout=0.2), checks_loss=True)))

    alone = worker()
    expected = compute([alone], [(0, 0, 7)], 0)
    for cut in (1, 3):
        two = [worker(), worker()]
        assert compute(two, [(0, 0, cut), (1, cut, 7)], 0) == expected
        assert same_sums(sums_of([alone]), sums_of(two))


@pytest.mark.parametrize("origin", ["config", "script"])
@pytest.mark.parametrize("kind", ["llama", "gemma3_text", "olmo"])  # the last one's blocks are one layer
def test_rotary_frequencies_keep_float32_under_bf16(kind, origin, tmp_path, monkeypatch):
    stock = make_model(kind) if kind != "olmo" else make_olmo()
    stock.save_pretrained(tmp_path)
    named = Model(name="transformers", path=str(tmp_path), sequence_length=16)
    model = build_model(named, 1) if origin == "config" else LoadedLM(stock, checks_loss=True)
    worker = whole_stage(layers_of(model), dtype=torch.bfloat16)
    way = [(0, 0, worker.layers.num_layers)]
    compute([worker], way, 0)
    rotary = stock.model.rotary_emb
    used, forward = [], type(rotary).forward

    def noting_forward(self, *arguments, **options):
        used.append(dict(self.named_buffers()))
        return forward(self, *arguments, **options)

    monkeypatch.setattr(type(rotary), "forward", noting_forward)
    compute([worker], way, 1)
    assert used
    torch.testing.assert_close(used, [dict(rotary.named_buffers())] * len(used), rtol=0, atol=0)


def make_olmo():
    return transformers.OlmoForCausalLM(transformers.OlmoConfig(**SHAPE, pad_token_id=0))
