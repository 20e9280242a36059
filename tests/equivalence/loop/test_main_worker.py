"""Wherever the main worker is killed, its logs and saves are those of a healthy job, but for repeated lines."""

import csv
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
import torch
from support.torchrun_job import TrainJob
from support.training import ROOT, MiniJob, Starter, warm_starter

SCRIPT = str(ROOT / "tests/support/scripts/main_worker_script.py")
EVERYWHERE = ("setup", "batch-3", "before-step-5", "after-step-7", "before-epoch-8", "before-end")
slow = pytest.mark.slow

warm = warm_starter("accelerate", "transformers.trainer", "lightning.pytorch")


def run(starter: Starter, folder: Path, kind: str, *kills: str, workers: int = 2, **options: object) -> str:
    """Returns what the workers have printed."""
    (folder / "out").mkdir(parents=True)
    script = [SCRIPT, kind, str(folder / "out"), *kills]
    variables = {"ELASWAVE_WORKERS": "2"}
    with MiniJob(starter, folder / "run", workers=workers, script=script, variables=variables, **options) as job:
        job.wait()
    places = {kill for kill in kills if kill != "lazy"}
    assert {path.name.removeprefix("killed-") for path in job.folder.glob("killed-*")} == places, job.log()
    return (job.folder / "workers.log").read_text()


def files_in(folder: Path) -> dict[str, object]:
    """A line may be repeated, and a folder may have any name, if there is only one."""
    out = folder / "out"
    files = {path.name: [*dict.fromkeys(path.read_text().splitlines())] for path in out.glob("log*")}
    files |= {path.name: repr(torch.load(path)) for path in out.glob("saved/*")}
    files["checkpoints"] = sorted(path.name for path in out.glob("trainer-*/checkpoint-*"))
    files["folders"] = len({path.parent for path in out.glob("trainer-*/*")})
    tables = (csv.DictReader(path.read_text().splitlines()) for path in out.rglob("metrics.csv"))
    files["metrics"] = [[*dict.fromkeys((row["step"], row["loss"]) for row in table)] for table in tables]
    return files


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., dict[str, object]]:
    @cache
    def files_of(starter: Starter, kind: str, *words: str) -> dict[str, object]:
        folder = tmp_path_factory.mktemp(kind)
        run(starter, folder, kind, *words, workers=1)
        return files_in(folder)

    return files_of


@pytest.mark.parametrize(
    "kills",
    [
        ("batch-3", "before-epoch-8", "before-end"),
        pytest.param(("setup", "batch-1", "before-step-4", "after-epoch-4", "before-step-11"), marks=slow),
        pytest.param(  # the first three also hit successors
            ("batch-2", "before-step-2", "after-step-2", "before-gradient-6", "before-epoch-11", "after-end"),
            marks=slow,
        ),
    ],
)
def test_a_successor_takes_over_where_the_main_worker_was_killed(kills, starter, healthy, tmp_path):
    printed = run(starter, tmp_path, "own", *kills, workers=3)
    assert files_in(tmp_path) == healthy(starter, "own"), printed
    assert "Traceback" not in printed
    assert [*tmp_path.glob("run/succession/*/*.pt")] == []


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["accelerate", "trainer", "lightning"])
def test_so_it_does_in_the_frameworks(kind, warm, healthy, tmp_path):
    printed = run(warm, tmp_path, kind, *EVERYWHERE)
    assert files_in(tmp_path) == healthy(warm, kind), printed


@slow
@pytest.mark.parametrize(
    ("kind", "kills"),
    [
        ("twice", ("before-end-0", "batch-7", "before-end-1")),
        ("sharded", ("batch-3", "before-step-6", "before-end")),
        ("layers", ("batch-3", "batch-6")),
    ],
)
def test_so_it_does_in_later_trainings_and_with_other_engines(kind, kills, starter, healthy, tmp_path):
    printed = run(starter, tmp_path, kind, *kills, workers=3)
    assert files_in(tmp_path) == healthy(starter, kind), printed


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("place", ["batch-6", "before-end"])
def test_when_its_node_is_gone_another_worker_makes_room(place, job: TrainJob, starter, healthy, tmp_path):
    (tmp_path / "out").mkdir()
    command = [SCRIPT, "own", str(tmp_path / "out"), "node", place]
    agents = [job.torchrun(1, "2", command=command)]
    job.wait("node")
    agents.append(job.torchrun(2, "2", command=command))
    assert [job.ended(agent) for agent in agents] == [-9, 0], job.story()
    assert files_in(tmp_path) == healthy(starter, "own"), job.story()


