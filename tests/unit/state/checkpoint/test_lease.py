"""One job owns a folder of checkpoints, on disk and in a store."""

import os
import subprocess
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from support.checkpoint_parts import check_whole, part_of, slot, write

from elaswave.core import ownership
from elaswave.core.joining import SoloClient
from elaswave.state.checkpoint import folders, kept_file, lease, pruning, tensors
from elaswave.state.checkpoint.lease import RECORDS_FOLDER, Lease, NotOwner, Timing


@pytest.fixture(params=["", "memory://"])
def parent(request, tmp_path: Path) -> Path:
    return folders.parse_path(f"{request.param}{tmp_path}/checkpoints")


def lease_of(job: str, parent: Path, **options) -> Lease:
    held = Lease(parent, parent / RECORDS_FOLDER, job=job, run=f"run of {job}", **options)
    held.timing = Timing(renewal_s=0.01, expiry_s=0.01)
    return held


def test_a_second_job_is_refused_beside_a_live_owner_and_its_workers_are_not(parent: Path):
    owner = lease_of("a", parent)
    owner.confirm()
    with pytest.raises(NotOwner, match=r"another job is running.*run of a"):
        lease_of("b", parent, on_wait=lambda _: owner.renew()).confirm()
    lease_of("a", parent, on_wait=pytest.fail).confirm()
    owner.release()
    assert not [*parent.glob(f"{RECORDS_FOLDER}/*")]
    lease_of("b", parent, on_wait=pytest.fail).confirm()


def test_nobody_waits_for_an_owner_that_was_killed_on_this_machine(parent: Path):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as worker:
        lease_of("a", parent, pids=lambda: [worker.pid]).confirm()
        worker.kill()
        os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)
        lease_of("b", parent, on_wait=pytest.fail).confirm()


@pytest.mark.parametrize("content", ["", "[]", '{"workers": 3}'])
def test_a_torn_record_expires(tmp_path: Path, content: str):
    (tmp_path / RECORDS_FOLDER).mkdir()
    (tmp_path / RECORDS_FOLDER / "7-a").write_text(content)
    lease_of("b", tmp_path).confirm()
    assert (tmp_path / RECORDS_FOLDER / "8-b").exists()


def test_a_superseded_job_publishes_and_deletes_nothing_also_after_its_successor_has_ended(parent: Path, monkeypatch):
    frozen = lease_of("z", parent)
    frozen.confirm()
    write(parent, 0, step=3, writers="z")
    successor = lease_of("b", parent)
    successor.confirm()
    assert successor.has_waited
    for step in (1, 2):
        for index in range(2):
            newest = write(parent, index, step, keep=2)
    successor.release()
    last_part = replace(part_of(1, 3), writers="z")
    for worker in (frozen, lease_of("z", parent)):
        monkeypatch.setattr(lease, "held", [worker])
        for action in (
            lambda: tensors.write(last_part, slot(1, 3).tensors, folders.path_of_step(parent, 3)),
            lambda: kept_file.write({}, part_of(0, 2).manifest, newest),
            lambda: pruning.prune(newest, keep=1),
            worker.renew,
        ):
            with pytest.raises(NotOwner, match=r"has taken over.*run of b"):
                action()
    assert check_whole(parent) == [1, 2]


def test_of_two_that_have_both_found_the_folder_free_one_is_the_owner(parent: Path):
    first = lease_of("a", parent)
    second = lease_of("b", parent, pids=lambda: first.confirm() or ())  # between its listing and its record
    second.confirm()
    with pytest.raises(NotOwner):
        first.confirm()


def test_storage_that_stalls_holds_up_neither_the_start_nor_a_step_nor_the_end(tmp_path: Path, monkeypatch):
    is_over = threading.Event()
    answered = []
    monkeypatch.setattr(Lease, "_list", lambda _: answered.append(is_over.wait(60)) or [])
    monkeypatch.setattr(ownership, "STORAGE_TIMEOUT_S", 0.01)
    client = SoloClient()
    client.join(address={})
    owner = ownership.CheckpointLeases(client, "run")
    owner.add_folder(tmp_path)
    owner.acquire(waits=True)
    owner.check()
    owner.release()
    assert not answered
    is_over.set()


def test_the_folder_of_a_framework_gets_no_entry_unless_it_is_a_mount(tmp_path: Path):
    (tmp_path / "link").symlink_to("out")
    assert ownership.records_of_framework(tmp_path / "link") == tmp_path / f".out{RECORDS_FOLDER}"
    assert ownership.records_of_framework(Path("/")) == Path("/", RECORDS_FOLDER)
