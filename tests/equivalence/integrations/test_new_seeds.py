"""A script may choose another seed whenever it starts, as from the time or from the number of its log folders."""

from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, run_to_end

SCRIPT = str(ROOT / "tests/support/scripts/new_seed_script.py")
WAITS = {"ELASWAVE_SETTINGS": "--elasticity.min_workers=2"}


def run(folder: Path, framework: str, faults=(), **variables: str) -> tuple[str, str]:
    """Return the trained weights and the output."""
    variables["ELASWAVE_FORK_SERVER"] = "1"
    launcher = warm.TORCHRUN_FRAMEWORKS
    output = run_to_end(folder, 2, [SCRIPT, framework], variables, faults=faults, timeout_s=250, launcher=launcher)
    assert "under torchrun" not in output, output
    return (folder / "result.json").read_text(), output


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["lightning", "trainer"])
def test_a_standby_and_a_new_main_worker_train_with_the_seed_of_the_job(framework, tmp_path):
    healthy, _ = run(tmp_path / "healthy", framework, ELASWAVE_SPARES="0")
    kills = [([1], "forward", 3), ([0], "forward", 6)]
    killed, output = run(tmp_path / "killed", framework, kills, ELASWAVE_SPARES="1", **WAITS)
    assert output.count("died: SIGKILL") == 2, output
    assert "the seed 2 in a new worker, which trains with the job's seed 1" in output
    assert killed == healthy, output


@pytest.mark.slow
def test_a_worker_whose_seed_has_chosen_other_data_is_refused_although_its_script_catches_that(tmp_path):
    _, output = run(tmp_path, "lightning", [([1], "forward", 6)], ELASWAVE_SPARES="0", SPLITS="1")
    assert "is not replaced any more: new_seed_script.py" in output, output
    assert "crash-looping" not in output, output
