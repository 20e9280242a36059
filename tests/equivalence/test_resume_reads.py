"""A resume reads its checkpoint twice, once to verify it and once to load it, whatever the number of workers."""

import re
import shutil
from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob

SCRIPT = str(ROOT / "tests/support/scripts/checkpoint_reads_script.py")
PIPELINE = ("--training.steps=2", "--training.train_batch_size=12", "--training.micro_batch_size=2")
BITS = re.compile(r"bits (\w{64})")


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "workers"), [("replicas", 4), ("loop", 2), ("pipeline", 3)])
def test_all_workers_together_read_a_checkpoint_twice(engine: str, workers: int, job: TrainJob, tmp_path: Path):
    folder = tmp_path / "checkpoints"
    command = [SCRIPT, engine, f"--checkpoint.folder={folder}", *(PIPELINE if engine == "pipeline" else ())]
    alone = warm.run([*command, "--checkpoint.every_steps=1"], timeout_s=150)
    assert alone.returncode == 0, alone.stderr
    assert [line.split()[0] for line in alone.stdout.splitlines()] == ["read", "bits"], "progress goes to stderr"
    shutil.rmtree(folder / "step-00000002")
    stored_bytes = sum(file.stat().st_size for file in (folder / "step-00000001").iterdir())

    agent = job.torchrun(workers, command=[*command, "--checkpoint.resume=auto"])
    assert job.ended(agent) == 0, job.story()
    assert {*BITS.findall(job.output(agent))} == {*BITS.findall(alone.stdout)}
    counts = re.findall(r"read (\d+) metadata (\d+)", job.output(agent))
    assert len(counts) == workers
    assert 1.8 < sum(int(total) for total, _ in counts) / stored_bytes < 2.2
    assert sum(int(metadata) > 0 for _, metadata in counts) <= 1, "it has an entry for every writer of every tensor"
