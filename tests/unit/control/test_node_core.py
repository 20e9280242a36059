"""Whole nodes in virtual time: forming, losing, joining, failing over, and stopping when cut off."""

from dataclasses import replace

import pytest
from support.virtual import World, formed

from elaswave.base.topology import LEASES_FOLDER
from elaswave.control.detector import Timeouts
from elaswave.control.node.core import RIVAL_GRACE_S, ClosePeer, ToPeer
from elaswave.control.node.failover import Dial
from elaswave.control.primary import coordinator
from elaswave.control.primary.actions import Published, Send
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import (
    Activate,
    Bye,
    Claim,
    Depart,
    LeaveSoon,
    NewView,
    NodeWelcome,
    Resend,
    Roster,
    Spares,
    Turned,
    apply_delta,
)
from elaswave.errors import Fenced, LaunchError


def seen_by(world, worker_id):
    """The last view of a worker, from the messages it got."""
    view = None
    for message in world.workers[worker_id].messages:
        if isinstance(message, NewView):
            view = apply_delta(view, message)
    return view


def test_nodes_meet_at_the_seed_and_form():
    world, (first, second) = formed()
    assert world.primaries == [first]
    view = world.view(second)
    assert view == world.view(first)
    assert view.ranks() == (0, 1, 2, 3)
    assert [m.node_id for m in view.members] == [first, first, second, second]
    assert all(seen_by(world, w) == view for w in view.worker_ids())


def test_a_job_does_not_form_before_all_expected_workers_are_there():
    world = World(limits=JobLimits(min_nodes=2))
    world.node(2)
    world.run(5)
    assert world.published == []
    world.node(2)
    world.run(1)
    assert len(world.published) == 1


def test_a_job_that_does_not_form_in_time_ends_with_what_was_missing():
    world = World(limits=JobLimits(min_nodes=2))
    name = world.node(2)
    world.run_until(lambda: name in world.ended, limit_s=200)
    assert isinstance(world.ended[name], LaunchError)
    assert "1 of 2 nodes" in str(world.ended[name])


def test_workers_that_take_long_to_start_do_not_end_the_job():
    world = World(limits=JobLimits(min_nodes=2))
    wait_s = world.timeouts.wait_for_workers_s
    first, second = world.node(2, late=1), world.node(2, late=2)
    loading = world.worker(first, 1, joins=False), world.worker(second, 0, joins=False)
    world.cores[second].workers.expect(world.now, "e" * 12, 1)  # it still imports
    world.run(3 * wait_s)
    assert not world.ended
    assert f"1 of 4 workers are here (node {first}: 1 of 2, 1 starting" in world.cores[first].waits_for
    for worker in loading:
        world.join(worker)
    world.run(wait_s)
    assert not world.ended
    world.worker(second, 1)
    world.run(1)
    assert len(world.view(first).members) == 4
    assert world.cores[first].waits_for == ""


def test_a_paused_job_waits_for_a_replacement_that_loads_and_not_for_a_missing_one():
    world, (name,) = formed(1, 2, limits=JobLimits(min_workers=2))
    wait_s = world.timeouts.wait_for_workers_s
    world.kill(world.ids(name)[1])
    successor = world.worker(name, 1, joins=False)
    world.run(3 * wait_s)
    assert not world.ended
    world.kill(successor)
    world.run(wait_s + 1)
    assert "it needs 2" in str(world.ended[name])
    assert "elasticity.wait_for_workers_s" in str(world.ended[name])


def test_workers_that_never_get_ready_end_the_job():
    world = World(limits=JobLimits(), timeouts=Timeouts(suspicion_s=1.0, heartbeat_s=0.2, start_timeout_s=200))
    name = world.node(1, late=1)
    worker = world.worker(name, 0, joins=False)
    world.run(199)
    assert not world.ended
    world.run(1.1)
    assert world.workers[worker].dead
    world.worker(name, 0, joins=False)
    world.run(2)
    assert "waited 200 s for workers" in str(world.ended[name])
    assert "elasticity.start_timeout_s" in str(world.ended[name])


