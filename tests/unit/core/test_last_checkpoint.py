"""A write is waited for while it makes progress. A last checkpoint that fails is tried again, and then elsewhere."""

import errno
import io
import json
import re
import shutil
import tempfile
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.checkpoint_parts import check_whole, part_of, slot
from support.configured import train
from support.events import CONFIG, MadeUpRun, Memory
from support.set_clock import SetClock
from support.training import TINY

from elaswave.cli.report import facts
from elaswave.config import from_mapping
from elaswave.core import checkpoint_writer, checkpoints, ending, writing
from elaswave.core.checkpoints import Checkpoints
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import build_report, json_parts
from elaswave.run.events import Recorder
from elaswave.state.checkpoint import folders, kept_file, progress, tensors
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import read_manifest

RUN = "20260101-000000-a"
MEMBER = SimpleNamespace(step=3, training_index=0, client=SimpleNamespace(newest_view=SimpleNamespace(lineage="job")))


@pytest.fixture(autouse=True)
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """The clock by which a write stalls; it stands still unless a test moves it."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr(checkpoints, "RETRY_AFTER_S", 0.0)
    monkeypatch.setattr(checkpoint_writer, "FINISH_POLL_S", 0.001)
    monkeypatch.setattr(writing, "SYSTEM", clock := SetClock())
    return clock


def checkpoints_of(tmp_path: Path, folder: str = "saved", recorder: Recorder | None = None) -> Checkpoints:
    settings = {"every_steps": 1, "folder": str(tmp_path / folder), "resume": "auto"}
    return Checkpoints(from_mapping({"checkpoint": settings}), tmp_path / RUN, recorder or Recorder())


def write_whole(path: Path) -> folders.Outcome:
    return kept_file.write({}, replace(part_of(0, 3).manifest, run=RUN), path)


@pytest.mark.parametrize(
    ("failures", "place"), [(1, "saved"), (2, f"{RUN}/last"), (3, "tmp/elaswave-job-0"), (4, None)]
)
def test_the_places_of_a_last_checkpoint(tmp_path: Path, failures: int, place: str | None):
    own = checkpoints_of(tmp_path)
    tries = []

    def write(path: Path) -> folders.Outcome:
        tries.append(path)
        if len(tries) <= failures:
            raise OSError(errno.ENOSPC, "full")
        return write_whole(path)

    own.write_last(MEMBER, lambda: own.write(3, write))
    saved = [path.parent for path in tmp_path.rglob("elaswave.json")]
    assert saved == ([tmp_path / place / "step-00000003"] if place else [])
    assert [folder.stat().st_mode & 0o777 for folder in (tmp_path / "tmp").iterdir()] == [0o700] * (failures >= 3)
    assert ("was not written" in own.why_unsaved) == (failures > 1)
    if failures in (2, 3):
        assert re.search(rf"saved in {saved[0]} .*resume=\S*{place}/step-00000003", own.stop_message(3))
        own.note_commit(4)
        assert own.folder == tmp_path / "saved"


@pytest.mark.parametrize("kind", ["open", "link"])
def test_a_temporary_folder_that_is_not_private_gets_nothing(tmp_path: Path, kind: str):
    there = tmp_path / ("tmp/elaswave-job-0" if kind == "open" else "target")
    there.mkdir()
    there.chmod(0o777 if kind == "open" else 0o700)
    if kind == "link":
        (tmp_path / "tmp/elaswave-job-0").symlink_to(there)
    for name in ("saved", RUN):
        (tmp_path / name).touch()
    own = checkpoints_of(tmp_path)
    own.write_last(MEMBER, lambda: own.write(3, write_whole))
    assert "is not a private folder" in own.why_unsaved
    assert not [*there.iterdir()]


@pytest.mark.parametrize("store", ["", "memory://"])
def test_a_slow_write_gets_any_time_and_others_hear_of_it(tmp_path: Path, store: str, clock: SetClock, monkeypatch):
    monkeypatch.setattr(progress, "CHUNK_BYTES", 1)
    own = checkpoints_of(tmp_path)
    has_shown = threading.Event()
    own.call_while_waiting(has_shown.set)
    note = progress.note

    def note_late(*arguments: int) -> None:
        clock.now += own.patience.quiet_max_s * 0.9
        has_shown.clear()
        assert has_shown.wait(30)
        note(*arguments)

    monkeypatch.setattr(progress, "note", note_late)
    path = folders.parse_path(f"{store}{tmp_path}/file")
    own.watch(partial(folders.write_new_file, path, lambda file: file.write(bytes(20))))
    assert path.read_bytes() == bytes(20)
    assert clock.now > 10 * own.patience.quiet_max_s


def test_a_stalled_write_is_given_up_for_another_place_and_never_completes(tmp_path: Path, clock: SetClock):
    own = checkpoints_of(tmp_path)
    goes_on = threading.Event()
    stalled = []

    def write(path: Path) -> folders.Outcome:
        if path.parent.name == "saved":
            stalled.append(threading.current_thread())
            clock.now += own.patience.quiet_max_s
            assert goes_on.wait(30)
        return write_whole(path)

    own.write_last(MEMBER, lambda: own.write(3, write))
    goes_on.set()
    (thread,) = stalled
    thread.join(30)
    assert "the storage has taken nothing for 300 s. Step 3 is saved in" in own.why_unsaved
    assert [path.parent.parent.name for path in tmp_path.rglob("elaswave.json")] == ["last"]


def test_a_stalled_write_in_the_background_makes_way_for_the_next(tmp_path: Path, clock: SetClock):
    own = checkpoints_of(tmp_path)
    goes_on = threading.Event()
    own.start_writing(2, lambda _: folders.Outcome(step=goes_on.wait(30)))
    assert not own.tell_own_problems()
    clock.now += own.patience.quiet_max_s
    assert own.tell_own_problems()
    assert not own.is_writing
    goes_on.set()


def test_a_write_in_the_calling_thread_shows_its_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(checkpoint_writer, "FINISH_POLL_S", 0.0)
    own = checkpoints_of(tmp_path)
    shown = []
    own.call_while_waiting(partial(shown.append, True))
    write = partial(progress.write_into, io.BytesIO(), lambda file: file.write(b"1"))
    own.call_patiently(write)
    write()
    assert len(shown) == 2, "once for the chunk, and once before the flush"


def test_parts_on_disks_of_their_own_are_a_checkpoint_when_copied_together(tmp_path: Path, monkeypatch):
    both = threading.Barrier(2, timeout=30)
    rows = [None, None]

    def gather(group: SimpleNamespace, value: object) -> list:
        rows[group.rank] = json.loads(json.dumps(value))
        both.wait()
        gathered = [*rows]
        both.wait()
        return gathered

    def save(rank: int) -> str:
        own = checkpoints_of(tmp_path, f"node-{rank}")
        write = partial(own.write, 3, partial(tensors.write, part_of(rank, 3), slot(rank, 3).tensors))
        own.write_last(MEMBER, write, SimpleNamespace(rank=rank), is_shared=False)
        own.drop_older()
        return own.advice()

    for module in (checkpoints, checkpoint_writer):
        monkeypatch.setattr(module, "gather_json", gather)
    with ThreadPoolExecutor(2) as pool:
        (advice,) = {*pool.map(save, range(2))}
    first, second = map(Path, re.findall(r":(/\S+)/[,.] ", advice))
    assert report_damage(first)
    shutil.copytree(second, first, dirs_exist_ok=True)
    assert f"resume={first}" in advice
    assert folders.resolve(str(first), damage=report_damage) == first
    first.rename(tmp_path / "step-00000003")
    assert check_whole(tmp_path) == [3]


def test_a_training_goes_on_from_the_other_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def train_to(steps: int, **saving: object) -> None:
        settings = tomllib.loads(TINY.format(steps=steps)) | {"checkpoint": {"every_steps": 2, **saving}}
        train(
            from_mapping(
                settings | {"optimizer": {"schedule": "constant", "warmup_steps": 2}, "run": {"progress": False}}
            )
        )

    def write_unless_full(path: Path, content: object) -> None:
        if path.is_relative_to(tmp_path / "full"):
            raise OSError(errno.ENOSPC, "full")
        write_new_file(path, content)

    write_new_file = folders.write_new_file
    monkeypatch.setattr(folders, "write_new_file", write_unless_full)
    monkeypatch.setattr(ending, "failures_at_exit", failures := {})
    train_to(3, folder=str(tmp_path / "full"))
    (why,) = failures.values()
    named = re.search(r"Step 3 is saved in (\S+)", why)
    assert named, why
    train_to(4, folder=str(tmp_path / "resumed"), resume=named[1])
    train_to(4, folder=str(tmp_path / "healthy"))
    assert len({read_manifest(tmp_path / name / "step-00000004").digest for name in ("resumed", "healthy")}) == 1


@pytest.mark.parametrize("steps", [(4, 6, 8), (2, 4, 6, 8, 10)])
def test_the_report_shows_every_checkpoint_that_has_failed(tmp_path: Path, steps: tuple[int, ...]):
    own = checkpoints_of(tmp_path, recorder=Recorder((memory := Memory(),)))
    for step in steps:
        own.note_problem(step, "the disk is full")
        own.tell_own_problems()
    report = build_report(build_history([*MadeUpRun().events, *memory.events], CONFIG))
    shown = [text for name, text in facts(report) if name == "not saved"]
    assert {int(step) for text in shown for step in re.findall(r"(?:steps? |, )(\d+)", text)} == {*steps}
    assert shown[-1].endswith("the disk is full")
    assert all(text in page(report) for text in shown)
    assert [entry["step"] for entry in json.loads("".join(json_parts(report)))["failed_checkpoints"]] == [*steps]
