"""Frozen weights of a sharded model have no snapshots; reading them again from their file changes no bit."""

import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from support import warm
from support.scripts.frozen_script import Model
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.cli.main import main
from elaswave.faults.checker import check, violations

SCRIPT = str(ROOT / "tests/support/scripts/frozen_script.py")
TOLD = re.compile(r"^(?:step|bits).*", re.MULTILINE)


@pytest.fixture
def weights(tmp_path: Path) -> str:
    torch.manual_seed(1)
    save_file(Model().state_dict(), tmp_path / "model.safetensors")
    return str(tmp_path / "model.safetensors")


def in_files(output: str) -> dict[int, int]:
    return {int(step): int(count) for step, count in re.findall(r"^in files (\d+) (\d+)", output, re.MULTILINE)}


def with_faults(folder: Path, *faults: str) -> dict[str, str]:
    (folder / "faults.toml").write_text("".join(faults))
    return {"ELASWAVE_FAULTS": str(folder / "faults.toml"), "ELASWAVE_SPARES": "1"}


def test_failures_and_changes_by_the_script_change_no_bit(weights: str, job: TrainJob, tmp_path: Path):
    with_snapshots = warm.run([SCRIPT, weights], timeout_s=150, CLONES="1")
    expected = TOLD.findall(with_snapshots.stdout)
    assert len(expected) == 10, with_snapshots.stderr
    assert set(in_files(with_snapshots.stdout).values()) == {0}

    faults = with_faults(tmp_path, fault([1], "forward", 2), fault([2], "commit", 4), fault([0], "forward", 8))
    environment = faults | {"COMPLETE_AT": "3"}
    saving = [f"--checkpoint.folder={tmp_path / 'saved'}", "--checkpoint.every_steps=3"]
    agent = job.torchrun(3, command=[SCRIPT, weights, *saving], environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert set(TOLD.findall(job.output(agent))) == set(expected), job.story()
    assert len(job.history().faults) == 3
    assert violations(check(job.run_folder)) == []
    count = 2 * len(Model().state_dict()) - 4  # less a tied one, two trained ones, and the one that was set before
    counts = in_files(job.output(agent))
    assert [counts[1], counts[5], counts[9]] == [count, count - 1, count - 2]
    (first_cut, _), (cut, workers) = (
        map(int, re.findall(rf"^cut {step} (\d+) for (\d+)", job.output(agent), re.MULTILINE)[0]) for step in (1, 3)
    )
    assert cut - first_cut == 1 + (workers == 3)  # at the failure, and when its replacement has replayed

    stored = tmp_path / "saved/step-00000009"
    assert main(["export", str(stored), str(tmp_path / "exported.safetensors")]) == 0
    exported = load_file(tmp_path / "exported.safetensors")
    changed = [name for name, weight in load_file(weights).items() if not torch.equal(exported[f"1.{name}"], weight)]
    assert changed == ["norm.weight"]


@pytest.mark.slow
def test_a_file_that_has_changed_ends_the_job_and_its_checkpoint_resumes(weights: str, job: TrainJob, tmp_path: Path):
    expected = TOLD.findall(warm.run([SCRIPT, weights], timeout_s=150).stdout)
    environment = with_faults(tmp_path, fault([1], "forward", 5)) | {"OVERWRITES_AT": "4", "ELASWAVE_SPARES": "0"}
    saving = [f"--checkpoint.folder={tmp_path / 'saved'}", "--checkpoint.every_steps=2"]
    agent = job.torchrun(2, command=[SCRIPT, weights, *saving], environment=environment)
    assert job.ended(agent) != 0
    assert f"words.weight again: {weights} is missing, or is not the file" in job.output(agent), job.story()
    assert TOLD.findall(job.output(agent)) == expected[:4]

    resumed = warm.run([SCRIPT, weights, f"--checkpoint.resume={tmp_path}/saved/step-00000002"], timeout_s=150)
    assert TOLD.findall(resumed.stdout) == expected[2:], resumed.stderr


@pytest.mark.slow
def test_a_standby_reads_its_shard_within_the_step_that_was_hit(weights: str, job: TrainJob, tmp_path: Path):
    expected = TOLD.findall(warm.run([SCRIPT, weights], timeout_s=150).stdout)
    faults = with_faults(tmp_path, fault([1], "forward", 2), fault([0], "forward", 8))
    agent = job.torchrun(3, command=[SCRIPT, weights], environment=faults | {"SWAPS": "60"})
    assert job.ended(agent) == 0, job.story()
    assert TOLD.findall(job.output(agent)) == expected, job.story()
    history = job.history()
    assert len(history.faults) == 2, job.story()
    assert len(history.commits) == 3 * 9, job.story()
