"""The compiled events of a pipeline are those of the readable ones, operation by operation."""

from hypothesis import given, settings
from support.pipeline_simulation import PipelineSimulation
from support.planning import jobs

from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import schedule_limits, segments_of, simulate, ticks_of


@settings(max_examples=150, deadline=None)
@given(jobs())
def test_members_do_the_same_in_the_same_order(job):
    config, view, profile = job
    plan, parallel = make_plan(config, None, view, profile), config.parallelism
    ticks, _ = ticks_of(profile.costs)
    for members, stages in zip(plan.teams, plan.stages_by_team(), strict=True):
        tasks = [task for task in plan.tasks if task.segments[0].member in members]
        segments, early = segments_of(tasks, stages, members, ticks, parallel.virtual_stages)
        rules = schedule_limits(parallel.schedule, stages, members, early, parallel.virtual_stages)
        found = simulate(segments, len(members), rules)
        assert found == PipelineSimulation(segments, len(members), rules).run()
        assert len(found[1]) == 3 * len(segments.member)
