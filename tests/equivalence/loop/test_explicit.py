"""With an explicit state, a job survives failures without looking into its script; no job has undeclared patches."""

import json
import re

import pytest
from support import warm
from support.torchrun_job import ROOT, run_to_end

SCRIPT = str(ROOT / "tests/support/scripts/explicit_script.py")
OF_EXPLICIT_LOOPS = {
    *("fork-server", "torchrun-agent", "torchrun-flags", "torchrun-standalone"),
    *("first-use", "late-compiler", "process-group", "generator-search", "original-modules"),
    *("write-sandbox", "file-history", "sandboxed-safetensors", "standby-writers"),
    *("python-internals", "numpy-internals", "torch-internals"),
}


def ends_in(output):
    return [json.loads(line) for line in re.findall(r"^END (.*)$", output, re.MULTILINE)]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["explicit", "share"])
def test_survivors_and_replacements_have_the_bits_of_one_process_and_only_declared_patches(setting, tmp_path):
    settings = {"ELASWAVE_SETTINGS": f"--elasticity.script_state={setting}"}
    undisturbed = warm.run([SCRIPT], timeout_s=100, **settings)
    assert undisturbed.returncode == 0, undisturbed.stderr
    (alone,) = ends_in(undisturbed.stdout)
    faults = [([1], "forward", 4), ([0], "reduce", 8)]
    shown = run_to_end(tmp_path, 3, [SCRIPT], {"COMPLETE_AT": "5 9", **settings}, faults=faults)
    ends = ends_in(shown)
    assert [end["bits"] for end in ends] == [alone["bits"]] * 3, shown
    for end in (alone, *ends):
        assert end["undeclared"] == []
        assert (set(end["patches"]) <= OF_EXPLICIT_LOOPS, end["frames"] == []) == (setting == "explicit",) * 2, end
