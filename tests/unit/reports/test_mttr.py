"""MTTR is a sum of spans, from the fault to the slowest survivor's next committed step."""

import pytest
from support.events import DETECT_GAP_S, NO_PIDS, PHASES_S, START_T, STEP_S, Kill, MadeUpRun, worker_id

from elaswave.base.formatting import duration, milliseconds
from elaswave.control.detector import Timeouts
from elaswave.reports.history import build_history
from elaswave.reports.mttr import planned_changes, recoveries
from elaswave.reports.mttr_text import recovered_line, recovery_table


def only(run, **kwargs):
    (one,) = recoveries(build_history(run.events, **kwargs))
    return one


def test_a_healthy_run_has_no_recovery():
    history = build_history(MadeUpRun().events)
    assert recoveries(history) == ()
    assert planned_changes(history) == ()


def test_phases_of_the_slowest_survivor_add_up_to_mttr():
    one = only(MadeUpRun(kills=[Kill(rank=2, step=8)]))
    assert one.lost_ranks == (2,)
    assert (one.epoch, one.step, one.slowest_rank, one.fault_time_source) == (2, 7, 3, "fault")
    assert one.mttr_s == pytest.approx(sum(one.phases_s.values()) + one.redo_s)
    assert list(one.phases_s) == list(PHASES_S)
    assert one.phases_s["detect"] == pytest.approx(DETECT_GAP_S + PHASES_S["detect"], abs=1e-6)
    assert one.phases_s["restore"] == pytest.approx(PHASES_S["restore"] + 0.010, abs=1e-6)
    assert one.redo_s == pytest.approx(STEP_S + 0.003, abs=1e-6)
    assert one.stall_s == pytest.approx(one.mttr_s - STEP_S)
    assert one.recomputed == 3
    assert one.bytes_moved == 3000
    assert one.cause == "kill"
    assert one.plan == "micro-batches shared by the rest"


def test_without_a_fault_event_the_first_evidence_of_death_counts():
    told = only(MadeUpRun(kills=[Kill(rank=2, step=8)]))
    one = only(MadeUpRun(kills=[Kill(rank=2, step=8, fault_event=False)]))
    assert one.fault_time_source == "death"
    assert one.cause == "robust mutex"
    assert one.mttr_s == pytest.approx(told.mttr_s - 0.004, abs=1e-6)


def test_without_any_sign_the_survivors_first_phase_counts():
    one = only(MadeUpRun(kills=[Kill(rank=2, step=8, fault_event=False, death_event=False)]))
    assert one.fault_time_source == "phase"
    assert one.phases_s["detect"] == pytest.approx(PHASES_S["detect"], abs=1e-6)
    assert f"ended at least {duration(one.mttr_s)} after the failure" in recovered_line(one)
    assert recovery_table([one]).endswith(f" >{milliseconds(one.mttr_s)}")


@pytest.mark.parametrize("ahead_s", [-0.5, 0.0, 0.04])
@pytest.mark.parametrize(("silent_s", "early_s"), [(0.025, 0.005), (0.2, 0.027)], ids=["heartbeat", "commit"])
def test_a_killed_node_has_failed_at_its_last_sign_of_life_whatever_its_clock_says(silent_s, early_s, ahead_s):
    true = only(MadeUpRun(kills=[Kill(rank=2, step=8)]))
    run = MadeUpRun(kills=[Kill(rank=2, step=8, fault_event=False, death_event=False)])
    for event in run.events:
        if event.get("worker_id") == worker_id(2):
            event.update({key: event[key] + ahead_s for key in ("t", "t0", "t1") if key in event})
        if event["kind"] == "view" and event["epoch"] == true.epoch:
            event["silent_s"] = {worker_id(2): silent_s}
    one = only(run)
    assert one.fault_time_source == "silence"
    assert one.mttr_s == pytest.approx(true.mttr_s + early_s, abs=1e-6)
    assert "at least" not in recovered_line(one)


@pytest.mark.parametrize(
    ("silent_s", "counted_s", "left"),
    [(2.0, 2.0, None), (600.0, 6.0, None), (600.0, 6.0 + Timeouts().minority_wait_s, 1)],
    ids=["in a step", "in an evaluation", "a minority is left"],
)
def test_the_time_in_which_a_silent_host_is_not_noticed_counts(silent_s, counted_s, left):
    run = MadeUpRun(kills=[Kill(rank=2, step=8, fault_event=False, death_event=False)])
    noticed = only(run)
    fault_t = only(MadeUpRun(kills=[Kill(rank=2, step=8)])).fault_t
    for event in run.events:
        if event["t"] >= fault_t:
            event.update({key: event[key] + silent_s for key in ("t", "t0", "t1") if key in event})
        if event["kind"] == "view" and event["epoch"] == noticed.epoch:
            event["reason"] = "cut off rank 2: node 0123456789ab does not respond"
            event["members"] = event["members"][:left]
    one = only(run)
    assert one.fault_time_source == "silence"
    assert one.mttr_s == pytest.approx(noticed.mttr_s + counted_s, abs=STEP_S)


