"""Habits of public scripts keep the adapters' contract: what stock trains, through a kill, a stop and a resume."""

import json
import re
import signal
from contextlib import closing
from pathlib import Path

import pytest
from support import warm
from support.combinations import only
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

SCRIPT = str(ROOT / "tests/support/scripts/habits_script.py")
WORKERS = 2
STOPPED = 128 + signal.SIGTERM
OWN_CHECKPOINTS = {"ELASWAVE_CHECKPOINT_EVERY_STEPS": "100", "ELASWAVE_CHECKPOINT_FOLDER": "saved"}
RESUMES = {
    "accelerate_accumulates": {"ELASWAVE_CHECKPOINT_RESUME": "auto"},
    "fabric_accumulates": {"ELASWAVE_CHECKPOINT_RESUME": "auto"},
    "accelerate_is_unseeded": {"ELASWAVE_CHECKPOINT_RESUME": "auto"},
    "trainer_is_unseeded": {"RESUME": "1"},
    "lightning_reloads": {"RESUME": "saved/epoch=0.ckpt"},
    "lightning_checks_sanity": {"RESUME": "saved/epoch=0.ckpt"},
}
STANDALONE = ("fabric_accumulates", "lightning_reloads")
UNSEEDED = [habit for habit in RESUMES if "unseeded" in habit]


def run(folder: Path, habit: str, variables: dict, *, workers: int = WORKERS, faults: str = "", status: int = 0) -> str:
    variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_WORKERS": str(WORKERS), **variables}
    with closing(TrainJob(folder, variables)) as job:
        (folder / "faults.toml").write_text(faults)
        if "STOCK" in variables:
            agent = job.stock_torchrun(workers, [SCRIPT, habit])
        else:
            scenario = {"ELASWAVE_FAULTS": str(folder / "faults.toml")} if faults else {}
            launcher = warm.TORCHRUN if habit in STANDALONE else warm.TORCHRUN_FRAMEWORKS  # that imports `lightning`
            agent = job.torchrun(workers, command=[SCRIPT, habit], launcher=launcher, environment=variables | scenario)
        ended_with = job.ended(agent, timeout_s=250)
        output = job.output(agent)
    assert ended_with == status, output
    assert ("died: SIGKILL" in output) == bool(faults), output
    assert status == 1 or not re.search("under torchrun|keeps its . processes|not replaced", output), output
    return output


def read(folder: Path, name: str = "result"):
    return json.loads((folder / f"{name}.json").read_text())


def stop_and_resume(folder: Path, habit: str, *, workers: int) -> None:
    """The main worker is killed before the stop. Both are between two updates of the scripts that accumulate."""
    saving = OWN_CHECKPOINTS if "ELASWAVE_CHECKPOINT_RESUME" in RESUMES[habit] else {}
    run(folder, habit, saving | {"STOP_AT": "11"}, faults=fault([0], "forward", 5), status=STOPPED)
    assert not (folder / "result.json").exists()
    first_order = read(folder, "order") if habit in UNSEEDED else None
    output = run(folder, habit, saving | RESUMES[habit], workers=workers)
    assert "begins with step 1" not in output, output
    assert first_order is None or read(folder)["counts"] == first_order


def assert_as_stock(ours: dict, stock: dict) -> None:
    assert ours["counts"] == pytest.approx(stock["counts"], rel=1e-5)
    assert ours["weights"] == pytest.approx(stock["weights"], abs=1e-5)


@pytest.mark.parametrize("habit", only("accelerate_accumulates", of=[name for name in RESUMES if name not in UNSEEDED]))
def test_a_habit_trains_what_stock_trains_through_a_kill_a_stop_and_a_resume(habit, tmp_path: Path):
    run(tmp_path / "stock", habit, {"STOCK": "1"})
    run(tmp_path / "healthy", habit, {"ELASWAVE_SPARES": "0"})
    healthy = read(tmp_path / "healthy")
    assert_as_stock(healthy, read(tmp_path / "stock"))
    if habit.startswith("lightning"):
        assert read(tmp_path / "healthy", "sanity") == pytest.approx(read(tmp_path / "stock", "sanity"), rel=1e-5)
    stop_and_resume(tmp_path / "faulty", habit, workers=1)
    assert read(tmp_path / "faulty")["weights"] == healthy["weights"]


@pytest.mark.slow
@pytest.mark.parametrize("habit", UNSEEDED)
def test_unseeded_data_has_one_order_in_a_run_and_another_in_the_next(habit, tmp_path: Path):
    stop_and_resume(tmp_path / "faulty", habit, workers=WORKERS)
    ours = read(tmp_path / "faulty")
    run(tmp_path / "stock", habit, {"STOCK": "1", "ORDER": json.dumps(ours["counts"])})
    assert_as_stock(ours, read(tmp_path / "stock"))
    output = run(tmp_path / "next", habit, {"ELASWAVE_SPARES": "0"})
    assert output.count("begin again with one seed") == 1, output
    assert read(tmp_path / "next")["counts"] != ours["counts"]


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("habit", ["accelerate_accumulates", "fabric_accumulates", "lightning_reloads"])
@pytest.mark.parametrize("spares", ["0", "1"])
def test_kills_all_over_an_accumulation_and_around_an_epochs_end_change_no_bit(habit, spares, tmp_path: Path):
    run(tmp_path / "healthy", habit, {"ELASWAVE_SPARES": "0"})
    kills = [("reduce", 2), ("commit", 4), ("commit", 7), ("forward", 10), ("reduce", 13)]
    faults = "".join(fault([1], phase, step) for phase, step in kills)  # rank 0 may be the only one with state
    waiting = {"ELASWAVE_SETTINGS": f"--elasticity.min_workers={WORKERS}"}  # so replacements come before the end
    run(tmp_path / "faulty", habit, {"ELASWAVE_SPARES": spares, **waiting}, faults=faults)
    assert read(tmp_path / "faulty")["weights"] == read(tmp_path / "healthy")["weights"]


REFUSALS = {
    "steps_another_optimizer": "an optimizer Adam trains 0.weight, .* accelerator.prepare",
    "branches_by_a_counter": "accelerator.backward = 'called in two places'",
    "clips_between_updates": "clip or scale gradients only right before",
    "leaves_before_backward": r"was left in the midst of a step.*next\(iter\(loader\)\)",
}


@pytest.mark.parametrize("habit", only("steps_another_optimizer", "branches_by_a_counter", of=REFUSALS))
def test_a_fallback_names_the_line_and_a_remedy_of_the_framework(habit, tmp_path: Path):
    output = run(tmp_path, habit, {"ELASWAVE_FALLBACK": "0", "ELASWAVE_SPARES": "0"}, workers=1, status=1)
    assert re.search(rf"habits_script.py:\d+: .*{REFUSALS[habit]}.*forbids to run it as under torchrun", output), output
    assert "job." not in output


@pytest.mark.slow
def test_a_model_that_cant_load_its_own_state_trains_as_under_torchrun(tmp_path: Path):
    with closing(TrainJob(tmp_path, {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"})) as job:
        agent = job.torchrun(WORKERS, command=[SCRIPT, "renames_its_weights"], launcher=warm.TORCHRUN_FRAMEWORKS)
        assert job.ended(agent, timeout_s=250) == 0, job.output(agent)
        assert re.search("load_state_dict takes what its state_dict.*under torchrun", job.output(agent))
    assert read(tmp_path)["weights"]
