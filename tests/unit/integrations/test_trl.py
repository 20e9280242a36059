"""TRL's generating trainers learn and log in a job what they do by themselves, and generate once for each prompt."""

import json
import os
import random
import re
from collections import Counter
from contextlib import nullcontext
from itertools import groupby
from pkgutil import resolve_name
from unittest import mock

import pytest
import torch
from support.combinations import slow
from support.lazy import Lazy, needs

from elaswave.base.log import Notices, log
from elaswave.errors import ConfigError

pytestmark = [needs("dev", "trl", "peft"), pytest.mark.filterwarnings("ignore")]
script, door, datasets = (
    Lazy("support.scripts.trl_script"),
    Lazy("elaswave.integrations.transformers"),
    Lazy("datasets"),
)
COMPARABLE = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0, "dropout": 0.0}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def asked(monkeypatch):
    """Let a prompt get the same completions whatever the weights and the seed are; returns the prompts that came."""
    prompts = []

    def generate(model, input_ids, generation_config, **_):
        longest, rows = generation_config.max_new_tokens, []
        for prompt, group in groupby(input_ids.tolist()):
            prompts.append(tuple(prompt))
            draws = random.Random(repr(prompt))
            for _row in group:
                words = [draws.randrange(1, len(script.WORDS)) for _ in range(draws.randint(1, longest + 2))]
                rows.append(prompt + (words + [0] * longest)[:longest])
        return torch.tensor(rows)

    monkeypatch.setattr(script.GPT2LMHeadModel, "generate", generate)
    return prompts


def elastic(workers, **arguments):
    """One process with the steps of so many workers."""
    with mock.patch.dict(os.environ, ELASWAVE_WORKERS=str(workers)):
        return script.make_trainer(bases=[door.Trainer], **arguments)


def trained(trainer, **options):
    trainer.train(**options)
    return trainer


def sizes(accumulation, parts=None, iterations=1):
    return {"gradient_accumulation_steps": accumulation, "steps_per_generation": parts, "num_iterations": iterations}


def assert_alike(job, plain, names=None):
    torch.testing.assert_close(job.model.state_dict(), plain.model.state_dict(), rtol=1e-4, atol=1e-6)
    assert script.bits_of(job.model) != script.bits_of(script.tiny_model(0))
    for ours, theirs in zip(script.log_of(job)[:-1], script.log_of(plain)[:-1], strict=True):
        assert ours.keys() == theirs.keys()
        for name in theirs.keys() - {"epoch"}:
            if names is None or name.startswith(names):
                assert ours[name] == pytest.approx(theirs[name], abs=2e-4), name


@pytest.mark.draw(1, each="kind")
@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("grpo", sizes(2, 4, 2)),
        slow("grpo", sizes(3, 2, 2) | {"loss_type": "grpo"}),
        slow("rloo", sizes(2, 2, 2)),
        slow("grpo", sizes(4, 2, 2) | {"loss_type": "dr_grpo"}),
        slow("grpo", sizes(1, 2) | {"lora": True, "beta": 0.1}),
        slow("rloo", sizes(4, 2)),
        slow("distillation", {}),
    ],
)
def test_any_schedule_of_generations_trains_what_trl_trains(kind, arguments, asked, monkeypatch):
    script.classes_of(kind)
    monkeypatch.setattr(f"trl.trainer.{kind}_trainer.shuffle_sequence_dict", lambda batch: batch)
    arguments = COMPARABLE | arguments | {"kind": kind, "shuffle_dataset": False, "max_steps": 5}
    job = trained(elastic(1, **arguments))
    of_job = [*asked]
    plain = trained(script.make_trainer(**arguments))
    assert_alike(job, plain)
    assert asked == 2 * of_job


@pytest.mark.parametrize("kind", ["grpo", slow("rloo")])
def test_workers_train_and_log_what_one_process_does_with_all_their_batches(kind, asked):
    arguments = COMPARABLE | {"kind": kind, "max_steps": 2}
    arguments |= {"shuffle_dataset": False, "log_completions": True, "num_completions_to_print": 0}
    job = trained(elastic(3, **arguments))
    plain = script.make_trainer(**arguments, per_device_train_batch_size=6)
    assert_alike(job, trained(plain), names=("reward", "compl", "num_", "loss", "grad"))
    assert list(job._logs["completion"]) == list(plain._logs["completion"])
    assert list(job._logs["rewards"]["variety"]) == list(plain._logs["rewards"]["variety"])


@pytest.mark.parametrize(
    ("arguments", "steps"),
    [({}, 6), slow({"generation_batch_size": 16, "num_iterations": 2, "gradient_accumulation_steps": 4}, 6)],
)
def test_every_prompt_of_an_epoch_is_asked_for_once(arguments, steps, asked):
    trainer = trained(elastic(2, prompts=12, max_steps=-1, num_train_epochs=1, **arguments))
    assert trainer.state.global_step == steps
    assert list(Counter(asked).values()) == 12 * [1]


