"""The writers of a checkpoint agree on its fate by their reports, also where each has a cached view of the folder."""

import json
import shutil
import threading
from functools import partial
from pathlib import Path

import pytest
from support.checkpoint_parts import check_whole, checkpoints_in, part_of, slot

from elaswave.core.checkpoint_outcomes import PartReport, PartState, SaveReport, decide
from elaswave.core.checkpoint_writer import OPEN_MAX
from elaswave.core.checkpoints import Checkpoints
from elaswave.state.checkpoint import folders, storage, tensors


class TwoMounts:
    """Two workers, each with a folder of its own; `upload` shows the files of the second to the first."""

    def __init__(self, parent: Path) -> None:
        self.folders = [parent / "a", parent / "b"]
        self.writers = [checkpoints_in(folder, keep=9) for folder in self.folders]
        for rank, writer in enumerate(self.writers):
            writer._recorder.identity["rank"] = rank

    def save(self, step: int) -> None:
        for index, writer in enumerate(self.writers):
            writer.note_saving(step)
            writer.write(step, partial(tensors.write, part_of(index, step), slot(index, step).tensors))

    def upload(self, pattern: str = "*") -> None:
        for file in sorted(self.folders[1].glob(f".step-*/{pattern}")):
            if (target := self.folders[0] / file.relative_to(self.folders[1])).parent.exists():
                shutil.copyfile(file, target)

    def step(self, number: int = 99, writers: list[Checkpoints] | None = None) -> None:
        reports = json.loads(json.dumps([writer.save_report() for writer in writers or self.writers]))
        for rank, writer in enumerate(writers or self.writers):
            writer.learn(number, reports, informs_user=rank == 0)

    def finish(self) -> None:
        for _ in range(OPEN_MAX + 1):
            self.step()
            self.writers[0].wait(30)


@pytest.fixture
def mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TwoMounts:
    monkeypatch.setattr(storage, "POLL_S", 0.001)
    return TwoMounts(tmp_path)


def test_a_checkpoint_is_published_when_its_parts_have_arrived_and_holds_up_no_later_one(mounts, monkeypatch):
    mounts.save(1)
    mounts.upload("part-*")
    has_looked = threading.Event()
    check_files = storage.check_files

    def look(folder: Path, sizes: dict[str, int]) -> None:
        try:
            check_files(folder, sizes)
        except storage.UnseenFile:
            has_looked.set()
            raise

    monkeypatch.setattr(storage, "check_files", look)
    mounts.step()
    assert has_looked.wait(30)
    assert not folders.list_checkpoints(mounts.folders[0]), "a listing came before its tensors"
    assert not any(writer.is_writing for writer in mounts.writers)
    mounts.save(2)
    mounts.upload("*.distcp")
    mounts.writers[0].wait(30)
    mounts.upload()
    mounts.finish()
    assert check_whole(mounts.folders[0]) == [1, 2]
    assert [writer.save_report() for writer in mounts.writers] == [SaveReport(0, 0, 2, [])] * 2


def test_a_part_that_never_arrives_is_named_with_its_worker(mounts, monkeypatch, capfd):
    monkeypatch.setattr(storage, "VISIBLE_S", 0.0)
    mounts.save(1)
    mounts.finish()
    assert capfd.readouterr().err.count("error: rank 0: checkpoint of step 1 was not written: rank 0 on ") == 1
    assert all("doesn't see the part that rank 1 on " in writer.why_unsaved for writer in mounts.writers)
    mounts.save(2)
    mounts.upload()
    mounts.finish()
    assert not any(writer.why_unsaved for writer in mounts.writers)


def test_another_workers_failed_write_is_told_once(mounts, capfd):
    mounts.folders[1].touch()
    mounts.save(1)
    mounts.finish()
    (line,) = capfd.readouterr().err.splitlines()
    assert "checkpoint of step 1 was not written: rank 1 on " in line
    assert "NotADirectoryError" in line
    assert mounts.writers[0].due_step is None, "the next step would fail, too"


def test_a_part_whose_writer_has_failed_before_it_told_of_it_is_saved_again(mounts):
    mounts.save(1)
    mounts.writers[0].note_failure()
    mounts.step(2, mounts.writers[:1])
    assert mounts.writers[0].due_step == 2


def test_only_a_few_checkpoints_wait_for_their_parts(mounts):
    for step in range(1, OPEN_MAX + 1):
        assert not mounts.writers[1].is_writing
        mounts.save(step)
    assert mounts.writers[1].is_writing


def test_a_checkpoint_counts_although_older_ones_cannot_be_deleted(tmp_path: Path):
    checkpoints = checkpoints_in(tmp_path)
    checkpoints.format = checkpoints.format._replace(prune=lambda *_: 1 / 0)
    checkpoints.write(3, lambda path: folders.Outcome(step=3, path=path))
    checkpoints.tell_own_problems()
    assert checkpoints.saved_step == 3
    assert checkpoints.why_unsaved == ""


def report(state: PartState, attempt: str = "a", number: int = 0, saved_step: int = 0) -> SaveReport:
    part = PartReport(5, state, f"rank {number}", "full", attempt, number, 2)
    return SaveReport(state is PartState.WRITING, 0, saved_step, [part])


def test_parts_of_two_attempts_make_no_checkpoint():
    stale = report(PartState.WRITTEN, "old")
    assert not decide([stale, report(PartState.WRITTEN, number=1)]).ready
    fates = decide([stale, report(PartState.WRITTEN, number=1), report(PartState.WRITTEN)])
    assert [(part.attempt, part.number) for part in fates.ready[5]] == [("a", 0), ("a", 1)]


def test_a_failure_is_told_when_all_have_ended_and_unless_the_checkpoint_is_complete():
    failed = report(PartState.FAILED)
    assert not decide([failed, report(PartState.WRITING, number=1)]).failed
    assert not decide([failed, SaveReport(0, 0, 5)]).failed
    assert decide([failed, report(PartState.FAILED, number=1)]).failed == {5: "rank 0 and 1 other worker: full"}
    assert decide([failed, SaveReport(0, 0, 6)]).failed == {5: "rank 0: full"}
