"""Live members that can't reach each other all reconnect, and one that stays unreachable is evicted."""

from support.virtual import World

from elaswave.control.primary.failures import RECONNECTS_MAX
from elaswave.control.protocol.messages import Suspect
from elaswave.core.views import WorkerViews


def complain(world, by, about):
    world.say(by, Suspect(worker_id=about, why="the connection was closed"))


def job_of_two_nodes():
    world = World()
    a, b = world.node(workers=2), world.node(workers=2)
    world.run_until(lambda: world.view(a) is not None and len(world.view(a).members) == 4)
    return world, a, b


def test_live_members_that_cannot_reach_each_other_reconnect():
    world, a, b = job_of_two_nodes()
    before = world.view(a)
    complain(world, world.ids(a)[0], world.ids(b)[0])
    took_s = world.run_until(lambda: world.view(b).epoch > before.epoch)
    after = world.view(b)
    assert took_s < world.timeouts.suspicion_s
    assert after.worker_ids() == before.worker_ids()
    assert after.relinks == 1
    assert after.reason == "connections to rank 2 broke"
    course = WorkerViews(current=before, entered_epoch=before.epoch, is_recovered=True)
    assert course.note_received(after) == after.epoch, "everybody enters it at once"


def test_a_complaint_about_a_dying_worker_causes_no_reconnect():
    world, a, b = job_of_two_nodes()
    world.run(10.0)  # what counts is the age of a complaint, not of the job
    victim = world.ids(b)[0]
    complain(world, world.ids(a)[0], victim)
    world.run(world.timeouts.reconnect_s / 2)
    world.kill(victim)
    world.run(5.0)
    assert [len(view.members) for _, view in world.published][-1] == 3
    assert world.view(a).relinks == 0


def test_one_side_of_a_partial_partition_is_evicted():
    world, a, b = job_of_two_nodes()
    left, right = world.ids(a), world.ids(b)
    for _ in range(RECONNECTS_MAX + 1):
        assert len(world.view(a).members) == 4
        epoch = world.view(a).epoch
        for one, other in zip(left, right, strict=True):
            complain(world, one, other)
            complain(world, other, one)
        world.run_until(lambda before=epoch: world.view(a).epoch > before)
    assert world.view(a).worker_ids() == tuple(left), "the node that leads stays"
    assert "others cannot reach it" in world.view(a).reason


def test_old_complaints_expire():
    world, a, b = job_of_two_nodes()
    for turn in range(1, RECONNECTS_MAX + 3):
        complain(world, world.ids(a)[0], world.ids(b)[0])
        world.run_until(lambda turn=turn: world.view(a).relinks == turn)
        world.run(60.0)
    assert len(world.view(a).members) == 4
