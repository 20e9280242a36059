"""Generators of the script, an endless sampler, sparse gradients and buffers that count: the bits of one process."""

import re
from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

SCRIPT = str(ROOT / "tests/support/ordinary_script.py")
RESULT = re.compile(r"bits \w+ of 192 samples")


def test_ordinary_features_have_the_bits_of_one_process_through_losses(job: TrainJob, tmp_path: Path):
    alone = warm.run([SCRIPT], timeout_s=100)
    assert RESULT.search(alone.stdout), alone.stdout + alone.stderr
    (tmp_path / "faults.toml").write_text(fault([0], "forward", 4) + fault([2], "reduce", 7))
    agent = job.torchrun(3, command=[SCRIPT], environment={"ELASWAVE_FAULTS": str(tmp_path / "faults.toml")})
    assert job.ended(agent) == 0, job.story()
    assert len(job.history().faults) == 2, job.story()
    assert set(RESULT.findall(job.output(agent))) == set(RESULT.findall(alone.stdout)), job.story()


@pytest.mark.parametrize(
    ("mistake", "told"),
    [
        ("pool", "has different gradients when the same batch is computed twice"),
        pytest.param("saves", "so call job.save on all of them", marks=pytest.mark.slow),
    ],
)
def test_what_depends_on_the_workers_is_refused(mistake, told, job: TrainJob):
    agent = job.torchrun(2, command=[SCRIPT, mistake])
    assert job.ended(agent) == 1, job.story()
    assert told in job.output(agent), job.story()
