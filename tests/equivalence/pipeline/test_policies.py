"""Whole jobs under the decisions of other systems: other shares of the work, and the same bits while they can go on."""

from pathlib import Path

import pytest
from support.training import MiniJob, Starter, check_rounds, fault

from elaswave.config import PolicyName
from elaswave.errors import BenchError

WORKERS = 4


def overrides(policy: PolicyName) -> list[str]:
    return ["--parallelism.stages", "2", "--planner.policy", str(policy)]


@pytest.mark.slow
@pytest.mark.parametrize("policy", PolicyName)
def test_a_loss_a_return_and_another_loss(starter: Starter, folder: Path, policy: PolicyName) -> None:
    rounds = [fault([2], "backward"), fault([2], "commit")]
    history = check_rounds(starter, folder, rounds, *overrides(policy), apart=3)
    (plan,) = {one.plan for one in history.recovered if one.lost and one.step == 2}
    assert ("1 idle" in plan) is (policy in (PolicyName.TORCHFT, PolicyName.RESTART))


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "lost"), [(PolicyName.RESTART, [1, 2, 3]), (PolicyName.TORCHFT, [1, 2])])
def test_an_end_where_no_replica_is_whole(starter: Starter, folder: Path, policy: PolicyName, lost: list[int]) -> None:
    faults, words = fault(lost, "backward", 3), [*overrides(policy), "--snapshot.copies", "3"]
    with (
        pytest.raises(BenchError, match=rf"planner.policy = '{policy}': cannot continue with ranks"),
        MiniJob(starter, folder, workers=WORKERS, faults=faults, overrides=words, replace=False) as job,
    ):
        job.wait()
