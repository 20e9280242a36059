"""The planner uses heuristics, so no formula gives its result. But it must never plan worse than it has so far."""

from dataclasses import replace
from random import Random

import pytest
from support.pipeline_simulation import PipelineSimulation
from support.planning import config_of, model_of, plan_of, view_of

from elaswave.base.degrees import NO_GROUPS
from elaswave.config import Schedule
from elaswave.engines.pipeline.planner import scheduler
from elaswave.engines.pipeline.planner.microbatch_resharding import pass_costs, remaining_tasks, route
from elaswave.engines.pipeline.planner.pipeline_resharding import memory_limit_of
from elaswave.engines.pipeline.planner.scheduler import make_plan, step_time
from elaswave.engines.pipeline.planner.timetable import (
    end_of,
    plan_timetable,
    schedule_limits,
    segments_of,
    simulate,
    step_time_function,
    ticks_of,
)
from elaswave.errors import ConfigError

# fmt: off
STEP_TIMES = (
    43.5, 27.5, 39.0, 58.0, 70.0, 263.75, 63.0, 22.5, 78.0, 92.0, 248.0, 183.5, 79.5, 92.0, 70.0, 232.75, 137.0, 49.0,
    46.0, 51.0, 46.5, 297.0, 35.0, 12.5, 48.0, 84.5, 108.0, 78.0, 138.5, 353.75, 51.5, 33.0, 19.5, 50.75, 44.0, 100.5,
    46.0, 14.5, 41.5, 64.0, 40.0, 86.5, 24.0, 30.0, 75.0, 236.75, 24.0, 32.5, 32.0, 65.0, 58.0, 43.0, 148.0, 83.5,
    142.5, 60.0, 82.5, 88.0, 21.5, 46.0, 93.5, 38.5, 38.0, 90.5, 76.0, 128.5, 105.5, 232.0, 52.5, 157.5, 118.5, 122.5,
    60.0, 80.0, 92.5, 203.0, 194.5, 57.0, 66.5, 285.0, 144.0, 358.0, 289.5, 107.0, 73.0, 108.0, 28.5, 34.0, 51.0, 127.5,
    64.0, 26.5, 48.5, 76.5, 66.0, 60.5,
)
"""Of the job of each seed, in units of the costs of its layers. A better planner lowers them."""
# fmt: on


