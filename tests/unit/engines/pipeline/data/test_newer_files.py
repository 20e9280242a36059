"""A resumed run refuses files that have changed since its checkpoint."""

import os

import pytest
from support.models.corpora import config_of, write_llm_c

from elaswave.config import load
from elaswave.config.schema import Checkpoint
from elaswave.engines.pipeline.data.contents import refuse_newer_files
from elaswave.errors import ConfigError
from elaswave.run.events import Recorder
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest
from elaswave.train import train


def test_a_resume_refuses_newer_shards_that_its_digest_does_not_cover(tmp_path, monkeypatch):
    for name in ("a.bin", "b.bin"):
        write_llm_c(tmp_path / name, [7, 8], "uint16")
    config = config_of("tokens", tmp_path / "*.bin")
    manifest = tmp_path / "run/checkpoints/step-00000001" / MANIFEST_FILE
    manifest.parent.mkdir(parents=True)
    empty = {"scalars": {}, "shapes": {}, "versions": {}, "corpus": ""}
    manifest.write_text(
        Manifest(step=1, digest="0", num_parts=1, config=config.model_dump(mode="json"), **empty).to_json()
    )
    resuming = config.model_copy(update={"checkpoint": Checkpoint(resume=str(manifest.parent))})
    os.utime(tmp_path / "b.bin", (0, manifest.stat().st_mtime + 1))
    refuse_newer_files(resuming, None)
    os.truncate(tmp_path / "a.bin", 1 << 24)
    os.utime(tmp_path / "a.bin", (0, 0))
    with pytest.raises(ConfigError, match=r"b\.bin was modified after it was saved"):
        refuse_newer_files(resuming, None)
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "contents")
    refuse_newer_files(resuming, None)


def test_a_resume_refuses_files_that_have_changed_unless_they_may_differ(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = ["--training.train_batch_size=2", "--training.micro_batch_size=2", "--model.sequence_length=8"]
    words += ["--data.source=text", "--data.path=a.txt", "--checkpoint.folder=saved", "--checkpoint.every_steps=1"]
    (tmp_path / "a.txt").write_text("Rome " * 100)
    train(load(None, [*words, "--training.steps=1"]), recorder=Recorder(()))
    (tmp_path / "a.txt").write_text("Oslo " * 100)
    resuming = load(None, [*words, "--training.steps=2", "--checkpoint.resume=saved"])
    with pytest.raises(ConfigError, match=r"files have changed since.*ELASWAVE_MAY_DIFFER=contents"):
        train(resuming, recorder=Recorder(()))
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "contents")
    train(resuming, recorder=Recorder(()))
    assert (tmp_path / "saved/step-00000002").is_dir()
