"""A loss in chunks keeps its bits when the head moves to another worker."""

from pathlib import Path

import pytest
from support.huggingface import save_config
from support.training import PATIENT, TINY, digests, fault, history_of

from elaswave.engines.pipeline.losses.chunk_size import chunk_tokens

VOCABULARY, LENGTH = 20_000, 128  # a micro-batch has two samples
GPT = TINY.format(steps=4)
OF_PATH = GPT[GPT.index("[training]") :]
SIZES = [f"--model.vocabulary={VOCABULARY}", f"--model.sequence_length={LENGTH}", "--training.train_batch_size=4"]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.draw(1)
@pytest.mark.parametrize("case", ["slices in bf16", "capped and compiled"])
def test_a_kill_of_the_last_stage_changes_no_bit(starter, tmp_path: Path, case: str):
    assert chunk_tokens(2 * LENGTH, 32, VOCABULARY) == LENGTH
    if case == "slices in bf16":
        group, config = 2, GPT
        words = ["--parallelism.tensor=2", "--training.precision=bf16"]
    else:
        group, config = 1, OF_PATH
        model = save_config(tmp_path / "model", "gemma2", final_logit_softcapping=2.0, head_dim=8)
        model.update({"vocab_size": VOCABULARY, "max_position_embeddings": LENGTH})
        model.save_pretrained(tmp_path / "model")
        words = ["--model.name=transformers", f"--model.path={tmp_path / 'model'}", "--training.compile=true"]
    words += [*PATIENT, *SIZES]
    healthy = history_of(starter, tmp_path / "healthy", workers=group, config=config, overrides=words)
    victim = 2 * group - 1
    words += ["--parallelism.stages=2", "--parallelism.schedule=gpipe"]
    faults = fault([victim], "backward", 3)
    killed = history_of(starter, tmp_path / "killed", workers=2 * group, config=config, faults=faults, overrides=words)
    assert [victim] in [event.lost for event in killed.recovered]
    assert digests(killed) == digests(healthy)
