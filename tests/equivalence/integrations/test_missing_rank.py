"""The survivors of a framework's script wait for a failed rank or restart, so kills change no file."""

import json
import random
import re
import signal
from itertools import cycle
from pathlib import Path

import pytest
import torch
from support import pretended, warm
from support.combinations import slow
from support.torchrun_job import ROOT, run_to_end

SCRIPT = str(ROOT / "tests/support/scripts/missing_rank_script.py")
TIMEOUT_S = 150
MISHAP = re.compile(
    "as under torchrun|lack(?! what the steps)|goes on without|new worker has failed|diverged|only one rank|exception,"
)
CALLS_MAX = 30_000  # and returns
EVERY_KILL_HITS = {"ELASWAVE_SETTINGS": "--elasticity.min_workers=3 --snapshot.copies=2"}  # a pipeline then waits
OF_PROCESS = re.compile(r"runtime|per_second|/|^(run|attempt)$")  # times, paths and names

pytestmark = pytest.mark.timeout(3 * TIMEOUT_S)


def run(case: dict, folder: Path, status=0, restarts=100, **variables: str) -> str:
    case = {"is_sharded": False, "accumulation": 1, "kills": [], "how": "kill"} | case
    variables |= {"CASE": json.dumps(case), "ELASWAVE_FORK_SERVER": "1"}
    options = {"timeout_s": TIMEOUT_S, "launcher": warm.TORCHRUN_FRAMEWORKS, "status": status, "restarts": restarts}
    output = run_to_end(folder, case["workers"], [SCRIPT], variables, **options)
    story = f"{folder.name}: {case}\n{output}"
    assert status == 1 or not MISHAP.search(story), story
    assert len({path.name for path in folder.rglob("died*")}) == len({kill[:2] for kill in case["kills"]}), story
    return story


def plain(value):
    if isinstance(value, dict):
        return {str(key): plain(part) for key, part in value.items() if not OF_PROCESS.search(str(key))}
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    return value.tolist() if hasattr(value, "tolist") else re.sub("/.*/", "", str(value))


def files_in(folder: Path) -> dict:
    """A row of a log may be repeated."""
    readers = {
        ".csv": lambda path: [*dict.fromkeys(path.read_text().splitlines())],
        ".txt": lambda path: path.read_text().splitlines(),
        ".json": lambda path: plain(json.loads(path.read_text())),
        ".safetensors": Path.read_bytes,
    } | dict.fromkeys((".pt", ".pth", ".ckpt"), lambda path: plain(torch.load(path, weights_only=False)))
    paths = (path for path in (folder / "out").rglob("[!.]*") if path.is_file() and "/." not in str(path))
    return {str(path.relative_to(folder)): readers.get(path.suffix, Path.exists)(path) for path in paths}


def check_files(folder: Path, story: str) -> None:
    healthy, killed = files_in(folder / "healthy"), files_in(folder / "killed")
    assert killed.keys() == healthy.keys(), story
    for name, content in healthy.items():
        assert killed[name] == content, f"{name}\n{story}"


def histories_in(folder: Path) -> list[list[str]]:
    return [path.read_text().splitlines() for path in sorted(folder.glob("out/rank *"))]


@pytest.mark.parametrize(
    ("framework", "is_sharded", "accumulation", "ranks"),
    [
        ("trainer", False, 2, (1, 0)),
        ("lightning", False, 2, (0, 1)),
        slow("trainer", True, 2, (0, 1)),
        slow("lightning", True, 1, (1, 0)),
    ],
)
def test_kills_leave_the_same_files_and_a_resume_has_the_variables_of_every_rank(
    framework, is_sharded, accumulation, ranks, tmp_path
):
    case = {"framework": framework, "is_sharded": is_sharded, "workers": 2, "accumulation": accumulation}
    places = [(2, "head"), (3, "update"), (4, "evaluation"), (6, "behind"), (7, "batch"), (12, "behind")]
    kills = [(*place, rank, 0) for place, rank in zip(places, cycle(ranks))]
    last = "test" if framework == "trainer" else "prediction"
    kills += [(0, "start", ranks[0], 0), (1, "batch", ranks[1], 0)]
    kills += [] if is_sharded else [(8, "save", 0, 0), (12, last, ranks[0], 0)]
    saving = "killed" if framework == "trainer" else "healthy"  # the other restarts although it has no checkpoints
    saves = "--checkpoint.every_steps=10 --checkpoint.keep=9"
    settings = {"killed": "", "healthy": saves if is_sharded else "", saving: saves}  # sharded files record them
    run(case, tmp_path / "healthy", ELASWAVE_SETTINGS=settings["healthy"])
    story = run(case | {"kills": kills}, tmp_path / "killed", ELASWAVE_SETTINGS=settings["killed"])
    assert story.count("goes back to the checkpoint of step 12") == story.count("goes back") == 1 - is_sharded, story
    check_files(tmp_path, story)
    checkpoint = min((tmp_path / saving).rglob("step-00000010"))
    story = run(case, tmp_path / "resumed", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}")
    assert histories_in(tmp_path / "resumed") == histories_in(tmp_path / "healthy") != [], story


