"""--nnodes is an upper limit: a node beyond it is refused at once, and the replacement of a lost node never is."""

from dataclasses import replace

import pytest
from support.virtual import World, formed

from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import Terms
from elaswave.errors import RefusedError

TERMS = Terms(max_nodes=2, started="20260131-235959", folder="/runs/20260131-235959-none")


def full(hosts=(None, None)):
    """A job that was started for two nodes, and has them."""
    return formed(hosts=hosts, max_nodes=2, seeds=2, limits=JobLimits(min_nodes=2, terms=TERMS))


def test_a_node_beyond_the_limit_is_refused_at_once_with_the_job_and_a_remedy():
    world, (first, second) = full()
    view, third = world.view(first), world.node(2, max_nodes=2)
    assert world.run_until(lambda: third in world.ended) < 1.0
    told = str(world.ended[third])
    assert isinstance(world.ended[third], RefusedError)
    assert "another job runs at h0:7000" in told
    assert "it has 2 nodes, and its --nnodes allows no more" in told
    assert "That job started at 2026-01-31 23:59:59 UTC, its agent is process 101, " in told
    assert "its run folder /runs/20260131-235959-none" in told
    assert "--rdzv-endpoint=h0:7001" in told
    assert "--nnodes=1:8" in told
    world.run(5)
    assert world.view(first) == world.view(second) == view


def test_a_start_for_one_node_does_not_join_a_job_that_would_take_it():
    world, _ = formed(1, 1)
    second = world.node(1, max_nodes=1)
    world.run_until(lambda: second in world.ended, limit_s=1)
    assert "it has 1 node, and --nnodes of this node allows at most 1" in str(world.ended[second])


def test_a_start_is_refused_while_the_script_of_the_first_still_prepares():
    world = World(limits=JobLimits(terms=Terms(max_nodes=1)))
    first = world.node(0, max_nodes=1)
    world.cores[first].workers.expected_workers = 2
    world.run(1)
    second = world.node(2, max_nodes=1)
    world.run_until(lambda: second in world.ended, limit_s=1)
    assert world.view(first) is None
    assert first not in world.ended


@pytest.mark.parametrize("fate", ["killed", "killed beside the primary", "stopped", "cut off"])
def test_the_replacement_of_a_lost_node_waits_until_its_slot_is_free(fate: str):
    world, (first, second) = full(("a", "a" if "beside" in fate else "b"))
    if fate == "stopped":
        world.sleep(second)
    elif fate == "cut off":
        world.partition([first], [second])
    else:
        world.kill_node(second)
    third = world.node(2, max_nodes=2)
    world.run_until(
        lambda: world.view(third) is not None and world.view(third).rank_of(world.ids(third)[0]) is not None
    )
    assert third not in world.ended
    assert {member.node_id for member in world.view(first).members} == {first, third}


def test_a_slot_is_free_as_soon_as_its_node_says_that_it_leaves():
    world, (_, second) = full()
    world.cores[second].workers.leave(world.now)
    world.cores[second].advance(world.now)
    world.run(0.1)
    third = world.node(2, max_nodes=2)
    world.run_until(lambda: world.view(third) is not None)
    assert third not in world.ended


def test_a_job_that_is_being_stopped_takes_nobody_in():
    world, (first,) = formed(1, max_nodes=1, limits=JobLimits(terms=Terms(max_nodes=1)))
    world.cores[first].workers.leave(world.now)
    second = world.node(2, max_nodes=1)
    world.run_until(lambda: second in world.ended, limit_s=1)
    assert isinstance(world.ended[second], RefusedError)


def test_a_node_that_restarts_takes_its_own_slot():
    world, (_, second) = full()
    world.sleep(second)
    again = world.node(2, host=world.cores[second].entry.host_id, max_nodes=2)
    old, new = world.cores[second].entry, world.cores[again].entry
    world.cores[again].entry = replace(new, pid=old.pid, started_ticks=old.started_ticks)
    world.run_until(lambda: world.cores[again].index is not None, limit_s=0.5)


def test_the_limit_outlives_the_primary():
    world, (first, second) = full()
    third = world.node(2, max_nodes=9)
    world.run_until(lambda: third in world.ended, limit_s=1)
    world.kill_node(first)
    late = world.node(2, max_nodes=9)
    world.run_until(lambda: world.view(late) is not None)
    another = world.node(2, max_nodes=9)
    world.run_until(lambda: another in world.ended, limit_s=1)
    assert world.primaries == [second]
    assert "it has 2 nodes, and its --nnodes allows no more" in str(world.ended[another])


def test_an_admitted_node_is_never_refused_by_the_next_primary():
    world, nodes = formed(3, 1, max_nodes=3, limits=JobLimits(min_nodes=3, terms=Terms(max_nodes=3)))
    world.run(1)
    world.kill_node(nodes[0])
    world.run(10)
    assert not world.ended
    assert world.view(nodes[1]).ranks() == world.view(nodes[2]).ranks() == (1, 2)
