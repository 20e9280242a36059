"""The live view of a job: every rank's state, on a terminal, and as numbers."""

import io
import sys
from pathlib import Path

import pytest
from rich.console import Console
from support.events import CONFIG, START_T, Kill, MadeUpRun, write_run
from support.terminal import CTRL_C, HIDES_CURSOR, SHOWS_CURSOR, Terminal

from elaswave.reports.live_run import LiveRun
from elaswave.reports.state import POINTS_MAX
from elaswave.reports.state_text import activity_of, describe_activity
from elaswave.reports.top_screen import screen

KILLS = [Kill(rank=2, step=8, replaced_at=12), Kill(rank=1, step=15)]


def run_of(run: MadeUpRun, until: float = float("inf")) -> LiveRun:
    seen = LiveRun()
    seen.observe_all(event for event in sorted(run.events, key=lambda event: event["t"]) if event["t"] < until)
    return seen


def test_every_rank_has_its_state():
    run = MadeUpRun(steps=20, kills=KILLS)
    seen = run_of(run, run.now - 0.01)
    states = {slot.rank: activity_of(seen, slot, run.now) for slot in seen.rank_states.values()}
    assert states == {0: "training", 1: "free", 2: "training", 3: "training"}
    assert describe_activity(seen, seen.rank_states[1], "free") == "dead, not replaced"
    assert seen.rank_states[1].remark == "died: robust mutex"
    assert seen.rank_states[2].remark == "joined after step 11"
    assert [one.lost_ranks for one in seen.recoveries] == [(2,), (1,)]
    assert len(seen.mttrs_s) == 2
    assert seen.step_s == pytest.approx(0.1)
    assert 0.7 < (seen.goodput or 0) < 1


def test_clocks_have_a_column_where_the_job_sets_any():
    run = MadeUpRun(steps=20)
    seen, shown = run_of(run), Console(file=io.StringIO(), width=200)
    shown.print(screen(seen, "run", run.now, 40))
    assert "device" in shown.file.getvalue()
    assert not {"clock", "stage", "layers"} & set(shown.file.getvalue().split())
    seen.rank_states[1].mhz = 1100
    shown.print(screen(seen, "run", run.now, 40))
    assert "clock" in shown.file.getvalue()
    assert "1100 MHz" in shown.file.getvalue()


def test_clocks_stay_on_a_narrow_screen():
    run = MadeUpRun(steps=20, kills=KILLS)
    seen, shown = run_of(run, run.now - 0.01), Console(file=io.StringIO(), width=80)
    for slot in seen.rank_states.values():
        slot.stage, slot.layers, slot.mhz = 1, ((4, 8),), 1100
    shown.print(screen(seen, "run", run.now, 24, 80))
    assert shown.file.getvalue().count("1100 MHz") == 3


def test_a_rank_in_trouble_is_pointed_out():
    run = MadeUpRun(steps=20)
    seen = run_of(run, run.now - 0.01)
    slot = seen.rank_states[3]
    assert activity_of(seen, slot, run.now + 60) == "no step for 60 s"
    who = {"t": run.now, "rank": 3, "worker_id": slot.worker_id, "pid": slot.pid}
    seen.observe({**who, "kind": "slow", "target_rank": 3, "slow": True, "factor": 2.1, "message": "slow"})
    assert (activity_of(seen, slot, run.now), slot.slowdown) == ("slow", 2.1)
    seen.observe({**who, "kind": "span", "name": "restore", "t0": run.now, "t1": run.now})
    assert activity_of(seen, slot, run.now) == "recovering: restore"


def test_finished_ranks_are_done_and_nonsense_is_passed_over():
    run = MadeUpRun(steps=4)
    seen = run_of(run)
    for event in ({}, {"kind": "view", "t": "x"}, {"kind": "death", "t": 1.0}, {"kind": "span", "t": 1.0, "name": []}):
        seen.observe(event)
    assert seen.finished
    assert {activity_of(seen, slot, run.now + 999) for slot in seen.rank_states.values()} == {"done"}


def test_curves_keep_their_ends_and_have_a_bound():
    seen = LiveRun()
    for step in range(1, 3 * POINTS_MAX):
        seen.observe({"t": START_T + step, "kind": "step_committed", "rank": 0, "step": step, "loss": 1 / step})
    assert len(seen.losses) <= POINTS_MAX
    assert (seen.losses[0][0], seen.losses[-1][0]) == (1.0, 3 * POINTS_MAX - 1)


def test_top_shows_a_run_on_a_terminal_until_it_is_interrupted(tmp_path):
    folder = write_run(tmp_path / "quick", MadeUpRun(kills=KILLS).events, CONFIG)
    command = [str(Path(sys.executable).parent / "elaswave"), "top", str(folder)]
    shown = Terminal(command, cwd=tmp_path, env={"PATH": "/usr/bin:/bin"}, size=(30, 120))
    try:
        shown.wait_text(r"(?s)step 20/20.*recoveries 2.*rank 1 failed \(kill\): recovered in", timeout_s=60)
        shown.type(CTRL_C)
        assert shown.wait_end(30) == 0
        assert shown.raw.rindex(SHOWS_CURSOR) > shown.raw.rindex(HIDES_CURSOR)
    finally:
        shown.close()