def test_a_loss_is_published_within_milliseconds():
    world, (first, second) = formed()
    victim = world.ids(second)[0]
    world.kill(victim)
    taken_s = world.run_until(lambda: world.view(first).epoch == 2)
    assert taken_s < 0.02
    assert world.view(first).ranks() == (0, 1, 3)
    assert "lost rank 2" in world.view(first).reason
    assert victim not in world.view(first).departed


def test_two_losses_at_once_share_a_view():
    world, (first, second) = formed()
    world.kill(world.ids(first)[1])
    world.kill(world.ids(second)[1])
    world.run(0.5)
    assert world.view(first).epoch == 2
    assert world.view(second).ranks() == (0, 2)


def test_a_replacement_takes_the_rank_of_the_one_it_replaces():
    world, (first, second) = formed(nodes=2, workers=3)
    world.kill(world.ids(second)[0])
    world.kill(world.ids(second)[0])
    world.run(0.2)
    later = world.worker(second, 1)
    world.run(0.2)
    assert world.view(first).rank_of(later) == 4
    last = world.worker(second, 0)
    world.run(0.2)
    assert world.view(first).rank_of(last) == 3


def test_scale_out_appends_ranks():
    world, (first, _) = formed()
    third = world.node(2)
    world.run_until(lambda: len(world.view(first).members) == 6)
    assert world.view(first).ranks() == (0, 1, 2, 3, 4, 5)
    world.run(0.1)
    assert world.view(third) == world.view(first)
    assert world.view(third).epoch == 2


def test_a_spare_takes_the_lost_rank_in_the_view_that_reports_the_loss():
    world, (first, second) = formed(spares=1)
    world.kill(world.ids(second)[0])
    world.run(0.1)
    view = world.view(first)
    assert view.epoch == 2
    assert view.ranks() == (0, 1, 2, 3)
    spare = view.members[2].worker_id
    assert world.workers[spare].saw(Activate)
    assert seen_by(world, spare) == view
    assert world.cores[second].workers.spare_for(world.now, 0) == (view.members[2].pid, spare)


def test_a_worker_that_makes_room_is_replaced_in_one_view_and_nobody_is_interrupted():
    world, (first, second) = formed(spares=1)
    leaver = world.view(first).members[2]
    assert [message.ready for message in world.workers[leaver.worker_id].saw(Spares)] == [1]
    world.say(leaver.worker_id, Depart(replace=True))
    world.run(0.3)
    view = world.view(first)
    assert view.epoch == 2
    assert view.ranks() == (0, 1, 2, 3)
    assert view.departed == {leaver.worker_id}
    assert view.members[2].node_id == second
    stays = world.workers[view.members[3].worker_id]
    assert stays.saw(Spares)[-1].ready == 0
    world.say(view.members[3].worker_id, Depart(replace=True))
    world.run(0.3)
    assert world.view(first).ranks() == (0, 1, 2), "the launcher starts another one"


def test_a_planned_leave_interrupts_nobody():
    world, (first, second) = formed()
    world.cores[second].workers.leave(world.now)
    world.run(0.1)
    leavers = world.ids(second)
    assert all(world.workers[w].saw(LeaveSoon) for w in leavers)
    assert world.view(first).epoch == 1
    for worker in leavers:
        world.depart(worker)
    world.run(0.2)
    assert world.view(first).ranks() == (0, 1)
    assert world.view(first).departed == set(leavers)
    assert world.cores[second].workers.has_left


def test_too_few_workers_pause_the_job_until_others_come():
    world, (first, second) = formed(limits=JobLimits(min_nodes=2, min_workers=4))
    world.kill(world.ids(second)[0])
    world.run(0.2)
    assert world.view(first).paused
    world.worker(second, 0)
    world.run(0.2)
    assert not world.view(first).paused
    world.run(200)
    assert not world.ended


def test_a_paused_job_ends_after_the_wait():
    world, (first, second) = formed(limits=JobLimits(min_nodes=2, min_workers=4))
    world.kill(world.ids(second)[0])
    world.run_until(lambda: len(world.ended) == 2, limit_s=200)
    assert "3 workers are left, and it needs 4" in str(world.ended[second])
    assert world.workers[world.view(first).members[0].worker_id].saw(Turned)


