"""Under the Trainer and Lightning, sums over the ranks have each sample once, also after a failure or a resume."""

import json
from pathlib import Path

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, run_to_end
from test_generated_scripts import results_in

SCRIPT = str(ROOT / "tests/support/own_sums_script.py")
EPOCHS = 3
STEPS = 4  # of an epoch
TIMEOUT_S = 150

pytestmark = pytest.mark.timeout(3 * TIMEOUT_S)


def case_of(framework: str, *kills: tuple[int, str, int], **fields: object) -> dict:
    """A collective in the step that was hit lacks the failed rank, so no kill may come in an epoch's last step."""
    usual = {"is_sharded": False, "workers": 3, "accumulation": 1, "steps": STEPS}
    return {"framework": framework, "kills": kills} | usual | fields


def expected_of(case: dict) -> dict:
    seen = [*range(case["steps"] * case["accumulation"] * case["workers"] * 2)]
    of_epoch = {"samples": len(seen), "seen": seen} | (
        {"metric": sum(seen)} if case["framework"] == "lightning" else {}
    )
    of_epochs = {f"{key} {epoch}": value for epoch in range(1, EPOCHS + 1) for key, value in of_epoch.items()}
    return of_epochs | dict.fromkeys(("total", "meter"), EPOCHS * sum(seen))


def run(case: dict, folder: Path, **variables: str) -> str:
    variables |= {"CASE": json.dumps(case), "ELASWAVE_FORK_SERVER": "1"}
    launcher = warm.TORCHRUN_FRAMEWORKS
    output = run_to_end(folder, case["workers"], [SCRIPT], variables, timeout_s=TIMEOUT_S, launcher=launcher)
    story = f"{folder.name}: {case}\n{output}"
    assert "as under torchrun" not in story, story
    assert "lacks" not in story, story
    assert len([*folder.glob("died*")]) == len(case["kills"]), story
    return story


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "accumulation", "kill"), [("trainer", 2, (10, "batch", 1)), ("lightning", 1, (3, "behind", 0))]
)
def test_a_replacement_goes_on_with_the_sums_of_the_failed_worker(framework, accumulation, kill, tmp_path):
    case = case_of(framework, kill, workers=2, accumulation=accumulation)
    story = run(case, tmp_path)
    assert results_in(story, story) == expected_of(case), story


@pytest.mark.slow
def test_each_rank_of_a_sharded_model_keeps_its_own_share(tmp_path):
    kills = (STEPS + 1, "batch", 1), (2 * STEPS + 2, "batch", 0)
    case = case_of("lightning", *kills, is_sharded=True, shows_shares=True)
    story = run(case, tmp_path, ELASWAVE_SPARES="0")
    shares = {f"shares {epoch}": [2 * STEPS] * 3 for epoch in range(1, EPOCHS + 1)}
    assert results_in(story, story) == expected_of(case) | shares, story
    assert "the script's batches change its variables, so a few batches are computed twice" in story, story


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("framework", "mishap"),
    [
        ("lightning", "7:chunk:0"),
        *(pytest.param("trainer", mishap, marks=pytest.mark.slow) for mishap in ("3:chunk:0", "7:before-vote:1")),
    ],
)
def test_so_it_does_if_the_step_before_is_computed_again(framework, mishap, tmp_path):
    case = case_of(framework, is_sharded=True)
    variables = {"MISHAPS": mishap, "MARKS": str(tmp_path), "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    story = run(case, tmp_path / "killed", **variables)
    assert "had not arrived, so that step is computed again" in story, story
    assert results_in(story, story) == expected_of(case), story
    assert "has given other weights" not in story, story


@pytest.mark.slow
@pytest.mark.draw(1, each="is_sharded")
@pytest.mark.parametrize(
    ("framework", "is_sharded", "workers", "accumulation", "kills"),
    [
        ("trainer", False, 3, 1, [(2, "behind", 0), (6, "batch", 2)]),
        ("lightning", False, 3, 2, [(2, "batch", 1), (5, "behind", 2)]),
        ("trainer", True, 2, 2, [(3, "behind", 1), (6, "batch", 0)]),
        ("lightning", True, 2, 1, [(3, "batch", 1), (6, "behind", 0)]),
    ],
)
def test_after_a_kill_in_each_of_two_epochs_a_checkpoint_has_the_sums_of_every_rank(
    framework, is_sharded, workers, accumulation, kills, tmp_path
):
    """The collective at an epoch's end awaits the replacement, and the checkpoint comes after both kills."""
    case = case_of(framework, *kills, is_sharded=is_sharded, workers=workers, accumulation=accumulation)
    story = run(case, tmp_path / "killed", ELASWAVE_SETTINGS="--checkpoint.every_steps=10 --checkpoint.keep=9")
    assert results_in(story, story) == expected_of(case), story

    checkpoint = min((tmp_path / "killed").rglob("step-00000010"))
    story = run(case | {"kills": []}, tmp_path / "resumed", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}")
    later = {key: value for key, value in expected_of(case).items() if not key.endswith((" 1", " 2"))}
    assert results_in(story, story).items() >= later.items(), story
