"""For any mix of faults, the terminal, the page, the JSON, `top` and the metrics tell what has really happened."""

import io
import json
import re
from itertools import groupby, pairwise
from statistics import median

import pytest
from prometheus_client.parser import text_string_to_metric_families
from rich.console import Console as Terminal
from support.events import as_json, write_run
from support.mixed_faults import FATAL, HEALTHY_S, TOKENS, WORKERS, MixedFaults

from elaswave.base.formatting import duration, min_to_max, percent
from elaswave.cli.main import main
from elaswave.faults.scenario import KINDS
from elaswave.reports.console import Console
from elaswave.reports.live_run import LiveRun
from elaswave.reports.live_server import status
from elaswave.reports.mttr import HARMLESS_FAULTS
from elaswave.reports.prometheus import metrics_text
from elaswave.reports.runs import read_long_history
from elaswave.reports.summary import build_report
from elaswave.reports.top_screen import screen
from elaswave.run.event_files import Follower

SEEDS = range(12)
CLOSE = {"abs": 1e-3}  # made-up events are a microsecond apart


def true_periods(job):
    return [[*steps] for _, steps in groupby(job.steps, key=lambda step: (step.workers, step.slowed))]


def check_json(report, job):
    assert report["ok"], report["failures"]
    recoveries = report["recoveries"]
    assert [(entry["step"] + 1, tuple(entry["lost_ranks"]), entry["cause"]) for entry in recoveries] == [
        (failure.step, failure.ranks, failure.cause) for failure in job.failures
    ]
    mttrs_s = [failure.mttr_s for failure in job.failures]
    assert [entry["mttr_s"] for entry in recoveries] == pytest.approx(mttrs_s, **CLOSE)
    parts_s = [sum(entry["phases_s"].values()) + entry["redo_s"] for entry in recoveries]
    assert parts_s == pytest.approx(mttrs_s, **CLOSE)
    periods = report["throughput"]["periods"]
    assert [(row["first_step"], row["last_step"], row["workers"], row["slowed_ranks"]) for row in periods] == [
        (steps[0].step, steps[-1].step, len(steps[0].workers), sorted({rank for rank, _ in steps[0].slowed}))
        for steps in true_periods(job)
    ]
    for row, steps in zip(periods, true_periods(job), strict=True):
        shares = [HEALTHY_S / (step.t - before.t) for before, step in pairwise(steps)]
        assert row["share_of_healthy"] == (pytest.approx(median(shares), **CLOSE) if shares else None)
    assert report["throughput"]["healthy_rate"] == pytest.approx(TOKENS / HEALTHY_S, rel=1e-3)
    seconds = job.steps[-1].t - job.steps[0].t
    assert report["throughput"]["rate"] == pytest.approx(TOKENS * (len(job.steps) - 1) / seconds, rel=1e-2)
    if job.shares_cores:  # or else it isn't known how long an interrupted step would have taken
        assert report["goodput"] == pytest.approx(1 - job.lost_s / seconds, abs=0.025)
    joins = {(member["rank"], member["joined_step"] + 1) for member in report["members"]}
    assert joins >= set(job.joins)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_report_tells_the_truth_in_all_its_forms(seed, tmp_path, capsys, monkeypatch):
    job = MixedFaults(seed, shares_cores=seed % 2 == 1)
    folder = write_run(tmp_path, job.events, job.config)
    monkeypatch.setenv("COLUMNS", "400")
    assert main(["report", str(folder)]) == 0
    report = json.loads((folder / "report.json").read_text())
    check_json(report, job)

    terminal = capsys.readouterr().out
    page = re.sub(r"<[^>]*>", " ", (folder / "report.html").read_text())
    mttrs_s = [entry["mttr_s"] for entry in report["recoveries"]]
    worst = duration(max(mttrs_s))
    assert f"{duration(median(mttrs_s))} median, {worst} worst of {len(mttrs_s)}" in terminal
    assert re.search(rf"MTTR, median +{duration(median(mttrs_s))} +worst {worst} of {len(mttrs_s)}", page)
    for text, periods in ((terminal, true_periods(job)[-19:]), (page, true_periods(job))):
        assert f"{percent(report['throughput']['share_of_healthy'])} of the healthy rate" in text
        assert f"goodput {percent(report['goodput'])}" in text
        for before, steps in pairwise(periods):
            first = steps[0]
            span = min_to_max((first.step, steps[-1].step))
            row = re.search(rf"(?<![\d-]){span} +{len(first.workers)} +\d+( each|-\d each|\+).*", text)
            assert row, first
            assert all(slowed in row[0] for _, slowed in first.slowed - before[0].slowed)