def test_finishing_empties_the_view_and_dismisses_spares():
    world, (first, second) = formed(spares=1)
    members = world.view(first).worker_ids()
    for worker in members:
        world.finish(worker)
    world.run(0.5)
    assert world.cores[first].finished
    assert world.cores[second].finished
    assert world.view(second).departed == set(members)
    spares = [w for w in world.workers.values() if w.worker_id not in members]
    assert all(spare.saw(Turned) for spare in spares)


def test_nobody_is_replaced_once_somebody_has_finished():
    world, (first, second) = formed()
    world.finish(world.ids(first)[0])
    world.run(0.2)
    assert world.view(second).finished
    late = world.worker(second, 5)
    world.run(0.2)
    assert world.view(second).rank_of(late) is None
    assert "last step" in world.workers[late].saw(Turned)[0].reason


def test_a_hung_worker_is_dropped_within_the_lease():
    world, (first, second) = formed()
    victim = world.ids(second)[1]
    world.hang(victim)
    taken_s = world.run_until(lambda: world.view(first).epoch == 2)
    assert taken_s <= world.timeouts.suspicion_s + 0.1
    assert world.view(first).rank_of(victim) is None
    assert world.workers[victim].saw(Turned)
    assert world.workers[victim].dead


def test_a_standby_takes_over_when_the_primary_is_killed():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"])
    world.kill_node(first)
    taken_s = world.run_until(lambda: world.view(third).epoch > 1)
    assert taken_s < 0.2
    assert world.primaries == [second]
    assert world.view(third) == world.view(second)
    assert world.view(third).ranks() == (2, 3, 4, 5)
    assert world.view(third).term == 1
    assert not world.ended


@pytest.mark.parametrize("victim", [0, 2], ids=["the primary", "another"])
@pytest.mark.parametrize("fate", ["ends on the same host", "ends", "is cut off"])
def test_a_view_tells_how_long_a_lost_node_has_been_silent(victim, fate, monkeypatch):
    published = []
    monkeypatch.setattr(coordinator, "Published", lambda *fields: published.append(Published(*fields)) or published[-1])
    world, nodes = formed(nodes=3, hosts=list("aaa" if "same host" in fate else "abc"))
    world.run(5.03)
    lost = nodes[victim]
    lost_workers = {member.worker_id for member in world.view(lost).members if member.node_id == lost}
    if fate == "is cut off":
        world.partition([lost], [node for node in nodes if node != lost])
    else:
        world.kill_node(lost)
    taken_s = world.run_until(lambda: world.view(nodes[1]).epoch > 1)
    (silent_s,) = (action.silent_s for action in published if action.view == world.view(nodes[1]))
    assert silent_s.keys() == lost_workers
    assert all(
        taken_s - 0.02 <= seconds <= taken_s + 1.25 * world.timeouts.heartbeat_s for seconds in silent_s.values()
    )


def test_a_primary_that_signs_off_is_replaced_at_once():
    world, (first, second) = formed(hosts=["a", "a"])
    world.cores[first].sign_off(world.now)
    assert [one.message for one in world.cores[first].actions if isinstance(one, ToPeer)] == [Bye()]
    world.cores[second].on_primary_message(world.now, Bye())
    assert world.cores[second].coordinator is not None


def test_a_node_that_searches_follows_whoever_says_that_it_leads():
    world, there = World(limits=JobLimits(min_nodes=2)), ("h", 4711)
    core = world.cores[world.node(1)]
    core.on_peer_message(world.now, 99, "h", Claim(node_id="f" * 12, address=there, lineage="l", epoch=3))
    assert [action.address for action in core.actions if isinstance(action, Dial)] == [there]


def test_a_primary_that_yields_follows_the_one_it_yields_to():
    world, (first, second, _) = formed(nodes=3)
    core, there = world.cores[first], ("h", 4711)
    claim = replace(core.coordinator.claim(there), node_id=second, epoch=core.view.epoch + 1)
    core.on_peer_message(world.now, 99, "h", claim)
    assert core.coordinator is None
    assert [action.address for action in core.actions if isinstance(action, Dial)] == [there]


def test_two_nodes_of_one_host_survive_the_primary():
    world, (first, second) = formed(hosts=["a", "a"])
    world.kill_node(first)
    taken_s = world.run_until(lambda: world.view(second).epoch > 1)
    assert taken_s < 0.2
    assert world.view(second).ranks() == (2, 3)


