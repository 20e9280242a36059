"""The ranks of an unedited Accelerate script keep their own sums, also with a sharded model."""

import pytest
from support.torchrun_job import ROOT
from test_real_ranks import results_in, resuming, run, stop_in_wait

SCRIPT = str(ROOT / "tests/support/scripts/sharded_ranks_script.py")
WITH_LOG = str(ROOT / "tests/support/scripts/sharded_main_script.py")
WAITS = "the script's loop needs all ranks"


@pytest.fixture(scope="module")
def healthy(tmp_path_factory) -> dict[str, str]:
    output = run(tmp_path_factory.mktemp("healthy"), script=SCRIPT)
    results = results_in(output)
    assert results["bodies"] == "[10, 10, 10]"
    assert output.count("BODY;") == 30, output
    return results


@pytest.mark.slow
def test_sums_that_get_other_scales_have_the_bits_of_batches_that_are_computed_again(healthy, tmp_path):
    output = run(
        tmp_path, script=SCRIPT, workers=2, ELASWAVE_WORKERS="3", ELASWAVE_SETTINGS="--elasticity.rank_stand_ins=true"
    )
    assert results_in(output)["weights"] == healthy["weights"]


@pytest.mark.slow
def test_gradients_that_are_too_many_to_be_retained_are_computed_again_and_a_line_says_so(tmp_path):
    output = run(tmp_path, script=SCRIPT, ACCUMULATE=str(1 << 22))
    assert "the loop's body runs again for step 1" in output
    assert results_in(output)["bodies"] == "[12, 12, 12]"


@pytest.mark.slow
def test_a_step_that_the_script_cannot_repeat_restarts_all_and_changes_no_bit(tmp_path):
    killed = run(tmp_path / "killed", script=SCRIPT, FORM="shifts", DIE="tail:1:4")
    assert "the iterator shifts" in killed
    assert results_in(killed) == results_in(run(tmp_path / "healthy", script=SCRIPT, FORM="shifts")) != {}, killed


@pytest.mark.slow
def test_without_a_replacement_such_a_script_saves_and_resumes_with_all_sums(healthy, tmp_path):
    output = run(tmp_path, script=SCRIPT, fails=True, restarts=0, FORM="next", DIE="batch:2:4")
    assert "no replacement is coming" in output
    resumed = run(tmp_path / "again", script=SCRIPT, FORM="next", ELASWAVE_SETTINGS=resuming(tmp_path, output))
    assert results_in(resumed) == healthy, resumed


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [{"DIE": "epoch:1:6"}, {"ELASWAVE_REPLAY_MODE": "2"}], ids=["kill", "no replay"])
def test_a_resume_in_a_later_epoch_has_all_sums(trouble, healthy, tmp_path):
    options = {"script": SCRIPT, "USES_TORCH": "1"}
    run(tmp_path, ELASWAVE_SETTINGS="--checkpoint.every_steps=4", **options)
    (checkpoint,) = tmp_path.glob("runs/latest/checkpoints/step-*4")
    checkpoint = checkpoint.rename(tmp_path / "best")
    resumed = run(tmp_path / "again", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}", **trouble, **options)
    assert results_in(resumed) | {"totals 0": healthy["totals 0"]} == healthy, resumed
    assert ("goes back to the checkpoint of step 4" in resumed) == ("DIE" in trouble), resumed


@pytest.mark.slow
def test_kills_change_no_bit_of_them(healthy, tmp_path):
    """The first one comes before any step, and the last one in the body that breaks out of the loop."""
    output = run(tmp_path, script=SCRIPT, DIE="batch:1:1,tail:0:4,batch:2:10")
    assert len([*tmp_path.glob("died*")]) == 3
    assert results_in(output) == healthy, output
    assert WAITS in output
    assert "goes on without" not in output


@pytest.mark.slow
def test_a_stop_in_the_wait_saves_those_of_every_rank(healthy, tmp_path):
    output = stop_in_wait(tmp_path, WAITS, script=SCRIPT, DIE="batch:1:4")
    assert "stopped after step 1" in output
    resumed = run(tmp_path / "again", script=SCRIPT, ELASWAVE_SETTINGS=resuming(tmp_path, output))
    assert results_in(resumed) == healthy, resumed


@pytest.fixture(scope="module")
def healthy_log(tmp_path_factory) -> str:
    run(folder := tmp_path_factory.mktemp("log"), script=WITH_LOG, workers=2)
    return (folder / "log").read_text()


@pytest.mark.parametrize(("place", "restarts"), [("epoch 0", 100), pytest.param("end", 0, marks=pytest.mark.slow)])
def test_no_survivor_does_the_work_of_a_main_process_that_fails_outside_of_steps(
    place, restarts, healthy_log, tmp_path
):
    output = run(tmp_path, script=WITH_LOG, workers=2, restarts=restarts, DIE=place)
    assert "the job goes back to the checkpoint" in output
    assert "Traceback" not in output, output

    def lines_of(log: str) -> list[str]:
        """One may be repeated. Without a replacement, another rank is the main one, with its own sum."""
        return [*dict.fromkeys(line if restarts else line.partition(",")[0] for line in log.splitlines())]

    assert lines_of((tmp_path / "log").read_text()) == lines_of(healthy_log), output


def test_a_resume_without_a_replay_counts_no_batch_after_the_last_step_of_a_loop(healthy_log, tmp_path):
    run(tmp_path, script=WITH_LOG, workers=2, ELASWAVE_SETTINGS="--checkpoint.every_steps=3")
    (checkpoint,) = tmp_path.glob("runs/latest/checkpoints/step-*3")
    settings = {"ELASWAVE_SETTINGS": f"--checkpoint.resume={checkpoint}", "ELASWAVE_REPLAY_MODE": "2"}
    output = run(tmp_path / "again", script=WITH_LOG, workers=2, **settings)
    assert (tmp_path / "again/log").read_text() == healthy_log, output
