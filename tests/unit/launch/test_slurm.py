"""Who ends an allocation of Slurm, when, and how; `make clusters` runs the same under a real one."""

import itertools
import os
import signal
import subprocess
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.recipes import ROOT

from elaswave.base.clock import Deadline
from elaswave.launch import slurm
from elaswave.launch.slurm import BATCH, RUNNING, SILENT_POLLS, Allocation, Records
from elaswave.launch.unedited import marks

FAILED = None  # a node that stops writing its record
REQUEUE = ["scontrol", "requeue", "7"]


def who_ends(folder: Path, states: dict[str, str], failed: set[str], polls: int = 6 * SILENT_POLLS) -> set[str]:
    """All write one record; then those that haven't failed poll in turns."""
    everyone = {name: Records(folder, name, len(states) - 1) for name in states}
    for name, records in everyone.items():
        records.poll(RUNNING if name in failed else states[name])
    ending = set()
    for _, name in itertools.product(range(polls), sorted(states.keys() - failed)):
        everyone[name].poll(states[name])
        if (name == BATCH or states[name] != RUNNING) and everyone[name].must_end_allocation:
            ending.add(name)
    return ending


@pytest.mark.parametrize("failed", ["", "2", "batch 0", "batch 0 4", "batch 0 1 2 3"])
def test_the_first_survivor_ends_the_allocation_once_no_agent_runs(failed, tmp_path):
    failed = set(failed.split())
    states = {BATCH: RUNNING} | dict.fromkeys("012345", "0")
    survivors = [name for name in states if name not in failed]
    assert who_ends(tmp_path, states | {"5": RUNNING}, failed) == set()
    assert who_ends(tmp_path, states, failed) == {survivors[0]}


def test_nodes_that_are_slow_to_start_are_not_taken_for_failed(tmp_path):
    batch = Records(tmp_path, BATCH, 2)
    for _ in range(3 * SILENT_POLLS):
        batch.poll(RUNNING)
        assert not batch.must_end_allocation


@pytest.fixture
def ended(tmp_path, monkeypatch):
    """Makes job 7 after its agents have exited; returns it, and the list of what it tells Slurm."""

    def make(statuses, *, saved="", state="RUNNING", refuses=False, joined_by="", **variables):
        environment = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": str(len(statuses)), "ELASWAVE_RUNS": str(tmp_path)}
        for name, value in (environment | variables).items():
            monkeypatch.setenv(name, value)
        training = tmp_path / f".elaswave-{variables.get('JOIN', 7)}"
        for suffix in {"", ".7", joined_by}:
            Path(f"{training}{suffix}").mkdir()
        for index, status in enumerate(statuses):
            if status != "never started":
                Path(f"{training}.7/{index}").write_text(f"1 {RUNNING if status is FAILED else status}")
        files = {"checkpoint": ("events/a.jsonl", '{"kind":"checkpoint"}'), "unknown": ("processes/a", marks.GROUP)}
        name, text = files.get(saved, ("events/empty.jsonl", ""))
        file = tmp_path / f"20260101-000000-slurm-{variables.get('JOIN', 7)}" / name
        file.parent.mkdir(parents=True)
        file.write_text(text)
        told = []

        def ask(*command):
            if command[0] == "squeue":
                return state
            told.append(list(command))
            return None if refuses else ""

        monkeypatch.setattr(slurm, "_ask_slurm", ask)
        allocation = Allocation(training, BATCH)
        allocation.records.poll(RUNNING)
        return allocation, told

    return make


