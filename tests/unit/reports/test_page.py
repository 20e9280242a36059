"""The page, report.json and the trace."""

import json
import re
import tomllib

import pytest
from markupsafe import Markup
from support.events import CONFIG, Kill, MadeUpRun, as_json
from support.pages import texts_of

from elaswave.config import from_mapping
from elaswave.faults.scenario import Scenario
from elaswave.reports.chrome_trace import trace
from elaswave.reports.history import RecordedFault, build_history, config_toml, faults_toml
from elaswave.reports.markup import el, join, nice_ticks
from elaswave.reports.page import page
from elaswave.reports.rate_meter import downsample
from elaswave.reports.summary import build_report

KILLS = [Kill(rank=2, step=8, replaced_at=12), Kill(rank=0, step=15)]


@pytest.fixture(scope="module")
def faulty():
    return build_report(build_history(MadeUpRun(kills=KILLS).events, CONFIG), build_history(MadeUpRun().events, CONFIG))


def test_the_page_is_whole_and_needs_nothing_else(faulty):
    text = page(faulty)
    assert texts_of(text)
    assert not re.search(r"(src|href)=|url\(|@import|<script|https?://", text)
    for name in (
        "Recovered, and bitwise identical",
        "Bitwise identical",
        "of 20 steps",
        "Run it again",
        "prefers-color-scheme",
    ):
        assert name in text


def test_whatever_the_run_says_is_escaped():
    bad = "<script>alert('x')</script>\"&"
    run = MadeUpRun(kills=[Kill(rank=2, step=8)])
    for event in run.events:
        for key in ("reason", "cause", "plan", "evidence", "what", "digest", "phase"):
            if key in event:
                event[key] = bad
    run.emit("error", 0, message=bad)
    run.emit("left", 0, reason=bad)
    run.events[0] |= {"name": bad, "command": bad}
    text = page(build_report(build_history(run.events, {**CONFIG, "data": {"path": bad}})))
    assert "<script" not in text
    assert "&lt;script&gt;" in text


def test_broken_promises_are_in_the_headline():
    run = MadeUpRun(kills=[Kill(rank=2, step=8)])
    run.events = [e for e in run.events if not (e["kind"] == "step_committed" and e["step"] in (4, 20))]
    report = build_report(build_history(run.events, CONFIG))
    assert len(report.failures) == 2
    text = page(report)
    assert "The run was lost." in text
    assert "16 samples were never trained" in text


def test_a_run_that_did_nothing_has_a_page():
    assert "no step was committed" in page(build_report(build_history([])))


def test_a_run_of_many_steps_and_ranks_stays_small():
    run = MadeUpRun(
        workers=40, steps=500, micro_batches=40, spans=False, kills=[Kill(rank=9, step=i * 9) for i in (1,)]
    )
    assert len(page(build_report(build_history(run.events)))) < 300_000


def test_report_json_has_the_keys_that_others_rely_on(faulty):
    values = json.loads(json.dumps(as_json(faulty), allow_nan=False))
    assert values["config"] == CONFIG
    assert values["samples_lost"] == 0
    assert values["ok"] is True
    steps = values["steps"]
    assert (steps["number"], steps["samples"], steps["duplicate_samples"], steps["missing_samples"]) == (20, 320, 0, 0)
    assert values["digest"]["reference"] == "equal"
    assert values["digest"]["first_mismatch_step"] is None
    assert values["digest"]["final"] == steps["digests"][-1]
    assert {"rank", "worker_id", "pid", "joined_step", "left_step", "reason"} <= values["members"][0].keys()
    (first, _) = values["recoveries"]
    wanted = {"cause", "lost_ranks", "epoch", "step", "mttr_s", "stall_s", "recomputed", "bytes_moved", "plan"}
    assert wanted <= first.keys()
    assert list(first["phases_s"]) == ["detect", "agree", "plan", "relink", "restore", "migrate", "resume"]
    assert first["mttr_s"] == pytest.approx(sum(first["phases_s"].values()) + first["redo_s"])


def test_numbers_that_json_does_not_have_become_null():
    run = MadeUpRun(steps=2)
    for event in run.events:
        if "loss" in event:
            event["loss"] = float("nan")
    report = build_report(build_history(run.events))
    assert json.dumps(as_json(report), allow_nan=False)
    assert as_json(report)["steps"]["final_loss"] is None
    assert page(report)


def test_the_trace_has_a_lane_per_worker_and_marks_faults(faulty):
    events = json.loads(json.dumps(trace(faulty.history)))["traceEvents"]
    lanes = [event for event in events if event["name"] == "thread_name"]
    assert len(lanes) == 5
    assert len({(event["pid"], event["tid"]) for event in lanes}) == 5
    spans = [event for event in events if event["ph"] == "X"]
    assert {"forward", "restore"} <= {event["name"] for event in spans}
    assert all(event["dur"] >= 0 and event["ts"] >= 0 for event in spans)
    instants = [event["name"] for event in events if event["ph"] == "i"]
    assert "kill rank 2" in instants
    assert any(name.startswith("view 2") for name in instants)


def test_the_settings_shown_can_be_run_again():
    values = {
        "data": {"source": "text", "path": 'a "b"\\c\n\x7f', "switches": [{"step": 3, "source": "digits"}]},
        "optimizer": {"options": {"eps": 0.1, "task_ends": [2], "a b": "c", "on": True}},
    }
    config = from_mapping(values).model_dump(mode="json")
    assert from_mapping(tomllib.loads(config_toml(config))).model_dump(mode="json") == config


def test_the_faults_shown_are_a_scenario():
    faults = [RecordedFault(t=1.0, what="kill", rank=r, pid=1, step=8, phase=None) for r in (2, 1)]
    faults.append(RecordedFault(t=2.0, what="stop", rank=0, pid=1, step=9, phase="backward"))
    more = {"factor": 2.5, "until": 40}
    faults.append(RecordedFault(t=3.0, what="slow", rank=3, pid=1, step=20, phase=None, more=more))
    scenario = Scenario.model_validate(tomllib.loads(faults_toml(faults)))
    assert (scenario.fault[-1].factor, scenario.fault[-1].until) == (2.5, 40)
    assert [(f.ranks, f.step, f.phase) for f in scenario.fault] == [
        ((1, 2), 8, None),
        ((0,), 9, "backward"),
        ((3,), 20, None),
    ]


def test_markup_escapes_what_it_did_not_build():
    assert el("a", "<", Markup("<b>"), title='"<') == '<a title="&#34;&lt;">&lt;<b></a>'
    assert join(["<", el("i")]) == "&lt;<i></i>"


def test_ticks_are_round_and_inside():
    assert nice_ticks(0, 10, 5) == [0, 2, 4, 6, 8, 10]
    assert nice_ticks(0.13, 0.44, 3) == pytest.approx([0.2, 0.4])
    assert nice_ticks(3, 3) == [3]


def test_downsampling_keeps_the_peaks():
    points = [(float(i), float(i == 777)) for i in range(10_000)]
    kept = downsample(points, 100)
    assert len(kept) <= 110
    assert (777.0, 1.0) in kept
    assert kept == sorted(kept)
