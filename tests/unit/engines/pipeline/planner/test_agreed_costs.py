"""What members agree on: equal reports make equal knowledge, whoever was there; noise and lengths change no plan."""

import json
import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.planning import config_of, model_of, view_of

from elaswave.control.protocol.codec import from_json, to_json
from elaswave.core.cost_model import (
    AgreedCosts,
    CostReport,
    SlownessRules,
    add_reports,
    fix_for_plan,
    fix_for_ranks,
    have_slowdowns_changed,
    message_cost,
    slowdowns,
)
from elaswave.engines.pipeline.planner.scheduler import make_plan, step_time

RULES = SlownessRules(slow=1.5, cleared=1.2, steps=3)
LAYERS = 4
PROFILE = model_of([1.0] * LAYERS)
TRUE_NS = (1_000_000, 1_000_000, 1_000_000, 4_000_000)
"""Of each layer's forward and the two halves of its backward, per unit of work."""


def fresh() -> AgreedCosts:
    return AgreedCosts(profile=PROFILE)


def reports(rng: random.Random, slow: dict[str, float], noise: float = 0.05, workers: int = 4) -> list[CostReport]:
    """Of members that hold all layers, and had work of very different length."""
    found = []
    for worker in (f"w{i}" for i in range(workers)):
        work = rng.choice([100, 1000, 20_000])
        rows = tuple(
            (
                layer,
                *(round(ns * work * slow.get(worker, 1.0) * (1 + rng.uniform(-noise, noise))) for _ in range(3)),
                work,
            )
            for layer, ns in enumerate(TRUE_NS)
        )
        found.append(CostReport(worker_id=worker, rows=rows))  # type: ignore[arg-type]
    return found


def after(agreed: AgreedCosts, count: int, rng: random.Random, slow: dict[str, float], **how: float) -> AgreedCosts:
    for _ in range(count):
        agreed = add_reports(agreed, agreed.step + 8, reports(rng, slow, **how), RULES)
    return agreed


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 10**6), st.floats(0, 0.15))
def test_uneven_lengths_and_noise_make_no_straggler(seed: int, noise: float):
    agreed = fresh()
    for _ in range(12):
        agreed = after(agreed, 1, random.Random(seed), {}, noise=noise)
        assert not have_slowdowns_changed(agreed)


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 10**6), st.floats(2.0, 30.0))
def test_one_outlier_makes_no_straggler(seed: int, factor: float):
    rng = random.Random(seed)
    agreed = after(fresh(), 3, rng, {})
    agreed = after(agreed, RULES.steps - 1, rng, {"w1": factor})
    assert not have_slowdowns_changed(after(agreed, 1, rng, {}))
    assert have_slowdowns_changed(after(agreed, 1, rng, {"w1": factor}))


def test_a_straggler_is_reported_once_and_again_when_it_recovers():
    rng = random.Random(1)
    agreed = after(after(fresh(), 3, rng, {}), 3, rng, {"w1": 2.1})
    assert slowdowns(agreed) == {"w1": pytest.approx(2.1, abs=0.25)}
    agreed = fix_for_plan(agreed)
    assert not have_slowdowns_changed(after(agreed, 5, rng, {"w1": 2.1}))
    assert have_slowdowns_changed(after(agreed, 3, rng, {}))
    assert slowdowns(after(agreed, 3, rng, {})) == {}


def test_a_slow_member_without_work_is_tried_again():
    rng = random.Random(2)
    agreed = fix_for_plan(after(after(fresh(), 3, rng, {}), 3, rng, {"w1": 20.0}))
    for _ in range(40):
        idle = [r if r.worker_id != "w1" else CostReport(worker_id="w1", rows=()) for r in reports(rng, {})]
        agreed = add_reports(agreed, agreed.step + 8, idle, RULES)
    assert slowdowns(agreed)["w1"] < 2


def test_the_same_reports_give_the_same_cost_model_and_version():
    one, other = (after(fresh(), 5, random.Random(3), {"w2": 3.0}) for _ in range(2))
    assert one == other
    assert one.token == other.token
    assert fix_for_plan(fix_for_plan(one)) == fix_for_plan(one)
    told = from_json(AgreedCosts, json.loads(json.dumps(to_json(fix_for_plan(one)))))
    assert told == fix_for_plan(one)
    assert told.token != one.token != after(one, 1, random.Random(4), {}).token


def test_plans_go_by_measured_costs_once_they_are_known_and_not_by_their_noise():
    rng = random.Random(5)
    assert fix_for_plan(fresh()).costs is None
    assert fix_for_plan(after(fresh(), 1, rng, {}, workers=1)).costs is None
    known = fix_for_plan(after(fresh(), 4, rng, {}))
    assert known.costs[3] / known.costs[0] == pytest.approx(4, rel=0.05)
    assert fix_for_plan(after(known, 10, rng, {})).costs == known.costs