@pytest.mark.parametrize(
    ("statuses", "more", "status", "is_requeued"),
    [
        ([0, 0], {}, 0, False),
        ([137, 0], {}, 0, False),
        ([FAILED, 0], {"saved": "checkpoint"}, 0, False),
        ([1, 1], {"saved": "checkpoint"}, 1, False),
        ([75, 1], {"saved": "checkpoint"}, 1, False),
        (["never started", 1], {"saved": "checkpoint"}, 1, False),  # it would be so again and again
        ([FAILED, FAILED, 1], {"saved": "checkpoint"}, 143, True),
        ([143, 143], {"saved": "checkpoint"}, 143, True),
        ([FAILED, 143], {"saved": "checkpoint", "state": "SIGNALING"}, 143, True),
        ([138, 137], {"saved": "checkpoint"}, 143, True),
        ([75, 143], {"saved": "checkpoint"}, 143, True),  # the notice has reached them in different steps
        ([75, 75], {"saved": "checkpoint"}, 143, True),
        ([75, 75], {"saved": "checkpoint", "joined_by": ".8"}, 0, False),
        ([143, 143], {}, 143, False),  # it would start over
        ([143, 143], {"saved": "checkpoint", "state": "COMPLETING"}, 143, False),  # scancel
        ([143, 143], {"saved": "checkpoint", "JOIN": "6"}, 143, False),
        ([FAILED, 69], {"saved": "unknown"}, 143, True),
        ([143, 143], {"saved": "unknown", "SLURM_RESTART_COUNT": "20"}, 143, False),
    ],
)
def test_exit_status_and_requeueing(statuses, more, status, is_requeued, ended, tmp_path):
    allocation, told = ended(statuses, **more)
    assert allocation.end() == status
    assert told == [REQUEUE] * is_requeued
    assert allocation.has_ended
    stays = {".elaswave-7", ".elaswave-7.8"} if "joined_by" in more else {".elaswave-6"} if "JOIN" in more else set()
    assert {path.name for path in tmp_path.glob(".*")} == stays


def run_recipe(folder: Path, **variables: str) -> subprocess.CompletedProcess:
    environment = os.environ | {"SLURM_JOB_ID": "7", "SLURM_SUBMIT_DIR": str(folder)} | variables
    command = ["bash", ROOT / "launch/slurm.sbatch", "train.py"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("status", [0, 1])
def test_without_its_first_node_a_job_is_requeued_to_report_its_exit_status(status, ended, tmp_path):
    allocation, told = ended([FAILED, 0] if status == 0 else [1, 1])
    allocation.end_without_batch_script()
    assert told[0] == REQUEUE
    assert allocation.has_ended
    assert run_recipe(tmp_path).returncode == status
    assert not list(tmp_path.glob(".*"))


def test_a_job_that_may_not_be_requeued_is_cancelled(ended, tmp_path):
    allocation, told = ended([FAILED, 0], refuses=True)
    allocation.end_without_batch_script()
    assert told == [REQUEUE, ["scancel", "7"]]
    assert not list(tmp_path.glob(".*"))


def test_a_job_that_is_not_there_cannot_be_joined(tmp_path):
    done = run_recipe(tmp_path, JOIN="5")
    assert done.returncode == 1
    assert "there is no job 5 to join" in done.stderr


@pytest.mark.parametrize(
    ("answer", "seconds"),
    [("RUNNING 1:05", 65), ("RUNNING 1-02:00:03", 93_603), ("RUNNING UNLIMITED", None), ("COMPLETING 0:09", None)],
)
def test_time_left(answer, seconds, ended):
    limit = ended([0], state=answer)[0].time_limit()
    assert (limit and limit.timeout_s) == seconds


def test_an_agent_that_outlasts_its_sigkill_does_not_keep_the_job_from_being_requeued(monkeypatch):
    monkeypatch.setattr(slurm, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(slurm, "_copy_lines", lambda pipe, descriptor: pipe.close())
    notice = threading.Event()
    notice.set()
    allocation = Mock(**{"time_limit.return_value": Deadline(1.0)})
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as agent:
        with monkeypatch.context() as hung:
            hung.setattr(subprocess, "Popen", lambda *_, **__: agent)
            hung.setattr(os, "kill", kill := Mock())
            assert slurm._run_agent(allocation, [], notice) == slurm.EXIT_STOPPED
        kill.assert_called_once_with(agent.pid, signal.SIGKILL)
        assert agent.poll() is None


def test_lines_of_several_nodes_stay_whole(tmp_path):
    log = tmp_path / "log"
    log.touch()
    text = {name: name * 5000 + b"\n" for name in (b"a", b"b")}
    pipes = {name: os.pipe() for name in text}

    def copy(reader: int) -> None:
        with log.open("ab") as file, open(reader, "rb") as pipe:
            slurm._copy_lines(pipe, file.fileno())

    threads = [threading.Thread(target=copy, args=(reader,)) for reader, _ in pipes.values()]
    for thread in threads:
        thread.start()
    for start, name in itertools.product(range(0, 50 * 5001, 777), text):
        os.write(pipes[name][1], (text[name] * 50)[start : start + 777])
    for thread, (_, writer) in zip(threads, pipes.values(), strict=True):
        os.close(writer)
        thread.join(60)
    assert sorted(log.read_bytes().splitlines(keepends=True)) == [text[b"a"]] * 50 + [text[b"b"]] * 50
