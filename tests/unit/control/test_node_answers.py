"""What a node answers its launcher about its workers, and what it passes on to the primary."""

from support.virtual import World

from elaswave.base.topology import View, ViewMember
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import AFTER_TRAINING, Join, Pulse, WorkerHello


def two_members_and_a_spare() -> NodeWorkers:
    workers = NodeWorkers(expected_workers=2, timeouts=Timeouts(), is_stopped=lambda _: False)
    for name in "abs":
        workers.connected(0.0, WorkerHello(version=1, worker_id=name, local_rank=None, spare=name == "s"), ord(name))
    members = []
    for rank, name in enumerate("ab"):
        workers.on_message(0.0, name, Join())
        members.append(ViewMember(rank=rank, worker_id=name, node_id="n", host_id="h", pid=ord(name)))
    workers.view_arrived(0.0, View(epoch=1, members=tuple(members), reason=""), None)
    return workers


def test_spares_and_unknown_processes_have_no_local_rank():
    workers = two_members_and_a_spare()
    assert [name for name in "absx" if workers.has_local_rank(name)] == ["a", "b"]


def test_the_last_step_of_the_training_in_which_a_worker_died_is_known_once_another_has_ended_it():
    workers = two_members_and_a_spare()
    workers.death_sign(1.0, "a", Evidence.EXIT)
    workers.on_message(1.0, "b", Pulse(step=8, stage="forward"))
    assert workers.final_step_after("a") is None
    for step in (9, 20):  # the second is of a later training
        workers.on_message(2.0, "b", Pulse(step=step, stage=AFTER_TRAINING))
        assert workers.final_step_after("a") == 9
    assert workers.final_step_after("b") is None


def test_a_node_that_renews_the_wait_for_workers_keeps_the_job_from_ending():
    world = World(limits=JobLimits(min_nodes=2))
    name = world.node(1)
    for _ in range(3):
        world.run(0.6 * world.timeouts.wait_for_workers_s)
        world.cores[name].renew_wait(world.now)
    assert not world.ended
    world.run_until(lambda: name in world.ended, limit_s=200)
