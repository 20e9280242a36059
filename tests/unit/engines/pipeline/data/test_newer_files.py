"""A resumed run is told of files of tokens that were modified after its checkpoint."""

import os

from support.models.corpora import config_of, write_llm_c

from elaswave.config.schema import Checkpoint
from elaswave.engines.pipeline.data.sources import warn_of_newer_files
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest


def test_a_resume_names_shards_that_are_newer_than_its_checkpoint(tmp_path):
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
    lines = []
    warn_of_newer_files(resuming, None, lines.append)
    assert lines == []
    os.utime(tmp_path / "b.bin", (0, manifest.stat().st_mtime + 1))
    warn_of_newer_files(resuming, None, lines.append)
    assert "b.bin was modified after step-00000001 was saved" in lines[0]