@slow
def test_supervisors_start_successors(job: TrainJob, starter, healthy, tmp_path):
    (tmp_path / "out").mkdir()
    variables = {"ELASWAVE_FORCE_SUPERVISE": "1"}
    kills = ["batch-2", "before-step-2", "before-end"]
    command = ["-m", "elaswave.launch.supervise", SCRIPT, "own", str(tmp_path / "out"), *kills]
    assert job.ended(job.torchrun(2, command=command, environment=variables)) == 0, job.story()
    assert files_in(tmp_path) == healthy(starter, "own"), job.story()


@pytest.mark.slow
def test_a_survivor_takes_over_at_once_if_the_script_asks_only_later(starter, healthy, tmp_path):
    run(starter, tmp_path, "own", "lazy", "before-step-3", "before-end", workers=3, replace=False)
    assert files_in(tmp_path) == healthy(starter, "own", "lazy")
    assert not (tmp_path / "run/succession").exists()


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["accelerate", "trainer", "lightning"])
def test_so_it_does_without_a_successor_in_the_frameworks(kind, warm, healthy, tmp_path):
    run(warm, tmp_path, kind, "lazy", "before-step-3", "before-epoch-8", "before-end", workers=4, replace=False)
    assert files_in(tmp_path) == healthy(warm, kind, "lazy")
    assert not (tmp_path / "run/succession").exists()


@pytest.mark.parametrize(
    ("kind", "place"),
    [
        ("layers", "batch-3"),
        pytest.param("own", "before-step-7", marks=slow),
        pytest.param("sharded", "batch-3", marks=slow),
    ],
)
def test_without_a_successor_all_restart_and_name_what_is_left_out(kind, place, job, starter, healthy, tmp_path):
    (tmp_path / "out").mkdir()
    agent = job.torchrun(2, command=[SCRIPT, kind, str(tmp_path / "out"), place], restarts=0)
    status = job.ended(agent)
    printed = job.output(agent)
    assert status == ("is left out" in printed), job.story()
    assert "the job goes back to the checkpoint" in printed
    log, expected = files_in(tmp_path)["log"], healthy(starter, kind)["log"]
    step = place.rpartition("-")[2]
    left_out = (f"gradient-{step} ", f"step-{step} ") if f"in step {step} is left out" in printed else ()
    assert {line for line in {*log} ^ {*expected} if not line.startswith(left_out)} == set(), printed


@slow
def test_when_its_node_is_gone_the_last_worker_restarts_as_the_main_one(job: TrainJob, starter, healthy, tmp_path):
    (tmp_path / "out").mkdir()
    command = [SCRIPT, "own", str(tmp_path / "out"), "node", "batch-6"]
    agents = [job.torchrun(1, "2", command=command)]
    job.wait("node")
    agents.append(job.torchrun(1, "2", command=command))
    assert [job.ended(agent) for agent in agents] == [-9, 1], job.story()
    assert "has finished, but what only the main worker does in step 6 is left out" in job.output(agents[1])
    assert files_in(tmp_path)["log"][-1] == healthy(starter, "own")["log"][-1], job.story()


@slow
def test_without_a_successor_after_the_training_the_job_saves_and_ends(job: TrainJob, tmp_path):
    agent = job.torchrun(2, command=[SCRIPT, "own", str(tmp_path), "before-end"], restarts=0)
    assert job.ended(agent) == 1, job.story()
    assert "To resume from the newest checkpoint" in job.output(agent)
    assert "NoneType" not in job.output(agent)