def test_a_replacement_changes_no_costs_and_so_no_cut_but_a_lost_rank_does():
    measured = after(fix_for_ranks(fresh(), (0, 1, 2, 3)), 4, random.Random(5), {})
    as_newcomer_gets_it = from_json(AgreedCosts, json.loads(json.dumps(to_json(measured))))
    assert fix_for_ranks(measured, (0, 1, 2, 3)).costs is None
    assert fix_for_ranks(as_newcomer_gets_it, (0, 1, 2, 3)) == measured
    assert fix_for_ranks(measured, (0, 1, 3)).costs == fix_for_plan(measured).costs != measured.costs


def test_a_message_is_told_in_the_unit_of_the_costs():
    def timed(agreed: AgreedCosts) -> AgreedCosts:
        found = reports(random.Random(7), {}, noise=0.0)
        return add_reports(agreed, agreed.step + 8, [replace(r, messages=(3_500_000 * 10, 10)) for r in found], RULES)

    once = timed(fresh())
    assert message_cost(fresh()) == 0
    known = fix_for_plan(timed(once))
    assert message_cost(known) / known.costs[0] == pytest.approx(3.5), "a pass through that layer takes 1 ms"
    assert message_cost(replace(known, costs=None)) == pytest.approx(3.5 * 4 / 7), "of the mean layer's 1.75 ms"


def test_members_that_are_gone_are_forgotten():
    rng = random.Random(6)
    agreed = after(after(fresh(), 3, rng, {}, workers=4), 3, rng, {"w3": 3.0})
    assert "w3" in slowdowns(agreed)
    assert slowdowns(after(agreed, 1, rng, {}, workers=3)) == {}


@settings(max_examples=40, deadline=None)
@given(
    st.integers(1, 3),
    st.booleans(),
    st.integers(1, 24),
    st.sets(st.integers(0, 11), min_size=3),
    st.floats(1.1, 20),
    st.data(),
)
def test_a_plan_for_a_slow_member_is_whole_and_no_slower_than_one_that_ignores_it(
    stages, fluid, micro_batches, ranks, factor, data: st.DataObject
):
    config = config_of(micro_batches, stages=stages, fluid=fluid and stages > 1)
    profile, view = model_of([1.0, 2.0, 1.0, 1.0, 3.0, 1.0]), view_of(ranks)
    slow = {f"w{data.draw(st.sampled_from(sorted(ranks)))}": factor}
    plain, plan = (make_plan(config, None, view, profile, how) for how in ({}, slow))
    assert [task.micro_batch for task in plan.tasks] == list(range(micro_batches))
    for task in plan.tasks:
        assert task.segments[0].start == 0
        assert task.segments[-1].stop == 6
        for segment in task.segments:
            assert set(range(segment.start, segment.stop)) <= set(plan.layers[segment.member])
    assert sorted(member for team in plan.teams for member in team) == sorted(
        member for members in plan.stages for member in members
    )
    assert "slower than its peers" in plan.reason
    before, after = (step_time(p, config.parallelism, profile.costs, slow) for p in (plain, plan))
    assert after <= before * (1 + 1e-9)


def test_a_slow_worker_among_replicas_gets_its_part():
    plan = make_plan(config_of(32), None, view_of(range(4)), model_of([1.0] * 2), {"w3": 2.1})
    assert [len(ids) for ids in plan.micro_batches] == [10, 9, 9, 4]
    assert plan.reason == "32 micro-batches over 4 workers (4-10 each); rank 3 computes 2.1x slower than its peers"


@pytest.mark.parametrize("micro_batches", [16, 32])
@pytest.mark.parametrize("rank", [0, 3, 11])
def test_a_pipeline_is_no_slower_with_a_straggler_than_without_it(micro_batches, rank):
    config, profile = config_of(micro_batches, stages=6, fluid=True, schedule="1f1b-split"), model_of([1.0] * 36)
    slow = {f"w{rank}": 2.0}
    plans = [make_plan(config, None, view_of(ranks), profile, slow) for ranks in (range(12), {*range(12)} - {rank})]
    with_it, without_it = (step_time(plan, config.parallelism, profile.costs, slow) for plan in plans)
    assert with_it <= without_it


def test_a_stage_with_a_slow_worker_computes_fewer_layers():
    plan = make_plan(config_of(8, stages=2), None, view_of(range(2)), model_of([1.0] * 6), {"w1": 2.0})
    assert plan.layers == ((0, 1, 2, 3), (4, 5))
