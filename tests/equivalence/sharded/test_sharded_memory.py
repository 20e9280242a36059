"""A sharded job needs little more memory than with FSDP2 alone, and a kill never ends one that has fitted."""

import json
import re
from collections import Counter
from functools import cache

import pytest
from support import pretended, warm
from support.lazy import needs
from support.torchrun_job import ROOT, TrainJob, run_to_end

from elaswave.config import Numerics
from elaswave.engines.sharded.memory.estimates import ModelSize, device_bytes, host_bytes, least_device_bytes

SCRIPT = str(ROOT / "tests/support/scripts/sharded_memory_script.py")
TRAINER = str(ROOT / "tests/support/scripts/sharded_trainer_script.py")
SMALL = {"LAYERS": "8"}
MODEL = ModelSize(state_bytes=12 * 32 * 256**2, trained_elements=32 * 256**2, block_elements=2 * 256**2)
slow = pytest.mark.slow


def told(what: str, output: str) -> set[str]:
    return {*re.findall(rf"^{what} (.*)", output, re.MULTILINE)}


@cache
def alone(*settings: str, **variables: str) -> str:
    done = warm.run([SCRIPT, *settings], timeout_s=200, **variables)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run(job: TrainJob, workers: int, *settings: str, status: int = 0, restarts: int = 100, **variables: str) -> str:
    environment = {"MARKS": str(job.folder), "ELASWAVE_SPARES": "0"} | variables
    command = [SCRIPT, "--elasticity.hang_s=100", *settings]
    agent = job.torchrun(workers, command=command, environment=environment, restarts=restarts)
    assert job.ended(agent, 280) == status, job.story()
    assert all((job.folder / place).exists() for place in variables.get("DIE", "").split(", "))
    assert "OutOfMemoryError" not in job.output(agent), job.story()
    return job.output(agent)


@pytest.mark.slow
@pytest.mark.parametrize(("numerics", "most"), [("exact", 1.45), ("compact", 1.15)])
def test_it_nearly_fits_where_fsdp2_fits_and_waits_for_a_replacement_there(job: TrainJob, numerics: str, most: float):
    setting = f"--training.numerics={numerics}"
    output = run(job, 4, setting, FULL_AT="3", DIE="batch 3", **pretended.environment())
    assert told("bits", output) == told("bits", alone(setting))
    assert output.count("the larger shards of 3 workers would not fit in device memory, so the job waits") == 1
    assert output.count("the job has waited") == 1
    assert sum(note.kind == "wait" for note in job.history().notes) == 2
    assert {*Counter(commit.step for commit in job.history().commits if commit.step > 2).values()} == {4}
    (plain_peak,) = map(int, told("peak", alone(PLAIN="1", **pretended.environment())))
    assert max(map(int, told("peak", output))) <= most * plain_peak
    assert 24 <= sum(float(buffer.split()[1]) for buffer in told("buffer", output)) <= 28
    healthy = next(commit for commit in job.history().commits if commit.step == 2)
    assert least_device_bytes(MODEL, 4, Numerics(numerics)) <= healthy.device_bytes
    assert device_bytes(MODEL, 4, Numerics(numerics)) == pytest.approx(healthy.device_bytes, rel=0.06)
    assert host_bytes(MODEL, 4, remote_copies=0) == healthy.snapshot_bytes


def test_survivors_save_if_no_replacement_comes(job: TrainJob):
    variables = {"FULL_AT": "3", "DIE": "update 3"} | SMALL | pretended.environment()
    output = run(job, 2, status=1, restarts=0, IMPATIENT="1", **variables)
    assert "no replacement has come" in output
    assert "The job ends after step 2" in output
    (checkpoint,) = job.run_folder.glob("last/step-*")
    assert told("bits", alone(f"--checkpoint.resume={checkpoint}", **SMALL)) == told("bits", alone(**SMALL))


@pytest.mark.slow
@pytest.mark.parametrize("step", [3, 1])
def test_an_error_of_the_script_in_an_interrupted_batch_costs_no_step(job: TrainJob, step: int):
    output = run(job, 3, DIE=f"batch {step}", PICKY="1", **SMALL)
    assert told("bits", output) == told("bits", alone(**SMALL))
    assert "not the expected loss" in output
    assert [event.to for event in job.history().went_back] == [step - 1]


def run_trainer(job: TrainJob, name: str, workers: int, **variables: str) -> str:
    arguments = {"fsdp": True, "family": "large", "max_steps": 5, "output_dir": str(job.folder / name)}
    environment = {"MARKS": str(job.folder), "ELASWAVE_SPARES": "0", "ELASWAVE_WORKERS": "2"} | variables
    folder, command = job.folder / f"{name}-{workers}", [TRAINER, json.dumps(arguments)]
    return run_to_end(folder, workers, command, environment | pretended.environment(), timeout_s=280)


@slow
@needs("dev", "trl", "peft")
def test_an_error_of_a_trainer_in_an_interrupted_batch_has_it_go_back_with_the_same_bits(job: TrainJob):
    healthy = run_trainer(job, "alone", 1)
    gone_back = run_trainer(job, "picky", 2, PICKY="1", DIE="forward 4 other")
    assert re.search("goes back to the checkpoint of step [23]", gone_back), "the last snapshot may be on its way"
    weights = [{line.split(",")[0] for line in told("bits", output)} for output in (healthy, gone_back)]
    assert weights[0] == weights[1] != set(), "only logged means and counts of tokens may differ after a resume"