@pytest.mark.parametrize("has_setup", [True, slow(False)])
def test_a_pipelines_script_leaves_the_same_files_whoever_dies_in_its_own_code(has_setup, tmp_path):
    case = {"framework": "pipeline", "workers": 3, "has_setup": has_setup}
    kills = [(2, "batch", 1), (4, "save", 0), (5, "row", 0), (8, "evaluation", 2), (10, "row", 1), (12, "row", 0)]
    kills = [(*kill, 0) for kill in (*kills, (12, "end", 0))]
    run(case, tmp_path / "healthy")
    story = run(case | {"kills": kills}, tmp_path / "killed", **EVERY_KILL_HITS)
    assert "goes back" not in story, story
    check_files(tmp_path, story)


@pytest.mark.slow
@pytest.mark.parametrize("has_setup", [True, False])
@pytest.mark.parametrize("kill", [(4, "save"), (12, "row"), (12, "end")])
@pytest.mark.draw(1, always=["kill2-False"])
def test_without_a_replacement_a_survivor_does_the_work_of_a_pipelines_main_worker(kill, has_setup, tmp_path):
    case = {"framework": "pipeline", "workers": 3, "has_setup": has_setup}  # two survivors must gather the weights
    run(case, tmp_path / "healthy")
    check_files(tmp_path, run(case | {"kills": [(*kill, 0, 0)]}, tmp_path / "killed", restarts=0))


@pytest.mark.slow
def test_a_pipeline_fails_if_its_main_worker_dies_after_the_jobs_block(tmp_path):
    case = {"framework": "pipeline", "workers": 2, "has_setup": False, "kills": [(12, "after", 0, 0)]}
    assert "save inside the block of `with ew.join() as job:`" in run(case, tmp_path / "killed", status=1)


@pytest.mark.slow
@pytest.mark.draw(1, each="program", always=["accelerate-1", "trainer fsdp-3"])
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("program", ["pipeline", "lightning", "accelerate", "own_loop", "trainer fsdp"])
def test_kills_at_random_moments_leave_the_same_files(program, seed, tmp_path):
    """A moment is a number of calls behind a place, so it may lie in any code. Half of the ranks' kills hit rank 0."""
    draw = random.Random(f"{program} {seed}")
    workers = 3 if program in ("own_loop", "pipeline") else 2 + seed % 2  # with such short steps, kills may overlap
    case = {"framework": program.split()[0], "is_sharded": "fsdp" in program, "workers": workers}
    late = "save" if program == "accelerate" else "evaluation"
    places = [(1, "batch"), (4, draw.choice(["batch", "evaluation"])), (8, late), (12, "batch")]
    ranks = (draw.randrange(2) * draw.randrange(1, workers) for _ in places)
    kills = [(*place, rank, int(CALLS_MAX * draw.random() ** 2)) for place, rank in zip(places, ranks, strict=True)]
    standbys = seed // 2 % 2
    kills += standbys * [(0, "standby", True, draw.randrange(CALLS_MAX))]
    run(case, tmp_path / "healthy")
    variables = {"ELASWAVE_SPARES": str(standbys)} | (EVERY_KILL_HITS if program == "pipeline" else {})
    check_files(tmp_path, run(case | {"kills": kills}, tmp_path / "killed", **variables))


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate"])
def test_a_stop_notice_in_an_evaluation_and_a_resume_leave_the_same_files(framework, tmp_path):
    case = {"framework": framework, "workers": 2}
    run(case, tmp_path / "healthy")
    case |= {"kills": [(4, "evaluation", 1, 0)], "how": "notice"}
    saving = {"ELASWAVE_SETTINGS": "--checkpoint.every_steps=99 --checkpoint.resume=auto --checkpoint.folder=saved"}
    run(case, tmp_path / "killed", 128 + signal.SIGTERM, **saving)
    logs = {path: path.read_text() for path in (tmp_path / "killed/out").glob("*.csv")}
    story = run(case, tmp_path / "killed", **saving)
    assert "resumes from" in story, story
    for path, rows in logs.items():  # in a new job, Lightning's logger deletes them
        path.write_text(rows + path.read_text())
    check_files(tmp_path, story)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate"])
@pytest.mark.parametrize("ranks", [[1], [0, 1, 2]])
def test_the_checkpoint_after_an_error_of_the_script_has_the_variables_of_every_rank(framework, ranks, tmp_path):
    case = {"framework": framework, "workers": 3}
    run(case, tmp_path / "healthy")
    run(case | {"kills": [(11, "batch", rank, 0) for rank in ranks], "how": "error"}, tmp_path / "killed", 1)
    story = run(case, tmp_path / "resumed", ELASWAVE_SETTINGS=f"--checkpoint.resume={min(tmp_path.rglob('step-*'))}")
    assert histories_in(tmp_path / "resumed") == histories_in(tmp_path / "healthy") != [], story


@pytest.mark.slow
@pytest.mark.draw(1, each="framework")
@pytest.mark.parametrize(
    ("framework", "mishap"), [("lightning", "7:chunk:0"), ("trainer", "7:chunk:0"), ("trainer", "7:before-vote:1")]
)
def test_each_rank_keeps_its_variables_if_the_step_before_is_computed_again(framework, mishap, tmp_path):
    case = {"framework": framework, "is_sharded": True, "workers": 3}
    variables = {"MARKS": str(tmp_path), "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    run(case, tmp_path / "healthy", MISHAPS="", **variables)
    story = run(case, tmp_path / "killed", MISHAPS=mishap, **variables)
    assert "had not arrived, so that step is computed again" in story, story
    assert "has given other weights" not in story, story
    assert histories_in(tmp_path / "killed") == histories_in(tmp_path / "healthy") != [], story
