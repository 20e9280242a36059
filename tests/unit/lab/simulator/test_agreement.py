"""The modelled cost of an agreement follows the real tree."""

import pytest

from elaswave.communicator.tree import position_of
from elaswave.lab.simulator.agreement import agreement_s


@pytest.mark.parametrize("workers", [1, 2, 9, 10, 73, 74, 585, 586])
def test_each_level_of_the_tree_is_paid_once(workers):
    depths = [0]
    for rank in range(1, workers):
        depths.append(depths[position_of(rank, workers).parent] + 1)
    assert agreement_s(workers, 1.0) - agreement_s(workers, 0.0) == pytest.approx(max(depths))
