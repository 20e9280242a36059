"""On GPUs, a config's model of transformers trains in bf16 by default, and a training keeps its precision anywhere."""

import pytest
from support.configured import train
from support.huggingface import save_config
from support.lazy import needs

from elaswave.cli import plan, plan_grids
from elaswave.config import load
from elaswave.engines.pipeline.models.precision import with_precision
from elaswave.run.run_folder import write_config

MODEL = "--model.path=model", "--model.sequence_length=8", "--model.vocabulary=256"


def precision_of(*words, folder=None, has_bf16=True):
    return with_precision(load(None, words), folder, lambda _: has_bf16).training.precision


def test_only_a_model_of_transformers_without_a_precision_follows_its_device():
    assert precision_of(*MODEL) == "bf16"
    assert precision_of(*MODEL, has_bf16=False) == "fp32"
    assert precision_of(*MODEL, "--training.precision=fp32") == "fp32"
    assert precision_of() == "fp32"
    assert with_precision(load(None, [*MODEL, "--training.device=cpu"]), None).training.precision == "fp32"


def test_a_later_worker_takes_the_precision_of_its_job(tmp_path):
    write_config(tmp_path, with_precision(load(None, MODEL), tmp_path, lambda _: True).model_dump(mode="json"))
    assert precision_of(*MODEL, folder=tmp_path, has_bf16=False) == "bf16"


@needs("hf", "transformers")
@pytest.mark.parametrize(("stored", "words"), [("fp32", ()), ("bf16", ("--training.precision=bf16",))])
def test_a_resume_keeps_its_precision_and_a_next_stage_chooses_anew(stored, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_config(tmp_path / "model", "gpt2")
    saving = "--checkpoint.folder=saved", "--checkpoint.every_steps=1", "--run.progress=false"
    train(load(None, [*MODEL, *saving, *words, "--training.steps=1", "--training.train_batch_size=2"]))
    moved = stored == "fp32"
    for resume in ("saved", "auto"):
        assert precision_of(*MODEL, *saving, f"--checkpoint.resume={resume}", has_bf16=moved) == stored
    assert precision_of(*MODEL, "--checkpoint.init=saved", has_bf16=moved) != stored


def test_a_plan_for_gpus_has_their_default(tmp_path, monkeypatch):
    (tmp_path / "job.toml").write_text('model = { path = "model", sequence_length = 8 }')
    monkeypatch.setattr(plan_grids, "show", lambda arguments, config, *_: config.training.precision)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    assert plan.run([str(tmp_path / "job.toml"), "--gpu=H100"]) == "bf16"
