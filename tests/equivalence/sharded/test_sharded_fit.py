"""A sharded job that won't fit is told before its first step."""

import json
from pathlib import Path
from typing import Any

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob

from elaswave.script.loop.gradients.sums import NARROWED

SCRIPT = str(ROOT / "tests/support/scripts/memory_script.py")


def run(job: TrainJob, status: int = 0, settings: str = "", **variables: str) -> str:
    variables |= {"MARKS": str(job.folder), "ELASWAVE_SETTINGS": settings}
    agent = job.torchrun(2, command=[SCRIPT, "result.json"], environment=pretended.environment() | variables)
    assert job.ended(agent, 250) == status, job.story()
    return job.output(agent)


def result_in(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "result.json").read_text())


def bits_alone(folder: Path, settings: str) -> str:
    done = warm.run([SCRIPT, str(folder / "result.json")], 150, ELASWAVE_SETTINGS=settings, **pretended.environment())
    assert done.returncode == 0, done.stderr
    return result_in(folder)["bits"]


@pytest.mark.slow
def test_an_unedited_script_takes_compact_sums_and_so_do_a_new_worker_and_a_resumed_run(job: TrainJob):
    saving = "--checkpoint.every_steps=1 --checkpoint.keep=3 --checkpoint.folder=saved"
    output = run(job, settings=saving, ROOM="24.4", UNEDITED="1", DIE="step 2")
    assert output.count("so this run takes --training.numerics=compact") == 1
    assert len({commit.worker_id for commit in job.history().commits}) == 3
    narrowed = result_in(job.folder)
    assert narrowed["position"][NARROWED]
    assert narrowed["bits"] == bits_alone(job.folder, "--training.numerics=compact") != bits_alone(job.folder, "")
    assert narrowed["bits"] == bits_alone(job.folder, f"--checkpoint.resume={job.folder}/saved/step-00000001")


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"ROOM": "15", "UNEDITED": "1"}, "use workers for at least 4 shards"),
        ({"CONTAINER": "23"}, "for the snapshots of 2 workers in the container of rank 0"),
    ],
)
def test_a_job_that_cannot_fit_is_refused_before_its_first_step(variables, said, job: TrainJob):
    assert said in run(job, status=1, **variables)
    assert not job.history().commits
