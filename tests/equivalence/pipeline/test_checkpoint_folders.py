"""Jobs that meet in one checkpoint folder, storage that fails or lacks something, and interrupted checkpoints."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.agents import Agents
from support.combinations import slow
from support.training import ROOT, WAIT_TIMEOUT_S, MiniJob, Starter, digests, wait_until

from elaswave.errors import BenchError
from elaswave.state.checkpoint import folders

SCRIPT = str(ROOT / "tests/support/scripts/saving_script.py")
PIPELINE = ["--training.steps=8", "--training.train_batch_size=8", "--training.micro_batch_size=2"]


def job_of(starter: Starter, folder: Path, engine: str, *words: str, workers: int = 2, **variables: str) -> MiniJob:
    settings = [f"--checkpoint.folder={folder.parent}/saved", "--checkpoint.resume=auto", "--checkpoint.every_steps=2"]
    if engine == "pipeline":
        settings += PIPELINE
    script = [SCRIPT, engine, *settings, *words]
    return MiniJob(starter, folder, script=script, workers=workers, variables=variables, replace=False)


def saved(tmp_path: Path) -> dict[int, str]:
    return {folders.step_of(path): folders.run_of(path) for path in folders.list_checkpoints(tmp_path / "saved")}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["sharded", "pipeline"])
def test_a_checkpoint_whose_writer_is_killed_is_reported_and_the_next_step_is_saved(starter, tmp_path: Path, engine):
    words = "--checkpoint.every_steps=4", "--checkpoint.keep=9"
    with job_of(starter, tmp_path / "first", engine, *words, KILLED_IN_SAVE="4") as job:
        history = job.wait()
    steps = [*saved(tmp_path)]
    assert steps in ([5, 8], [4, 8]), "4 if the failure has come so soon that the survivor began its save alone"
    told = [note.text for note in history.notes if "interrupted the checkpoint of step 4" in note.text]
    assert len(told) == (steps[0] == 5)
    resume = f"--checkpoint.resume={folders.path_of_step(tmp_path / 'saved', steps[0])}"
    with job_of(starter, tmp_path / "second", engine, resume, "--checkpoint.every_steps=0") as job:
        assert digests(job.wait()) == {step: digest for step, digest in digests(history).items() if step > steps[0]}


@pytest.mark.parametrize(
    "engine", ["loop", *(pytest.param(e, marks=pytest.mark.slow) for e in ("sharded", "pipeline"))]
)
def test_a_live_owner_keeps_its_folder_and_a_frozen_one_loses_it(starter: Starter, tmp_path: Path, engine: str):
    (hold := tmp_path / "hold").touch()
    with job_of(starter, tmp_path / "first", engine, HELD_BY=str(hold)) as first:
        wait_until(lambda: saved(tmp_path))
        with job_of(starter, tmp_path / "second", engine, workers=1) as second:
            with pytest.raises(BenchError, match=r"another job is running.*run 'first'"):
                second.wait()
            assert not (second.folder / "began").exists()
        for pid in first.running:
            os.kill(pid, signal.SIGSTOP)
        with job_of(starter, tmp_path / "third", engine, workers=1, EXPIRY_S="0.5") as third:
            assert min(digests(third.wait())) == 3
        hold.unlink()
        for pid in first.running:
            os.kill(pid, signal.SIGCONT)
        with pytest.raises(BenchError, match=r"another job has taken over.*run 'third'"):
            first.wait()
    assert saved(tmp_path) == {6: "third", 8: "third"}


@pytest.mark.slow
@pytest.mark.draw(1, each="engine", always=["sharded-mountpoint"])
@pytest.mark.parametrize(
    ("engine", "file_system"),
    [
        ("sharded", "mountpoint"),
        ("pipeline", "disk"),
        *((engine, name) for engine in ("loop", "sharded", "pipeline") for name in ("gcsfuse", "rclone")),
        ("loop", "mountpoint"),
        ("pipeline", "mountpoint"),
        ("sharded", "disk"),
    ],
)
def test_workers_complete_checkpoints_that_no_listing_shows(starter, tmp_path: Path, engine: str, file_system: str):
    variables = {"UNLISTED": "1", "FILE_SYSTEM": file_system}
    with job_of(starter, tmp_path / "first", engine, "--checkpoint.keep=9", **variables) as job:
        history = job.wait()
    assert [*saved(tmp_path)] == [2, 4, 6, 8]
    resume = f"--checkpoint.resume={folders.path_of_step(tmp_path / 'saved', 4)}"
    for later in folders.list_checkpoints(tmp_path / "saved")[2:]:
        shutil.rmtree(later)
    with job_of(starter, tmp_path / "second", engine, resume, workers=1, **variables) as job:
        assert digests(job.wait()) == {step: digest for step, digest in digests(history).items() if step > 4}
    assert saved(tmp_path) == {6: "second", 8: "second"}
    assert sorted(path.name for path in (tmp_path / "saved").iterdir()) == ["step-00000006", "step-00000008"]


class SavingAgents(Agents):
    def story(self) -> str:
        return self.outputs(3000)


@pytest.fixture
def agents(tmp_path: Path):
    with closing(SavingAgents(tmp_path, {})) as agents:
        yield agents


def two_nodes(agents: Agents, engine: str, *words: str, second_disk: str = ".", **variables: str):
    """The status and the output of each."""
    script = [SCRIPT, engine, "--checkpoint.every_steps=2", "--checkpoint.keep=9", "--run.progress=false", *words]
    script += PIPELINE if engine == "pipeline" else []
    nodes = [
        agents.torchrun(1, "2", command=[*script, "--checkpoint.folder=saved"], environment=variables | {"DISK": disk})
        for disk in (".", second_disk)
    ]
    return [node.wait(WAIT_TIMEOUT_S) for node in nodes], "".join(map(agents.output, nodes))


@pytest.mark.parametrize("engine", ["sharded", slow("loop"), slow("pipeline")])
def test_each_failed_save_is_named_and_a_failed_last_one_fails_the_job(agents, tmp_path: Path, engine: str):
    statuses, output = two_nodes(agents, engine, FULL_AT="4 8")
    assert statuses == [1, 1], output
    assert [*saved(tmp_path)] == [2, 6]
    cause = f"was not written: rank {int(engine != 'loop')} on {os.uname().nodename}: OSError: [Errno 28] No space"
    assert output.count(f"error: rank 0: checkpoint of step 4 {cause}") == 1
    assert f"the training has finished, but its last checkpoint of step 8 {cause}" in output
    assert output.count("the script has gone on after its training") == 2


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("engine", ["sharded", "loop", "pipeline"])
def test_a_failed_save_that_a_later_one_makes_up_for_fails_nothing(agents, tmp_path: Path, engine: str):
    statuses, output = two_nodes(agents, engine, FULL_AT="6")
    assert statuses == [0, 0], output
    assert [*saved(tmp_path)] == [2, 4, 8]


@pytest.mark.parametrize("engine", ["sharded", slow("pipeline")])
def test_nodes_with_their_own_disks_learn_it_before_the_first_step(agents, tmp_path: Path, engine: str):
    statuses, output = two_nodes(agents, engine, second_disk="own", SEEN_S="0.1")
    assert statuses == [1, 1], output
    assert re.search(r"no checkpoint could be saved: .* \(rank 0\) doesn't see the files that .* \(rank 1\)", output)
    assert not [*tmp_path.glob("runs/*/began"), *tmp_path.rglob(".elaswave-trial-*")]


@pytest.mark.slow
def test_one_writer_needs_no_shared_folder(agents, tmp_path: Path):
    statuses, output = two_nodes(agents, "loop", second_disk="own")
    assert statuses == [0, 0], output
    assert len([*tmp_path.rglob("elaswave.json")]) == 4


@pytest.mark.slow
def test_a_process_without_a_launcher_fails_with_its_last_save(tmp_path: Path):
    command = [sys.executable, SCRIPT, "loop", "--checkpoint.every_steps=4", f"--checkpoint.folder={tmp_path}/saved"]
    variables = os.environ | {"FULL_AT": "8", "PYTHONPATH": str(ROOT / "tests")}
    ended = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
    assert ended.returncode == 1
    assert ended.stdout == "the script has gone on after its training\n"
    assert "its last checkpoint of step 8 was not written" in ended.stderr
