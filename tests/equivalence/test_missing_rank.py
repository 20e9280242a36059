"""The survivors of the Trainer and Lightning wait for a failed rank, so kills leave the files of a healthy job."""

import json
import re
from itertools import cycle
from pathlib import Path

import pytest
import torch
from support import pretended, warm
from support.torchrun_job import ROOT, run_to_end

SCRIPT = str(ROOT / "tests/support/missing_rank_script.py")
TIMEOUT_S = 150
OF_PROCESS = re.compile(r"runtime|per_second|/|^(run|attempt)$")  # times, paths and names

pytestmark = pytest.mark.timeout(3 * TIMEOUT_S)


def run(case: dict, folder: Path, **variables: str) -> str:
    case = {"accumulation": 1, "kills": []} | case
    variables |= {"CASE": json.dumps(case), "ELASWAVE_FORK_SERVER": "1"}
    launcher = warm.TORCHRUN_FRAMEWORKS
    output = run_to_end(folder, case["workers"], [SCRIPT], variables, timeout_s=TIMEOUT_S, launcher=launcher)
    story = f"{folder.name}: {case}\n{output}"
    assert not re.search("as under torchrun|lack|goes on without|new worker has failed|diverged", story), story
    assert len([*folder.glob("died*")]) == len(case["kills"]), story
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


def histories_in(folder: Path) -> list[list[str]]:
    return [path.read_text().splitlines() for path in sorted(folder.glob("out/rank *"))]


def only_slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.draw(2, each="is_sharded")
@pytest.mark.parametrize(
    ("framework", "is_sharded", "workers", "accumulation", "ranks"),
    [
        ("trainer", False, 2, 2, (1, 0)),
        ("lightning", False, 2, 2, (0, 1)),
        only_slow("trainer", False, 3, 1, (0, 2, 1)),
        only_slow("lightning", False, 3, 1, (2, 0, 0)),
        only_slow("trainer", True, 2, 2, (0, 1)),
        only_slow("lightning", True, 2, 1, (1, 0)),
    ],
)
def test_kills_leave_the_same_files_and_a_resume_has_the_variables_of_every_rank(
    framework, is_sharded, workers, accumulation, ranks, tmp_path
):
    case = {"framework": framework, "is_sharded": is_sharded, "workers": workers, "accumulation": accumulation}
    places = [(2, "head"), (3, "update"), (4, "evaluation"), (6, "behind"), (7, "batch"), (12, "behind")]
    kills = [(*place, rank) for place, rank in zip(places, cycle(ranks))]
    kills += [] if is_sharded else [(1, "batch", ranks[1]), (8, "save", 0)]
    run(case, tmp_path / "healthy")
    saving = "--checkpoint.every_steps=10 --checkpoint.keep=9"
    story = run(case | {"kills": kills}, tmp_path / "killed", ELASWAVE_SETTINGS=saving)
    assert "goes back" not in story, story
    healthy, killed = files_in(tmp_path / "healthy"), files_in(tmp_path / "killed")
    assert killed.keys() == healthy.keys(), story
    for name, content in healthy.items():
        assert killed[name] == content, f"{name}\n{story}"

    checkpoint = min((tmp_path / "killed").rglob("step-00000010"))
    story = run(case, tmp_path / "resumed", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}")
    assert histories_in(tmp_path / "resumed") == histories_in(tmp_path / "healthy") != [], story


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("framework", "mishap"),
    [("lightning", "7:chunk:0"), only_slow("trainer", "7:chunk:0"), only_slow("trainer", "7:before-vote:1")],
)
def test_each_rank_keeps_its_variables_if_the_step_before_is_computed_again(framework, mishap, tmp_path):
    case = {"framework": framework, "is_sharded": True, "workers": 3}
    variables = {"MARKS": str(tmp_path), "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    run(case, tmp_path / "healthy", MISHAPS="", **variables)
    story = run(case, tmp_path / "killed", MISHAPS=mishap, **variables)
    assert "had not arrived, so that step is computed again" in story, story
    assert "has given other weights" not in story, story
    assert histories_in(tmp_path / "killed") == histories_in(tmp_path / "healthy") != [], story
