"""Transfers between stages on one communicator without tags, where each send blocks until its receive is posted."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.planning import config_of, jobs, plan_of

from elaswave.base.topology import View
from elaswave.config import Config, Schedule
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.execution.executor import Operation
from elaswave.engines.pipeline.phases.open_step import LocalSchedule
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import Transfer


def needed_by(op: Operation, member: int) -> Transfer | None:
    sender = {"F": op.previous_member, "I": op.next_member, "W": None}[op.kind]
    if sender is None:
        return None
    edge = op.segment - (op.kind == "F")
    return Transfer(sender=sender, receiver=member, micro_batch=op.micro_batch, edge=edge, is_gradient=op.kind == "I")


def sent_by(op: Operation, member: int) -> Transfer | None:
    receiver = {"F": op.next_member, "I": op.previous_member if op.sends_gradient else None, "W": None}[op.kind]
    if receiver is None:
        return None
    edge = op.segment - (op.kind == "I")
    return Transfer(sender=member, receiver=receiver, micro_batch=op.micro_batch, edge=edge, is_gradient=op.kind == "I")


def own_transfers(own: LocalSchedule, member: int) -> list[Transfer]:
    return [transfer for transfer in own.transfers if member in (transfer.sender, transfer.receiver)]


def is_finished(lists: Sequence[Sequence[Operation]], orders: Sequence[Sequence[Transfer]], *, is_eager: bool) -> bool:
    """Run members that do nothing while a transfer is posted; `is_eager`: they post as soon as it is computed.

    Otherwise they post only when they can't compute. A send meets whatever its peer has posted for it.
    """
    ops, queues = [[*reversed(ops)] for ops in lists], [[*reversed(order)] for order in orders]
    computed: set[Transfer | None] = set()
    arrived: set[Transfer | None] = {None}
    posted: dict[int, Transfer] = {}

    def advance(member: int) -> bool:
        if (own := posted.get(member)) is not None:
            other = posted.get(own.receiver)
            if own.sender != member or other is None or other.sender != member:
                return False
            assert own == other, "a receive would get the bytes of another send"
            arrived.add(own)
            del posted[member], posted[own.receiver]
            return True
        can_compute = bool(ops[member]) and needed_by(ops[member][-1], member) in arrived
        if queues[member] and queues[member][-1] in computed and (is_eager or not can_compute):
            posted[member] = queues[member].pop()
            return True
        if can_compute:
            computed.add(sent_by(ops[member].pop(), member))
        return can_compute

    while sum(map(advance, range(len(lists)))):
        pass
    return not (posted or any(ops) or any(queues))


@settings(max_examples=150, deadline=None)
@given(jobs(), st.data())
def test_no_timetable_deadlocks_if_sends_block(job: tuple[Config, View, Profile], data: st.DataObject):
    """Whole steps, also with stragglers; what is left of one after a failure; and the single tasks of rechecks."""
    config, view, profile = job
    slowdowns = data.draw(st.dictionaries(st.sampled_from(view.worker_ids()), st.sampled_from([1.3, 4.0]), max_size=2))
    plan = make_plan(config, None, view, profile, slowdowns)
    layers = st.lists(st.integers(0, profile.num_layers - 1), unique=True)
    missing = data.draw(st.dictionaries(st.integers(0, config.micro_batches - 1), layers))
    members = range(len(plan.worker_ids))
    for tasks in plan.tasks, remaining_tasks(plan, missing, profile.costs), (data.draw(st.sampled_from(plan.tasks)),):
        schedules = [LocalSchedule(plan, tasks, member, config.parallelism, profile.costs) for member in members]
        lists = [own.operations for own in schedules]
        orders = [*map(own_transfers, schedules, members, strict=True)]
        for member, ops, order in zip(members, lists, orders, strict=True):
            ends = [end for op in ops for end in (needed_by(op, member), sent_by(op, member)) if end is not None]
            assert sorted(order, key=repr) == sorted(ends, key=repr)
        assert is_finished(lists, orders, is_eager=True)
        assert is_finished(lists, orders, is_eager=False)


@settings(max_examples=50, deadline=None)
@given(jobs())
def test_a_plan_names_the_routes_of_all_its_transfers(job: tuple[Config, View, Profile]):
    config, view, profile = job
    plan = make_plan(config, None, view, profile)
    members = range(len(plan.worker_ids))
    schedules = [LocalSchedule(plan, plan.tasks, member, config.parallelism, profile.costs) for member in members]
    used = {(one.sender, one.receiver) for own in schedules for one in own.transfers if not one.is_gradient}
    assert plan.routes() == used
    assert plan.has_transfers == bool(used)


def agendas_of_two_stages(costs: tuple[float, float], speeds: tuple[float, ...] = ()) -> list[LocalSchedule]:
    plan = replace(plan_of(range(2), costs, 4, stages=2, fluid=False), speeds=speeds)
    parallelism = config_of(stages=2, schedule=Schedule.ONE_F_ONE_B).parallelism
    return [LocalSchedule(plan, plan.tasks, member, parallelism, costs) for member in range(2)]


def test_members_that_post_in_the_order_of_their_own_operations_would_deadlock():
    """One sends its second activation, while the other sends its first gradient."""
    lists = [own.operations for own in agendas_of_two_stages((1.0, 1.0))]
    orders = [
        [end for op in ops for end in (needed_by(op, member), sent_by(op, member)) if end is not None]
        for member, ops in enumerate(lists)
    ]
    assert not is_finished(lists, orders, is_eager=False)


def test_no_result_waits_for_one_that_began_earlier_and_takes_longer():
    """The first stage's second forward begins before the first backward of the second stage, and ends after it."""
    for schedules in agendas_of_two_stages((9.0, 1.0)), agendas_of_two_stages((1.0, 1.0), speeds=(1 / 9, 1.0)):
        names = [("gradient" if one.is_gradient else "activation", one.micro_batch) for one in schedules[0].transfers]
        assert (("gradient", 0), ("activation", 1)) in pairwise(names)


