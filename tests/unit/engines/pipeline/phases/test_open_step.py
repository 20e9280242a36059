"""What is to be computed in an attempt, and by whom."""

from unittest.mock import Mock

from support.planning import config_of, plan_of

from elaswave.base.clock import SystemClock
from elaswave.engines.pipeline.phases.open_step import LocalSchedule, OpenStep
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.plan import Task

COSTS = (1.0,) * 4
PARALLEL = config_of(4, stages=2).parallelism
PLAN = plan_of(range(4), COSTS, 4, stages=2)


def step_of(member: int, tasks: tuple[Task, ...] = PLAN.tasks) -> OpenStep:
    step = OpenStep(SystemClock(), Mock(), Mock())
    step.set_tasks(PLAN, tasks, member, PARALLEL, COSTS)
    return step


def test_a_member_has_the_micro_batches_of_which_it_computes_some_part():
    assert [step_of(member).micro_batches for member in range(4)] == [(0, 2), (0, 2), (1, 3), (1, 3)]
    rest = remaining_tasks(PLAN, {3: [2]}, COSTS)
    assert [step_of(member, rest).micro_batches for member in range(4)] == [(3,), (3,), (), ()]


def test_the_operations_are_those_of_the_tasks():
    for member in range(4):
        step = step_of(member)
        forwards = sorted(op.micro_batch for op in step.local_schedule.operations if op.kind == "F")
        assert tuple(forwards) == step.micro_batches
    assert LocalSchedule(PLAN, (), 0, PARALLEL, COSTS).operations == ()


def test_operations_are_made_again_only_for_other_tasks():
    step = step_of(0)
    before = step.local_schedule.operations
    step.set_tasks(PLAN, PLAN.tasks, 0, PARALLEL, COSTS)
    assert step.local_schedule.operations is before
    step.set_tasks(PLAN, remaining_tasks(PLAN, {3: [2]}, COSTS), 0, PARALLEL, COSTS)
    assert step.local_schedule.operations is not before


def test_all_that_lost_members_were_to_compute_counts_as_begun():
    step = step_of(0)
    step.interrupt(["w0", "w1", "w3"])
    assert not step.computed_passes, "nobody was computing"
    step.is_computing = True
    step.interrupt(["w0", "w1", "w2", "w3", "new"])
    assert not step.computed_passes
    step.interrupt(["w0", "w1", "w3"])
    assert {micro_batch for _, micro_batch, _ in step.computed_passes} == set(step_of(2).micro_batches)


def test_before_the_first_plan_nothing_is_begun():
    step = OpenStep(SystemClock(), Mock(), Mock())
    step.is_computing = True
    step.interrupt(["w0"])
    assert step.computed_passes == set()
    assert step.micro_batches == ()
