"""Models of every kind, in every precision, have the bits of one worker on a grid that loses a worker and gets one."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.huggingface import save_config
from support.scripts.pretrained_script import make_model
from support.training import ROOT, MiniJob, Starter, digests, fault, history_of

from elaswave.state.checkpoint import folders

ENCODER = ("--model.name", "encoder", "--data.source", "masked")
BF16 = ("--training.precision", "bf16")
SAME_BITS = {
    "recomputed activations": ("--training.activation_checkpointing", "true"),
    "split backward": ("--parallelism.schedule", "1f1b-split"),
    "contiguous shards": ("--parallelism.zero_layout", "contiguous"),
    "waiting for state": ("--elasticity.background_migration", "false"),
}
"""Settings that change no bit of a run."""


@pytest.fixture(scope="module")
def with_transformers() -> Iterator[Starter]:
    """Without it, each worker would import transformers by itself."""
    pytest.importorskip("peft", reason="needs pip install '.[hf]' peft")
    kinds = ("gpt2", "phi", "deepseek_v3", "qwen3_moe", "llama", "mixtral")
    with closing(Starter("peft", *(f"transformers.models.{kind}.modeling_{kind}" for kind in kinds))) as starter:
        yield starter


def check(starter: Starter, folder: Path, words: tuple[str, ...], reference: dict[int, str] | None = None) -> None:
    """Compare with the steps of one worker, which are computed here unless they are known."""
    if reference is None:
        reference = digests(history_of(starter, folder / "one", workers=1, overrides=words))
    with MiniJob(
        starter,
        folder / "grid",
        workers=4,
        overrides=("--parallelism.stages", "2", *words),
        faults=fault([0], "backward", 2) + fault([1], "gather", 4),
    ) as job:
        history = job.wait()
    assert digests(history) == reference
    assert len(history.faults) == 2


@pytest.mark.slow
def test_a_model_of_transformers(with_transformers: Starter, folder: Path, tmp_path: Path) -> None:
    save_config(tmp_path / "model", "gpt2")
    check(with_transformers, folder, ("--model.name", "transformers", "--model.path", str(tmp_path / "model")))


@pytest.mark.slow
def test_a_dropout_that_is_called_twice(with_transformers: Starter, folder: Path, tmp_path: Path) -> None:
    """Phi has one."""
    save_config(tmp_path / "model", "phi", resid_pdrop=0.2)
    words = ("--model.name=transformers", f"--model.path={tmp_path / 'model'}", "--checkpoint.every_steps=1")
    with MiniJob(with_transformers, folder / "first", workers=1, overrides=(*words, "--checkpoint.keep=9")) as job:
        of_two_masks = digests(job.wait())
    start = folder / "first" / folders.SUBFOLDER / "step-00000001"
    resumed = (*words, f"--checkpoint.resume={start}", "--training.activation_checkpointing=true")
    later = {step: digest for step, digest in of_two_masks.items() if step > 1}
    check(with_transformers, folder / "new", resumed, later)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "option"),
    [("llama", "lora_dropout=0.1"), ("mixtral", "modules_to_save=['norm']")],
    ids=["dense", "experts"],
)
def test_lora_of_a_config_is_resumed_in_stages(
    with_transformers: Starter, folder: Path, tmp_path: Path, kind: str, option: str
) -> None:
    make_model(kind).save_pretrained(tmp_path / "model")
    words = ("--model.name=transformers", f"--model.path={tmp_path / 'model'}", "--checkpoint.every_steps=1")
    words += ("--model.lora.target_modules=all-linear", f"--model.lora.{option}")
    first = history_of(with_transformers, folder / "first", workers=1, overrides=(*words, "--checkpoint.keep=9"))
    later = {step: digest for step, digest in digests(first).items() if step > 1}
    start = folder / "first" / folders.SUBFOLDER / "step-00000001"
    check(with_transformers, folder / "new", (*words, f"--checkpoint.resume={start}"), later)


@pytest.mark.slow
def test_settings_change_no_bit(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    check(starter, folder, sum(SAME_BITS.values(), ()), reference)


@pytest.mark.slow
def test_settings_together(starter: Starter, folder: Path) -> None:
    check(starter, folder, ENCODER + BF16 + sum(SAME_BITS.values(), ()))


@pytest.mark.slow
def test_converted_blocks_in_float8(with_transformers: Starter, folder: Path, tmp_path: Path) -> None:
    save_config(tmp_path / "model", "llama")
    words = (f"--model.path={tmp_path / 'model'}", "--model.name=transformers", "--training.precision=fp8")
    words += ("--training.convert=elaswave.lab.bench.workloads.converters:use_rms_norms",)
    reference = digests(history_of(with_transformers, folder / "one", workers=1, overrides=words))
    check(with_transformers, folder, words + sum(SAME_BITS.values(), ()), reference)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "words"), [("deepseek_v3", ()), ("deepseek_v3", BF16), ("qwen3_moe", ()), ("llama", ())]
)
def test_a_loaded_model_survives_the_failure_of_a_stage(
    with_transformers: Starter, folder: Path, kind: str, words: tuple[str, ...]
) -> None:
    """With routers' biases; with the routers' loss and LoRA; with packed samples and a tied embedding."""
    script = [str(ROOT / "tests/support/scripts/pretrained_script.py"), kind, *words]
    with MiniJob(with_transformers, folder / "one", workers=1, script=script) as job:
        reference, weights = digests(job.wait()), re.findall(r"weights \S+", job.log())
    faults = fault([1, 3], "backward", 3) + fault([0], "vote", 5)
    with MiniJob(with_transformers, folder / "grid", script=[*script, "--parallelism.stages=2"], faults=faults) as job:
        history = job.wait()
        assert set(re.findall(r"weights \S+", job.log())) == {*weights}
    assert digests(history) == reference
    assert len(reference) == 6
    assert len(history.faults) == 3


@pytest.mark.slow
def test_importances_of_tied_weights(starter: Starter, folder: Path) -> None:
    """The first failure is in a step that measures."""
    options = {"strength": 5, "task_ends": [3], "fisher_steps": 2, "per_sample": "true"}
    ewc = ("--optimizer.name=ewc", *(f"--optimizer.options.{key}={value}" for key, value in options.items()))
    check(starter, folder, ("--model.tied", "true", "--training.micro_batch_size=1", *ewc))


COMPACT = ("--training.numerics=compact", "--model.tied=true", "--model.layers=6", "--elasticity.recheck=1")


def test_compact_sums_are_set_aside_and_audited(starter: Starter, folder: Path) -> None:
    """No worker is replaced, so layers move to workers that get the sums of their part of the step."""
    reference = digests(history_of(starter, folder / "one", workers=1, overrides=COMPACT))
    faults = fault([3], "backward", 1, nth=5) + fault([0], "reduce", 3) + fault([1], "gather", 5)
    overrides = (*COMPACT, "--parallelism.stages=4")
    history = history_of(starter, folder / "grid", workers=4, overrides=overrides, faults=faults, replace=False)
    assert digests(history) == reference
    assert len(history.faults) == 3
