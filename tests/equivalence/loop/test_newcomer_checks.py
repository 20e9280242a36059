"""A new worker's first step is checked by one more batch or by the sums of an interrupted step, and no bit changes."""

import re
from functools import cache
from pathlib import Path

import pytest
from support import warm
from support.training import ROOT, MiniJob, Starter, fault

from elaswave.errors import BenchError
from elaswave.reports.history import History

SCRIPT = str(ROOT / "tests/support/scripts/counted_script.py")
BITS = re.compile(r"^bits .*", re.MULTILINE)
BATCHES = 4  # of a step, one for each worker
slow = pytest.mark.slow


@cache
def alone(habit: str, *, is_sharded: bool) -> set[str]:
    done = warm.run([SCRIPT, habit], 150, **{"SHARDED": "shards"} if is_sharded else {})
    assert done.returncode == 0, done.stderr
    return {*BITS.findall(done.stdout)}


def train(
    starter: Starter, folder: Path, habit: str, part: str = "forward", **variables: str
) -> tuple[History, dict[int, int]]:
    """Kills a worker in step 5, and checks the bits; returns how many batches were computed for each step."""
    faults = "" if part == "update" else fault([2], part, 5)
    variables.setdefault("DIE", f"{part} 5")
    variables["MARKS"] = str(folder)
    with MiniJob(starter, folder, workers=4, script=[SCRIPT, habit], faults=faults, variables=variables) as job:
        history = job.wait(200)
    output = (folder / "workers.log").read_text()
    assert {*BITS.findall(output)} == alone(habit, is_sharded="SHARDED" in variables) != set(), output
    return history, {step: output.count(f"batch of step {step}\n") for step in range(1, 8)}


def compared_in(history: History, step: int) -> set[int]:
    return {commit.rechecked for commit in history.commits if commit.step == step}


@pytest.mark.slow
def test_in_the_interrupted_step_of_a_sharded_model(starter, tmp_path):
    history, batches = train(starter, tmp_path, "plain", SHARDED="shards", SWAPS="60")
    assert batches[5] <= 2 * BATCHES + 1, "interrupted, repeated, and checked"
    assert (tmp_path / "workers.log").read_text().count("extra batch of step 5") == 1
    assert batches[6] == BATCHES
    assert compared_in(history, 5) == {1}


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("habit", "part", "sharding"),
    [("plain", "reduce", "shards"), ("norm", "update", "shards"), ("prefetches", "update", "replicas")],
)
def test_after_the_first_round_the_repeated_step_is_the_check(habit, part, sharding, starter, tmp_path):
    history, batches = train(starter, tmp_path, habit, part, SHARDED=sharding, SWAPS="60")
    assert (batches[5], batches[6]) == (2 * BATCHES, BATCHES)
    assert compared_in(history, 5) == {1}


def test_a_standby_that_repeats_a_step_with_other_gradients_leaves_in_that_step(starter, tmp_path):
    with pytest.raises(BenchError, match=r"has other gradients than the others in step 5"):
        train(starter, tmp_path, "one-element", "update", SHARDED="shards", SWAPS="60")


@slow
def test_between_two_steps_of_a_sharded_model(starter, tmp_path):
    history, _ = train(starter, tmp_path, "prefetches", SHARDED="shards")
    assert compared_in(history, 6) == {1}


@slow
def test_a_batch_that_needs_more_than_shards_is_checked_by_all_without_an_alarm(starter, tmp_path):
    history, _ = train(starter, tmp_path, "norm", SHARDED="shards", SWAPS="60")
    assert compared_in(history, 5) == {BATCHES}
    assert not history.wrong


@slow
@pytest.mark.parametrize("variables", [{}, {"SHARDED": "shards", "SWAPS": "60"}], ids=["own loop", "sharded"])
def test_a_new_worker_with_other_gradients_leaves(variables, starter, tmp_path):
    with pytest.raises(BenchError, match=r"the new worker of rank 2 .* has other gradients"):  # no agent takes its end
        train(starter, tmp_path, "stale", **variables)


@slow
def test_the_check_outlives_its_checker(starter, tmp_path):
    history, _ = train(starter, tmp_path, "plain", DIE="check 6")
    assert (tmp_path / "check 6").exists()
    assert compared_in(history, 6) == {0}
    assert min(compared_in(history, 7)) >= 1


@slow
def test_workers_that_serve_a_checker_survive_it(starter, tmp_path):
    history, _ = train(starter, tmp_path, "plain", SHARDED="shards", SWAPS="60", DIE="check 5")
    assert (tmp_path / "check 5").exists()
    assert min(compared_in(history, 5)) >= 1