def test_without_spans_the_phases_that_were_told_are_used():
    run = MadeUpRun(kills=[Kill(rank=2, step=8)])
    run.events = [event for event in run.events if event["kind"] != "span"]
    one = only(run)
    assert one.phases_s["agree"] == PHASES_S["agree"]
    assert one.mttr_s == pytest.approx(sum(one.phases_s.values()) + one.redo_s)


def test_a_fault_of_another_worker_or_an_earlier_holder_is_not_taken():
    run = MadeUpRun(kills=[Kill(rank=2, step=5, replaced_at=7), Kill(rank=2, step=12, fault_event=False)])
    first, second = recoveries(build_history(run.events))
    assert (first.fault_time_source, second.fault_time_source) == ("fault", "death")
    assert second.fault_t > first.committed_t


def test_a_stop_that_was_undone_is_not_taken_also_if_its_end_names_no_victim():
    run = MadeUpRun(kills=[Kill(rank=2, step=8, fault_event=False)])
    run.emit("fault", t=START_T + 0.2, what="stop", target_rank=2, target_pid=NO_PIDS + 2, step=3, more={"for_s": 0.1})
    run.emit("fault", t=START_T + 0.3, what="heal", step=3, more={"what": "stop", "for_s": 0.1})
    assert only(run).fault_time_source == "death"


def test_steps_under_an_injected_slowdown_are_not_the_usual_ones():
    run = MadeUpRun(kills=[Kill(rank=2, step=12)])
    run.emit("fault", t=START_T + 0.35, what="slow", target_rank=2, target_pid=NO_PIDS + 2, step=4, more={})
    for event in run.events:
        if event["kind"] == "step_committed" and event["step"] >= 4:
            event["step_s"] *= 3
    assert only(run).usual_step_s == pytest.approx(STEP_S)


def test_a_new_worker_ends_the_recovery_if_the_last_survivor_dies_in_it():
    run = MadeUpRun(workers=2, kills=[Kill(rank=1, step=5, replaced_at=8), Kill(rank=0, step=8)])
    assert [recovery.mttr_s is not None for recovery in recoveries(build_history(run.events))] == [True, True]


def test_a_join_is_a_change_and_no_recovery():
    run = MadeUpRun(kills=[Kill(rank=1, step=5, replaced_at=9)])
    history = build_history(run.events)
    (change,) = planned_changes(history)
    assert len(recoveries(history)) == 1
    assert (change.epoch, change.members, change.cause) == (3, 4, "rank 1 joined")
    assert change.stall_s == pytest.approx(0.010, abs=1e-6)


def test_a_recovery_that_never_led_to_a_commit_has_no_mttr():
    run = MadeUpRun(steps=8, kills=[Kill(rank=2, step=8)])
    run.events = [event for event in run.events if not (event["kind"] == "step_committed" and event["step"] == 8)]
    one = only(run)
    assert one.mttr_s is None
    assert one.stall_s is None
    assert one.phases_s["restore"] > 0


@pytest.mark.parametrize("is_injected", [True, False])
def test_failures_before_the_next_commit_are_one_recovery_from_the_first_on(is_injected):
    run = MadeUpRun(kills=[Kill(rank=rank, step=8, fault_event=is_injected) for rank in (2, 3)])
    one = only(run)
    assert (one.epoch, one.step, one.lost_ranks, one.slowest_rank) == (3, 7, (2, 3), 1)
    assert one.fault_t == min(event["t"] for event in run.events if event["kind"] in ("fault", "death"))
    assert one.committed_t == max(e["t"] for e in run.events if e["kind"] == "step_committed" and e["step"] == 8)
    assert one.mttr_s == pytest.approx(sum(one.phases_s.values()) + one.redo_s)
    assert one.bytes_moved == 5000


def test_failures_in_successive_steps_are_two_recoveries():
    run = MadeUpRun(kills=[Kill(rank=2, step=8), Kill(rank=3, step=9)])
    assert [one.lost_ranks for one in recoveries(build_history(run.events))] == [(2,), (3,)]


def test_a_recovery_keeps_its_time_if_the_job_later_goes_back_behind_it():
    run = MadeUpRun(kills=[Kill(rank=2, step=8)])
    before = only(run)
    run.emit("went_back", 0, t=run.now + 1, step=20, to=5, epoch=run.epoch, message="", has_lost_state=True)
    assert only(run).mttr_s == before.mttr_s


def test_losses_of_a_view_that_led_nowhere_are_told_by_the_next():
    run = MadeUpRun(kills=[Kill(rank=2, step=8), Kill(rank=3, step=8)])
    run.events = [e for e in run.events if not (e["kind"] == "recovery" and e["epoch"] == 2)]
    one = only(run)
    assert one.lost_ranks == (2, 3)
    assert one.fault_t == min(e["t"] for e in run.events if e["kind"] == "fault")
