"""Milestones stay beside the newest checkpoints, and a branch from one leaves its trunk alone."""

import copy
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from support.checkpoint_parts import part_of
from support.events import CONFIG, MadeUpRun, Memory
from support.optimizing import run_attempts
from torch import nn, ones, optim
from torch.utils.data import TensorDataset

from elaswave.cli.report import facts
from elaswave.config import from_mapping
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.joining import join
from elaswave.errors import ConfigError
from elaswave.handles import PipelineJob
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import build_report
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint import folders, kept_file, pruning


def save(folder, steps, run: str, **settings) -> list[int]:
    """Let a run write the checkpoints of these steps, and return the steps that its folder has then."""
    config = from_mapping({"checkpoint": {"folder": str(folder), "every_steps": 10, **settings}})
    checkpoints = Checkpoints(config, Path(run), Recorder())
    checkpoints.set_saved_step(steps[0] - 10)
    for step in steps:
        manifest = replace(part_of(0, step).manifest, run=run, is_milestone=checkpoints.is_milestone(step))
        checkpoints.write(step, partial(kept_file.write, {}, manifest))
    return [*map(folders.step_of, folders.list_checkpoints(checkpoints.path_of(0).parent))]


@pytest.mark.parametrize("store", ["", "memory://"])
def test_milestones_stay_also_when_a_later_run_asks_for_none(tmp_path: Path, store: str):
    folder = f"{store}{tmp_path}"
    assert save(folder, range(10, 90, 10), "20260101-000000-a", save_retain_interval=30) == [30, 60, 70, 80]
    assert save(folder, range(90, 130, 10), "20260102-000000-a") == [30, 60, 110, 120]


def test_the_next_checkpoint_takes_the_place_of_a_milestone_that_a_failure_has_cost(tmp_path: Path):
    assert save(tmp_path, [10, 20, 31, 40, 50], "20260101-000000-a", save_retain_interval=30, keep=1) == [31, 50]


@pytest.mark.parametrize(("writer", "is_lost"), [("20260102-000000-a", False), ("20260101-000000-a", True)])
def test_a_checkpoint_is_not_lost_if_its_writer_has_died_after_it_was_whole(tmp_path: Path, writer: str, is_lost: bool):
    settings = {"folder": str(tmp_path), "every_steps": 10, "save_retain_interval": 10}
    survivor = Checkpoints(from_mapping({"checkpoint": settings}), Path("20260102-000000-a"), Recorder())
    survivor.note_commit(10)
    save(tmp_path, [10], writer)
    survivor.note_failure()
    survivor.find_published()
    survivor.learn(12, [survivor.save_report()], informs_user=False)
    assert (survivor.is_due(12), survivor.is_milestone(12)) == (is_lost, is_lost)


def test_a_replacement_marks_no_milestone_that_the_run_has_resumed_from():
    config = from_mapping({"checkpoint": {"folder": "unused", "every_steps": 5, "save_retain_interval": 10}})
    resumed, replacement = (Checkpoints(config, None, Recorder()) for _ in range(2))
    resumed.origin_step = 10
    replacement.learn_stored_step(resumed.stored_step)
    assert [step for step in (15, 20) if replacement.is_milestone(step)] == [20]


@pytest.mark.parametrize("store", ["", "memory://"])
def test_a_save_opens_only_the_newest_manifests(tmp_path: Path, store: str, monkeypatch: pytest.MonkeyPatch):
    opened = Counter[int]()

    def counting(read):
        return lambda folder: (opened.update([folders.step_of(folder)]), read(folder))[1]

    for name in ("has_manifest", "read_manifest", "run_of"):
        monkeypatch.setattr(pruning, name, counting(getattr(pruning, name)))
    folder = f"{store}{tmp_path}"
    assert save(folder, range(10, 310, 10), "20260101-000000-a", save_retain_interval=10) == [*range(10, 310, 10)]
    assert max(opened.values()) == 3
    opened.clear()
    assert len(save(folder, range(310, 410, 10), "20260102-000000-a")) == 32
    assert opened[10] == 2, "a run with another interval looks at each milestone once"


@pytest.mark.parametrize("every_steps", [0, 4])
def test_a_milestone_needs_a_step_that_is_saved(every_steps: int):
    with pytest.raises(ConfigError, match=r"save_retain_interval = 10: must be a multiple of checkpoint\.every_steps"):
        from_mapping({"checkpoint": {"every_steps": every_steps, "save_retain_interval": 10}})


def test_a_branch_has_a_folder_of_its_own_and_its_report_shows_its_origin(tmp_path: Path):
    net = nn.Linear(2, 1)

    def train(steps: int, folder: str, resume: str = "") -> list[dict]:
        saving = {"every_steps": 2, "save_retain_interval": 2, "keep": 1, "folder": str(tmp_path / folder)}
        config = from_mapping({"training": {"steps": steps}, "checkpoint": saving | {"resume": resume}})
        with PipelineJob(join(config, recorder=Recorder((memory := Memory(),)))) as job:
            model = job.pipeline([copy.deepcopy(net)], TensorDataset(ones(16, 2), ones(16, 1)), loss=nn.MSELoss())
            run_attempts(job, model, job.shard(partial(optim.SGD, lr=0.1), model))
        return memory.events

    train(4, "trunk")
    trunk = folders.list_checkpoints(tmp_path / "trunk")
    with pytest.raises(ConfigError, match="name another folder"):
        train(3, "trunk", str(trunk[0]))
    resumed = [event for event in train(3, "branch", str(trunk[0])) if event["kind"] == Kind.RESUMED]
    assert [*map(folders.step_of, folders.list_checkpoints(tmp_path / "trunk"))] == [2, 4]
    assert [*map(folders.step_of, folders.list_checkpoints(tmp_path / "branch"))] == [3]
    report = build_report(build_history([*MadeUpRun().events, *resumed], CONFIG))
    assert ("began from", f"step 2 in {trunk[0]}") in facts(report)
    assert f"step 2 in {trunk[0]}" in page(report)
