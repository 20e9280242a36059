"""A script trains one pipeline after another, and a new worker passes those that are finished."""

import re

from support import warm
from support.torchrun_job import ROOT

SCRIPT = str(ROOT / "tests/support/scripts/phases_script.py")


def test_both_trainings_have_the_bits_of_one_process_through_kills(job):
    variables = {"DIE": "after 0, loop 2", "MARKS": str(job.folder), "ELASWAVE_SPARES": "1"}
    agent = job.torchrun(2, command=[SCRIPT, "--parallelism.stages=2"], environment=variables)
    assert job.ended(agent) == 0, job.output(agent)
    assert job.output(agent).count("died: SIGKILL") == 2
    expected = re.findall("results .*", warm.run([SCRIPT], timeout_s=150).stdout)
    assert re.findall("results .*", job.output(agent)) == expected != []
