"""Whole jobs under the decisions of other systems: other shares of the work, and the same bits while they can go on."""

from pathlib import Path

import pytest
from support.combinations import only
from support.training import MiniJob, Starter, digests, fault

from elaswave.config import PolicyName
from elaswave.errors import BenchError

WORKERS = 4


def overrides(policy: PolicyName) -> list[str]:
    return ["--parallelism.stages", "2", "--planner.policy", str(policy)]


@pytest.mark.parametrize("policy", only(PolicyName.RECYCLE, of=PolicyName))
@pytest.mark.parametrize("stage", only("commit", of=["commit", "backward"]))
def test_a_loss_and_a_return(
    starter: Starter, folder: Path, reference: dict[int, str], policy: PolicyName, stage: str
) -> None:
    faults = fault([2], stage, 3)
    with MiniJob(starter, folder, workers=WORKERS, faults=faults, overrides=overrides(policy)) as job:
        history = job.wait()
    assert digests(history) == reference
    assert len(history.faults) == 1


@pytest.mark.parametrize("policy", only(PolicyName.TORCHFT, PolicyName.OOBLECK, of=PolicyName))
def test_a_loss_for_good(starter: Starter, folder: Path, reference: dict[int, str], policy: PolicyName) -> None:
    faults, words = fault([2], "backward", 3), overrides(policy)
    with MiniJob(starter, folder, workers=WORKERS, faults=faults, overrides=words, replace=False) as job:
        history = job.wait()
    assert digests(history) == reference
    (plan,) = {one.plan for one in history.recovered if one.lost}
    assert ("1 idle" in plan) is (policy in (PolicyName.TORCHFT, PolicyName.RESTART))


@pytest.mark.parametrize(
    ("policy", "lost"),
    [(PolicyName.RESTART, [1, 2, 3]), pytest.param(PolicyName.TORCHFT, [1, 2], marks=pytest.mark.slow)],
)
def test_an_end_where_no_replica_is_whole(starter: Starter, folder: Path, policy: PolicyName, lost: list[int]) -> None:
    faults, words = fault(lost, "backward", 3), [*overrides(policy), "--snapshot.copies", "3"]
    with (
        pytest.raises(BenchError, match=rf"planner.policy = '{policy}': cannot continue with ranks"),
        MiniJob(starter, folder, workers=WORKERS, faults=faults, overrides=words, replace=False) as job,
    ):
        job.wait()
