"""What survivors have computed of an interrupted step counts: only the victim's part is computed again, and told so."""

from pathlib import Path

import pytest
from support.training import Starter, digests, fault, history_of

from elaswave.engines.pipeline.planner.plan import PASSES
from elaswave.reports.mttr import recoveries
from elaswave.reports.steps import ledger

VICTIMS_SHARE = 1 / 4
"""Of a step, that each of four equal workers does."""
MICRO_BATCHES = 8
UNDER_WAY = 2
"""Micro-batches' worth of work that a pipeline of two stages may have done and not yet added up."""


def share(starter: Starter, folder: Path, reference: dict[int, str], faults: str, *overrides: str) -> float:
    """Work that was done a second time, as a share of a step."""
    history = history_of(starter, folder, faults=faults, overrides=overrides, replace=False)
    assert digests(history) == reference
    account = ledger(history)
    assert (account.samples_lost, account.duplicate_samples, account.unconfirmed_samples) == (0, 0, 0)
    (one,) = recoveries(history)
    assert one.recomputed <= MICRO_BATCHES
    return one.recomputed_share


@pytest.mark.slow
@pytest.mark.draw(1, always=["forward-2", "reduce-1"])
@pytest.mark.parametrize(
    ("phase", "nth"), [("forward", 2), ("reduce", 1), ("forward", 1), ("backward", 2), ("vote", 1)]
)
def test_of_equal_workers_only_the_victims_share_is_computed_again(
    starter: Starter, folder: Path, reference: dict[int, str], phase: str, nth: int
) -> None:
    found = share(starter, folder, reference, fault([2], phase, 3, nth=nth))
    assert found == pytest.approx(VICTIMS_SHARE)


@pytest.mark.slow
@pytest.mark.draw(2, each="place")
@pytest.mark.parametrize("schedule", ["1f1b", "gpipe", "1f1b-split"])
@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("place", [("backward", 4), ("reduce", 1)])
def test_in_a_pipeline_its_neighbours_fill_it_again(
    starter: Starter, folder: Path, reference: dict[int, str], schedule: str, place: tuple[str, int], victim: int
) -> None:
    """Forward to the victim's layers, and back to them from the loss; no gradient of other layers twice."""
    (phase, nth), overrides = place, ("--parallelism.stages", "2", "--parallelism.schedule", schedule)
    found = share(starter, folder, reference, fault([victim], phase, 3, nth=nth), *overrides)
    # half of the micro-batches pass the victim; its neighbour does forward, and backward for inputs, at most
    refill = 1 / 2 * 1 / 2 * (2 if victim == 0 else 1) / PASSES
    # the other pipeline is interrupted wherever it is
    under_way = UNDER_WAY / MICRO_BATCHES
    assert VICTIMS_SHARE * 0.9 <= found <= VICTIMS_SHARE * 1.25 + refill * 1.25 + under_way