def test_the_next_standby_takes_over_from_the_second_primary():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"])
    world.kill_node(first)
    world.run(1)
    world.kill_node(second)
    world.run(1)
    assert world.primaries == [third]
    assert world.view(third).ranks() == (4, 5)
    assert world.view(third).term == 2


def test_a_takeover_that_changes_no_membership_changes_no_view():
    world = World(limits=JobLimits(min_nodes=2))
    first, second, third = world.node(0, host="a"), world.node(2, host="a"), world.node(2, host="a")
    world.run_until(lambda: world.view(third) is not None)
    world.kill_node(first)
    world.run(200)
    assert world.primaries == [second]
    assert world.view(third).epoch == 1
    assert not world.ended


def test_the_members_decide_which_configuration_is_right_after_a_takeover():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"])
    world.kill(world.ids(second)[0])
    world.run(0.2)
    world.kill_node(first)
    wrong = world.worker(second, 0, digest="d")
    world.run(1)
    assert world.workers[wrong].saw(Turned)
    assert world.view(third).ranks() == (3, 4, 5)
    assert world.ids(third) == [m.worker_id for m in world.view(third).members if m.node_id == third]


def test_a_death_during_the_takeover_is_not_lost():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"])
    world.kill_node(first)
    world.kill(world.ids(third)[0])
    world.run(2)
    assert world.view(second).ranks() == (2, 3, 5)


def test_a_promoted_primary_of_a_healthy_majority_goes_on_after_the_lease():
    world, (first, second, third) = formed(nodes=3)
    world.kill_node(first)
    world.run_until(lambda: world.view(third).epoch > 1, limit_s=5)
    assert world.view(second).ranks() == (2, 3, 4, 5)
    assert "cut off rank 0" in world.view(second).reason


def test_a_minority_stops_and_the_majority_goes_on():
    world, (first, second, third) = formed(nodes=3)
    world.partition([first], [second, third])
    world.run(10)
    assert isinstance(world.ended[first], Fenced)
    assert world.ids(first) == []
    assert world.view(second) == world.view(third)
    assert world.view(second).ranks() == (2, 3, 4, 5)
    assert len(world.primaries) == 1


@pytest.mark.parametrize("shared", [True, False])
def test_of_two_halves_only_the_one_with_the_witness_goes_on(shared):
    world, (first, second) = formed(shared_storage=shared)
    world.partition([first], [second])
    world.run(10)
    alive = [name for name in (first, second) if world.ids(name)]
    assert len(alive) == int(shared)
    for name in {first, second} - set(alive):
        assert isinstance(world.ended[name], Fenced)
    if not shared:
        assert "witness" in str(world.ended[first])


def test_a_short_partition_changes_nothing():
    world, (first, second) = formed()
    world.partition([first], [second])
    world.run(0.5)
    world.heal()
    world.run(3)
    assert world.view(second).epoch == 1
    assert not world.ended


def test_a_death_while_the_new_primary_has_not_answered_is_reported_afterwards():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"])
    world.kill_node(first)
    world.run_until(lambda: world.cores[second].coordinator is not None)
    world.partition([second], [third])
    victim = world.ids(third)[0]
    world.kill(victim)
    world.run(0.3)
    world.heal()
    world.run(1)
    assert world.view(second).rank_of(victim) is None
    assert world.view(third) == world.view(second)


def test_a_late_node_finds_the_primary_that_has_moved():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"], seeds=3)
    world.kill_node(first)
    world.run(1)
    late = world.node(2)
    world.run_until(lambda: len(world.view(third).members) == 6)
    world.run(0.1)
    assert world.view(late) == world.view(second) == world.view(third)


def test_the_last_seed_starts_the_job_when_it_is_alone():
    world = World(seeds=3, limits=JobLimits(min_nodes=1))
    first, second, third = world.node(1), world.node(1), world.node(1)
    for name in (first, second):
        world.kill_node(name)
    world.run_until(lambda: world.view(third) is not None)


def test_a_worker_with_another_configuration_is_refused_and_the_job_stays():
    world, (first, second) = formed()
    world.kill(world.ids(second)[0])
    other = world.worker(second, 0, digest="d")
    world.run(0.5)
    turned = world.workers[other].saw(Turned)[0]
    assert "another configuration" in turned.reason
    assert turned.worker_id == other
    assert world.view(first).rank_of(other) is None
    old = world.worker(second, 0, torch="2.6")
    world.run(0.5)
    assert "torch 2.6" in world.workers[old].saw(Turned)[0].reason


