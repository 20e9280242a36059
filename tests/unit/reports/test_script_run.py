"""The figures of an unedited script's restarts follow from its agents' events."""

import pytest

from elaswave.reports.live_page import live_part
from elaswave.reports.live_run import LiveRun
from elaswave.reports.script_run import Restart
from elaswave.reports.state_text import activity_of


def started(t, start, rank=0, cause=""):
    fields = {"script": "train.py", "node_id": f"node{rank}", "members": [[rank, 100 + rank, 1]], "cause": cause}
    return {"kind": "script_started", "t": t, "start": start, **fields}


def step(t, start, number):
    return {"kind": "script_step", "t": t, "start": start, "step": number, "done_t": t, "checkpoint": 40}


def stopped(t, start, end="restart", failed_t=None):
    return {"kind": "script_stopped", "t": t, "start": start, "end": end, "failed_t": failed_t}


@pytest.mark.parametrize(("failed_t", "fault_t"), [(50.5, 50.5), (None, 50.0)], ids=["a process", "a node"])
def test_a_restart_lasts_from_the_first_failure_to_the_next_step(failed_t, fault_t):
    run = LiveRun()
    run.observe_all([started(0.5, 1), started(0.5, 1, rank=1), step(1, 1, 1), step(50, 1, 50)])
    assert [activity_of(run, slot, 50) for slot in run.members] == ["training"] * 2
    run.observe_all([stopped(51, 1), stopped(51, 1, failed_t=failed_t)])
    assert activity_of(run, run.rank_states[0], 51) == "restarting"
    resumed = {"kind": "script_resumed", "t": 56, "start": 3, "step": 40, "lost_steps": 10, "message": "resumed"}
    run.observe_all([started(52, 2, cause="first"), stopped(53, 2, failed_t=53), started(54, 3, cause="second")])
    run.observe_all([resumed, step(56, 3, 41), step(101, 3, 86)])
    steps = {"step": 50, "resumed_step": 40, "lost_steps": 10, "steps_per_s_before": 1.0, "steps_per_s_after": 1.0}
    assert run.script.restarts == [Restart(cause="first", fault_t=fault_t, mttr_s=56 - fault_t, **steps)]
    assert run.step == 86
    assert run.ranks == (0,)
    assert run.mttrs_s == [56 - fault_t]
    assert run.goodput == pytest.approx(0.85)
    assert "step 86 is done" in live_part(run, 101)
    assert run.status(over=True) == "lost"
    run.observe_all([stopped(102, 3), stopped(102, 3, "failed")])
    assert run.status(over=True) == "failed"
    assert len(run.script.restarts) == 1