def job_of(seed):
    """What is left of a grid, with a model, perhaps slow members, and perhaps little memory."""
    random = Random(seed)
    stages = random.choice((2, 3, 3, 4))
    virtual_stages = random.choice((1, 1, 2, 3))
    config = config_of(
        random.randint(3, 12),
        stages=stages,
        virtual_stages=virtual_stages,
        fluid=random.random() < 0.8,
        schedule=random.choice(list(Schedule)),
    )
    ranks = [rank for rank in range(stages * random.randint(1, 3)) if random.random() < 0.75] or [0]
    costs = [random.choice((1.0, 1.0, 2.0, 0.5)) for _ in range(stages * virtual_stages + random.randint(0, 7))]
    profile = replace(model_of(costs), unit_elements=(2**26,) * len(costs), message=random.choice((0.0, 0.0, 1.0)))
    if len({rank % stages for rank in ranks}) == stages and seed % 4 == 0:
        profile = replace(profile, limit_gib=virtual_stages * -(-len(costs) // (stages * virtual_stages)))
    slowdowns = {f"w{rank}": random.choice((1.5, 2.0, 4.0)) for rank in ranks if seed % 2 and random.random() < 0.4}
    return config, view_of(ranks), profile, slowdowns


def seeds_in_blocks(size):
    blocks = [range(first, first + size) for first in range(0, len(STEP_TIMES), size)]
    return pytest.mark.parametrize("seeds", blocks, ids=str)


@seeds_in_blocks(8)
def test_steps_take_what_is_recorded(seeds):
    for seed in seeds:
        config, view, profile, slowdowns = job_of(seed)
        plan = make_plan(config, None, view, profile, slowdowns)
        assert step_time(plan, config.parallelism, profile.costs, slowdowns) == STEP_TIMES[seed], seed
        assert all(plan.layers)
        assert memory_limit_of(profile, profile.limit_gib).holds(plan.layers)
        assert not profile.limit_gib or max(map(len, plan.layers)) <= profile.limit_gib, "each layer needs 1 GiB"


@pytest.mark.parametrize("seed", range(24))
def test_what_is_left_of_a_step_runs_alike_with_and_without_the_compiled_simulation(seed):
    config, view, profile, _ = job_of(seed)
    parallel = config.parallelism
    plan = make_plan(config, None, view, profile)
    random = Random(seed)
    layers = range(profile.num_layers)
    missing = {task.micro_batch: random.sample(layers, random.choice((1, 2, len(layers)))) for task in plan.tasks}
    tasks = remaining_tasks(plan, missing, profile.costs)
    ticks, _ = ticks_of(profile.costs)
    for members, stages in zip(plan.teams, plan.stages_by_team(), strict=True):
        team_tasks = [task for task in tasks if task.segments[0].member in members]
        segments, early = segments_of(team_tasks, stages, members, ticks, parallel.virtual_stages)
        rules = schedule_limits(parallel.schedule, stages, members, early, parallel.virtual_stages)
        assert PipelineSimulation(segments, len(members), rules).run() == simulate(segments, len(members), rules)

    table = plan_timetable(plan, tasks, profile.costs, parallel.schedule, parallel.virtual_stages)
    assert step_time_function(table, tasks, profile.costs)([1.0] * len(view.members)) == table.finish
    total = [sum(profile.costs[:bound]) for bound in range(len(layers) + 1)]
    for member, busy in enumerate(table.busy):
        segments = [(s, task.missing) for task in tasks for s in task.segments if s.member == member]
        assert busy == sum(sum(pass_costs(segment.start, segment.stop, ranges, total)) for segment, ranges in segments)
        of_team = plan_timetable(plan, tasks, profile.costs, parallel.schedule, parallel.virtual_stages, member)
        assert of_team.ops[member] == table.ops[member]
        assert {other for other, _ in of_team.order} <= set(plan.teams[plan.team_of()[member]])


def test_a_step_too_large_to_simulate_takes_as_long_as_the_work_of_its_busiest_member(monkeypatch):
    costs = [1.0, 2.0, 4.0]
    plan = plan_of(range(2), costs, 4, stages=2)
    parallel = config_of(stages=2).parallelism
    monkeypatch.setattr(scheduler, "UNEVEN_SEGMENTS_SIMULATED_MAX", 8)
    assert step_time(plan, parallel, costs, {"w0": 2.0}) > 4 * 3 * 3.0 * 2.0
    monkeypatch.setattr(scheduler, "UNEVEN_SEGMENTS_SIMULATED_MAX", 7)
    assert step_time(plan, parallel, costs, {"w0": 2.0}) == 4 * 3 * 3.0 * 2.0
    assert step_time(plan, parallel, [cost / 64 for cost in costs], {}) == 4 * 3 * 4.0 / 64


def test_a_large_step_is_one_team_only_if_smaller_ones_have_no_room(monkeypatch):
    config = config_of(11, stages=3, fluid=True)
    view = view_of([0, 1, 2, 3, 4])
    profile = replace(model_of([1.0] * 5), unit_elements=(2**26,) * 5)

    def number_of_teams(segments_max, limit_gib=0.0):
        monkeypatch.setattr(scheduler, "SEGMENTS_SIMULATED_MAX", segments_max)
        return len(make_plan(config, None, view, replace(profile, limit_gib=limit_gib)).teams)

    assert number_of_teams(33) == 1
    assert number_of_teams(32) == 2
    assert number_of_teams(32, limit_gib=2.0) == 1


@pytest.mark.parametrize(
    ("setting_gib", "device_gib", "key", "words"),
    [
        (1.0, 0.0, "planner.layers_gib = 1.0", "by elasticity.min_workers"),
        (1.0, 1.5, "planner.layers_gib = 1.0", "by elasticity.min_workers"),
        (1.5, 1.0, "parallelism.stages = 2", "min_workers; a device has room for 1 GiB of layers at most"),
    ],
)
@pytest.mark.parametrize("fluid", [False, True])
def test_layers_that_do_not_fit_are_refused_by_the_tighter_limit(setting_gib, device_gib, key, words, fluid):
    config = config_of(4, stages=2, fluid=fluid)
    config = config.model_copy(update={"planner": config.planner.model_copy(update={"layers_gib": setting_gib})})
    profile = replace(model_of([1.0] * 4), unit_elements=(2**26,) * 4, limit_gib=device_gib)
    with pytest.raises(ConfigError, match=f"{key}.*layers of 4 GiB do not fit 2 workers in 2 stages; use .*{words}$"):
        make_plan(config, None, view_of(range(2)), profile)


def test_a_plan_names_its_teams_and_the_first_slow_members():
    profile = replace(model_of([1.0] * 16), message=0.5)
    plan = make_plan(config_of(24, stages=4, fluid=True), None, view_of(set(range(12)) - {5}), profile)
    assert plan.epoch == 2
    assert plan.message == 0.5
    assert plan.reason.startswith("stages of 3+2+3+3 workers in teams of 4+4+3, layers 0-3; 0-5 | 4-7 | ")
    for count, ending in ((3, "rank 2 computes 2x slower than its peers"), (4, "its peers; and 1 more")):
        slowdowns = {f"w{rank}": 2.0 for rank in range(count)} | {"gone": 9.0}
        reason = make_plan(config_of(), None, view_of(range(6)), slowdowns=slowdowns).reason
        assert reason.endswith(ending)
        assert reason.count("slower") == 3


def test_a_slow_member_gives_away_no_more_layers_than_the_others_have_room_for():
    config = config_of(4, stages=2)
    profile = replace(model_of([3.0, 1.0, 1.0, 1.0]), unit_elements=(2**26,) * 4)
    slowdowns = {"w0": 2.0}
    assert make_plan(config, None, view_of(range(2)), profile, slowdowns).layers == ((0,), (1, 2, 3))
    assert make_plan(config, None, view_of(range(2)), replace(profile, limit_gib=2.0), slowdowns).layers[0] == (0, 1)


def test_members_move_to_another_replica_only_if_that_is_worth_it(monkeypatch):
    def ranks_of_teams(worth_moving):
        monkeypatch.setattr(scheduler, "WORTH_MOVING", worth_moving)
        monkeypatch.setattr(scheduler, "SEGMENTS_SIMULATED_MAX", 0)
        return plan_of([0, 1, 4, 5], [1.0] * 16, 32, stages=4, fluid=True).stages

    assert ranks_of_teams(0.5) == ((0, 2), (1, 3), (), ())
    assert ranks_of_teams(2.0) == ((0,), (1,), (3,), (2,))


def test_short_steps_are_timed_like_long_ones():
    costs = [0.015625] * 2
    plan = plan_of(range(2), costs, 1, stages=2)
    parallel = config_of(stages=2).parallelism
    assert step_time(plan, parallel, costs, {}) == 5 / 64
    assert end_of(plan.tasks, plan.stages, costs, parallel.schedule, 1) == 5 / 64


@pytest.mark.parametrize(("ways", "words"), [(3, "layers 0; 0-1; 0-2 | "), (4, "layers 4 ways | ")])
def test_many_different_cuts_are_counted_and_equal_teams_not_listed(ways, words):
    teams = tuple(((2 * team,), (2 * team + 1,)) for team in range(ways))
    layers = [tuple(part) for team in range(ways) for part in (range(team + 1), range(team + 1, 9))]
    stages = tuple(tuple(range(stage, 2 * ways, 2)) for stage in range(2))
    text = scheduler._describe_work(scheduler.Division(teams=teams, layers=(), tasks=()), stages, layers, NO_GROUPS)
    assert f"workers, {words}" in text


def test_replicas_stay_apart_where_one_team_is_no_faster():
    assert plan_of(range(6), [1.0] * 9, 8, stages=3, fluid=True).teams == ((0, 1, 2), (3, 4, 5))


def test_a_policy_with_a_schedule_of_its_own_changes_only_that_setting():
    config = config_of(stages=2, schedule=Schedule.SPLIT)
    assert scheduler.Policy(make_plan=make_plan).config(config) == config
    with_gpipe = scheduler.Policy(make_plan=make_plan, schedule=Schedule.GPIPE).config(config)
    assert with_gpipe == config_of(stages=2, schedule=Schedule.GPIPE)


def test_a_layer_of_a_single_tick_is_computed_backward_too():
    plan = plan_of(range(2), [1.0] * 2, 2, stages=2)
    segments, early = segments_of(plan.tasks, plan.stages, [0, 1], [1, 1], 1)
    rules = schedule_limits(Schedule.SPLIT, plan.stages, [0, 1], early, 1)
    assert len(PipelineSimulation(segments, 2, rules).run()[1]) == 3 * 4


def test_only_a_group_with_a_later_round_has_warmup_segments():
    tasks = route([(0, 1, 2, 3, 4)] * 2 + [(0, 2, 4, 4, 4)] * 2, [(0,), (1,)], [1.0] * 4)
    assert segments_of(tasks, [(0,), (1,)], [0, 1], [1] * 4, 2)[1] == {(0, 0): 2, (1, 0): 2}
