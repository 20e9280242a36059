"""How far the losses of other systems come to lie off, for the same losses of workers as in a campaign."""

import os
import re
from collections import Counter
from importlib.util import find_spec
from unittest.mock import Mock

import pytest

from elaswave.errors import BenchError
from elaswave.lab.bench.consistency import failure_report
from elaswave.lab.bench.fault_injection.campaign import CaseResult, case_of
from elaswave.lab.bench.harness.local_job import LocalJob

BEHAVIOURS = {"rank-keyed RNG", "dropped batch", "float32 ring"}


@pytest.fixture
def deviations(bench):
    """Of each behaviour, when a job of two replicas has had so many of them in its steps."""

    def of(*replicas: int) -> dict[str, float]:
        one = CaseResult(
            case=case_of(0, faults=0),
            counts=Counter(),
            counts_by_point=Counter(),
            replicas=dict(enumerate(replicas, start=1)),
        )
        left_out = dict.fromkeys(["measure_silent_corruption", "draw_jobs"], lambda *_: None)
        found = bench("consistency", campaign=lambda *given: given[2].append(one), **left_out)["contenders"]
        return {name: found[name]["loss_deviation"]["median"] for name in BEHAVIOURS & found.keys()}

    return of


@pytest.mark.skipif(find_spec("sklearn") is None, reason="the bench asks for scikit-learn")
def test_every_behaviour_deviates_after_a_loss_and_none_without(deviations):
    found = deviations(2, 1, 1, 1, 2, 1)
    assert 0 < found["float32 ring"] < 1e-4 < found["rank-keyed RNG"]
    assert found["dropped batch"] > 1e-4
    assert deviations(2, 2, 2) == {}


def test_a_failed_run_says_how_to_repeat_it():
    run = CaseResult(
        case=case_of(7, faults=0), counts=Counter(), counts_by_point=Counter(), failure="other bits\nin step 3"
    )
    assert re.search(r"(?s)FAILED: other bits\nagain: .* --seed 7\n.*in step 3$", failure_report(run))


def test_a_job_that_hangs_is_asked_for_its_stacks_and_shows_its_log(tmp_path, monkeypatch):
    monkeypatch.setattr(LocalJob, "_make_node", Mock())
    monkeypatch.setattr(LocalJob, "ended", lambda *_: None)
    monkeypatch.setattr(os, "kill", lambda *sent: (tmp_path / "workers.log").write_text(repr(sent)))
    job = LocalJob(Mock(), tmp_path)
    job.running[7] = 0
    with pytest.raises(BenchError, match=r"not done in 1 s\n\(7, .*SIGUSR1"):
        job.wait(1)
