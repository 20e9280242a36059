"""The Trainer's checkpoints of a sharded model: each worker writes its shard, and any number of workers resumes."""

import json
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.lazy import needs
from test_sharded_trainer import RESULT, train, warm, zero  # noqa: F401

from elaswave.cli.main import main
from elaswave.errors import BenchError

pytestmark = needs("dev", "trl", "peft")
SHARDS = "pytorch_model_fsdp_elaswave"


def pretrained(folder: Path, family: str) -> dict[str, str]:
    """In bfloat16, which the script converts."""
    from support.scripts.sharded_trainer_script import tiny_model

    tiny_model(family).bfloat16().save_pretrained(folder / "base")
    return {"PRETRAINED": str(folder / "base")}


def resume(*arguments, **variables) -> str:
    """As `train`; the checker of runs knows only the job's own checkpoints, and would miss the first steps."""
    with mock.patch("support.training.violations", return_value=[]):
        return train(*arguments, **variables)


def weights_and_loss(output: str) -> set[tuple[str, str]]:
    return {re.match(r"bits (\w+) .* loss (\S+)", line).groups() for line in RESULT.findall(output)}


def checkpoints_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.glob("out/checkpoint-*"))


@pytest.mark.slow
def test_a_stopped_job_resumes_on_fewer_workers_and_saves_what_from_pretrained_loads(warm, tmp_path: Path):  # noqa: F811
    from transformers import AutoModelForCausalLM

    base = pretrained(tmp_path, "qwen3_moe")
    arguments = {"deepspeed": zero(3), "bf16": True, "save_total_limit": 1, "max_steps": 5}
    expected = weights_and_loss(train(warm, tmp_path / "alone", arguments, 1, **base))
    assert checkpoints_in(tmp_path / "alone") == ["checkpoint-5"]

    with pytest.raises(BenchError, match="a worker ended with 66") as stopped:
        train(warm, tmp_path / "stopped", arguments, 3, STOP_AT="3", **base)
    assert "each process holds" not in str(stopped.value)
    (name,) = checkpoints_in(tmp_path / "stopped")
    checkpoint = tmp_path / "stopped/out" / name
    assert name != "checkpoint-2"
    assert json.loads((checkpoint / SHARDS / "elaswave.json").read_text())["num_parts"] == 3
    assert not [*checkpoint.glob("*.safetensors"), *checkpoint.glob("optimizer.pt"), *checkpoint.glob(".*")]
    assert main(["export", str(checkpoint / SHARDS), str(tmp_path / "exported.safetensors")]) == 0

    unfinished = checkpoint.with_name("checkpoint-9")
    (unfinished / ".step-00000009.0").mkdir(parents=True)
    output = resume(warm, tmp_path / "resumed", arguments | {"resume": str(unfinished)}, 2, **base)
    assert weights_and_loss(output) == expected != set(), output

    final = tmp_path / "resumed/out/final"
    assert load_file(final / "model.safetensors").keys() == load_file(tmp_path / "base/model.safetensors").keys()
    model, report = AutoModelForCausalLM.from_pretrained(final, output_loading_info=True)
    assert model.dtype == torch.bfloat16
    assert [*filter(None, report.values())] == []


@pytest.mark.slow
def test_adapters_resume_only_on_the_weights_that_they_were_trained_with(warm, tmp_path: Path):  # noqa: F811
    base = pretrained(tmp_path, "llama")
    arguments = {"fsdp": True, "lora": True}
    expected = weights_and_loss(train(warm, tmp_path / "alone", arguments, 1, **base))
    output = train(warm, tmp_path / "faulty", arguments, 3, "loss 2 other", COMPLETE_AT="3", **base)
    assert weights_and_loss(output) == expected != set(), output

    checkpoint = tmp_path / "faulty/out/checkpoint-4"
    assert all("lora" in name for name in json.loads((checkpoint / SHARDS / "elaswave.json").read_text())["shapes"])
    arguments["resume"] = str(checkpoint)
    assert weights_and_loss(resume(warm, tmp_path / "resumed", arguments, 1, **base)) == expected
    assert RESULT.findall(resume(warm, tmp_path / "unsharded", arguments | {"fsdp": None}, 1, **base))

    shutil.copytree(tmp_path / "base", tmp_path / "other")
    weights = load_file(tmp_path / "base/model.safetensors")
    weights["model.norm.weight"][-1] += 1
    save_file(weights, tmp_path / "other/model.safetensors")
    with pytest.raises(Exception, match=r"trained with another frozen \S*model.norm.weight"):
        resume(warm, tmp_path / "refused", arguments, 1, PRETRAINED=str(tmp_path / "other"))


@pytest.mark.slow
def test_shards_that_a_failure_has_cost_are_written_at_the_next_step(warm, tmp_path: Path):  # noqa: F811
    arguments = {"fsdp": True, "save_steps": 3, "max_steps": 8}
    expected = weights_and_loss(train(warm, tmp_path / "alone", arguments, 1))
    output = train(warm, tmp_path / "faulty", arguments, 3, "begin 4 other", STALLED_SAVE="3", COMPLETE_AT="5")
    assert weights_and_loss(output) == expected, output
    assert "diverged" not in output
    complete = sorted(path.parent.name for path in tmp_path.glob(f"faulty/out/*/{SHARDS}"))
    assert complete == ["checkpoint-4", "checkpoint-6", "checkpoint-8"]
    arguments["resume"] = str(tmp_path / "faulty/out/checkpoint-4")
    assert weights_and_loss(resume(warm, tmp_path / "resumed", arguments, 2)) == expected
