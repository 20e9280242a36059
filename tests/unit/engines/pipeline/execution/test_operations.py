"""What each member does, with its messages: both ends agree on every one, and nobody waits for ever."""

from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.planning import jobs, plan_of

from elaswave.base.ranges import within
from elaswave.base.topology import View
from elaswave.communicator.channel import TAG_MAX
from elaswave.config import Config, Schedule
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.execution.executor import Operation, operations
from elaswave.engines.pipeline.layers.messages import SEGMENTS_MAX, TAG_BASE
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.plan import Plan, Segment, Task
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import make_timetable


class Message(NamedTuple):
    """One end of a message: `what` is "<a" or ">a" for an activation, "<g" or ">g" for a gradient."""

    what: str
    peer: int
    tag: int


def messages(op: Operation) -> tuple[list[Message], list[Message]]:
    """What an operation waits for, and what it sends."""
    before, behind = op.tag(op.segment - 1, back=op.kind == "I"), op.tag(op.segment, back=op.kind == "I")
    if op.kind == "F":
        waits, sends = ("<a", op.previous_member, before), (">a", op.next_member, behind)
    elif op.kind == "I":
        waits, sends = ("<g", op.next_member, behind), (">g", op.previous_member if op.sends_gradient else None, before)
    else:
        return [], []
    return tuple([Message(what, peer, tag)] if peer is not None else [] for what, peer, tag in (waits, sends))


def lists_of(
    plan: Plan, tasks: tuple[Task, ...], schedule: Schedule, costs: tuple[float, ...], virtual_stages: int = 1
) -> list[tuple[Operation, ...]]:
    """The operations of every member."""
    order = make_timetable(tasks, plan.stages, costs, schedule, len(plan.worker_ids), virtual_stages)
    return [operations(tasks, ops) for ops in order.ops]


def run(lists: list[tuple[Operation, ...]]) -> int:
    """Run all lists, waiting only for messages; returns how many operations are left when nobody can go on."""
    sent: set[tuple[int, int, int]] = set()
    position, progress = [0] * len(lists), True
    while progress:
        progress = False
        for member, mine in enumerate(lists):
            while position[member] < len(mine):
                waits, sends = messages(mine[position[member]])
                if any((one.peer, member, one.tag) not in sent for one in waits):
                    break
                sent.update((member, one.peer, one.tag) for one in sends)
                position[member] += 1
                progress = True
    return sum(len(mine) - at for mine, at in zip(lists, position, strict=True))


def kept(op: Operation) -> tuple[int, int, int]:
    return op.micro_batch, op.start, op.stop


@settings(max_examples=150, deadline=None)
@given(jobs(), st.data())
def test_every_message_has_two_ends_and_a_tag_of_its_own(job: tuple[Config, View, Profile], data: st.DataObject):
    config, view, profile = job
    plan, parallel = make_plan(config, None, view, profile), config.parallelism
    layers = st.lists(st.integers(0, profile.num_layers - 1), unique=True)
    missing = data.draw(st.dictionaries(st.integers(0, config.micro_batches - 1), layers))
    for tasks in plan.tasks, remaining_tasks(plan, missing, profile.costs):
        lists = lists_of(plan, tasks, parallel.schedule, profile.costs, parallel.virtual_stages)
        assert run(lists) == 0
        ends = [(member, [*map(messages, ops)]) for member, ops in enumerate(lists)]
        sent = [(member, one.peer, one.tag, one.what[1]) for member, ops in ends for _, sends in ops for one in sends]
        received = [
            (one.peer, member, one.tag, one.what[1]) for member, ops in ends for waits, _ in ops for one in waits
        ]
        assert sorted(sent) == sorted(received)
        tags = [tag + extra for *_, tag, what in sent for extra in range(1 + (what == "a"))]
        assert len(set(tags)) == len(tags)
        assert all(TAG_BASE <= tag <= TAG_MAX for tag in tags)
        assert all(member != peer for member, peer, *_ in sent)


@settings(max_examples=150, deadline=None)
@given(jobs(), st.data())
def test_only_missing_gradients_are_computed(job: tuple[Config, View, Profile], data: st.DataObject):
    config, view, profile = job
    plan, parallel = make_plan(config, None, view, profile), config.parallelism
    layers = st.lists(st.integers(0, profile.num_layers - 1), unique=True, min_size=1)
    missing = data.draw(st.dictionaries(st.integers(0, config.micro_batches - 1), layers))
    for tasks in plan.tasks, remaining_tasks(plan, missing, profile.costs):
        added: list[tuple[int, int]] = []
        for ops in lists_of(plan, tasks, parallel.schedule, profile.costs, parallel.virtual_stages):
            for op in ops:
                if op.kind == "F":
                    added += [(op.micro_batch, number) for number in within(op.missing, op.start, op.stop)]
            with_weights = [kept(op) for op in ops if op.kind == "I" and within(op.missing, op.start, op.stop)]
            assert sorted(kept(op) for op in ops if op.kind == "W") == sorted(with_weights)
        wanted = [(task.micro_batch, n) for task in tasks for low, high in task.missing for n in range(low, high)]
        assert sorted(added) == sorted(wanted)


