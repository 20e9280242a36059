"""Ordinary scripts give plain PyTorch's results on two workers, and the same bits through failures and a resume."""

import json
import re
from functools import cache

import pytest
from support.habits.comparing import assert_like_torch
from support.habits.run import SCRIPTS, results
from support.torchrun_job import ROOT
from support.training import fault

RUN = str(ROOT / "tests/support/habits/run.py")
IN_CI = {("two_towers", "pipeline", "killed")}
CASES = [
    pytest.param(script, engine, way, marks=() if (script, engine, way) in IN_CI else pytest.mark.slow)
    for script in SCRIPTS
    for engine in ("pipeline", "loop")
    for way in ("healthy", "killed", "resumed")
]
alone = cache(results)


def start(job, script, engine, *settings, **variables):
    command = [RUN, script, engine, *["--parallelism.stages=2"] * (engine == "pipeline"), *settings]
    return job.torchrun(2, command=command, environment={"ELASWAVE_SPARES": "0", **variables})


@pytest.mark.parametrize(("script", "engine", "way"), CASES)
def test_a_script_gives_the_results_of_torch_and_the_bits_of_one_process(job, script, engine, way):
    settings, variables = [], {}
    if way == "killed":  # in the end, no worker has run the first steps
        (job.folder / "faults.toml").write_text(fault([1], "backward", 7) + fault([0], "backward", 9))
        variables = {"ELASWAVE_FAULTS": str(job.folder / "faults.toml"), "ELASWAVE_SPARES": "1"}
        variables["REPLACED_BY"] = "7 9" if engine == "pipeline" else "8 10"
    if way == "resumed":
        settings = [f"--checkpoint.folder={job.folder / 'saved'}", "--checkpoint.every_steps=100"]
        settings += ["--checkpoint.resume=auto"]
        stopped = start(job, script, engine, *settings, STOP_AT="7")
        job.wait_output(stopped, "awaits the stop")
        stopped.terminate()
        job.ended(stopped)
        assert "stopped after step 7 " in job.output(stopped), job.story()
    agent = start(job, script, engine, *settings, **variables)
    assert job.ended(agent) == 0, job.output(agent)
    (found,) = map(json.loads, re.findall(r"^results (.*)", job.output(agent), re.MULTILINE))
    assert job.output(agent).count("died: SIGKILL") == 2 * (way == "killed")
    assert ("resumes from" in job.output(agent)) == (way == "resumed")
    assert_like_torch(found, script)
    assert found == alone(script, engine)
