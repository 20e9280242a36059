"""`checkpoint.on_milestone` runs once for each milestone, whatever becomes of the worker that has started it."""

import os
import shlex
import signal
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from support.checkpoint_parts import part_of
from support.events import Memory

from elaswave.base import processes
from elaswave.base.clock import Deadline
from elaswave.config import from_mapping
from elaswave.core.milestones.backlog import Backlog, JobState, without_worker, words_for
from elaswave.core.milestones.records import read_record, record_file, write_record
from elaswave.errors import ConfigError
from elaswave.launch.bootstrap import PARENT_PID
from elaswave.reports.history import build_history
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint import folders, kept_file
from elaswave.train import train

RUN = "20260101-000000-a"
NOTE = """sh -c 'echo "$0" >> calls'"""
HOLD = """sh -c 'echo "$0" >> calls; sleep 600 & echo $! > child.new; mv child.new child; read line < gate'"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(PARENT_PID, raising=False)
    os.mkfifo("gate")


def settings(command, **more):
    return {"every_steps": 1, "save_retain_interval": 2, "on_milestone": command, **more}


def save(step, command, folder="saved"):
    config = from_mapping({"checkpoint": settings(command)}).model_dump(mode="json")
    manifest = replace(part_of(0, step).manifest, run=RUN, is_milestone=step % 2 == 0, config=config)
    return kept_file.write({}, manifest, folders.path_of_step(Path(folder).absolute(), step)).path


def job_at(step, **more):
    nodes = {"node_id": "a", "node_ids": frozenset("ab")}
    return replace(JobState(folder=Path("saved").absolute(), step=step, origin=None, newest=None, **nodes), **more)


def until(condition):
    deadline = Deadline(60)
    while not (result := condition()):
        assert not deadline.passed()
        time.sleep(0.02)
    return result


def drain(backlog, job):
    results = {}

    def is_done():
        results.update({result.checkpoint: result.problem for result in backlog.advance(job, results)})
        return not backlog.open

    until(is_done)
    return {folders.step_of(checkpoint): problem for checkpoint, problem in results.items()}


def calls():
    return [folders.step_of(Path(line)) for line in Path("calls").read_text().splitlines()]


def held_child():
    """Wait until `HOLD` runs, and return a function that tells whether the process that it has started is gone."""
    until(Path("child").exists)
    pid = int(Path("child").read_text())
    ticks = processes.started_ticks(pid)
    Path("child").unlink()
    return lambda: not processes.is_alive(pid, ticks)


def test_the_path_is_one_argument():
    path = Path("/a b/$(x); {y}")
    assert words_for("eval --on={path} 'c d' {other}", path) == ["eval", f"--on={path}", "c d", "{other}"]
    assert words_for("eval", path) == ["eval", str(path)]


def test_a_command_is_no_worker():
    kept = {"PATH": "/bin", "ELASWAVE_RUNS": "runs"}
    assert without_worker(kept | dict.fromkeys(["RANK", "MASTER_ADDR", "ELASWAVE_RUN_FOLDER"], "1")) == kept


@pytest.mark.parametrize(
    ("section", "told"),
    [
        ({"on_milestone": "eval"}, "set checkpoint.save_retain_interval"),
        (settings("eval 'a"), "quote them"),
        (settings(" "), "names no program"),
        (settings("export {path} && eval"), "without a shell"),
    ],
)
def test_a_command_that_cannot_work_is_refused(section, told):
    with pytest.raises(ConfigError, match=told):
        from_mapping({"checkpoint": section})


@pytest.mark.slow
def test_a_later_worker_runs_only_what_is_left():
    save(2, "")
    for step in (3, 4, 6):
        save(step, NOTE)
    assert drain(Backlog(NOTE, RUN, None), job_at(4)) == {4: ""}
    assert drain(Backlog(NOTE, "later", None), job_at(6)) == {6: ""}
    assert calls() == [4, 6]


@pytest.mark.slow
def test_a_requeued_job_runs_its_own_command_for_the_run_before():
    save(2, "other", "before")
    origin = save(4, NOTE, "before")
    save(6, NOTE, "before")
    assert drain(Backlog(NOTE, "later", None), job_at(4, origin=origin)) == {4: ""}


@pytest.mark.slow
def test_a_command_outlives_its_worker_and_leaves_no_process(monkeypatch):
    save(2, HOLD)
    monkeypatch.setenv(PARENT_PID, str(os.getpid()))
    worker = f"""