def words(ops: tuple[Operation, ...]) -> str:
    """A list as text: what of which micro-batch, and with whom."""
    found = list[str]()
    for op in ops:
        waits, sends = ([f"{one.what}{op.micro_batch}@{one.peer}" for one in some] for some in messages(op))
        found += [*waits, f"{op.kind}{op.micro_batch}", *sends]
    return " ".join(found)


GOLDEN = {
    Schedule.ONE_F_ONE_B: [
        "F0 >a0@1 F2 >a2@1 <g0@1 I0 W0 <g2@1 I2 W2",
        "<a0@0 F0 I0 >g0@0 W0 <a2@0 F2 I2 >g2@0 W2",
        "F1 >a1@3 F3 >a3@3 <g1@3 I1 W1 <g3@3 I3 W3",
        "<a1@2 F1 I1 >g1@2 W1 <a3@2 F3 I3 >g3@2 W3",
    ],
    Schedule.GPIPE: [
        "F0 >a0@1 F2 >a2@1 <g0@1 I0 W0 <g2@1 I2 W2",
        "<a0@0 F0 <a2@0 F2 I0 >g0@0 W0 I2 >g2@0 W2",
        "F1 >a1@3 F3 >a3@3 <g1@3 I1 W1 <g3@3 I3 W3",
        "<a1@2 F1 <a3@2 F3 I1 >g1@2 W1 I3 >g3@2 W3",
    ],
}


@pytest.mark.parametrize("schedule", GOLDEN, ids=str)
def test_two_pipelines_of_two_stages_with_four_micro_batches(schedule: Schedule):
    costs = (1.0,) * 4
    plan = plan_of(range(4), costs, 4, stages=2)
    assert [words(ops) for ops in lists_of(plan, plan.tasks, schedule, costs)] == GOLDEN[schedule]


def test_two_stages_with_four_micro_batches_and_a_split_backward():
    costs = (1.0,) * 4
    plan = plan_of(range(2), costs, 4, stages=2)
    assert [words(ops) for ops in lists_of(plan, plan.tasks, Schedule.SPLIT, costs)] == [
        "F0 >a0@1 F1 >a1@1 <g0@1 I0 W0 F2 >a2@1 <g1@1 I1 W1 F3 >a3@1 <g2@1 I2 W2 <g3@1 I3 W3",
        "<a0@0 F0 I0 >g0@0 <a1@0 F1 I1 >g1@0 W0 <a2@0 F2 I2 >g2@0 W1 <a3@0 F3 I3 >g3@0 W2 W3",
    ]


def test_only_forwards_below_all_that_is_missing_and_no_messages_back():
    costs = (1.0,) * 6
    plan = plan_of(range(3), costs, 2, stages=3)
    tasks = remaining_tasks(plan, {1: [3, 5]}, costs)
    first, second, third = lists_of(plan, tasks, Schedule.ONE_F_ONE_B, costs)
    assert words(first) == "F1 >a1@1"
    assert words(second) == "<a1@0 F1 >a1@2 <g1@2 I1 W1"
    assert words(third) == "<a1@1 F1 I1 >g1@1 W1"
    assert all(op.missing == ((3, 4), (5, 6)) for op in (*second, *third))


def test_tags_of_the_last_micro_batch_that_there_may_be_are_in_range():
    last = (TAG_MAX - TAG_BASE) // (4 * SEGMENTS_MAX) - 1
    segments = (Segment(member=0, start=0, stop=1), Segment(member=1, start=1, stop=2))
    tasks = (Task(micro_batch=last, segments=segments, missing=((0, 2),)),)
    order = make_timetable(tasks, [(0,), (1,)], (1.0, 1.0), Schedule.ONE_F_ONE_B, 2)
    ends = [[one for op in operations(tasks, ops) for some in messages(op) for one in some] for ops in order.ops]
    tags = [[one.tag for one in some] for some in ends]
    assert tags[0] == tags[1]
    assert all(tag + 1 <= TAG_MAX for tag in tags[0])
