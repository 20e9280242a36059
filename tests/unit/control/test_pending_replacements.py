"""Every member knows which of the missing ranks will be filled, and learns of a change without a new view."""

from support.virtual import formed

from elaswave.control.protocol.messages import Coming, NewView
from elaswave.launch.worker.node_client import NodeClientCore


def beliefs_of(world, worker_id):
    """What its client has told after each of its messages, from the first view that lacks a rank."""
    client = NodeClientCore(worker_id)
    beliefs = []
    for message in world.workers[worker_id].messages:
        client.handle(message)
        if isinstance(message, Coming | NewView) and client.view.epoch > 1:
            beliefs.append(client.coming_ranks)
    return beliefs


def retire(world, name, *local_ranks):
    world.cores[name].workers.set_retired(frozenset(local_ranks))
    world.run(0.5)


def test_a_replacement_is_pending_from_the_failure_until_the_launcher_gives_up():
    world, (first, second) = formed(2, 2)
    survivors = [*world.ids(first), world.ids(second)[1]]
    world.kill(world.ids(second)[0])
    world.run(5)
    assert [beliefs_of(world, survivor) for survivor in survivors] == [[(2,)]] * 3
    retire(world, second, 0)
    assert [beliefs_of(world, survivor) for survivor in survivors] == [[(2,), ()]] * 3
    assert world.view(first).epoch == 2


def test_of_two_lost_ranks_of_a_node_only_the_one_that_gets_a_process_is_pending():
    world, (first, second) = formed(2, 2)
    for worker_id in world.ids(second):
        world.kill(worker_id)
    world.run(0.5)
    retire(world, second, 0)
    world.worker(second, 1)
    world.run(0.5)
    assert beliefs_of(world, world.ids(first)[0]) == [(2, 3), (3,), ()]
    assert world.view(first).ranks() == (0, 1, 3)


def test_a_local_rank_that_is_retired_before_the_view_of_its_loss_hides_no_other():
    world, (first, second) = formed(2, 2)
    victim, next_victim = world.ids(second)
    world.kill(victim)
    world.run(0.5)
    retire(world, second, 1)
    world.kill(next_victim)
    world.run(0.5)
    assert beliefs_of(world, world.ids(first)[0]) == [(2,), (2,)]


def test_a_leaving_node_has_no_pending_replacement_and_a_new_node_fills_its_rank():
    world, (first, second) = formed(2, 1)
    world.kill(world.ids(second)[0])
    world.run(0.5)
    world.cores[second].workers.leave(world.now)
    world.run(0.5)
    world.node(1, late=1)
    world.run(2)
    assert beliefs_of(world, world.ids(first)[0]) == [(1,), (), (1,)]
    assert world.view(first).epoch == 2


def test_a_new_primary_reports_that_the_old_ones_node_sends_no_replacement():
    world, (first, second, third) = formed(3, 1)
    world.kill(world.ids(first)[0])
    world.run(0.5)
    world.kill_node(first)
    world.run(30)
    for name in (second, third):
        assert beliefs_of(world, world.ids(name)[0]) == [(0,), ()]
        assert world.view(name).epoch == 2
