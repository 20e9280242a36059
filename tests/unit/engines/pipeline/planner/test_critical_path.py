"""A timetable run by members of other speeds: as simulated at equal ones, also for what is left of a step."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.planning import jobs, plan_of

from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import make_timetable, plan_timetable, step_time_function
from elaswave.lab.simulator.pipeline import Overheads, step_time


@settings(max_examples=100, deadline=None)
@given(jobs(), st.data())
def test_at_equal_speed_a_step_ends_as_simulated_and_never_earlier_at_a_lower_one(job, data):
    config, view, profile = job
    plan, parallel, size = make_plan(config, None, view, profile), config.parallelism, len(view.members)
    layers = st.sets(st.integers(0, profile.num_layers - 1))
    missing = data.draw(st.dictionaries(st.integers(0, config.micro_batches - 1), layers))
    for tasks in (plan.tasks, remaining_tasks(plan, missing, profile.costs)):
        if not tasks:
            continue
        table = make_timetable(tasks, plan.stages, profile.costs, parallel.schedule, size, parallel.virtual_stages)
        ends = step_time_function(table, tasks, profile.costs)
        assert ends([1.0] * size) == pytest.approx(table.finish, rel=1e-5)
        slowdowns = data.draw(st.lists(st.floats(1, 3), min_size=size, max_size=size))
        assert table.finish * (1 - 1e-5) <= ends(slowdowns) <= table.finish * max(slowdowns) * (1 + 1e-5)


@settings(max_examples=50, deadline=None)
@given(jobs(), st.floats(0, 3))
def test_with_messages_a_step_takes_what_the_simulator_says(job, message):
    config, view, profile = job
    plan = make_plan(config, None, view, replace(profile, message=message))
    order = plan_timetable(
        plan, plan.tasks, profile.costs, config.parallelism.schedule, config.parallelism.virtual_stages
    )
    ends = step_time_function(order, plan.tasks, profile.costs, plan.message)
    simulated = step_time(plan, profile, config.parallelism, Overheads(message=message))
    assert ends([1.0] * len(view.members)) == pytest.approx(simulated)


def test_only_members_on_the_critical_path_delay_the_step():
    plan = plan_of(range(4), [1.0, 1.0, 2.0], 8, stages=2)
    table = make_timetable(plan.tasks, plan.stages, [1.0, 1.0, 2.0], Schedule.SPLIT, 4)
    ends = step_time_function(table, plan.tasks, [1.0, 1.0, 2.0])
    assert ends([2.0, 1.0, 1.0, 1.0]) > ends([1.0] * 4)
