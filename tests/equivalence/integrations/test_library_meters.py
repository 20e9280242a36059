"""A rank keeps its objects of libraries through a kill and a resume, and lines name only those that it may not."""

import re

import pytest
from support.torchrun_job import ROOT
from test_real_ranks import results_in, run

SCRIPT = str(ROOT / "tests/support/scripts/library_script.py")
TOOLKIT = str(ROOT / "tests/support/scripts/toolkit_script.py")


@pytest.mark.slow
def test_a_replacement_has_the_sum_in_the_function_of_an_installed_toolkit(tmp_path):
    output = run(tmp_path, script=TOOLKIT, workers=2, VICTIM="1")
    assert results_in(output) == {"totals": "[126.0, 150.0]"}, output


@pytest.mark.slow
@pytest.mark.parametrize("width", ["1", "70000"])
def test_a_new_main_worker_has_the_average_in_the_trainer_of_an_installed_toolkit(width, tmp_path):
    output = run(tmp_path, script=TOOLKIT, workers=2, VICTIM="0", WIDTH=width)
    assert results_in(output) == {"total": "126.0", "count": "6", "weight": "3.5", "bias": "3.5"}, output


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_replacement_and_a_resumed_run_have_them(tmp_path):
    healthy = results_in(run(tmp_path, script=SCRIPT, ELASWAVE_SETTINGS="--checkpoint.every_steps=8"))
    assert healthy["statistics"].startswith("[48.0, ")
    (checkpoint,) = tmp_path.glob("runs/latest/checkpoints/step-*8")
    may_lose = "--elasticity.may_lose=opaque"
    killed = run(tmp_path / "killed", script=SCRIPT, DIE="9", ELASWAVE_SETTINGS=may_lose)
    resumed = run(tmp_path / "resumed", script=SCRIPT, ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint} {may_lose}")
    for output in killed, resumed:
        assert results_in(output) == healthy, output
        assert {*re.findall(r"goes on without the true (.*), as", output)} == {"opaque.*"}, output
        assert {*re.findall(r"extends these variables: (.*)\. They", output)} == {"buffer"}, output
