"""Workers that do not fit: their node goes as a whole, and a start that differs in itself ends at once."""

from support.virtual import World, formed

from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import Turned
from elaswave.errors import RefusedError


def test_workers_of_the_first_start_that_all_differ_end_it_with_one_message():
    world = World()
    node = world.node(0)
    world.cores[node].workers.expected_workers = 3
    for rank in range(3):
        world.worker(node, rank, digest=f"data of rank {rank}")
    assert world.run_until(lambda: node in world.ended) < 1
    assert isinstance(world.ended[node], RefusedError)
    world.run(1)
    assert not world.published
    assert not world.ids(node)


def test_nodes_that_differ_end_the_start_on_all_of_them():
    world = World(limits=JobLimits(min_nodes=2))
    first, second = world.node(1, digest="a"), world.node(1, digest="b")
    world.run_until(lambda: {first, second} == world.ended.keys(), limit_s=1.5)
    assert str(world.ended[first]) == str(world.ended[second])


def test_a_start_that_does_not_need_the_node_goes_on_without_it():
    world = World(limits=JobLimits(min_nodes=1))
    first = world.node(0)
    world.cores[first].workers.expected_workers = 2
    world.worker(first, 0)
    world.run(1)
    second = world.node(2, digest="other")
    world.run_until(lambda: second in world.ended, limit_s=1)
    world.worker(first, 1)
    world.run_until(lambda: world.view(first) is not None, limit_s=1)
    assert {member.node_id for member in world.view(first).members} == {first}


def test_an_incompatible_joiner_is_refused_and_the_job_does_not_notice():
    world, _ = formed(1)
    second = world.node(3, digest="other")
    world.run_until(lambda: second in world.ended, limit_s=1)
    told = {turned.reason for worker in world.workers.values() for turned in worker.saw(Turned)}
    assert len(told) == 1
    world.run(5)
    assert len(world.published) == 1


def test_the_state_kept_for_new_workers_is_dropped_when_they_end():
    world, (first,) = formed(1, 1)
    for _ in range(20):
        world.worker(first, 1, torch="3")
        world.run(0.1)
    assert len(world.cores[first].coordinator._admission._checked) <= 2
