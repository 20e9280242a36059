"""Under the Trainer and Lightning, sums over the ranks have each sample once, also after a failure or a resume."""

import json
import random
from contextlib import closing
from pathlib import Path

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob
from test_generated_scripts import results_in

SCRIPT = str(ROOT / "tests/support/own_sums_script.py")
KINDS = (("trainer", False), ("lightning", False), ("trainer", True), ("lightning", True))
CI_SEEDS = (0, 1)
EPOCHS = 3
STEPS = 4  # of an epoch
TIMEOUT_S = 150


def draw_case(seed: int) -> dict:
    """A collective in the step that was hit lacks the failed rank, so no kill comes in an epoch's last step."""
    draw = random.Random(seed)
    framework, is_sharded = KINDS[seed % len(KINDS)]
    workers = 2 + seed // len(KINDS) % 2
    return {
        "framework": framework,
        "is_sharded": is_sharded,
        "workers": workers,
        "accumulation": draw.choice([1, 2]),
        "steps": STEPS,
        "kill": [
            draw.choice([step for step in range(2, EPOCHS * STEPS) if step % STEPS]),
            draw.choice(["batch", "behind"]),
        ],
        "victim": draw.randrange(workers),
    }


def expected_of(case: dict) -> dict:
    seen = [*range(case["steps"] * case["accumulation"] * case["workers"] * 2)]
    of_epoch = {"samples": len(seen), "seen": seen} | (
        {"metric": sum(seen)} if case["framework"] == "lightning" else {}
    )
    of_epochs = {f"{key} {epoch}": value for epoch in range(1, EPOCHS + 1) for key, value in of_epoch.items()}
    return of_epochs | dict.fromkeys(("total", "meter"), EPOCHS * sum(seen))


def run(case: dict, folder: Path, **variables: str) -> str:
    """The folder's name `stock` asks for torchrun alone."""
    variables |= {"CASE": json.dumps(case)}
    with closing(TrainJob(folder)) as job:
        if folder.name == "stock":
            agent = job.stock_torchrun(case["workers"], [SCRIPT], variables)
        else:
            variables |= {"ELASWAVE_FORK_SERVER": "1"}
            agent = job.torchrun(
                case["workers"], command=[SCRIPT], launcher=warm.TORCHRUN_FRAMEWORKS, environment=variables
            )
        status = job.ended(agent, TIMEOUT_S)
        story = f"{folder.name}: {case}\n{job.output(agent)}"
    assert status == 0, story
    assert "as under torchrun" not in story, story
    return story


def seeds():
    for seed in range(6 * len(KINDS)):
        framework, is_sharded = KINDS[seed % len(KINDS)]
        name = f"{framework}{'-fsdp' * is_sharded}-seed{seed:02}"
        yield pytest.param(seed, id=name, marks=[pytest.mark.slow] * (seed not in CI_SEEDS))


@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("seed", seeds())
def test_a_replacement_goes_on_with_the_sums_of_the_failed_worker(seed, tmp_path):
    case = draw_case(seed)
    story = run(case, tmp_path / "killed", KILL_MARKER=str(tmp_path / "died"))
    assert (tmp_path / "died").exists()
    assert results_in(story, story) == expected_of(case), story
    assert "lacks" not in story, story


@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize(
    ("framework", "victim"),
    [("lightning", 1), *(pytest.param(name, 0, marks=pytest.mark.slow) for name, _ in KINDS[2:])],
)
def test_each_rank_of_a_sharded_model_keeps_its_own_share(framework, victim, tmp_path):
    case = {"framework": framework, "is_sharded": True, "workers": 3, "accumulation": 1, "steps": STEPS}
    case |= {"kill": [STEPS + 1, "batch"], "victim": victim, "shows_shares": True}
    story = run(case, tmp_path / "killed", KILL_MARKER=str(tmp_path / "died"), ELASWAVE_SPARES="0")
    assert (tmp_path / "died").exists()
    shares = {f"shares {epoch}": [2 * STEPS] * 3 for epoch in range(1, EPOCHS + 1)}
    assert results_in(story, story) == expected_of(case) | shares, story
    assert "the script's batches change its variables, so a few batches are computed twice" in story, story


@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize(
    ("framework", "mishap"),
    [
        ("lightning", "7:chunk:0"),
        *(pytest.param("lightning", mishap, marks=pytest.mark.slow) for mishap in ("2:chunk:1", "11:before-vote:2")),
        *(pytest.param("trainer", mishap, marks=pytest.mark.slow) for mishap in ("3:chunk:0", "7:before-vote:1")),
    ],
)
def test_so_it_does_if_the_step_before_is_computed_again(framework, mishap, tmp_path):
    case = {"framework": framework, "is_sharded": True, "workers": 3, "accumulation": 1, "steps": STEPS}
    variables = {"MISHAPS": mishap, "MARKS": str(tmp_path), "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    story = run(case, tmp_path / "killed", **variables)
    assert "had not arrived, so that step is computed again" in story, story
    assert results_in(story, story) == expected_of(case), story
    assert "lacks" not in story, story
    assert "has given other weights" not in story, story


@pytest.mark.slow
@pytest.mark.parametrize("seed", CI_SEEDS)
def test_so_they_are_under_torchrun(seed, tmp_path):
    story = run(draw_case(seed), tmp_path / "stock")
    assert results_in(story, story) == expected_of(draw_case(seed)), story


@pytest.mark.slow
@pytest.mark.timeout(3 * TIMEOUT_S)
@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_a_checkpoint_has_the_sums_of_every_rank(seed, tmp_path):
    case = draw_case(seed)
    run(case, tmp_path / "first", ELASWAVE_SETTINGS="--checkpoint.every_steps=5 --checkpoint.keep=9")
    checkpoint = min((tmp_path / "first").rglob("step-00000005"))
    story = run(case, tmp_path / "resumed", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}")
    results = results_in(story, story)
    assert all(results[key] == value for key, value in expected_of(case).items() if not key.endswith(" 1")), story
