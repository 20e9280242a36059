"""Other systems' plans: whole and legal, each with its own decision; and none of them is ahead of ours."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.planning import config_of, model_of, view_of

from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.scheduler import POLICIES
from elaswave.engines.pipeline.planner.timetable import plan_timetable
from elaswave.errors import ConfigError
from elaswave.lab import policies
from elaswave.lab.simulator.pipeline import step_time

BASELINES = {name: policy for name, policy in POLICIES.items() if name != "elaswave"}

TOLERANCE = 1.01
"""A search that ends where a plan is good enough (`GOOD_ENOUGH`) may miss the best by this much."""


@st.composite
def losses(draw):
    """Settings, view and model of a grid of up to 4x6 that has lost a few ranks."""
    replicas, stages = draw(st.integers(1, 4)), draw(st.integers(2, 6))
    ranks = range(replicas * stages)
    lost = draw(st.sets(st.sampled_from(ranks), max_size=min(3, len(ranks) - 1)))
    costs = draw(st.lists(st.sampled_from([1.0, 1.0, 1.0, 1.5, 2.0]), min_size=stages, max_size=4 * stages))
    config = config_of(
        draw(st.integers(len(ranks), 3 * len(ranks))),
        stages=stages,
        fluid=True,
        schedule=draw(st.sampled_from([Schedule.ONE_F_ONE_B, Schedule.SPLIT])),
    )
    return config, view_of(set(ranks) - lost), model_of(costs)


def made(policy, job):
    """The plan of a policy for a job; None where it cannot go on."""
    config, view, profile = job
    try:
        return policy.make_plan(config, None, view, profile)
    except ConfigError:
        return None


@pytest.mark.parametrize("name", sorted(BASELINES))
@settings(max_examples=40, deadline=None)
@given(losses(), st.data())
def test_a_baseline_makes_a_plan_or_says_why_not(name, job, data):
    config, _, profile = job
    plan = made(BASELINES[name], job)
    if plan is None:
        return
    computed = [(t.micro_batch, i) for t in plan.tasks for s in t.segments for i in range(s.start, s.stop)]
    assert computed == [(i, k) for i in range(config.micro_batches) for k in range(profile.num_layers)]
    used = [set() for _ in plan.layers]
    team_of = plan.team_of()
    for task in plan.tasks:
        assert len({team_of[s.member] for s in task.segments}) == 1
        assert all(first.member != second.member for first, second in pairwise(task.segments))
        for segment in task.segments:
            used[segment.member].update(range(segment.start, segment.stop))
    assert [set(layers) for layers in plan.layers] == used
    busy = sorted(member for member, layers in enumerate(used) if layers)
    assert sorted(member for members in plan.stages for member in members) == busy
    assert sorted(team_of) == busy
    for bucket in plan.buckets:
        for unit in bucket.units:
            users = set(profile.users[unit])
            assert bucket.members == tuple(i for i, layers in enumerate(plan.layers) if users & set(layers))
    assert sorted(unit for bucket in plan.buckets for unit in bucket.units) == list(range(len(profile.users)))
    missing = data.draw(st.dictionaries(st.integers(0, config.micro_batches - 1), st.just([0])))
    for task in remaining_tasks(plan, missing, profile.costs):
        assert all(set(range(s.start, s.stop)) <= set(plan.layers[s.member]) for s in task.segments)


@settings(max_examples=60, deadline=None)
@given(losses())
@example((config_of(6, stages=3, fluid=True), view_of([1, 4, 5]), model_of([1.0, 1.0, 1.5])))
@example(
    (
        config_of(15, stages=5, fluid=True, schedule=Schedule.SPLIT),
        view_of(set(range(15)) - {10}),
        model_of([1.5, 2.0, 1.5, 2.0, 1.0, 1.5, 1.0, 2.0]),
    )
)
def test_no_baseline_is_ahead(job):
    config, view, profile = job
    parallel = config.parallelism
    ours = step_time(POLICIES["elaswave"].make_plan(config, None, view, profile), profile, parallel)
    for name, policy in BASELINES.items():
        plan = made(policy, job)
        if plan is None:
            continue
        if name == "oobleck" and max(map(len, plan.teams)) > parallel.stages:
            continue  # merged into deeper pipelines: another grid than the one that was asked for
        assert ours <= step_time(plan, profile, parallel) * TOLERANCE, name


def test_torchft_drops_the_replica_of_a_lost_rank():
    plan = policies.torchft_plan(config_of(6, stages=3), None, view_of([0, 1, 2, 3, 5, 6, 7, 8]), model_of([1.0] * 6))
    assert plan.layers == ((0, 1), (2, 3), (4, 5), (), (), (0, 1), (2, 3), (4, 5))
    assert plan.micro_batches == ((0, 2, 4),) * 3 + ((),) * 2 + ((1, 3, 5),) * 3
    assert plan.reason == "2 whole replicas of 3, 2 idle"
    with pytest.raises(ConfigError, match="no replica has all its stages"):
        policies.torchft_plan(config_of(6, stages=3), None, view_of([0, 1, 5]), model_of([1.0] * 6))


def test_a_restart_gives_out_ranks_anew():
    plan = policies.restart_plan(config_of(4, stages=3), None, view_of([0, 1, 3, 5, 6, 7, 8]), model_of([1.0] * 6))
    assert plan.layers == ((0, 1), (2, 3), (4, 5), (0, 1), (2, 3), (4, 5), ())
    with pytest.raises(ConfigError, match="only 2 workers"):
        policies.restart_plan(config_of(4, stages=3), None, view_of([0, 1]), model_of([1.0] * 6))


def test_recycle_lets_peers_share_what_a_lost_worker_had():
    plan = policies.recycle_plan(config_of(9, stages=2), None, view_of([0, 1, 2, 4, 5]), model_of([1.0] * 4))
    assert plan.layers == ((0, 1), (2, 3), (0, 1), (0, 1), (2, 3))
    assert [len(ids) for ids in plan.micro_batches] == [3, 5, 3, 3, 4]
    assert all(task.segments[0].member == [0, 2, 3][task.micro_batch % 3] for task in plan.tasks)


def test_recycle_spreads_failures_over_stages():
    plan = policies.recycle_plan(config_of(9, stages=2), None, view_of([0, 1, 3, 5]), model_of([1.0] * 4))
    assert [len(members) for members in plan.stages] == [2, 2]


def test_oobleck_makes_a_shorter_pipeline_where_it_fits():
    view = view_of(set(range(12)) - {7})
    plan = policies.oobleck_plan(config_of(22, stages=6), None, view, model_of([1.0] * 36))
    assert sorted(map(len, plan.teams)) == [5, 6]
    assert plan.layers[10] == tuple(range(29, 36)) or plan.layers[10][-1] == 35
    counts = Counter(len(task.segments) for task in plan.tasks)
    assert counts[6] > counts[5]


def test_a_worker_without_layers_has_nothing_to_do():
    plan = policies.torchft_plan(config_of(4, stages=2), None, view_of([0, 1, 2]), model_of([1.0] * 4))
    assert plan_timetable(plan, plan.tasks, [1.0] * 4, Schedule.SPLIT).ops[2] == ()
