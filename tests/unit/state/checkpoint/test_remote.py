"""Checkpoints at a URL: whole by their last file, and read back in any cut."""

import math

import pytest
import torch
from support.checkpoint_parts import check_whole, checkpoints_in, part_of, write

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders, kept_file, pruning
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import read_manifest
from elaswave.state.checkpoint.remote import StoreError


@pytest.fixture(params=["memory", "local"])
def parent(request, tmp_path):
    """A folder in memory, and one that other processes see, too."""
    return folders.parse_path(f"{request.param}://{tmp_path}/checkpoints")


def test_a_checkpoint_is_whole_when_its_last_part_is_there(parent):
    for step in (1, 2):
        assert write(parent, 1, step) is None
        assert check_whole(parent) == ([] if step == 1 else [1])
        assert write(parent, 0, step) == folders.path_of_step(parent, step)
        assert check_whole(parent) == [step], "one is kept"
    assert write(parent, 0, 2) is None, "it is there already"
    assert folders.resolve(str(parent)) == folders.path_of_step(parent, 2)
    write(parent, 0, 2, writers="job 7")
    assert check_whole(parent) == [2], "another start that writes the same step harms nothing before it is done"


def test_what_is_left_of_a_part_is_cleared_up(parent):
    write(parent, 0, step=1)
    for index in range(2):
        write(parent, index, step=2)
    assert [path.name for path in parent.iterdir()] == ["step-00000002"]


def test_the_state_of_a_loop_is_written_and_read(parent):
    final = folders.path_of_step(parent, 4)
    for value in (1.0, 2.0):
        kept_file.write({"step": 4, "w": torch.full((3,), value)}, part_of(0, step=4).manifest, final)
        assert torch.equal(kept_file.read(folders.resolve(str(parent)))["w"], torch.full((3,), value))
    assert read_manifest(final).step == 4
    kept_file.save(parent / "best.pt", {"w": 1})
    with (parent / "best.pt").open("rb") as file:
        assert torch.load(file) == {"w": 1}


def test_an_upload_that_was_interrupted_is_repeated(parent):
    final = folders.path_of_step(parent, 4)
    kept_file.save(final / folders.KEPT_FILE, {"step": 0})
    kept_file.write({"step": 4}, part_of(0, step=4).manifest, final)
    assert kept_file.read(final)["step"] == 4


@pytest.mark.parametrize("failing", [["ls", "info", "cat_file", "_open"], ["info", "cat_file", "_open"]])
def test_an_unreachable_store_is_neither_empty_nor_damaged(failing, tmp_path, monkeypatch):
    parent = folders.parse_path(f"memory://{tmp_path}")
    for step in (1, 2):
        kept_file.write({"step": step}, part_of(0, step).manifest, newest := folders.path_of_step(parent, step))
    checkpoints = checkpoints_in(parent)
    checkpoints.saved_step = 2
    config = from_mapping({"checkpoint": {"folder": str(parent)}})

    def unreachable(*_, **__):
        raise RuntimeError("no connection")

    with monkeypatch.context() as patch:
        for method in failing:
            patch.setattr(type(parent.fs), method, unreachable)
        for action in (
            lambda: folders.find_resumable(config, None, lambda _: ""),
            lambda: pruning.prune(newest, keep=2),
            lambda: report_damage(newest),
        ):
            with pytest.raises(StoreError, match="cannot be read: RuntimeError: no connection"):
                action()
        assert checkpoints.advice().startswith("To resume from the newest checkpoint")
    assert len(folders.list_checkpoints(parent)) == 2


def test_a_url_of_a_file_is_a_path(tmp_path):
    assert folders.parse_path(f"file://{tmp_path}/a%20b") == tmp_path / "a b"


@pytest.mark.parametrize(("name", "told"), [("s3://bucket/run", "universal-pathlib"), ("what://x", "cannot be used")])
def test_what_cannot_be_reached_is_refused(name, told, monkeypatch):
    monkeypatch.setitem(__import__("sys").modules, "s3fs", None)
    with pytest.raises(ConfigError, match=f"{name}.*{told}"):
        folders.parse_path(name)


def test_nothing_passes_through_temporary_files_and_no_bucket_is_made(tmp_path, monkeypatch):
    parent = folders.parse_path(f"memory://{tmp_path}")

    def refuse(*_, **__):
        raise PermissionError("Access Denied")

    monkeypatch.setattr(parent.fs, "makedirs", refuse)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert write(parent, 1, step=1) is None
    kept_file.write({"step": 2}, part_of(0, 2).manifest, folders.path_of_step(parent, 2))
    assert kept_file.read(folders.resolve(str(parent)))["step"] == 2


def test_a_write_that_fails_midway_leaves_the_older_file(parent):
    folders.write_file(parent / "best.pt", "older")
    with pytest.raises(ZeroDivisionError):
        folders.write_file(parent / "best.pt", lambda file: file.write(b"newer") / 0)
    assert (parent / "best.pt").read_text() == "older"


def test_listings_are_not_cached_as_other_workers_write_there_too(parent):
    assert not parent.fs.dircache.use_listings_cache


def test_another_attempt_at_the_newest_step_is_cleared_up_only_at_the_end(parent):
    for index in range(2):
        write(parent, index, step=2)
    names = {path.name for path in folders.path_of_step(parent, 2).iterdir()}
    write(parent, 0, 2, writers="job 7")
    for before, stays in ((2, True), (math.inf, False)):
        folders.remove_unfinished(parent, before)
        assert ({path.name for path in folders.path_of_step(parent, 2).iterdir()} != names) == stays
