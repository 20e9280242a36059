"""A script with several trainings or loops, whose workers are lost in any of them."""

import re
import shutil
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.faults.checker import check, digests, violations
from elaswave.reports.runs import read_history
from elaswave.run.run_folder import of_all_trainings

SCRIPT = str(ROOT / "tests/support/scripts/sweep_script.py")


@cache
def alone(what: str) -> set[str]:
    """What the script prints in one process."""
    done = warm.run([SCRIPT, what], timeout_s=150)
    assert done.returncode == 0, done.stderr
    return told(done.stdout)


def told(shown: str) -> set[str]:
    return set(re.findall(r"training \d: step \d+, bits \w+", shown))


@pytest.mark.slow
def test_each_training_has_the_bits_of_one_process_whichever_loses_workers(job: TrainJob, tmp_path: Path):
    faults = fault([1], "forward", 3) + fault([0], "reduce", 6) + fault([2], "commit", 10)
    (tmp_path / "faults.toml").write_text(faults)
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "CREW": "3", "ELASWAVE_SPARES": "1"}
    saved = tmp_path / "saved"
    command = [
        SCRIPT,
        "sweep",
        "--checkpoint.every_steps=50",
        f"--checkpoint.folder={saved}",
        "--checkpoint.resume=auto",
    ]
    agent = job.torchrun(3, command=command, environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert told(job.output(agent)) == alone("sweep"), job.story()
    first = job.run_folder
    folders = [first, *(first.with_name(f"{first.name}-training-{number}") for number in (2, 3))]
    assert [violations(check(folder)) for folder in folders] == [[], [], []]
    job.check_clean()
    shutil.rmtree(saved / "training-3")
    again = job.torchrun(1, command=command)
    assert job.ended(again) == 0, job.story()
    assert told(job.output(again)) == alone("sweep"), job.story()
    assert re.findall(r"resumes from \S+/saved/(\S+)", job.output(again)) == [
        "step-00000004",
        "training-2/step-00000009",
    ]


RESUMES = ["--checkpoint.every_steps=5", "--checkpoint.resume=auto", "--snapshot.copies=0"]


def steps_gone_back_to(job: TrainJob, **variables: str) -> list[list[int]]:
    """For each training; also checks that all have the bits of one worker."""
    folders = of_all_trainings(job.run_folder)
    assert [violations(check(folder, over=False)) for folder in folders] == [[], [], []]
    with closing(TrainJob(job.folder / "healthy", variables)) as healthy:
        assert healthy.ended(healthy.torchrun(1, command=[SCRIPT, "sweep"])) == 0
        assert [*map(digests, folders)] == [*map(digests, of_all_trainings(healthy.run_folder))]
    return [[event.to for event in read_history(folder).went_back] for folder in folders]


@pytest.mark.slow
def test_later_trainings_whose_workers_all_fail_go_back_to_their_own_checkpoints(job: TrainJob):
    (job.folder / "faults.toml").write_text(fault([0, 1], "forward", 8) + fault([0, 1], "forward", 12))
    environment = {"ELASWAVE_FAULTS": str(job.folder / "faults.toml"), "CREW": "2", "ELASWAVE_SPARES": "1"}
    command = [SCRIPT, "sweep", *RESUMES, f"--checkpoint.folder={job.folder / 'saved'}"]
    agent = job.torchrun(2, command=command, environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert told(job.output(agent)) == alone("sweep"), job.story()
    assert steps_gone_back_to(job) == [[], [5], [10]]


@pytest.mark.slow
def test_a_later_training_that_lacks_a_shard_goes_back_with_the_node_that_is_left(job: TrainJob):
    (job.folder / "faults.toml").write_text(fault([1], "forward", 12))
    environment = {"ELASWAVE_FAULTS": str(job.folder / "faults.toml"), "SHARDED": "2"}
    for restarts in (100, 0):
        job.torchrun(1, "2", command=[SCRIPT, "sweep", *RESUMES], environment=environment, restarts=restarts)
        job.wait("node")
    assert [job.ended(agent) for agent in job.agents] == [0, 1], job.story()
    assert steps_gone_back_to(job, SHARDED="2") in ([[], [], [5]], [[], [], [10]]), "shards are written asynchronously"


@pytest.mark.slow
def test_trainings_shard_models_of_their_own_and_survive_failures(job: TrainJob):
    (job.folder / "faults.toml").write_text(fault([1], "forward", 3) + fault([0], "forward", 11))
    environment = {"ELASWAVE_FAULTS": str(job.folder / "faults.toml"), "SHARDED": "012", "CREW": "3"}
    assert job.ended(job.torchrun(3, command=[SCRIPT, "sweep"], environment=environment)) == 0, job.story()
    assert steps_gone_back_to(job, SHARDED="012") == [[], [], []]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("die", "settings", "gone_back"),
    [("sharded 1", ["--checkpoint.every_steps=5"], [[4], [0], []]), ("setup 1", [], [[], [], []])],
)
def test_a_failure_just_before_a_later_sharded_training_ends_no_job(job: TrainJob, die, settings, gone_back):
    environment = {"DIE": die, "MARKS": str(job.folder), "SHARDED": "012"}
    assert job.ended(job.torchrun(2, command=[SCRIPT, "sweep", *settings], environment=environment)) == 0, job.story()
    assert (job.folder / die).exists()
    assert steps_gone_back_to(job, SHARDED="012") == gone_back


def test_a_new_worker_that_differs_is_left_out_and_the_others_go_on(job: TrainJob, tmp_path: Path):
    (tmp_path / "faults.toml").write_text(fault([1], "forward", 5))
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "CREW": "2", "UNTIL": "4"}
    agent = job.torchrun(2, command=[SCRIPT, "game", "--elasticity.script_state=off"], environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert alone("game") <= told(job.output(agent)), job.story()
    errors = [event["message"] for event in job.events if event["kind"] == "error"]
    assert len(errors) == 1, job.story()
    assert "has other data in training loop" in errors[0]