@pytest.mark.parametrize("seed", SEEDS)
def test_top_and_the_metrics_tell_the_truth_after_every_step(seed):
    job = MixedFaults(seed)
    run = LiveRun()
    events = iter(job.events)
    for step in job.steps:
        for event in events:
            run.observe_all([event])
            if event["t"] == step.t:
                break
        mttrs_s = [failure.mttr_s for failure in job.failures if failure.step <= step.step]
        assert status(run, step.t)["mttrs_s"] == pytest.approx(mttrs_s, **CLOSE)
        families = text_string_to_metric_families(metrics_text(run, "mixed").decode())
        metrics = {sample.name: sample.value for family in families for sample in family.samples}
        assert (metrics["elaswave_members"], metrics["elaswave_spares"]) == (len(step.workers), step.spares)
        assert metrics["elaswave_mttr_seconds_sum"] == pytest.approx(sum(mttrs_s), abs=1e-2)
        assert run.summary().split(", ")[0].endswith(f" {len(step.workers)} workers")  # others may be joining
        if step.step % 5 == seed % 5 and step.step < job.num_steps:  # drawing takes long
            top = Terminal(file=io.StringIO(), width=200)
            top.print(screen(run, "mixed", step.t, 40))
            assert f"workers {len(step.workers)}   standbys waiting {step.spares} " in top.file.getvalue()
            slowest = f"recoveries {len(mttrs_s)}, slowest {duration(max(run.mttrs_s, default=None))}"
            assert (slowest in top.file.getvalue()) == bool(mttrs_s)


@pytest.mark.parametrize("seed", SEEDS[:4])
def test_the_launcher_tells_each_recovery_and_each_join_when_it_is_complete(seed, tmp_path):
    job = MixedFaults(seed)
    out = io.StringIO()
    Console(Follower(write_run(tmp_path, job.events, job.config)), out).finish()
    joins = [
        (int(rank), int(step) + 1) for rank, step in re.findall(r"rank (\d) joined after step (\d+)", out.getvalue())
    ]
    assert joins == job.joins
    ends = re.findall(r"step (\d+) ended ([\d.]+) s after the failure", out.getvalue())
    assert [int(step) for step, _ in ends] == [failure.step for failure in job.failures]
    assert [float(seconds) for _, seconds in ends] == pytest.approx([one.mttr_s for one in job.failures], abs=0.01)


def test_a_long_run_whose_steps_are_compacted_reports_the_same(tmp_path):
    job = MixedFaults(seed=8, num_steps=2000, fault_rate=0.008)
    folder = write_run(tmp_path, job.events, job.config)
    history = read_long_history(folder, bytes_min=0)
    assert history.compacted.count > 500
    assert any(len(steps) > 150 and steps[0].slowed for steps in true_periods(job))
    check_json(as_json(build_report(history)), job)


def test_the_seeds_have_every_kind_of_fault_and_every_kind_is_known_to_be_fatal_or_not():
    jobs = [MixedFaults(seed) for seed in SEEDS]
    assert {what for job in jobs for what in job.drawn} >= set(FATAL)
    assert all(len(job.steps[0].workers) == WORKERS for job in jobs)
    assert KINDS.keys() - HARMLESS_FAULTS == {"kill", "stop", "error", "cut", "fill"}
