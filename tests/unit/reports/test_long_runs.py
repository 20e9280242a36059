"""A long run is read by samples or in bulk; what is said of it is the same as from all its events."""

import json
import shutil
from collections import defaultdict

import pytest
from support.events import CONFIG, Kill, MadeUpRun, as_json, write_run

from elaswave.reports.live_run import LiveRun
from elaswave.reports.page import page
from elaswave.reports.runs import read_history, read_long_history
from elaswave.reports.summary import build_report
from elaswave.run import event_sampling
from elaswave.run.event_files import Follower

STEPS = 1200
KILLS = [Kill(rank=1, step=300, replaced_at=310), Kill(rank=0, step=700)]


def damage(commits):
    """One step for each way to break a promise, far from each other and from the failures."""
    commits[150][1].update(digest="0" * 16)
    commits[450][1].update(loss=-0.0)
    commits[590][0]["micro_batches"] = [commits[590][1]["micro_batches"][0], *commits[590][0]["micro_batches"][1:]]
    for commit in commits[950]:
        commit.update(kind="metrics")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    run = MadeUpRun(workers=3, steps=STEPS, kills=KILLS)
    events = [event for event in run.events if event["kind"] != "span" or event.get("step", 0) % 100 in (99, 0, 1)]
    commits = defaultdict(list)
    for event in events:
        if event["kind"] == "step_committed":
            commits[event["step"]].append(event)
    damage(commits)
    config = CONFIG | {"training": CONFIG["training"] | {"steps": STEPS}}
    written = write_run(tmp_path_factory.mktemp("long") / "run", events, config)
    for path in written.glob("events/*"):  # as workers write them
        lines = [json.dumps(json.loads(line), separators=(",", ":")) for line in path.read_text().splitlines()]
        path.write_text("\n".join(lines) + "\n")
    return written


def test_a_report_from_compacted_steps_finds_the_same(folder):
    history = read_long_history(folder, bytes_min=0)
    assert history.compacted.count > STEPS / 4
    report = build_report(history)
    compacted, whole = as_json(report), as_json(build_report(read_history(folder)))
    steps = compacted["steps"]
    assert steps["disagreeing_steps"] == [150, 450]
    assert steps["missing_steps"] == [950]
    assert steps["duplicate_samples"] == 2
    for values in (compacted, whole):
        for key in ("tokens_per_s", "steps_per_s", "tokens_per_s_by_epoch"):
            del values["steps"][key]
    assert compacted.pop("goodput") == pytest.approx(whole.pop("goodput"), abs=1e-3)
    assert compacted == whole
    assert f"of {whole['steps']['number']:,} losses" in page(report)


def test_a_sample_shows_the_same_state_and_recoveries_and_then_follows_the_run(folder, tmp_path, monkeypatch):
    folder = shutil.copytree(folder, tmp_path / "run")
    monkeypatch.setattr(event_sampling, "WHOLE_BYTES_MAX", 0)
    monkeypatch.setattr(event_sampling, "ENDS_BYTES", 0)
    monkeypatch.setattr(event_sampling, "SAMPLES", 30)
    newest = max(folder.glob("events/rank-*"), key=lambda path: path.stat().st_size)
    with newest.open("a") as file:
        file.write('{"t": 9e9, "kind": "che')
    sampled, whole, follower = LiveRun(), LiveRun(), Follower(folder)
    sampled.observe_all(event_sampling.sample_events(follower))
    whole.observe_all(Follower(folder).stream())
    assert sampled.event_counts.total() < whole.event_counts.total() / 3
    assert sampled.summary() == whole.summary()
    assert sampled.rank_states == whole.rank_states
    assert len(sampled.mttrs_s) == len(KILLS)
    assert sampled.mttrs_s == whole.mttrs_s
    assert sampled.goodput == pytest.approx(whole.goodput, abs=1e-3)
    with newest.open("a") as file:
        file.write('ckpoint"}\n')
    assert follower.poll() == [{"t": 9e9, "kind": "checkpoint"}]