def idle_share(schedules: Sequence[LocalSchedule], seconds: Callable[[Operation], float], message_s: float) -> float:
    """Return how long the busiest member waits, if its transfers take turns, and each needs both of its ends."""
    members = range(len(schedules))
    ops = [deque(own.operations) for own in schedules]
    transfers = deque(schedules[0].transfers)
    computes_s, transfers_s = [0.0 for _ in members], [0.0 for _ in members]
    computed: dict[Transfer | None, float] = {}
    arrived: dict[Transfer | None, float] = {None: 0.0}
    while any(ops):
        for member, own in enumerate(ops):
            while own and (needed := needed_by(own[0], member)) in arrived:
                op = own.popleft()
                computes_s[member] = max(computes_s[member], arrived[needed]) + seconds(op)
                computed[sent_by(op, member)] = computes_s[member]
        while transfers and transfers[0] in computed:
            one = transfers.popleft()
            arrived[one] = max(computed[one], transfers_s[one.sender], transfers_s[one.receiver]) + message_s
            transfers_s[one.sender] = transfers_s[one.receiver] = arrived[one]
    return 1 - max(sum(map(seconds, own.operations)) for own in schedules) / max(computes_s)


@pytest.mark.parametrize("weights_share", [0.1, 0.5], ids=["compiled", "eager"])
@pytest.mark.parametrize(("blocks", "virtual_stages"), [(80, 4), (80, 5), (48, 4)])
def test_virtual_stages_hardly_wait_however_a_backward_pass_is_divided(
    blocks: int, virtual_stages: int, weights_share: float
):
    costs = (0.01, *[1.0] * blocks, 1.25)
    plan = plan_of(range(4), costs, 64, stages=4, virtual_stages=virtual_stages, fluid=False)
    parallelism = config_of(stages=4, virtual_stages=virtual_stages, schedule=Schedule.ONE_F_ONE_B).parallelism
    schedules = [LocalSchedule(plan, plan.tasks, member, parallelism, costs) for member in range(4)]
    shares = {"F": 1.0, "I": 2 * (1 - weights_share), "W": 2 * weights_share}
    assert idle_share(schedules, lambda op: shares[op.kind] * sum(costs[op.start : op.stop]), message_s=0.3) < 0.02


@pytest.mark.parametrize(("by_nccl", "has_new_routes"), [(True, True), (True, False), (False, True)])
def test_nccl_forms_again_only_if_moved_micro_batches_need_new_connections(by_nccl: bool, has_new_routes: bool):
    before = plan_of(range(4), (1.0, 1.0), 4, stages=2)
    first, *others = before.tasks
    crossing = replace(first, segments=(first.segments[0], others[0].segments[1]))
    better = replace(before, tasks=(crossing if has_new_routes else replace(others[0], micro_batch=0), *others))
    engine = Mock(plan=before)
    engine.member.collective_backend.expects_nccl.return_value = by_nccl
    engine.planner.better_plan.return_value = better
    needs_recovery = PipelineEngine.rebalance(engine) is not None
    assert needs_recovery == (by_nccl and has_new_routes) != (engine.planner.present_plan is better)
