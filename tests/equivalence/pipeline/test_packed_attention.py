"""Attention by documents keeps its bits when a kill moves the cut between stages."""

from pathlib import Path

import pytest
from support.huggingface import save_config
from support.training import PATIENT, MiniJob, digests, fault


@pytest.mark.slow
def test_packed_documents_with_a_window_and_dropout_keep_their_bits_through_a_kill(starter, tmp_path: Path):
    save_config(tmp_path / "model", "mistral", num_key_value_heads=1, sliding_window=4, attention_dropout=0.1)
    words = [
        *PATIENT,
        "--model.name=transformers",
        f"--model.path={tmp_path / 'model'}",
        "--data.document_masking=true",
    ]
    with MiniJob(starter, tmp_path / "one", steps=5, workers=1, overrides=words) as job:
        expected = digests(job.wait(200))
    words += ["--parallelism.stages=2", "--training.activation_checkpointing=true"]
    with MiniJob(
        starter, tmp_path / "two", steps=5, workers=2, overrides=words, faults=fault([1], "backward", 3)
    ) as job:
        history = job.wait(200)
    assert digests(history) == expected
    assert len(history.deaths) == 1
