"""How far the losses of other systems come to lie off, for the same losses of workers as in a campaign."""

from collections import Counter
from importlib.util import find_spec

import pytest

from elaswave.lab.bench.campaign import CaseResult, case_of

BEHAVIOURS = {"rank-keyed RNG", "dropped batch", "float32 ring"}


@pytest.fixture
def deviations(bench):
    """Of each behaviour, when a job of two replicas has had so many of them in its steps."""

    def of(*replicas: int) -> dict[str, float]:
        one = CaseResult(
            case=case_of(0, faults=0), tally=Counter(), points=Counter(), replicas=dict(enumerate(replicas, start=1))
        )
        found = bench("consistency", campaign=lambda *given: given[2].append(one), faulty_processors=lambda *_: None)[
            "contenders"
        ]
        return {name: found[name]["loss_deviation"]["median"] for name in BEHAVIOURS & found.keys()}

    return of


@pytest.mark.skipif(find_spec("sklearn") is None, reason="the bench asks for scikit-learn")
def test_every_behaviour_deviates_after_a_loss_and_none_without(deviations):
    found = deviations(2, 1, 1, 1, 2, 1)
    assert 0 < found["float32 ring"] < 1e-4 < found["rank-keyed RNG"]
    assert found["dropped batch"] > 1e-4
    assert deviations(2, 2, 2) == {}
