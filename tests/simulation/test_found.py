"""Scenarios that once failed, made small: each is what a random seed has found."""

from functools import partial

import pytest
from support.simulation.campaign import attempt
from support.simulation.scenario import Fault, Kind, Scenario

small_job = partial(Scenario, hosts=(0, 1, 2), workers=1, min_workers=1, spares=0, seeds=1, copies=1)
scenario = partial(small_job, survivable=False, skewed=False, slow_s=0.0, shared_storage=False)
FOUND = {
    "a primary that waits for lost members spins on what is due to newcomers": scenario(
        seed=26,
        shared_storage=True,
        min_workers=2,
        steps=3,
        faults=(
            Fault(kind=Kind.KILL_NODE, gap_s=0.0932011, which=45, lasts_s=0.246744),
            Fault(kind=Kind.STOP_NODE, gap_s=0.353723, which=28, lasts_s=3.02198, again=True),
        ),
    ),
    "a node that is welcomed twice follows nobody": scenario(
        seed=7, spares=1, shared_storage=True, steps=3, skewed=True, faults=(), twice=0.05
    ),
    "a node that is cut off counts the witness taken against it as its own, and takes the next": scenario(
        seed=13670,
        hosts=(0, 1),
        shared_storage=True,
        copies=2,
        steps=2,
        faults=(Fault(kind=Kind.CUT_ONE_WAY, gap_s=0.003651710034145894, which=10, lasts_s=6.583732369752331),),
    ),
    "members wait for ever for one that has missed a view and entered the next": scenario(
        seed=13937,
        seeds=2,
        steps=2,
        skewed=True,
        slow_s=0.02,
        faults=(
            Fault(kind=Kind.ADD_NODE, gap_s=0.2997945725539425, which=6, lasts_s=0.2477999052473463),
            Fault(kind=Kind.RESET, gap_s=0.029946375441659807, which=45, lasts_s=0.8705119715562883),
            Fault(kind=Kind.ADD_NODE, gap_s=0.0, which=52, lasts_s=7.057082727891272),
        ),
        lossy=0.04,
        twice=0.05,
    ),
    "who hears after a cut what was said before it is taken for a second job": scenario(
        seed=2665,
        hosts=(0, 1, 0, 3),
        seeds=2,
        steps=4,
        slow_s=0.02,
        faults=(
            Fault(kind=Kind.ADD_NODE, gap_s=0.016376824380100977, which=44, lasts_s=1.602702716258335),
            Fault(kind=Kind.CUT, gap_s=0.12537819280391038, which=61, lasts_s=0.24928791247631443, again=True),
            Fault(kind=Kind.CUT, gap_s=0.3780804117455675, which=51, lasts_s=2.6572076875523445),
        ),
    ),
    "a node that nobody hears takes all others for dead, as its workers cannot reach them": scenario(
        seed=7367,
        hosts=(0, 2, 0),
        workers=3,
        copies=2,
        steps=4,
        slow_s=0.001,
        faults=(
            Fault(kind=Kind.CUT_ONE_WAY, gap_s=0.5999752933537787, which=9, lasts_s=5.732639602654583, again=True),
            Fault(kind=Kind.STOP_NODE, gap_s=2.7993270033419404, which=37, lasts_s=3.35216646484105, again=True),
        ),
        twice=0.05,
    ),
    "a node that was sent away is taken in over the connection that it is about to close": scenario(
        seed=42710, hosts=(0, 1), copies=2, steps=2, faults=(), twice=0.05
    ),
    "a new primary that was stopped while it waited for others does not wait again": scenario(
        seed=0,
        shared_storage=True,
        copies=2,
        steps=4,
        faults=(
            Fault(kind=Kind.STOP_NODE, gap_s=0.1, which=2, lasts_s=6.0),
            Fault(kind=Kind.KILL_NODE, gap_s=0.05, which=0, lasts_s=100.0),
            Fault(kind=Kind.STOP_NODE, gap_s=0.39, which=0, lasts_s=3.0),
            Fault(kind=Kind.KILL_WORKER, gap_s=0.2, which=0, lasts_s=1.0),
        ),
    ),
    "a newcomer takes a last step that is taken back for the end of the script's loop": scenario(
        seed=114,
        survivable=True,
        workers=2,
        spares=1,
        steps=16,
        slow_s=0.02,
        faults=(
            Fault(kind=Kind.RESET, gap_s=6.5816443492744, which=35, lasts_s=0.7480850212716057, again=True),
            Fault(kind=Kind.KILL_WORKER, gap_s=6.89440557208982, which=30, lasts_s=1.3507067136715372),
        ),
        lossy=0.04,
        twice=0.05,
    ),
}


@pytest.mark.parametrize("scenario", FOUND.values(), ids=FOUND.keys())
def test_once_found(scenario):
    assert attempt(scenario) is None
