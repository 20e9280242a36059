"""Every way of summing, cutting, copying and sending gives the bits it promises, through a loss."""

from pathlib import Path

import pytest
from support.training import Starter, digests, fault, history_of

KILLS = fault([1], "backward", 3) + fault([2], "commit", 5)
SETTINGS = (
    "--parallelism.zero_layout=contiguous",
    "--elasticity.transport=tcp",
    "--snapshot.copies=1",
    "--snapshot.verify=false",
)


@pytest.mark.slow
def test_no_setting_changes_a_bit(starter: Starter, folder: Path, reference: dict[int, str]):
    history = history_of(starter, folder, faults=KILLS, overrides=SETTINGS)
    assert len(history.faults) == 2
    assert digests(history) == reference


@pytest.mark.slow
def test_fast_sums_recover_too(starter: Starter, folder: Path):
    history = history_of(starter, folder, faults=KILLS, overrides=["--training.numerics=fast"])
    assert len(history.faults) == 2
    assert sorted(digests(history)) == list(range(1, 7))