import os, pathlib
from elaswave.core.milestones.backlog import Backlog, JobState
job = JobState(folder=pathlib.Path("saved").absolute(), step=2, origin=None, newest=None, node_id="a", node_ids=set())
Backlog({HOLD!r}, {RUN!r}, pathlib.Path("logs")).advance(job, ())
os.killpg(0, 9)
"""
    assert subprocess.run([sys.executable, "-c", worker], start_new_session=True).returncode == -signal.SIGKILL
    is_gone = held_child()
    survivor = Backlog(HOLD, RUN, None)
    assert survivor.advance(job_at(2), ()) == []
    Path("gate").write_text("\n")
    assert drain(survivor, job_at(2)) == {2: ""}
    assert calls() == [2]
    until(is_gone)


@pytest.mark.slow
def test_a_command_ends_with_its_agent_and_begins_again(monkeypatch):
    checkpoint = save(2, HOLD)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as agent:
        monkeypatch.setenv(PARENT_PID, str(agent.pid))
        first = Backlog(HOLD, RUN, None)
        first.advance(job_at(2), ())
        is_gone = held_child()
    until(is_gone)
    first.cut_off()
    assert read_record(record_file(checkpoint)).problem is None
    monkeypatch.delenv(PARENT_PID)
    assert drain(Backlog(NOTE, "later", None), job_at(2)) == {2: ""}
    assert calls() == [2, 2]


@pytest.mark.slow
def test_a_command_on_another_node_is_awaited_while_that_is_in_the_job():
    file = record_file(save(2, NOTE))
    drain(Backlog(NOTE, RUN, None), job_at(2))
    write_record(file, replace(read_record(file), namespace="other", node_id="b", problem=None, is_reported=False))
    backlog = Backlog(NOTE, RUN, None)
    backlog.advance(job_at(2), ())
    assert read_record(file).node_id == "b"
    assert drain(backlog, job_at(2, node_ids=frozenset("a"))) == {2: ""}


def train_alone(monkeypatch, command, steps, **more):
    """Go on to a step with a tiny model in this process, and return the loss and the events."""
    config = {
        "model": {"width": 16, "layers": 1, "heads": 2, "sequence_length": 8},
        "training": {"steps": steps, "train_batch_size": 2, "micro_batch_size": 2},
        "optimizer": {"schedule": "constant", "warmup_steps": 0},
        "checkpoint": settings(command, every_steps=2, folder="saved", resume="auto", **more),
    }
    run = Path(f"20260101-00000{steps}-run").absolute()
    run.mkdir()
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(run))
    memory = Memory()
    return train(from_mapping(config), recorder=Recorder((memory,))), memory.events


@pytest.mark.slow
def test_a_job_reports_failures_cuts_commands_off_and_catches_up(monkeypatch, capfd):
    train_with = partial(train_alone, monkeypatch)
    _, events = train_with(shlex.join(["sh", "-c", "echo sorry; exit 3"]), 2)
    assert [event["problem"] for event in events if event["kind"] == Kind.MILESTONE_COMMAND] == ["exit code 3"]
    assert Path("20260101-000002-run/milestones/step-00000002.log").read_text() == "sorry\n"
    assert "exit code 3; its output is in" in capfd.readouterr().err
    assert any("exit code 3" in note.text for note in build_history(events).notes)
    train_with(HOLD, 4, on_milestone_wait_s=0.1)
    assert "step-00000004, as checkpoint.on_milestone_wait_s has passed" in capfd.readouterr().err
    Path("calls").write_text("")
    train_with(NOTE, 6)
    assert calls() == [4, 6]
    train_with("no-such-program", 8)
    assert "no-such-program can't be started" in capfd.readouterr().err
