"""The Trainer runs its own loop: hooks come as under torchrun, and a batch sees the same on whichever worker."""

import json

import pytest
from support.torchrun_job import ROOT
from test_generated_scripts import is_close, results_in
from test_rank_group import run_unedited

SCRIPT = str(ROOT / "tests/support/scripts/stock_loop_script.py")
CASES = "plain,substeps,gathers"


def run(folder, workers=2, cases=CASES, kills=None, options=(), **variables):
    variables |= {"CASES": cases, "KILLS": json.dumps(kills or {})}
    output = run_unedited(folder, workers, SCRIPT, variables, len(kills or ()), **dict(options))
    assert "sees their changes" not in output, output
    results = results_in(output, output)
    assert [*results] == cases.split(","), output
    return results


def hooks_in(folder, case):
    """Return the hooks of each process, with the counters that they have seen."""
    return [[*map(json.loads, path.read_text().splitlines())] for path in folder.glob(f"hooks of {case} in *")]


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    folder = tmp_path_factory.mktemp("healthy")
    return folder, run(folder)


def test_hooks_run_as_often_in_the_same_order_and_with_the_same_counters_as_under_torchrun(healthy, tmp_path):
    folder, results = healthy
    for case, stock in run(tmp_path / "stock").items():
        assert is_close(results[case], stock), case
        assert len(hooks_in(folder, case)) == 2
        assert hooks_in(folder, case) == hooks_in(tmp_path / "stock", case), case


@pytest.mark.slow
@pytest.mark.parametrize(
    "kills",
    [
        {"substeps": [1, "compute_loss"]},
        {"plain": [0, "compute_loss"], "substeps": [0, "on_substep_end"], "gathers": [1, "compute_loss"]},
    ],
)
def test_kills_change_no_bit(healthy, kills, tmp_path):
    assert run(tmp_path, cases=",".join(kills), kills=kills) == {case: healthy[1][case] for case in kills}


@pytest.mark.slow
def test_one_worker_for_two_ranks_changes_no_bit(healthy, tmp_path):
    assert run(tmp_path, 1, ELASWAVE_WORKERS="2") == healthy[1]


@pytest.mark.slow
def test_a_sharded_model_has_the_same_hooks_and_keeps_its_bits(healthy, tmp_path):
    case = "substeps"
    sharded = run(tmp_path / "healthy", cases=case, SHARDED="1")
    assert is_close(sharded[case], healthy[1][case])
    assert hooks_in(tmp_path / "healthy", case) == hooks_in(healthy[0], case)
    assert run(tmp_path / "killed", cases=case, kills={case: [1, "compute_loss"]}, SHARDED="1") == sharded
    assert run(tmp_path / "larger", 3, case, SHARDED="1", ELASWAVE_WORKERS="2") == sharded


@pytest.mark.slow
@pytest.mark.parametrize(("case", "kills", "step"), [("iterator", {}, 2), ("file", {"file": [1, "compute_loss"]}, 3)])
def test_carried_state_is_refused_before_a_batch_of_another_rank_counts(case, kills, step, tmp_path):
    with pytest.raises(AssertionError, match="different gradients when the same batch is computed twice"):
        run(tmp_path, cases=case, kills=kills, options={"restarts": 0}, ELASWAVE_SPARES="0")
    ended = [number for hooks in hooks_in(tmp_path, case) for hook, number, *_ in hooks if hook == "on_step_end"]
    assert max(ended) == step - 1
