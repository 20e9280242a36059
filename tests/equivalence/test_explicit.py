"""With an explicit state, a job survives failures without looking into its script; no job has undeclared patches."""

import json
import re

import pytest
from support import warm
from support.torchrun_job import ROOT
from support.training import fault

SCRIPT = str(ROOT / "tests/support/explicit_script.py")
OF_EXPLICIT_LOOPS = {
    *("fork-server", "torchrun-agent", "torchrun-flags", "torchrun-standalone"),
    *("first-use", "late-compiler", "process-group", "generator-search"),
    *("write-sandbox", "file-history", "sandboxed-safetensors", "standby-writers"),
    *("python-internals", "numpy-internals", "torch-internals"),
}


def ends_in(output):
    return [json.loads(line) for line in re.findall(r"^END (.*)$", output, re.MULTILINE)]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["explicit", "share"])
def test_survivors_and_replacements_have_the_bits_of_one_process_and_only_declared_patches(setting, job, tmp_path):
    settings = {"ELASWAVE_SETTINGS": f"--elasticity.script_state={setting}"}
    undisturbed = warm.run([SCRIPT], timeout_s=100, **settings)
    assert undisturbed.returncode == 0, undisturbed.stderr
    (alone,) = ends_in(undisturbed.stdout)
    (tmp_path / "faults.toml").write_text(fault([1], "forward", 4) + fault([0], "reduce", 8))
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "COMPLETE_AT": "5 9", **settings}
    agent = job.torchrun(3, command=[SCRIPT], environment=environment)
    assert job.ended(agent) == 0, job.story()
    ends = ends_in(job.output(agent))
    assert (len(job.history().faults), [end["bits"] for end in ends]) == (2, [alone["bits"]] * 3), job.story()
    for end in (alone, *ends):
        assert end["undeclared"] == []
        assert (set(end["patches"]) <= OF_EXPLICIT_LOOPS, end["frames"] == []) == (setting == "explicit",) * 2, end
