"""A script with several trainings or loops, whose workers are lost in any of them."""

import re
import shutil
from functools import cache
from pathlib import Path

from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.faults.checker import check, violations

SCRIPT = str(ROOT / "tests/support/sweep_script.py")


@cache
def alone(what: str) -> set[str]:
    """What the script prints in one process."""
    done = warm.run([SCRIPT, what], timeout_s=150)
    assert done.returncode == 0, done.stderr
    return told(done.stdout)


def told(shown: str) -> set[str]:
    return set(re.findall(r"training \d: step \d+, bits \w+", shown))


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


def test_a_new_worker_that_differs_is_left_out_and_the_others_go_on(job: TrainJob, tmp_path: Path):
    (tmp_path / "faults.toml").write_text(fault([1], "forward", 5))
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "CREW": "2", "UNTIL": "4"}
    agent = job.torchrun(2, command=[SCRIPT, "game", "--elasticity.script_state=off"], environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert alone("game") <= told(job.output(agent)), job.story()
    errors = [event["message"] for event in job.events if event["kind"] == "error"]
    assert len(errors) == 1, job.story()
    assert "has other data in training loop" in errors[0]