def test_a_stopped_primary_is_replaced_and_steps_down_when_it_resumes():
    world, (first, second, _) = formed(nodes=3)
    world.sleep(first)
    world.run(5)
    assert world.view(second).ranks() == (2, 3, 4, 5)
    world.awake(first)
    world.run(5)
    assert world.ids(first) == []
    assert world.primaries == [second]


def test_a_new_primary_that_was_stopped_listens_anew():
    """What it would decide at once, it has to decide without those who could not reach it meanwhile."""
    world, (first, second, third) = formed(nodes=3)
    world.kill_node(first)
    world.run_until(lambda: world.cores[second].coordinator is not None)
    for name in (second, third):
        world.sleep(name)
    world.kill(world.ids(second)[0])
    world.run(10)
    for name in (second, third):
        world.awake(name)
    world.run(0.9 * world.timeouts.takeover_s)
    assert len(world.published) == 1
    world.run(world.timeouts.takeover_s)
    assert world.view(third).ranks() == (3, 4, 5)


def test_a_node_that_was_suspended_restarts_all_timeouts():
    world, (first, second, third) = formed(nodes=3)
    for name in (first, second, third):
        world.sleep(name)
    world.run(10)
    for name in (first, second, third):
        world.awake(name)
    world.run(5)
    assert world.view(third).epoch == 1
    assert not world.ended
    assert all(len(world.ids(name)) == 2 for name in (first, second, third))


def test_nodes_of_a_finished_job_do_not_mind_the_end_of_the_primary():
    world, (first, second) = formed()
    for worker in world.view(first).worker_ids():
        world.finish(worker)
    world.run(0.5)
    world.kill_node(first)
    world.run(60)
    assert world.cores[second].finished
    assert not world.ended


def test_epochs_always_increase():
    world, (first, second, third) = formed(nodes=3, hosts=["a", "a", "a"], spares=1)
    for name in (second, first, third):
        world.kill(world.ids(name)[0])
        world.run(0.3)
    world.kill_node(first)
    world.run(1)
    world.kill(world.ids(third)[0])
    world.run(1)
    epochs = [view.epoch for _, view in world.published]
    assert epochs == sorted(set(epochs))


@pytest.mark.parametrize("shared", [True, False])
def test_newcomers_do_not_outvote_members_who_do_not_know_of_them(shared):
    """Nodes that come to the smaller side of a cut, before it is noticed, must not make that the larger one."""
    world, names = formed(nodes=5, workers=1, shared_storage=shared)
    world.partition(names[:2], names[2:])
    late = [world.node(2, host="late") for _ in range(2)]
    world.partition([*names[:2], *late], names[2:])
    world.run(8)
    leading = [name for name in world.primaries if world.view(name).members]
    assert len(leading) == 1
    assert shared or leading[0] in names[2:]


def test_members_that_fall_silent_one_by_one_are_not_outvoted():
    """A side that is the smaller one must not become the larger one of what it has left after each loss."""
    world, names = formed(nodes=5, workers=1, shared_storage=False)
    world.partition(names[:2], names[2:])
    coordinator = world.cores[names[0]].coordinator
    for delay_s, name in zip((0.0, 0.0, 0.1), names[2:], strict=True):
        coordinator._registry.nodes[name].heard_at = world.now + delay_s
    world.run(8)
    assert all(isinstance(world.ended.get(name), Fenced) for name in names[:2])
    (leader,) = world.primaries
    assert leader in names[2:]


def test_a_view_is_settled_once_most_have_seen_it():
    world, (first, *_) = formed(nodes=3, workers=1)
    world.node(1)
    world.run_until(lambda: world.view(first).epoch == 2)
    assert world.cores[first].coordinator.replicated.roster.electorate == frozenset(world.view(first).worker_ids()[:3])
    world.run(2 * world.timeouts.heartbeat_s)
    assert world.cores[first].coordinator.replicated.roster.electorate == frozenset()


