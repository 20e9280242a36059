"""On the pretended accelerator, with gloo in NCCL's place, a sharded model has the bits of one process on a CPU."""

import json
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob

from elaswave.faults.checker import check, violations

SCRIPT = str(ROOT / "tests/support/scripts/sharded_mixture.py")
RESULT = re.compile(r"^evaluated.*", re.MULTILINE)
WAITING = "--elasticity.script_state=replay"  # each step waits for its snapshot, so a failure repeats only one


@cache
def alone(steps: int, *settings: str) -> list[str]:
    done = warm.run([SCRIPT, "shards", *settings], timeout_s=150, STEPS=str(steps))
    assert done.returncode == 0, done.stderr
    return RESULT.findall(done.stdout)


def run(
    job: TrainJob,
    folder: Path,
    workers: int,
    words: list[str],
    steps: int,
    mishaps: str = "",
    status: int = 0,
    **more: str,
) -> str:
    """Returns the output of a job in which all mishaps have happened."""
    marks = folder / f"marks{len(job.agents)}"
    marks.mkdir()
    orders = {name: str(folder / name) for name in ("FAILS_IN_NCCL", "HANGS_IN_NCCL")}
    environment = {"GLOO_FOR_NCCL": "apart", "MISHAPS": mishaps, "MARKS": str(marks), "STEPS": str(steps), **orders}
    agent = job.torchrun(workers, command=[SCRIPT, *words], environment=pretended.environment() | environment | more)
    assert job.ended(agent, 280) == status, job.story()
    planned = (mishap.rpartition(":") for mishap in mishaps.split())
    assert {mark.name for mark in marks.iterdir()} == {f"{at}:{rank}" for at, _, ranks in planned for rank in ranks}
    assert not any(Path(order).exists() for order in orders.values())
    return job.output(agent)


@pytest.mark.slow
def test_snapshots_outlive_their_owners_whenever_these_die(job: TrainJob, tmp_path: Path):
    mishaps = "3:overwriting:2 5:backward:3 6:copied:0"
    saving = ["--checkpoint.every_steps=7", f"--checkpoint.folder={tmp_path / 'saved'}"]  # when no writer dies any more
    output = run(job, tmp_path, 4, ["shards", WAITING, *saving], 8, mishaps, ELASWAVE_SPARES="0")
    assert RESULT.findall(output) == alone(8) != [], job.story()
    assert violations(check(job.run_folder)) == []
    resuming = [SCRIPT, "shards", f"--checkpoint.resume={tmp_path}/saved/step-00000007"]
    resumed = warm.run(resuming, timeout_s=150, STEPS="8", **pretended.environment())
    assert RESULT.findall(resumed.stdout) == alone(8), resumed.stderr


def test_other_nodes_get_copies_and_a_recovery_moves_little_of_them(job: TrainJob, tmp_path: Path):
    """The second failure comes before the step has new copies, and when a snapshot is corrupted."""
    mishaps = "3:backward:3 3:clip-flip:0 3:optimizer:4"
    output = run(job, tmp_path, 6, ["shards", WAITING], 4, mishaps, ELASWAVE_SPARES="0", NODE_SIZE="2")
    assert RESULT.findall(output) == alone(4) != [], job.story()
    assert "the snapshot of shard 0 after step 2 was corrupted" in output
    assert violations(check(job.run_folder)) == []
    (state_bytes,) = {*map(int, re.findall(r"^state after step 2: (\d+)", output, re.MULTILINE))}
    entries = job.history().recovered
    first_epoch = min(entry.epoch for entry in entries if entry.lost)
    assert 0 < sum(entry.bytes_moved for entry in entries if entry.epoch == first_epoch) <= state_bytes / 2


@pytest.mark.slow
def test_the_only_copy_of_a_shard_is_not_restored_if_it_is_corrupted(job: TrainJob, tmp_path: Path):
    output = run(job, tmp_path, 3, ["shards"], 5, "4:clip-flip:0 4:optimizer:1", status=1, ELASWAVE_SPARES="0")
    assert "the snapshots of step 3 don't have their digest" in output
    assert not RESULT.findall(output)


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.parametrize("node_size", ["", "2"])
@pytest.mark.parametrize(
    ("grid", "settings", "mishaps"),
    [
        ("shards", [], "1:clip:1 3:forward:0 5:before-vote:2 7:behind-vote:1 7:misses-vote:3 9:clip:3 11:gradients:0"),
        ("shards", [], "3:optimizer:2 6:before-commit:1 9:behind-commit:0 11:backward:12 13:evaluation:3"),
        ("shards", [], "3:behind-commit:3 3:misses-commit:01 3:recovery:2 7:optimizer:0 7:recovery:1"),
        ("shards", ["--elasticity.recheck=1"], "4:gradients-FAILS_IN_NCCL:1 9:forward-HANGS_IN_NCCL:1"),
        ("shards", [WAITING], "3:copied:3 3:misses-copied:01 6:overwriting:12 9:copied:0 9:misses-copied:123"),
        ("shards", ["--training.numerics=compact", "--snapshot.copies=1"], "3:optimizer:2 8:backward:0"),
        ("shards", ["--elasticity.collectives=links"], "3:gradients:2 6:before-commit:1 9:backward:0"),
        ("replicas", [], "3:optimizer:2 6:backward:01 9:behind-commit:3 9:misses-commit:0"),
    ],
)
def test_a_loss_at_any_moment_changes_no_bit(grid, settings, mishaps, node_size, job: TrainJob, tmp_path: Path):
    output = run(
        job, tmp_path, 4, [grid, *settings], 13, mishaps, WORKERS="4", ELASWAVE_SPARES="1", NODE_SIZE=node_size
    )
    numerics = [setting for setting in settings if "numerics" in setting]
    assert RESULT.findall(output) == alone(13, *numerics) != [], job.story()
    assert violations(check(job.run_folder)) == []


