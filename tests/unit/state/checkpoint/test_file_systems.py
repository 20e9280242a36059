"""One contract of checkpoints, on each file system that people mount."""

import errno
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from support.checkpoint_parts import SPANS, check_whole, part_of, write
from support.file_systems import FILE_SYSTEMS, FileSystem

from elaswave.base import files
from elaswave.base.log import log
from elaswave.core import ownership
from elaswave.core.folder_trial import Finding, judge, marks_to_see
from elaswave.core.joining import SoloClient
from elaswave.errors import ConfigError
from elaswave.integrations.interface import updates
from elaswave.state.checkpoint import export, folders, kept_file, lease, pruning, storage
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.lease import RECORDS_FOLDER, Lease, NotOwner, Timing
from elaswave.state.checkpoint.storage import Abilities

KINDS = ("sharded", "whole", "universal")


@pytest.fixture(params=FILE_SYSTEMS)
def limits(request) -> FileSystem:
    return FILE_SYSTEMS[request.param]


@pytest.fixture
def mount(limits: FileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    (folder := tmp_path / "mount").mkdir()
    with limits.mounted(folder):
        yield folder


def save(kind: str, parent: Path, step: int, run: str = "") -> None:
    """Keeps two."""
    manifest = replace(part_of(0, step).manifest, run=run)
    if kind == "sharded":
        for index in (1, 0):
            write(parent, index, step, keep=2, manifest=manifest, writers=run)
    elif kind == "whole":
        outcome = kept_file.write({"run": run}, replace(manifest, num_parts=0), folders.path_of_step(parent, step))
        pruning.prune(outcome.path, keep=2)
    else:
        unfinished = export.unfinished_path(parent, step)
        for name, start, stop in SPANS:
            export.write_parameter(unfinished, name, (stop - start,), {"master": torch.zeros(stop - start)}, step)
        shapes = {name: (stop - start,) for name, start, stop in SPANS}
        common = export.CommonState(step=step, samples=len(run), shapes=shapes, module={})
        export.prune(export.finish(unfinished, common), keep=2)


def resume(kind: str, parent: Path) -> Path:
    if kind == "universal":
        return export.newest(parent, report_damage)
    assert kind != "sharded" or check_whole(parent)
    return folders.resolve(str(parent), damage=report_damage)


@pytest.mark.parametrize("kind", KINDS)
def test_checkpoints_are_written_found_and_pruned(kind: str, mount: Path, limits: FileSystem):
    parent = mount / "saved"
    if kind == "universal" and limits.overwrite:  # DeepSpeed's format has a file that names the newest
        save(kind, parent, 1)
        with pytest.raises(PermissionError, match=export.LATEST_FILE):
            save(kind, parent, 2)
        return
    for step in (1, 2, 3):
        save(kind, parent, step)
        assert resume(kind, parent).name == f"step-{step:08d}"
    if not limits.delete:
        assert {path.name for path in mount.glob("*/*")} - {export.LATEST_FILE} == {"step-00000002", "step-00000003"}
        assert [*mount.iterdir()] == [parent]


@pytest.mark.parametrize("kind", KINDS)
def test_another_run_replaces_a_checkpoint_of_the_same_step_or_leaves_it_whole(kind, mount: Path, limits: FileSystem):
    save(kind, mount, 5, "a")
    try:
        save(kind, mount, 5, "bb")
        expected = "bb"
    except OSError, AssertionError:
        assert limits.overwrite
        expected = "a"
    newest = resume(kind, mount)
    if kind == "universal":
        assert export.model_states(newest)["global_samples"] == len(expected)
    else:
        assert folders.run_of(newest) == expected
        assert kind != "whole" or kept_file.read(newest)["run"] == expected


def test_what_a_killed_save_has_left_is_no_checkpoint_and_goes_with_a_later_one(mount: Path, limits: FileSystem):
    save("sharded", mount, 1)
    write(mount, 0, 2)
    assert resume("sharded", mount).name == "step-00000001"
    save("sharded", mount, 3)
    assert check_whole(mount) == [1, 3]
    assert limits.delete or len([*mount.iterdir()]) == 2


def write_state(folder: Path, text: str) -> None:
    (folder / "shards").mkdir()
    for name in ("model", "shards/0"):
        (folder / name).write_text(text)


def state_in(folder: Path) -> dict[str, str]:
    updates.finish(folder)
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_a_framework_saves_across_two_volumes_and_over_its_last_save(mount: Path, limits: FileSystem, tmp_path: Path):
    folder = mount / "saved/last"
    with updates.creating(folder, [tmp_path, folder.parent]) as staging:
        write_state(staging, "1")
    assert state_in(folder) == {"model": "1", "shards/0": "1"}
    assert [*folder.parent.iterdir()] == [folder]
    if not limits.overwrite:
        with updates.updating(folder) as staging:
            write_state(staging, "2")
        assert state_in(folder) == {"model": "2", "shards/0": "2"}


def test_a_save_of_a_framework_that_has_ended_midway_is_never_loaded(mount: Path, limits: FileSystem):
    folder = mount / "last"
    with pytest.raises(KeyboardInterrupt), updates.creating(folder, [mount]) as staging:  # noqa: PT012
        write_state(staging, "1")
        raise KeyboardInterrupt
    if not limits.rename_folder:
        assert not folder.exists()
        return
    with pytest.raises(ConfigError, match="is incomplete"):
        updates.finish(folder)
    if not limits.overwrite:
        with updates.updating(folder) as staging:
            write_state(staging, "2")
        assert state_in(folder) == {"model": "2", "shards/0": "2"}


def test_an_update_whose_writer_has_ended_among_the_moves_is_finished_by_the_reader(mount, limits, monkeypatch):
    if limits.overwrite:
        return
    write_state(mount, "1")
    move_file = files.move_file
    moves = iter([move_file])
    with monkeypatch.context() as patch:
        patch.setattr(files, "move_file", lambda *paths: next(moves, lambda *_: 1 / 0)(*paths))
        with pytest.raises(ZeroDivisionError), updates.updating(mount) as staging:
            write_state(staging, "2")
    assert state_in(mount) == {"model": "2", "shards/0": "2"}


def test_of_several_writers_of_a_value_all_read_the_first(mount: Path):
    together = threading.Barrier(4, timeout=30)

    def store(number: int) -> str:
        together.wait()
        files.write_file(mount / "value", str(number), overwrites=False)
        return (mount / "value").read_text()

    with ThreadPoolExecutor(4) as pool:
        assert len({*pool.map(store, range(4))} - {""}) == 1


def test_a_live_owner_keeps_the_folder_or_says_that_it_cannot(mount: Path, limits: FileSystem, monkeypatch):
    monkeypatch.setattr(lease, "ON_DISK", Timing(renewal_s=0.01, expiry_s=60))
    warnings = []
    has_warned = threading.Event()
    monkeypatch.setattr(log, "log", lambda *told: (warnings.append(told), has_warned.set()))
    client = SoloClient()
    client.join(address={})
    owner = ownership.CheckpointLeases(client, "first")
    monkeypatch.setattr(owner, "_pids", list)
    owner.add_folder(mount)
    owner.acquire(waits=True)
    try:
        if limits.overwrite:
            assert has_warned.wait(30)
            assert warnings[0][0] == logging.WARNING
            assert "can't be renewed" in warnings[0][1]
        else:
            with pytest.raises(NotOwner, match="another job is running"):
                Lease(mount, mount / RECORDS_FOLDER, job="b", run="second").confirm()
            assert not warnings
    finally:
        owner.release()


def test_a_trial_tells_what_a_folder_can_do(mount: Path, limits: FileSystem):
    assert storage.try_folder(mount / "missing") == Abilities(
        renames=not limits.rename_folder,
        links=not limits.link,
        overwrites=not limits.overwrite,
        deletes=not limits.delete,
    )
    assert limits.delete or not [*mount.iterdir()]


def test_a_trial_names_the_cause(tmp_path: Path):
    (tmp_path / "file").touch()
    assert storage.try_folder(tmp_path / "file/saved").problem == os.strerror(errno.ENOTDIR)


def test_a_lease_outlasts_the_caches_of_a_mounted_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    rows = [
        "/dev/vda / ext4 rw",
        f"bucket {tmp_path}/my\\040bucket fuse.gcsfuse rw",
        f"x {tmp_path}/my\\040bucket/x xfs rw",
    ]
    (mounts := tmp_path / "mounts").write_text("\n".join(rows))
    monkeypatch.setattr(storage, "MOUNTS", mounts)
    folders_and_timings = {"my bucket/saved": lease.ON_FUSE, "my bucket/x": lease.ON_DISK, "my": lease.ON_DISK}
    for name, timing in folders_and_timings.items():
        assert Lease(tmp_path / name, tmp_path / name / RECORDS_FOLDER, job="a", run="a").timing == timing


def test_no_folder_is_renamed_where_that_means_copying(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (mounts := tmp_path / "mounts").write_text(f"bucket {tmp_path}/bucket fuse.rclone rw")
    monkeypatch.setattr(storage, "MOUNTS", mounts)
    (bucket := tmp_path / "bucket").mkdir()
    for step in (1, 2, 3):
        save("sharded", bucket, step)
    assert check_whole(bucket) == [2, 3]
    assert len([*bucket.glob("step-*/data-*")]) == 2
    assert storage.renames(tmp_path)


ABLE = Abilities(renames=True, links=True, overwrites=True, deletes=True)


def finding_of(node: str, *, is_needed: bool = True, **lacks) -> Finding:
    return Finding(node, node, "/saved", "checkpoint.folder", is_needed, f"/saved/{node}", ABLE._replace(**lacks))


@pytest.mark.parametrize(
    ("second", "told", "is_refusal"),
    [
        (finding_of("b", problem="Read-only"), "b can't write there (Read-only)", True),
        (finding_of("b", problem="Read-only", is_needed=False), "b can't write there (Read-only)", False),
        (finding_of("b", renames=False), "a can rename folders there, and b can't", True),
        (finding_of("b", deletes=False), "b can't delete files there", False),
    ],
)
def test_a_job_is_refused_only_if_it_could_complete_no_checkpoint(second: Finding, told: str, is_refusal: bool):
    (verdict,) = judge([finding_of("a"), second])
    assert (verdict.text[: len(told)], verdict.is_refusal) == (told, is_refusal)
    assert not [*judge([finding_of("a"), finding_of("c", renames=False, links=False, is_needed=False)])]


def test_each_node_looks_for_the_files_of_one_other():
    findings = [*map(finding_of, "abc")]
    assert [marks_to_see(node, findings) for node in "abc"] == [[findings[2]], [findings[0]], [findings[1]]]
    assert marks_to_see("a", findings[:1]) == marks_to_see("d", findings) == []