def test_a_primary_that_was_held_up_reads_before_it_judges():
    """What arrived meanwhile is read before the clock is looked at; the pause was nobody else's silence."""
    world, (first, *_) = formed(nodes=3, workers=1)
    core = world.cores[first]
    world.now += 5 * world.timeouts.suspicion_s
    for peer in list(core._peers):
        world.now += 2 * world.timeouts.loss_coalesce_s
        core.on_peer_message(world.now, peer, "h", Resend())
    assert core.error is None
    assert [view.epoch for _, view in world.published] == [1]
    assert not any(isinstance(action, Published | ClosePeer) for action in core.actions)


@pytest.mark.parametrize("shared", [True, False])
def test_the_smaller_side_does_not_count_those_it_is_about_to_miss(shared):
    """A cut shows in one node after the other; the first silence must not be judged before the last."""
    world, names = formed(nodes=5, workers=1, shared_storage=shared)
    world.run(0.13)
    world.partition(names[:2], names[2:])
    coordinator = world.cores[names[0]].coordinator
    for delay_s, name in zip((-0.3, -0.2, 0.0), names[2:], strict=True):
        coordinator._registry.nodes[name].heard_at = world.now + delay_s
    world.run(8)
    (leader,) = world.primaries
    assert leader in names[2:]
    assert len(world.view(leader).members) == 3


def test_a_primary_that_has_to_wait_for_others_does_not_spin():
    """A loss that is due, and a newer view that is heard of only now: nothing is due before the others have come."""
    world, (first, second, _) = formed(nodes=3, workers=1)
    world.kill(world.ids(first)[0])
    coordinator, hello = world.cores[first].coordinator, world.cores[second].hello()
    newer = replace(hello, view=replace(hello.view, epoch=hello.view.epoch + 5))
    coordinator.disconnected(world.now, world.view(first).members[2].node_id)
    coordinator.connected(world.now, newer, "h")
    coordinator.tick(world.now)
    assert coordinator.next_deadline() == world.now + world.timeouts.takeover_s


@pytest.mark.parametrize(
    ("known", "order"), [(True, [NodeWelcome, NewView, Roster]), (False, [NodeWelcome, Roster, NewView])]
)
def test_a_dropped_node_gets_the_newest_view_before_it_learns_of_the_witness(known, order):
    """And no newcomer has a view without knowing of which life of the job."""
    world, (first, second, third) = formed(nodes=3, workers=1)
    hello = world.cores[third].hello()
    world.partition([first, second], [third])
    world.run_until(lambda: len(world.view(first).members) == 2)
    back = hello if known else replace(hello, view=None, roster=None)
    actions = world.cores[first].coordinator.connected(world.now, back, "h")
    actions += world.cores[first].coordinator.tick(world.now + 0.01)
    told = [action.message for action in actions if isinstance(action, Send) and action.node_id == third]
    kinds = [type(message) for message in told if type(message) in order]
    assert list(dict.fromkeys(kinds)) == order


def test_a_job_gives_way_to_another_of_its_name_that_has_come_further():
    world, (name,) = formed(1)
    for node_id, epoch in (("a" * 12, 0), ("b" * 12, 9)):
        assert name not in world.ended
        claim = Claim(node_id=node_id, address=("10.0.0.9", 29400), lineage="another", epoch=epoch)
        world.cores[name].on_peer_message(world.now, 99, "10.0.0.9", claim)
        world.run(0.1)
    assert "another job of this name already runs, with its coordinator at 10.0.0.9:29400" in str(world.ended[name])


@pytest.mark.parametrize("has_lease", [False, True])
def test_all_nodes_give_way_but_with_a_checkpoint_folder_only_to_a_job_that_has_not_lost_it(has_lease):
    world, names = formed(3)
    primary = next(core for core in world.cores.values() if core.coordinator is not None)
    claim = Claim(node_id="b" * 12, address=("10.0.0.9", 29400), lineage="another", epoch=9)
    if has_lease:
        primary.view.members[0].address[LEASES_FOLDER] = True
        primary.on_peer_message(world.now, 99, "10.0.0.9", claim)
        world.run(RIVAL_GRACE_S + 1)
        assert not world.ended
    primary.on_peer_message(world.now, 99, "10.0.0.9", claim)
    world.run(0.5)
    assert all("another job of this name" in str(world.ended[name]) for name in names)
