"""Unedited scripts of the Trainer that ask for FSDP or ZeRO survive failures, bitwise identical to one process."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support import pretended
from support.combinations import only
from support.frameworks.trl_runs import RunWithFaults
from support.lazy import needs
from support.replay_cases import replayed_steps
from support.training import ROOT, MiniJob, Starter, run_unedited

from elaswave.errors import BenchError
from elaswave.launch.agent.started_script import StartedScript
from elaswave.reports.runs import read_history

pytestmark = needs("dev", "trl", "peft")

SCRIPT = str(ROOT / "tests/support/scripts/sharded_trainer_script.py")
RESULT = re.compile(r"^bits .*", re.MULTILINE)
AUTO = dict.fromkeys(["train_batch_size", "gradient_accumulation_steps", "gradient_clipping"], "auto")
SECTIONS = {
    "optimizer": {"type": "AdamW", "params": dict.fromkeys(["lr", "betas", "eps", "weight_decay"], "auto")},
    "scheduler": {"type": "WarmupDecayLR", "params": dict.fromkeys(["warmup_num_steps", "total_num_steps"], "auto")},
}


def zero(stage: int, **more: object) -> dict[str, object]:
    return {"zero_optimization": {"stage": stage, **more}, "bf16": {"enabled": "auto"}, **AUTO}


def starter(**variables: str) -> Starter:
    optional = ["deepspeed"] if find_spec("deepspeed") else []  # accelerate imports it where it is installed
    trainers = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "trl.trainer.grpo_trainer"
    return Starter(*trainers, "transformers.models.llama.modeling_llama", *optional, **variables)


@pytest.fixture(scope="module")
def warm() -> Iterator[Starter]:
    with closing(starter()) as process:
        yield process


def train(warm: Starter, folder: Path, arguments: dict, workers: int, die: str = "", **variables: str) -> str:
    """The output of a job with the steps of three workers, in which all that were to die have died."""
    marks = folder / "marks"
    marks.mkdir(parents=True)
    script = [SCRIPT, json.dumps(arguments | {"output_dir": str(folder / "out")})]
    variables = {"ELASWAVE_WORKERS": "3", "DIE": die, "MARKS": str(marks)} | variables
    replaces = "COMPLETE_AT" in variables
    output, num_killed = run_unedited(warm, folder, script, variables, workers=workers, replace=replaces)
    assert num_killed == len([*filter(None, die.split(","))]), output
    return output


def check_against_one_process(warm: Starter, folder: Path, arguments: dict, die: str, workers: int = 3, **variables):
    """Returns the output of the job."""
    output = train(warm, folder / "faulty", arguments, workers, die, **variables)
    variables.pop("COMPLETE_AT", None)
    (expected,) = RESULT.findall(train(warm, folder / "alone", arguments, 1, **variables))
    is_whole = "ZeRO-1" in output or "ZeRO-2" in output
    assert ("Parameter" if is_whole else "DTensor") in expected
    assert set(RESULT.findall(output)) == {expected}, output
    return output


@pytest.mark.slow
def test_zero_survives_failures_before_in_and_after_its_steps(warm: Starter, tmp_path: Path):
    config = zero(3) | SECTIONS | {"wandb": {"enabled": True}}
    arguments = {"deepspeed": config, "eval_on_start": True, "load_best_model_at_end": True}
    die = "update 1 other, write 2 main, loss 3 other, end 5 other"
    output = check_against_one_process(warm, tmp_path, arguments, die, COMPLETE_AT="1 2 3")
    assert output.count("FSDP2 runs in place of DeepSpeed ZeRO-3") == 1
    (unused,) = [line for line in output.splitlines() if "have no effect here" in line]
    assert "deepspeed.wandb" in unused


@pytest.mark.slow
def test_after_zero_2_the_main_worker_alone_merges_and_saves_the_model(warm: Starter, tmp_path: Path):
    arguments = {"deepspeed": zero(2), "lora": True, "bf16": True, "max_steps": 2}
    alone = train(warm, tmp_path / "alone", arguments, 1, MERGES="1")
    faulty = train(warm, tmp_path / "faulty", arguments, 3, "loss 2 other, merge 0 main", MERGES="1")
    (expected,) = re.findall(r"merged \w+", alone)
    assert re.findall(r"merged \w+", faulty) == [expected], faulty


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("has_adapters", [False, True])
def test_a_sharded_model_saves_itself_as_an_unsharded_one_does(has_adapters, warm: Starter, tmp_path: Path):
    arguments = {"lora": has_adapters, "max_grad_norm": 0, "optim": "adamw_torch", "max_steps": 2}
    train(warm, tmp_path / "whole", arguments, 1, EXPORTS="all")
    train(warm, tmp_path / "sharded", arguments | {"fsdp": True}, 3, "loss 2 main", EXPORTS="all")
    whole, sharded = (
        {path.parent.name: load_file(path) for path in (tmp_path / name).glob("out/final/*/*.safetensors")}
        for name in ("whole", "sharded")
    )
    if has_adapters:  # the product of two shards is rounded in another way
        torch.testing.assert_close(sharded.pop("merged"), whole.pop("merged"), rtol=0, atol=1e-7)
    for name in ("own", "given"):
        torch.testing.assert_close({key: sharded[name][key] for key in whole[name]}, whole[name], rtol=0, atol=0)
    assert sharded["own"].keys() == whole["own"].keys()


@pytest.mark.slow
def test_the_main_worker_alone_saves_the_model_but_no_state_of_shards(warm: Starter, tmp_path: Path):
    with pytest.raises(BenchError, match="all workers must call save_pretrained with a state_dict of shards"):
        train(warm, tmp_path, {"fsdp": True, "max_steps": 1}, 2, EXPORTS="main")
    saved = tmp_path / "out/final"
    own, expected = (load_file(folder / "model.safetensors") for folder in (saved / "own", saved))
    torch.testing.assert_close(own, expected, rtol=0, atol=0)
    assert not (saved / "given").exists()


CASES = {
    "LoRA in bf16, and an early stop": (
        {"fsdp": True, "lora": True, "bf16": True, "patience": 1, "load_best_model_at_end": True},
        "evaluation 4 other, final 4 main",
        {},
    ),
    "DPO with a reference that follows": (
        {"kind": "dpo", "deepspeed": zero(1), "sync_ref_model": True, "ref_model_sync_steps": 2},
        "end 2 main, loss 5 other",
        {"COMPLETE_AT": "3"},
    ),
    "two trainings with ZeRO-2": (
        {"deepspeed": zero(2), "first_training": {"max_steps": 3, "save_strategy": "no"}, "max_steps": 6},
        "loss 4 other, update 5 main",
        {"COMPLETE_AT": "4"},
    ),
}


@pytest.mark.parametrize("case", only("LoRA in bf16, and an early stop", of=CASES))
def test_a_recipe_survives_failures(case, warm: Starter, tmp_path: Path):
    arguments, die, variables = CASES[case]
    check_against_one_process(warm, tmp_path, arguments, die, **variables)


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("bitsandbytes"), reason="needs pip install bitsandbytes")
@pytest.mark.parametrize("storage", ["uint8", "bfloat16"])
def test_qlora_survives_a_failure(storage, warm: Starter, tmp_path: Path):
    arguments = {"deepspeed": zero(2), "lora": True, "four_bit": storage, "bf16": True, "max_steps": 4}
    check_against_one_process(warm, tmp_path, arguments, "loss 3 other", workers=2)


@pytest.mark.slow
@pytest.mark.parametrize(("package", "optim"), [("bitsandbytes", "paged_adamw_8bit"), ("torchao", "adamw_torch_4bit")])
def test_a_quantized_optimizer_survives_failures_and_resumes(package, optim, warm: Starter, tmp_path: Path):
    if not find_spec(package):
        pytest.skip(f"needs pip install {package}")
    arguments = {"fsdp": True, "optim": optim, "family": "wide", "max_steps": 5, "eval_strategy": "no"}
    output = check_against_one_process(warm, tmp_path, arguments, "update 2 other, loss 4 main", COMPLETE_AT="2")
    resumed = train(warm, tmp_path / "resumed", arguments | {"resume": str(tmp_path / "faulty/out/checkpoint-2")}, 2)
    assert {*re.findall(r"bits \w+", resumed)} == {*re.findall(r"bits \w+", output)}


@pytest.mark.slow
def test_kills_while_a_snapshot_is_copied_leave_each_step_logged_once(tmp_path: Path):
    arguments = {"fsdp": True, "max_steps": 9, "per_device_train_batch_size": 1, "logging_steps": 1, "save_steps": 9}
    arguments["eval_strategy"] = "no"
    with closing(starter(**pretended.environment())) as on_device:
        output = check_against_one_process(
            on_device, tmp_path, arguments, "loss 3 other, loss 7 main", GLOO_FOR_NCCL="apart"
        )
    assert "pretend" in RESULT.findall(output)[0]
    assert "had not arrived, so that step is computed again" in output, output
    assert "has given other weights" not in output
    printed = [
        re.findall(r"^\{'loss': [^,]*", (tmp_path / name / "run/workers.log").read_text(), re.MULTILINE)
        for name in ("faulty", "alone")
    ]
    assert printed[0] == printed[1] != []


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("arguments", "die"),
    [
        ({"num_iterations": 2, "deepspeed": zero(3)}, "reward 3, loss 4"),
        ({"lora": True, "beta": 0.1, "fsdp": True, "eval_strategy": "steps", "eval_steps": 2}, "reward 2, loss 3"),
        ({"kind": "distillation", "fsdp": True}, "loss 2"),
    ],
    ids=["GRPO with ZeRO", "GRPO with FSDP", "distillation"],
)
def test_a_sharded_model_learns_from_what_it_generates(arguments, die, warm: Starter, tmp_path: Path):
    with RunWithFaults(warm, tmp_path, workers=3, per_device_eval_batch_size=4, **arguments) as run:
        run.train(die=die)
        assert run.kills == len(die.split(","))
        run.check_against_one_process()


@pytest.mark.slow
def test_a_replacement_that_has_skipped_the_end_of_an_epoch_begins_the_next(warm: Starter, tmp_path: Path):
    check_against_one_process(warm, tmp_path, {"fsdp": True}, "loss 4 other", COMPLETE_AT="4")


@pytest.mark.slow
def test_a_replacement_takes_part_in_the_step_whose_batches_were_hit(warm: Starter, tmp_path: Path):
    """Not in an epoch's first step, which changes the weights before its batches."""
    arguments = {"fsdp": True, "kind": "dpo", "lora": True, "gradient_accumulation_steps": 2}
    die = "loss 2 other, begin 4 other, loss 6 other"
    check_against_one_process(warm, tmp_path, arguments, die, COMPLETE_AT="", SWAPS="60")
    commits = read_history(tmp_path / "faulty/run").commits
    assert Counter(commit.step for commit in commits) == dict.fromkeys(range(1, 7), 3)


