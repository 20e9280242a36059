"""Traces of spot capacity: reading, scaling, the fixed-size job, the simulator, and who may leave together."""

import json
import math
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.topology import covered_by_snapshots
from elaswave.cli.trace import WorkLedger, check_replay
from elaswave.config.schema import Checkpoint
from elaswave.errors import ConfigError
from elaswave.faults.scenario import replay_in
from elaswave.faults.spot_trace import FixedSizeJob, Trace, best_fixed_size, read_trace
from elaswave.lab.cli import simulate
from elaswave.lab.simulator.agreement import agreement_s
from elaswave.state.zero import snapshot_ring

CONFIG = str(Path(__file__).parents[3] / "configs/train/gpt_pipeline.toml")


def as_json(counts, gap=300):
    return {"metadata": {"gap_seconds": gap}, "data": counts}


@given(st.lists(st.integers(0, 16), min_size=1).filter(any), st.integers(1, 20), st.integers(0, 9))
def test_machines_follow_the_counts_and_only_come_or_only_go(counts, num_machines, seed):
    periods = [*Trace.model_validate(as_json(counts)).periods(num_machines, seed)]
    by_tick = [period.machines for period in periods for _ in range(period.ticks)]
    assert [*map(len, by_tick)] == [math.ceil(count * num_machines / max(counts)) for count in counts]
    assert all(before <= after or after <= before for before, after in pairwise(by_tick))
    assert set().union(*by_tick) == {*range(num_machines)}


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (as_json([0, 0]), "no tick with a machine"),
        (as_json([3, -1]), r"data\.1"),
        (as_json([3], gap=0), r"metadata\.gap_seconds"),
        ({"data": [3]}, r"metadata\.gap_seconds"),
        ([3, 4], "a trace is"),
    ],
)
def test_a_wrong_trace_is_refused_with_its_format(tmp_path, content, told):
    (tmp_path / "trace.json").write_text(json.dumps(content))
    with pytest.raises(ConfigError, match=told):
        read_trace(tmp_path / "trace.json", "--faults")


def test_a_scenario_names_a_trace_beside_it_and_needs_a_job_that_resumes(tmp_path):
    (tmp_path / "trace.JSON").write_text(json.dumps(as_json([2, 1])), encoding="utf-8-sig")
    scenario = tmp_path / "spot.toml"
    scenario.write_text('[trace]\nfile = "trace.JSON"\n')
    assert replay_in(scenario) == replay_in(tmp_path / "trace.JSON")
    check_replay(replay_in(scenario), Checkpoint(every_steps=5, resume="auto"))
    with pytest.raises(ConfigError, match=r"checkpoint\.resume=auto"):
        check_replay(replay_in(scenario), Checkpoint(every_steps=5))
    for text, told in (("tick = 1", "known here: file, tick_s"), ("[[fault]]\nranks = [0]", "a whole scenario")):
        scenario.write_text(f'[trace]\nfile = "trace.JSON"\n{text}\n')
        with pytest.raises(ConfigError, match=told):
            replay_in(scenario)


def test_the_fixed_size_job_has_the_best_size_and_loses_what_it_has_not_saved():
    capacity = [(100.0, 4), (25.0, 3), (10.0, 1), (50.0, 3)]
    sudden = best_fixed_size(capacity, lambda size: 50.0, 10.0, has_notice=False)
    assert sudden == FixedSizeJob(size=3, done_s=3 * (100 + 40), lost_s=3 * 15, stopped_s=30, restarts=1)
    assert best_fixed_size(capacity, lambda size: 50.0, 10.0, has_notice=True).done_s == 3 * (115 + 40)


def test_steps_that_are_repeated_count_as_lost_work():
    ledger = WorkLedger()

    def commit(worker, step, epoch, t):
        ledger.observe(
            {"kind": "step_committed", "worker_id": worker, "step": step, "epoch": epoch, "t": t, "step_s": 1}
        )

    for step in (1, 2, 3):
        commit("a", step, 1, 2 * step)
        commit("b", step, 1 + (step == 3), 2 * step)
    ledger.observe({"kind": "went_back"})
    for step in (2, 3):
        commit("c", step, 5, 20 + 3 * step)
    assert ledger.lost_steps == 2
    assert ledger.lost_s == 4 + 3
    assert ledger.kept(3) == [2, 1, 3]


def simulated(folder, counts, *words):
    (folder / "trace.json").write_text(json.dumps(as_json(counts, gap=3100)))
    sizes = ["--ranks=16", "--per-node=2", f"--trace={folder / 'trace.json'}", f"--report={folder}"]
    assert simulate.run([CONFIG, *sizes, *words]) == 0
    return json.loads((folder / "report.json").read_text())["policies"]


def test_the_simulator_loses_work_only_without_a_notice(tmp_path):
    counts = [0, 8, 8, 1, 1, 8, 0, 4]
    sudden, announced = simulated(tmp_path, counts), simulated(tmp_path, counts, "--notice")
    assert sudden["elaswave"]["fallbacks"] == 2
    assert announced["elaswave"]["fallbacks"] == 1
    assert all(row["again"] == 0 for row in announced.values())
    assert sudden["elaswave"]["again"] > 0
    assert sudden["fixed size"]["again"] > 0
    offered = sum(counts) / len(counts) / 8
    assert announced["fixed size"]["goodput"] < announced["elaswave"]["goodput"] == pytest.approx(offered, rel=0.1)
    assert simulated(tmp_path, [8, 8])["elaswave"]["goodput"] == pytest.approx(10 / (10 + 2 * agreement_s(16)))


@given(st.integers(2, 40), st.integers(1, 3), st.data())
def test_any_workers_leave_in_a_few_rounds_while_every_shard_keeps_a_holder(size, copies, data):
    members = [str(rank) for rank in range(size)]
    leaving = data.draw(st.sets(st.sampled_from(members), max_size=size - 1))
    for _ in range(size.bit_length() + 2):
        holders = snapshot_ring.with_owners(members, snapshot_ring.holders(members, copies))
        gone = {*covered_by_snapshots([member for member in members if member in leaving], holders)}
        assert all({*of_shard} - gone for of_shard in holders)
        members = [member for member in members if member not in gone]
    assert leaving.isdisjoint(members)
