"""Who sends activations to whom, and in which order both ends post their transfers."""

import pytest
from support.planning import plan_of

from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.timetable import Transfer, make_timetable, transfer_order


def transfers(stages, micro_batches, speeds=()):
    costs = [1.0] * stages
    plan = plan_of(range(stages), costs, micro_batches, stages=stages)
    timetable = make_timetable(plan.tasks, plan.stages, costs, Schedule("1f1b"), stages)
    return transfer_order(timetable, plan.tasks, costs, speeds)


def test_activations_go_to_the_next_stage_only():
    assert plan_of(range(3), [1.0] * 3, stages=3).routes() == {(0, 1), (1, 2)}
    assert plan_of(range(3), [1.0] * 3, stages=1).routes() == set()


def test_gradients_return_over_the_edges_that_the_activations_took():
    assert transfers(3, 1) == (
        Transfer(sender=0, receiver=1, micro_batch=0, edge=0, is_gradient=False),
        Transfer(sender=1, receiver=2, micro_batch=0, edge=1, is_gradient=False),
        Transfer(sender=2, receiver=1, micro_batch=0, edge=1, is_gradient=True),
        Transfer(sender=1, receiver=0, micro_batch=0, edge=0, is_gradient=True),
    )


@pytest.mark.parametrize(
    ("speeds", "expected"),
    [
        ((), [(0, False), (1, False), (0, True), (1, True)]),
        ((1.0, 4.0), [(0, False), (0, True), (1, False), (1, True)]),  # the first gradient is ready before time 2
    ],
)
def test_transfers_are_posted_between_their_computation_and_their_use(speeds, expected):
    assert [(transfer.micro_batch, transfer.is_gradient) for transfer in transfers(2, 2, speeds)] == expected