def costs_of_carried_collectives(job: TrainJob, *settings: str) -> list[dict[str, int]]:
    command = [str(ROOT / "tests/support/scripts/carried_collectives_script.py"), *settings]
    environment = {"GLOO_FOR_NCCL": "apart", "ELASWAVE_SPARES": "0"}
    agent = job.torchrun(3, command=command, environment=pretended.environment() | environment)
    assert job.ended(agent) == 0, job.story()
    (costs,) = map(json.loads, re.findall(r"^costs (.*)", job.output(agent), re.MULTILINE))
    return costs


def test_model_parallel_collectives_wait_for_nccl_and_stay_on_the_device(job: TrainJob):
    costs = costs_of_carried_collectives(job)
    assert {of_batch["bytes to the host"] for of_batch in costs} == {0}
    assert costs[-1]["hidden waits"] == 0
    assert costs[-1]["beside"] == costs[-1]["operations"] > 0, "DTensor's collectives are asynchronous"
    assert [bool(commit.collectives) for commit in job.history().commits] == [True] * 6


def test_model_parallel_collectives_have_the_same_results_on_the_built_in_transport(job: TrainJob):
    costs = costs_of_carried_collectives(job, "--elasticity.collectives=links")
    assert all(of_batch["bytes to the host"] > 0 for of_batch in costs)
    assert not any(commit.collectives for commit in job.history().commits)


@pytest.mark.slow
def test_a_wrong_step_of_the_optimizer_is_outvoted_before_it_counts(job: TrainJob, tmp_path: Path):
    """All steps are checked, also those in which the script changes rows by hand: nobody is blamed for that."""
    output = run(job, tmp_path, 4, ["shards", "--elasticity.recheck=1"], 7, "4:wrong:1", ELASWAVE_SPARES="0")
    assert RESULT.findall(output) == alone(7) != [], job.story()
    assert re.findall(r"rank (\d) .* has computed wrong weights .* step (\d)", output)[:1] == [("1", "4")]
    job.poll()
    assert [event["target_rank"] for event in job.events if "target_worker_id" in event] == [1]


@pytest.mark.slow
def test_fast_sums_survive_a_failure_within_rounding(job: TrainJob, tmp_path: Path):
    words = ["shards", "--training.numerics=fast"]
    output = run(job, tmp_path, 3, words, 9, "6:optimizer:1", WORKERS="3", ELASWAVE_SPARES="1")
    workers_by_step = Counter(commit.step for commit in job.history().commits)
    assert (workers_by_step[6], workers_by_step[9]) == (2, 3), "the repeated step counts before a new worker joins"
    (fast,), (exact,) = RESULT.findall(output), alone(9)
    assert float.fromhex(fast.split()[1]) == pytest.approx(float.fromhex(exact.split()[1]), rel=0.01)


def costs_of_step(job: TrainJob, node_size: int) -> dict[str, int]:
    """Of two workers, which compute two batches each, with three units of four parameters."""
    environment = {"GLOO_FOR_NCCL": "apart", "ELASWAVE_SPARES": "0", "NODE_SIZE": str(node_size)}
    command = [str(ROOT / "tests/support/scripts/sharded_budget.py")]
    agent = job.torchrun(2, command=command, environment=pretended.environment() | environment)
    assert job.ended(agent) == 0, job.story()
    (costs,) = map(json.loads, re.findall(r"^costs (.*)", job.output(agent), re.MULTILINE))
    return costs


@pytest.mark.slow
def test_within_a_node_gradients_travel_unrounded(job: TrainJob):
    costs = costs_of_step(job, node_size=2)
    batches, units, elements = 2, 3, 3 * (32 * 32 + 3 * 32)
    assert "reductions" not in costs
    assert costs["bytes of sends"] == batches * 4 * (elements // 2 + units), "the other's rows, and a weight"


@pytest.mark.slow
def test_a_step_on_accelerators_keeps_within_its_budget(job: TrainJob):
    costs = costs_of_step(job, node_size=1)
    batches, units, elements = 2, 3, 3 * (32 * 32 + 3 * 32)
    assert costs["gathers"] == 2 * batches * units, "as plain FSDP2"
    assert costs["reductions"] == batches * units, "as plain FSDP2"
    assert costs["bytes of gathers"] == 2 * batches * 4 * elements
    assert costs["bytes of reductions"] == batches * 8 * elements
    assert costs["bytes of sends"] == 12 * elements // 2, "its shard"
    assert costs["agreements"] <= 6, "the vote, the norm, three of the commit, and who comes and goes"
    assert costs["waits"] <= 4, "for the vote, the norm, its shard and the other one"
    assert "hidden waits" not in costs
    assert costs["bytes to the host"] <= 12 * elements + (2 << 10), "the state of both"
