"""Muon steps whole matrices, however shards and slices cut them, and the promises hold for it."""

import contextlib
from pathlib import Path

import pytest
import torch
from support import pretended
from support.training import MiniJob, Starter, digests, fault, history_of

from elaswave.errors import BenchError
from elaswave.reports.history import History
from elaswave.run.event_files import Follower
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.export import read_parameters
from elaswave.state.checkpoint.manifests import read_manifest

MUON = (
    "--optimizer.name=muon",
    "--checkpoint.every_steps=1",
    "--checkpoint.keep=9",
    "--training.iterations_to_skip=[5]",
)
GRID = "--parallelism.stages=2"


@pytest.fixture(scope="module")
def alone(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> tuple[History, Path]:
    folder = tmp_path_factory.mktemp("muon") / "run"
    return history_of(starter, folder, workers=1, overrides=MUON), folder


def checkpoint_of(folder: Path, step: int) -> Path:
    return folders.path_of_step(folder / folders.SUBFOLDER, step)


def with_orders(orders: str, *overrides: str) -> dict:
    variables = {"STEP_WINDOWS": orders}
    return {"module": "support.step_windows", "variables": variables, "overrides": overrides, "replace": False}


def wait_for_all(job: MiniJob) -> None:
    while job.running:
        with contextlib.suppress(BenchError):
            job.wait()


def test_a_skipped_step_leaves_weights_and_momenta_alone(alone):
    history, _ = alone
    assert digests(history)[3] != digests(history)[4] == digests(history)[5] != digests(history)[6]


def test_a_resume_on_another_grid_has_the_bits_of_one_worker_through_kills(starter: Starter, folder: Path, alone):
    history, origin = alone
    faults = fault([2], "backward", 2, what="flip", target="shard") + fault([0], "gather", 4) + fault([1], "step", 6)
    resume = f"--checkpoint.resume={checkpoint_of(origin, 1)}"
    resumed = history_of(starter, folder, workers=5, faults=faults, **with_orders("4:whole", *MUON, GRID, resume))
    assert {1: digests(history)[1]} | digests(resumed) == digests(history)
    assert len({recovery.epoch for recovery in resumed.recovered if recovery.lost}) == 3


@pytest.mark.slow
def test_tensor_parallelism_orthogonalises_whole_matrices(starter: Starter, folder: Path, alone):
    """If slices were orthogonalised, the first step would differ by more than half its length."""
    history_of(starter, folder, overrides=[*MUON, "--parallelism.tensor=2"])
    before, wanted, cut = (read_parameters(checkpoint_of(*at)) for at in ((alone[1], 1), (alone[1], 2), (folder, 2)))
    for name in (name for name, weight in wanted.items() if weight.dim() == 2):
        assert torch.dist(cut[name], wanted[name]) < 0.1 * torch.dist(before[name], wanted[name]), name


@pytest.mark.slow
def test_an_error_in_some_whole_steps_leaves_a_checkpoint_of_the_last_step(starter: Starter, folder: Path, alone):
    orders = with_orders("0:unwhole 1:unwhole 2:unwhole", MUON[0], GRID, "--checkpoint.every_steps=100")
    with MiniJob(starter, folder, **orders) as job:
        wait_for_all(job)
    assert "fails on rank 0: FloatingPointError: the optimizer has failed" in (folder / "workers.log").read_text()
    assert read_manifest(checkpoint_of(folder, 2)).digest == digests(alone[0])[2]


@pytest.mark.slow
def test_a_wrong_whole_step_is_found_before_it_counts(starter: Starter, folder: Path, alone):
    faults = '[[fault]]\nwhat = "wrong"\nranks = [1]\nstep = 3\noperations = "optimizer"\n'
    overrides = [*MUON, "--elasticity.recheck=1"]
    with MiniJob(starter, folder, workers=3, faults=faults, overrides=overrides, replace=False) as job:
        wait_for_all(job)
    events = Follower(folder).drain()
    (wrong,) = (event for event in events if event["kind"] == "wrong")
    assert (wrong["cause"], wrong["what"], wrong["target_rank"], wrong["step"]) == ("processor", "weights", 1, 3)
    assert read_manifest(checkpoint_of(folder, 6)).digest == digests(alone[0])[6]


@pytest.mark.slow
def test_devices_exchange_whole_weights_and_have_the_bits_of_the_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("GLOO_FOR_NCCL", "apart")
    overrides = [MUON[0], GRID, "--elasticity.collectives=nccl"]
    with contextlib.closing(
        Starter("support.small_device", "support.gloo_for_nccl", **pretended.environment())
    ) as there:
        on_cpu = history_of(there, tmp_path / "cpu", workers=1, steps=14, overrides=[MUON[0], "--training.device=cpu"])
        history = history_of(there, tmp_path / "far", steps=14, faults=fault([1], "gather", 12), overrides=overrides)
    assert digests(history) == digests(on_cpu)
    assert any(commit.collectives == "nccl" for commit in history.commits)
