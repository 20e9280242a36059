"""A training that 0.5.0 began keeps its tokens in all its later runs, and no other training gets them."""

import json
import os

import numpy as np
import pytest
from support.corpora import config_of, opened, stream_of, write_llm_c, write_rows, write_tokenizer
from support.lazy import needs

from elaswave.config import Config
from elaswave.config.schema import Checkpoint
from elaswave.engines.pipeline.data.sources import warn_of_newer_files
from elaswave.engines.pipeline.models.completion import complete
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest, check_manifest, read_manifest

KEYS_OF_0_5 = ("source", "path", "column", "tokenizer", "encoding", "switches", "held_out", "evaluate_every_steps")


def save(config: Config, run, *, is_old: bool):
    """Write the manifest of a checkpoint of this config into a run folder."""
    settings = config.model_dump(mode="json")
    if is_old:
        settings["data"] = {key: settings["data"][key] for key in KEYS_OF_0_5}
    folder = run / "checkpoints/step-00000001"
    folder.mkdir(parents=True)
    empty = {"scalars": {}, "shapes": {}, "versions": {}, "corpus": ""}
    (folder / MANIFEST_FILE).write_text(Manifest(step=1, digest="0", num_parts=1, config=settings, **empty).to_json())
    return folder


def resuming(config: Config, resume) -> Config:
    return config.model_copy(update={"checkpoint": Checkpoint(resume=str(resume))})


@pytest.mark.parametrize("is_named", [True, False])
def test_later_runs_and_replacements_follow_the_first_checkpoint(tmp_path, is_named):
    first, second, third = (tmp_path / f"2026010{day}-000000-run" for day in (1, 2, 3))
    config = config_of("tokens", "a.bin", switches=[{"step": 2, "source": "stdlib"}])
    old = save(config, first, is_old=True)
    resumed = complete(resuming(config, old if is_named else "auto"), second)
    assert resumed.data.legacy
    assert check_manifest(read_manifest(old), resumed, old) == ()
    later = save(resumed, second, is_old=False)
    assert complete(resuming(config, later if is_named else "auto"), third).data.legacy
    (second / "config.json").write_text(json.dumps(resumed.model_dump(mode="json")))
    assert complete(config, second).data.legacy


def test_a_new_training_other_files_and_the_setting_get_the_corrected_tokens(tmp_path):
    config = config_of("tokens", "a.bin")
    old = save(config, tmp_path / "20260101-000000-run", is_old=True)
    other_rate = config.model_copy(update={"optimizer": config.optimizer.model_copy(update={"lr": 0.5})})
    others = [config, resuming(other_rate, "auto"), resuming(config_of("tokens", "b.bin"), old)]
    others += [resuming(config_of("tokens", "a.bin", **data), old) for data in ({"legacy": False}, {"dtype": "uint32"})]
    assert not any(complete(other, tmp_path / "20260102-000000-run").data.legacy for other in others)


@needs("hf", "tokenizers")
def test_legacy_tokens_are_those_of_the_release_and_the_user_is_told(tmp_path):
    tokenizer = write_tokenizer(tmp_path / "model")
    write_rows(tmp_path / "splits/train.jsonl", [{"text": "Paris"}, {"text": "Rome"}])
    write_rows(tmp_path / "splits/test.jsonl", [{"text": "Bern"}])
    write_rows(tmp_path / "ids.jsonl", [{"ids": [1, 2, 3], "labels": [-100, 2, 3], "attention_mask": [1, 1, 0]}])
    (tmp_path / "lines.txt").write_text("one\ntwo\n")
    write_llm_c(tmp_path / "a.bin", [7, 8], "uint16")
    for source, name, column, expected in (
        ("datasets", "splits", "text", tokenizer.encode("BernParisRome").ids),
        ("datasets", "lines.txt", "text", tokenizer.encode("onetwo").ids),
        ("text", "lines.txt", "text", tokenizer.encode("one\ntwo\n").ids),
        ("datasets", "ids.jsonl", "ids", [1, 2, 3]),
        ("tokens", "a.bin", "text", np.fromfile(tmp_path / "a.bin", np.uint16).tolist()),
    ):
        settings = {"column": column, "tokenizer": tmp_path / "model/tokenizer.json", "legacy": True}
        trained, _, (line,) = opened(config_of(source, tmp_path / name, length=1, **settings))
        assert stream_of(trained) == expected
        assert "resume with --data.legacy=false" in line


def test_a_resume_names_shards_that_are_newer_than_its_checkpoint(tmp_path):
    for name in ("a.bin", "b.bin"):
        write_llm_c(tmp_path / name, [7, 8], "uint16")
    config = config_of("tokens", tmp_path / "*.bin")
    checkpoint = save(config, tmp_path / "run", is_old=False)
    lines = []
    warn_of_newer_files(resuming(config, checkpoint), None, lines.append)
    assert lines == []
    os.utime(tmp_path / "b.bin", (0, (checkpoint / MANIFEST_FILE).stat().st_mtime + 1))
    warn_of_newer_files(resuming(config, checkpoint), None, lines.append)
    assert "b.bin was modified after step-00000001 was saved" in lines[0]
