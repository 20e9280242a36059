"""A framework's barrier waits wherever a script calls it outside of batches, and a replacement still joins."""

import re

import pytest
from support import warm
from support.agents import COLD
from support.torchrun_job import ROOT, TrainJob

SCRIPT = str(ROOT / "tests/support/scripts/barrier_script.py")
PLACES = {"trainer": 11, "lightning": 12}


@pytest.mark.parametrize(
    ("kind", "victim", "launcher"),
    [
        pytest.param("lightning", "1", COLD, id="lightning-1"),
        pytest.param("trainer", "0", warm.TORCHRUN_FRAMEWORKS, id="trainer-0", marks=pytest.mark.slow),
    ],
)
def test_barriers_wait_in_every_hook_and_after_the_training(kind, victim, launcher, job: TrainJob):
    """It is also the cold job of Lightning."""
    variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
    agent = job.torchrun(2, command=[SCRIPT, kind, victim], launcher=launcher, environment=variables)
    assert job.ended(agent, timeout_s=250) == 0, job.output(agent)
    assert not re.search("as under torchrun|Traceback|not replaced", job.output(agent)), job.output(agent)
    assert (job.folder / "died").exists()
    places = {path.name: path.read_text() for path in job.folder.glob("come-*")}
    assert places == dict.fromkeys(places, "awaited")
    assert len(places) == PLACES[kind], places