TRL_DEFAULTS = {
    "SFT": {"kind": "sft"},
    "DPO": {"kind": "offline dpo"},
    "DPO with ZeRO-3 and a moving reference": {"kind": "offline dpo", "deepspeed": zero(3), "sync_ref_model": True},
    "DPO with LoRA": {"kind": "offline dpo", "lora": True},
    "reward": {"kind": "reward"},
    "GRPO": {"kind": "grpo", "beta": 0.04},
    "GRPO with ZeRO-2 and LoRA": {"kind": "grpo", "beta": 0.04, "deepspeed": zero(2), "lora": True},
    "RLOO": {"kind": "rloo"},
    "distillation": {"kind": "distillation"},
}


@pytest.mark.slow
@pytest.mark.draw(1, always=["GRPO with ZeRO-2 and LoRA"])
@pytest.mark.parametrize("case", TRL_DEFAULTS)
def test_with_the_defaults_of_trl_a_replacement_replays_few_steps(case, warm: Starter, tmp_path: Path):
    from support.scripts.trl_script import tiny_model

    tiny_model(0.0).save_pretrained(tmp_path / "model")
    arguments = TRL_DEFAULTS[case] | {"output_dir": str(tmp_path / "out")}
    script = [str(ROOT / "tests/support/scripts/trl_defaults_script.py"), json.dumps(arguments)]
    variables = {"ELASWAVE_WORKERS": "2", "DIE": "end 12", "MARKS": str(tmp_path), "MODEL": str(tmp_path / "model")}
    with (
        closing(StartedScript(script)) as started,
        MiniJob(warm, tmp_path / "run", workers=2, script=script, variables=variables | started.variables()) as job,
    ):
        job.wait(200)
    output = (tmp_path / "run/workers.log").read_text()
    assert "must replay" not in output, re.findall("must replay.*", output)
    (replayed,) = replayed_steps(tmp_path / "run")
    assert replayed <= 3


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("sharding", [{}, {"deepspeed": zero(2), "bf16": True}, {"deepspeed": zero(3)}], ids=str)
def test_a_reference_that_follows_is_in_the_checkpoint(sharding, warm: Starter, tmp_path: Path):
    arguments = {"kind": "dpo", "sync_ref_model": True, "ref_model_sync_steps": 1, "max_steps": 3} | sharding
    undisturbed = train(warm, tmp_path / "first", arguments, 1)
    resumed = train(warm, tmp_path / "resumed", arguments | {"resume": str(tmp_path / "first/out/checkpoint-2")}, 2)
    assert {*re.findall(r"bits \w+", resumed)} == {re.findall(r"bits \w+", undisturbed)[0]}