def test_a_run_that_resumes_between_two_uses_of_a_generation_has_the_same_bits(tmp_path, capfd):
    def noisy(completions, **_):
        return [random.SystemRandom().random() for _ in completions]

    arguments = sizes(2, 4, 2) | {"save_strategy": "steps", "save_steps": 1, "rewards": [noisy], "output_dir": "out"}
    whole = trained(elastic(2, **arguments))
    resumed = trained(elastic(2, **arguments), resume_from_checkpoint="out/checkpoint-1")
    assert script.bits_of(resumed.model) == script.bits_of(whole.model)
    assert not (tmp_path / "out/checkpoint-4/rollouts").exists()
    assert not re.search("earlier release|generated several times", capfd.readouterr().err)

    path = tmp_path / "out/checkpoint-3/trainer_state.json"
    state = json.loads(path.read_text())
    del state["stateful_callbacks"]["Scales"]["attributes"]["generation"]
    path.write_text(json.dumps(state))
    trained(elastic(2, **arguments), resume_from_checkpoint=str(path.parent))
    assert "generated several times for each prompt" in capfd.readouterr().err


def with_hook(trainer):
    script.ScalesLoss(trainer)
    return trainer


@pytest.mark.parametrize("kind", ["grpo", slow("rloo"), "distillation"])
def test_a_loss_sees_what_the_hook_behind_the_last_substep_has_changed(kind, asked, monkeypatch):
    script.classes_of(kind)
    arguments = COMPARABLE | {"kind": kind, "max_steps": 3}
    monkeypatch.setattr(f"trl.trainer.{kind}_trainer.shuffle_sequence_dict", lambda batch: batch)
    arguments["shuffle_dataset"] = False
    job = trained(with_hook(elastic(1, **arguments)))
    plain = with_hook(script.make_trainer(**arguments))
    assert_alike(job, trained(plain))


@pytest.mark.parametrize("begins_with_hook", [False, True])
def test_a_resumed_run_keeps_its_batches_or_refuses_a_hook_that_would_run_late(begins_with_hook, capfd, monkeypatch):
    class Idle(script.TrainerCallback):
        def on_substep_end(self, *_, **__):
            pass

    monkeypatch.setattr(door.role, "_notices", Notices(log))
    whole, resumed = (elastic(2, save_strategy="steps", save_steps=1, max_steps=2, output_dir="out") for _ in range(2))
    (whole if begins_with_hook else resumed).add_callback(Idle())
    whole.train()
    if begins_with_hook:
        resumed.train("out/checkpoint-1")
        assert script.bits_of(resumed.model) == script.bits_of(whole.model)
    else:
        with pytest.raises(ConfigError, match="would run behind all batches"):
            resumed.train("out/checkpoint-1")
    assert capfd.readouterr().err.count("computes each batch as a single process") == 1


def test_what_is_not_elastic_is_refused():
    with pytest.raises(ConfigError, match="one worker scores all completions of a prompt, and has 2"):
        elastic(2, gradient_accumulation_steps=1)
    with pytest.raises(ConfigError, match="use_adaptive_entropy"):
        elastic(2, use_adaptive_entropy=True, entropy_coef=0.1)
    trainer = elastic(2, num_iterations=2)
    trainer.train_dataset = trainer.train_dataset.to_iterable_dataset()
    with pytest.raises(ConfigError, match="does not tell its length, so later steps"):
        trainer.train()
    with pytest.raises(ConfigError, match="needs statistics over the batches of all processes"):
        trained(elastic(2, scale_rewards="batch", max_steps=1))


@pytest.mark.parametrize(
    ("config", "given", "option"),
    [
        ("trl:GRPOConfig", {"use_vllm": True, "vllm_mode": "server"}, "vllm_mode"),
        ("trl:GRPOConfig", {"use_vllm": True, "vllm_mode": "colocate"}, None),
        ("trl:GRPOConfig", {"vllm_mode": "server"}, None),
        ("trl.trainer.async_grpo_config:AsyncGRPOConfig", {}, "vllm_server_base_url"),
        ("trl.experimental.sdft.sdft_config:SDFTConfig", {}, None),
    ],
)
def test_a_config_is_refused_if_it_needs_a_server(config, given, option):
    args = resolve_name(config)("out", use_cpu=True, bf16=False, **given)
    with pytest.raises(ConfigError, match=f"{option}.*needs a vLLM server") if option else nullcontext():
        door.check_arguments(args)


@pytest.mark.slow
def test_a_stream_of_prompts_comes_once(asked):
    trainer = elastic(2, shuffle_dataset=False)
    trainer.train_dataset = trainer.train_dataset.to_iterable_dataset()
    trainer.train()
    assert list(Counter(asked).values()) == 8 * [1]
