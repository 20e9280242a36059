"""Checkpoints: written while the job trains and dies, whole at every instant, resumed by any number of workers."""

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.lazy import Lazy
from support.training import MiniJob, Starter, digests, fault, history_of

from elaswave.base.clock import Deadline
from elaswave.cli.export import run as export
from elaswave.errors import BenchError
from elaswave.launch.bootstrap import EXIT_REFUSED
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, read_manifest

checkpoint = Lazy("torch.distributed.checkpoint")
format_utils = Lazy("torch.distributed.checkpoint.format_utils")
EVERY = ("--checkpoint.every_steps=2", "--checkpoint.keep=10")


def steps_in(folder: Path) -> list[int]:
    return [read_manifest(path).step for path in folders.list_checkpoints(folder / folders.SUBFOLDER)]


@pytest.mark.parametrize("workers", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_any_number_of_workers_goes_on_with_the_same_bits(
    starter: Starter, tmp_path: Path, reference: dict[int, str], workers: int
):
    assert digests(history_of(starter, tmp_path / "first", overrides=EVERY, workers=5 - workers)) == reference
    steps = steps_in(tmp_path / "first")
    assert (steps[0], steps[-1]) == (2, 6)  # the disk may be too slow for those between
    start = tmp_path / "first" / folders.SUBFOLDER / "step-00000002"
    with MiniJob(starter, tmp_path / "second", overrides=[f"--checkpoint.resume={start}"], workers=workers) as job:
        assert digests(job.wait()) == {step: digest for step, digest in reference.items() if step > 2}


GRIDS = [(1, 4), (2, 4), (4, 4), (1, 1)]
"""Stages and workers."""
STEPS = 4
"""Of each grid; the state after the last is always written, however slow the disk is."""
CONSTANT = ("--optimizer.lr=0.001", "--optimizer.min_lr=0.001")
"""A learning rate that does not depend on how many steps a run has."""


def test_every_grid_goes_on_from_another(starter: Starter, tmp_path: Path):
    """A run is handed on from grid to grid, while workers die as checkpoints are written."""
    with MiniJob(starter, tmp_path / "reference", overrides=CONSTANT, workers=1, steps=STEPS * len(GRIDS)) as job:
        reference = digests(job.wait())
    resume = list[str]()
    for at, (stages, workers) in zip(range(0, STEPS * len(GRIDS), STEPS), GRIDS, strict=True):
        folder = tmp_path / f"{stages}-stages-of-{workers}"
        kills = fault([1], "snapshot", at + 2) + fault([workers - 1], "gather", at + 3) if workers > 1 else ""
        overrides = [*EVERY, *CONSTANT, f"--parallelism.stages={stages}", *resume]
        with MiniJob(starter, folder, overrides=overrides, workers=workers, faults=kills, steps=at + STEPS) as job:
            assert digests(job.wait()) == {step: reference[step] for step in range(at + 1, at + STEPS + 1)}
        resume = [f"--checkpoint.resume={folder / folders.SUBFOLDER / f'step-{at + STEPS:08d}'}"]


@pytest.mark.slow
def test_parameters_of_a_pipeline_are_exported_under_their_names(
    starter: Starter, tmp_path: Path, reference: dict[int, str]
):
    def exported(name: str, workers: int, *overrides: str) -> dict[str, torch.Tensor]:
        with MiniJob(starter, tmp_path / name, overrides=[*EVERY, *overrides], workers=workers) as job:
            assert digests(job.wait()) == reference
        assert export([str(tmp_path / name), str(tmp_path / f"{name}.safetensors")]) == 0
        return load_file(tmp_path / f"{name}.safetensors")

    alone = exported("one", 1)
    found = exported("pipeline", 3, "--parallelism.stages=2")
    assert found.keys() == alone.keys()
    assert "blocks.0.attend.weight" in found
    assert all(torch.equal(found[name], alone[name]) for name in alone)


@pytest.fixture(scope="module")
def written(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The checkpoint that three workers leave after four steps."""
    folder = tmp_path_factory.mktemp("written") / "run"
    history_of(starter, folder, overrides=EVERY, workers=3, steps=4)
    return folders.resolve(str(folder))


@pytest.mark.slow
def test_torch_reads_what_is_written(written: Path, tmp_path: Path):
    told = read_manifest(written)
    format_utils.dcp_to_torch_save(written, tmp_path / "all.pt")
    state = torch.load(tmp_path / "all.pt", weights_only=True)
    for name, shape in told.shapes.items():
        assert state[f"model.{name}"].reshape(shape).isfinite().all()
        assert state[f"optim.{name}.exp_avg"].count_nonzero() > 0


@pytest.mark.slow
def test_state_that_is_gone_names_the_checkpoint_to_go_on_from(starter: Starter, folder: Path, tmp_path: Path):
    overrides = ["--snapshot.copies=0", "--checkpoint.every_steps=3"]
    with MiniJob(starter, folder, steps=1000, overrides=overrides, replace=False) as job:
        deadline, follower = Deadline(30), Follower(folder)
        while not any(event["kind"] == Kind.CHECKPOINT for event in follower.poll()):
            assert not deadline.passed(), job.log()
        os.kill(next(pid for pid, local_rank in job.running.items() if local_rank == 1), signal.SIGKILL)
        while job.running:
            with contextlib.suppress(BenchError):  # one per worker that fails
                job.wait(timeout_s=30)
        assert sorted(job.statuses) == [-9, EXIT_REFUSED, EXIT_REFUSED, EXIT_REFUSED], job.log()
        advice = job.log().partition("--checkpoint.resume=")[2].split()[0]
    start = read_manifest(Path(advice)).step
    overrides = [f"--checkpoint.resume={advice}", f"--training.steps={start + 2}"]
    history = history_of(starter, tmp_path / "again", steps=1000, overrides=overrides, workers=2)
    assert sorted(digests(history)) == [start + 1, start + 2]
    assert any("training.steps" in note.text for note in history.notes)


def _damage_tensor(folder: Path) -> None:
    """In the middle of the largest one: a flipped bit of the wrapping around tensors may change nothing."""
    stored = checkpoint.FileSystemReader(folder).read_metadata().storage_data.values()
    largest = max(stored, key=lambda one: one.length)
    path = folder / largest.relative_path
    data = bytearray(path.read_bytes())
    data[largest.offset + largest.length // 2] ^= 1
    path.write_bytes(data)


def _lose_a_file(folder: Path) -> None:
    next(folder.glob("*.distcp")).unlink()


def _other_model(folder: Path) -> None:
    values = json.loads((folder / MANIFEST_FILE).read_text())
    values["config"]["model"]["width"] = 64
    (folder / MANIFEST_FILE).write_text(json.dumps(values))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "told"), [(_damage_tensor, "Bad CRC"), (_lose_a_file, "is missing"), (_other_model, "model.width = 64")]
)
def test_a_damaged_checkpoint_is_refused_by_name(starter: Starter, written: Path, tmp_path: Path, harm, told: str):
    start = shutil.copytree(written, tmp_path / written.name)
    harm(start)
    overrides = [f"--checkpoint.resume={start}"]
    with MiniJob(starter, tmp_path / "second", overrides=overrides, workers=2, replace=False, steps=6) as job:
        while job.running:
            with contextlib.suppress(BenchError):
                job.wait(timeout_s=30)
        assert set(job.statuses) == {EXIT_REFUSED}, job.log()
        assert told in job.log()
        assert str(start) in job.log()


@pytest.mark.slow
def test_a_job_keeps_its_checkpoints_at_a_url_and_goes_on_from_there(starter: Starter, tmp_path: Path):
    whole = digests(history_of(starter, tmp_path / "whole", overrides=CONSTANT, workers=1))
    kept = [*EVERY, *CONSTANT, f"--checkpoint.folder=local://{tmp_path}/kept"]
    first = digests(history_of(starter, tmp_path / "first", overrides=kept, faults=fault([1], "forward", 3), steps=4))
    second = digests(history_of(starter, tmp_path / "again", overrides=[*kept, "--checkpoint.resume=auto"], workers=2))
    assert min(second) == 5
    assert first | second == whole
    assert not (tmp_path / "first" / folders.SUBFOLDER).exists()
