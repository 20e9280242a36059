"""A shard has one version, which is overwritten behind a barrier: workers fail on either side of it, and within it."""

import contextlib
from pathlib import Path

import pytest
from support.training import MiniJob, Starter, digests, fault, history_of

from elaswave.errors import BenchError
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest

GRID = "--parallelism.stages=2"


def with_orders(orders: str, *overrides: str) -> dict:
    """Options of a job whose workers are on two nodes, or more."""
    variables = {"STEP_WINDOWS": orders, "ELASWAVE_MAY_DIFFER": "rounding"}
    return {"module": "support.step_windows", "variables": variables, "overrides": [GRID, *overrides], "replace": False}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("orders", "second", "restored"),
    [
        slow("1:sent 3:sent", "", {2}),
        slow("1:decided 3:decided", "", {2, 3}),  # the others may hear of the deaths first
        ("1:stepping 3:stepping", "", {3}),
        slow("1:replaying 3:replaying", "", {3}),
        slow("1:stepping 0:deaf 2:deaf", "", {3}),
        slow("1:stepping 0:deaf 2:deaf 3:deaf", "", {2}),
        slow("1:stepping 0:deaf 2:deaf", fault([3], "restore"), {2}),
        slow("1:stepping 0:deaf 2:deaf 3:rolled", "", {3}),
        slow("1:stepping 0:deaf 3:deaf 3:replaying", "", {3}),
    ],
)
def test_two_workers_on_two_nodes_may_die_at_any_moment_of_the_update(
    starter: Starter, folder: Path, reference: dict[int, str], orders: str, second: str, restored: set[int]
) -> None:
    history = history_of(starter, folder, faults=second, guests=1, **with_orders(orders))
    assert digests(history) == reference
    steps = {recovery.step for recovery in history.recovered if recovery.lost}
    assert len(steps) == 1
    assert steps <= restored


@pytest.mark.parametrize("victims", [(0, 1, 2, 3), slow((2,))])
def test_an_error_in_the_optimizer_leaves_a_checkpoint_of_the_last_step_or_costs_one_worker(
    starter: Starter, folder: Path, reference: dict[int, str], victims: tuple[int, ...]
) -> None:
    orders = " ".join(f"{rank}:raises" for rank in victims)
    with MiniJob(starter, folder, **with_orders(orders, "--checkpoint.every_steps=100")) as job:
        while job.running:
            with contextlib.suppress(BenchError):
                job.wait()
        assert "FloatingPointError: the optimizer has failed" in job.log()
        assert sum(status != 0 for status in job.statuses) == len(victims)
    last = 2 if len(victims) == 4 else max(reference)
    assert read_manifest(folders.path_of_step(folder / folders.SUBFOLDER, last)).digest == reference[last]


@pytest.mark.parametrize(
    ("orders", "kill"),
    [
        ("1:rounds", fault([1], "forward", 5)),
        slow("1:rounds 1:stepping", ""),
        slow("0:rounds 1:stepping 2:stepping", ""),
        slow("1:rounds", fault([0, 2], "commit")),
    ],
)
def test_holders_that_round_differently_get_the_state(starter: Starter, folder: Path, orders: str, kill: str) -> None:
    """Snapshots are compared with their owners' digests in every step, and in the recovery."""
    history = history_of(starter, folder, faults=kill, **with_orders(orders, "--snapshot.scrub_steps=1"))
    assert sorted(digests(history)) == [*range(1, 7)]
    assert any(recovery.lost for recovery in history.recovered)
    errors = [event for event in Follower(folder).drain() if event["kind"] == Kind.ERROR]
    assert any("rounds differently" in event["message"] for event in errors)
    assert not [event for event in errors if "shard" in event]
