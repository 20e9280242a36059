"""Reports, `elaswave top` and metrics tell what workers compute on, and the most memory that one has used there."""

import io

from rich.console import Console
from support.events import CONFIG, START_T, MadeUpRun, as_json

from elaswave.reports.history import build_history
from elaswave.reports.live_run import LiveRun
from elaswave.reports.page import page
from elaswave.reports.prometheus import metrics_text
from elaswave.reports.summary import backends_text, build_report, devices_text
from elaswave.reports.top_screen import screen


def told() -> MadeUpRun:
    run = MadeUpRun(workers=2, steps=3)
    for event in run.events:
        if event["kind"] == "step_committed":
            rank = event["rank"]
            event |= {"device": f"cuda:{rank}", "device_bytes": (rank + 1) << 30, "device_total": 80 << 30}
            event["device_busy"] = 90 + 4 * rank
            event |= {"collectives": "nccl"} if event["step"] > 1 else {}
    return run


def test_the_report_names_them():
    report = build_report(build_history(told().events, CONFIG))
    expected = "2 ranks on cuda; one worker used at most 2.0 GiB of 80.0 GiB; busy for 92% of the time"
    assert devices_text(report.devices) == expected
    assert [(one["rank"], one["name"]) for one in as_json(report)["devices"]] == [(0, "cuda:0"), (1, "cuda:1")]
    assert "2 ranks on cuda" in page(report)
    assert backends_text(report.history) == "nccl in 2 of 3 steps, else built-in"
    assert build_report(build_history(MadeUpRun().events, CONFIG)).devices == ()


def test_the_report_tells_what_the_snapshots_of_a_sharded_model_cost():
    run = told()
    assert "Snapshots" not in page(build_report(build_history(run.events, CONFIG)))
    for event in run.events:
        if event["kind"] == "step_committed":
            wait_s = 1.5 if event["step"] == 1 else 0.25
            event |= {"step_s": 2.5, "snapshot_s": wait_s, "snapshot_bytes": (20 + event["rank"]) << 30}
    shown = page(build_report(build_history(run.events, CONFIG)))
    assert "waits 250 ms for them, 10% of its time; one worker used at most 21.0 GiB of host memory" in shown


def test_the_display_and_metrics_show_their_memory():
    run = LiveRun()
    run.observe_all(told().events)
    shown = Console(file=io.StringIO(), width=200)
    shown.print(screen(run, "run", START_T, 40))
    assert "cuda:1 2.0 GiB 94%" in shown.file.getvalue()
    assert b'elaswave_device_bytes{run="run"} 2.147483648e+09' in metrics_text(run, "run")
    assert b'elaswave_device_total_bytes{run="run"} 8.589934592e+10' in metrics_text(run, "run")
    assert b'elaswave_device_busy_ratio{run="run"} 0.92' in metrics_text(run, "run")
