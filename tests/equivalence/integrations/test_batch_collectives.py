"""Collectives in a batch have the values of all ranks: in every framework, also sharded, killed, or on fewer workers.

Every worker prints its results, and `results_in` wants them to be the same.
"""

import json
import math
import random
from contextlib import closing
from pathlib import Path

import pytest
import test_real_ranks as real_ranks
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob
from test_generated_scripts import is_close, results_in

SCRIPT = str(ROOT / "tests/support/scripts/batch_collectives_script.py")
LOSSES = ("negatives", "gradients by torch", "gradients by hand", "variance", "longest", "padded", "chosen")
KINDS = (
    ("trainer", ""),
    ("lightning", ""),
    ("accelerate", "fsdp"),
    ("trainer", "fsdp"),
    ("lightning", "fsdp"),
    ("trainer", "zero2"),
    ("accelerate", "zero2"),
    ("accelerate", ""),
)
QUICK_SEEDS = (0, 1, 2)
TIMEOUT_S = 150


def draw_case(seed: int) -> dict:
    draw = random.Random(seed)
    framework, sharding = KINDS[seed % len(KINDS)]
    workers = draw.choice([2, 3])
    accumulation = draw.choice([1, 2])
    steps = draw.randint(2, 3)
    losses = draw.sample(LOSSES, draw.randint(1, 4))
    lacking = draw.randint(1, workers - 1) if seed // len(KINDS) % 2 else 0  # batches of an epoch's last round
    return {
        "framework": framework,
        "sharding": sharding,
        "workers": workers,
        "accumulation": accumulation,
        "batches": steps * accumulation * workers - lacking,
        "losses": losses,
        "kill": [draw.randrange(1, 2 * steps - 1), draw.randrange(workers), draw.randint(0, len(losses) + 1)],
    }


def run(case: dict, folder: Path, workers: int = 0, **variables: str) -> dict:
    """The folder's name `stock` asks for torchrun alone."""
    variables |= {"CASE": json.dumps(case)}
    with closing(TrainJob(folder)) as job:
        if folder.name == "stock":
            agent = job.stock_torchrun(case["workers"], [SCRIPT], variables)
        else:
            variables |= {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
            variables |= {"SHARDING": case["sharding"]} if case["sharding"] else {}
            launcher = warm.TORCHRUN_FRAMEWORKS
            agent = job.torchrun(workers or case["workers"], command=[SCRIPT], launcher=launcher, environment=variables)
        status = job.ended(agent, TIMEOUT_S)
        story = f"{folder.name}: {case}\n{job.output(agent)}"
    assert status == 0, story
    assert "as under torchrun" not in story, story
    assert workers or "own sum differs" not in story, story
    results = results_in(story, story)
    assert len(results["losses"]) == 2 * math.ceil(case["batches"] / case["workers"]), story
    return results


def seeds():
    for seed in range(4 * len(KINDS)):
        name = "-".join(filter(None, [*KINDS[seed % len(KINDS)], f"seed{seed:02}"]))
        yield pytest.param(seed, id=name)


@pytest.mark.slow
@pytest.mark.draw(1, always=["trainer-seed00", "lightning-seed01", "accelerate-fsdp-seed02"])
@pytest.mark.timeout(4 * TIMEOUT_S)
@pytest.mark.parametrize("seed", seeds())
def test_they_give_what_torchrun_gives_and_neither_a_kill_nor_fewer_workers_change_a_bit(seed, tmp_path):
    case = draw_case(seed)
    killed = run(case, tmp_path / "killed", KILL_MARKER=str(tmp_path / "died"))
    assert (tmp_path / "died").exists()
    if case["batches"] % case["workers"] == 0:  # torchrun also trains on the batches that fill the last round
        stock = run(case, tmp_path / "stock")
        assert killed["rows"] == stock["rows"]
        assert is_close(killed["losses"], stock["losses"]), f"{case}\n{killed}\n{stock}"
    if case["framework"] == "accelerate" or seed not in QUICK_SEEDS:
        assert run(case, tmp_path / "healthy") == killed, case
    if case["framework"] == "trainer" or (case["framework"] == "accelerate" and seed not in QUICK_SEEDS):
        fewer = case["workers"] - 1
        assert run(case, tmp_path / "fewer", fewer, ELASWAVE_WORKERS=str(case["workers"])) == killed, case


@pytest.mark.slow
def test_one_in_a_backward_pass_does_not_cross_the_gradients_that_nccl_is_reducing(tmp_path):
    options = {
        "script": real_ranks.GATHERS,
        "workers": 2,
        "LATE": "1",
        "GLOO_FOR_NCCL": "apart",
        **pretended.environment(),
    }
    by_nccl = real_ranks.run(tmp_path / "nccl", **options)
    by_links = real_ranks.run(tmp_path / "links", ELASWAVE_SETTINGS="--elasticity.collectives=links", **options)
    assert "falls back" not in by_nccl
    assert real_ranks.results_in(by_nccl) == real_ranks.results_in(by_links) != {}
