"""A script that resumes from its own files ends as a healthy job does, whatever it has written before a failure."""

import shutil
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest
from support.torchrun_job import TrainJob
from support.training import ROOT, fault
from support.warm import TORCHRUN_FRAMEWORKS

from elaswave.launch.write_sandbox import history

SCRIPT = str(ROOT / "tests/support/scripts/self_resuming_script.py")
slow = pytest.mark.slow


def train(
    folder: Path, kind: str, *words: str, epochs: int = 4, faults: str = "", spares: int = 0, status: int = 0, **options
) -> str:
    """Returns what the job has printed."""
    (folder / "out").mkdir(parents=True, exist_ok=True)
    variables = {"ACCELERATE_USE_CPU": "1", "ELASWAVE_SPARES": str(spares)}
    if faults:
        (folder / "faults.toml").write_text(faults)
        variables["ELASWAVE_FAULTS"] = str(folder / "faults.toml")
    with closing(TrainJob(folder / "job", variables)) as job:
        options["launcher"] = TORCHRUN_FRAMEWORKS
        agent = job.torchrun(2, command=[SCRIPT, kind, str(folder / "out"), str(epochs), *words], **options)
        assert job.ended(agent, 300) == status, job.story()
        assert status or not (job.folder / "runs/latest" / history.FOLDER).exists()
        printed = job.output(agent)
    assert printed.count("died: SIGKILL") == faults.count("[[fault]]") + str(words).count("dies"), printed
    assert "is not replaced any more" not in printed, printed
    return printed


def result_in(folder: Path) -> str:
    return (folder / "out/result").read_text()


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    @cache
    def result_of(kind: str) -> str:
        train(folder := tmp_path_factory.mktemp(kind), kind)
        assert result_in(folder).startswith("16 ")
        return result_in(folder)

    return result_of


@pytest.mark.slow
def test_new_workers_of_any_rank_miss_what_the_job_has_saved(healthy, tmp_path):
    printed = train(tmp_path, "accelerate", faults=fault([0], "forward", 6) + fault([1], "forward", 14))
    assert result_in(tmp_path) == healthy("accelerate"), printed
    assert "goes back" not in printed


@slow
def test_they_find_the_checkpoint_that_was_rotated_away(tmp_path):
    train(tmp_path / "first", "trainer", epochs=1)
    for name, faults in {"healthy": "", "killed": fault([0], "forward", 10) + fault([1], "forward", 11)}.items():
        shutil.copytree(tmp_path / "first/out", tmp_path / name / "out")
        printed = train(tmp_path / name, "trainer", faults=faults, spares=1)
        assert "goes back" not in printed
    assert result_in(tmp_path / "killed") == result_in(tmp_path / "healthy"), printed


@slow
def test_a_setup_that_fails_without_the_checkpoints_gets_them(healthy, tmp_path):
    printed = train(tmp_path, "trainer", "strict", faults=fault([0], "forward", 10))
    assert result_in(tmp_path) == healthy("trainer"), printed
    assert "finds the files that this job has written, as others have failed without them" in printed


@pytest.mark.parametrize(("words", "restarts", "step"), [(["moody"], 9, 10), pytest.param([], 0, 9, marks=slow)])
def test_if_no_successor_can_join_all_restart_from_the_last_step(words, restarts, step, healthy, tmp_path):
    """Without an interval, the job's checkpoint stays out of `checkpoint.folder`, which may be another's."""
    beside = {"ELASWAVE_CHECKPOINT_FOLDER": str(tmp_path / "out")}
    printed = train(
        tmp_path, "accelerate", *words, faults=fault([0], "forward", step), restarts=restarts, environment=beside
    )
    assert result_in(tmp_path) == healthy("accelerate"), printed
    assert f"the job goes back to the checkpoint of step {step - 1}" in printed
    assert [path.parent.name for path in tmp_path.rglob(f"step-{step - 1:08d}")] == ["last"]
    assert "Decide by" not in printed


@slow
@pytest.mark.parametrize("place", ["dies-in-save", "dies-at-end"])
def test_so_they_do_outside_of_steps(place, healthy, tmp_path):
    printed = train(tmp_path, "accelerate", place, restarts=0)
    assert result_in(tmp_path) == healthy("accelerate"), printed
    assert "the job goes back to the checkpoint" in printed


@slow
def test_so_they_do_in_the_trainer(healthy, tmp_path):
    printed = train(tmp_path, "trainer", faults=fault([0], "forward", 10), restarts=0)
    assert result_in(tmp_path) == healthy("trainer"), printed
    assert "the job goes back to the checkpoint" in printed


@slow
def test_a_new_job_that_resumes_from_both_checkpoints_is_refused(tmp_path):
    variables = {f"ELASWAVE_CHECKPOINT_{name}": value for name, value in (("EVERY_STEPS", "4"), ("RESUME", "auto"))}
    variables["ELASWAVE_CHECKPOINT_FOLDER"] = str(tmp_path / "saved")
    variables["ELASWAVE_MAY_DIFFER"] = "3"  # the argument with the epochs
    train(tmp_path, "accelerate", epochs=2, environment=variables)
    printed = train(tmp_path, "accelerate", epochs=5, status=1, environment=variables)
    assert f"the script has opened {tmp_path}/out/last.pt, which the run of this checkpoint has written" in printed
