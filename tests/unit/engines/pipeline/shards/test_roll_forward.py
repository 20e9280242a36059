"""A recovery completes a step if a survivor has passed its barrier, and never makes a version from a damaged one."""

from functools import cache
from itertools import combinations

import pytest
from support.shard_holders import RULES, UNITS, Members, flip, is_same

from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.snapshot_ring import LostState, RestorePlan

ALL_INEXACT = [(shard, holder) for shard in range(3) for holder in range(3) if shard != holder]


@cache
def healthy(version: int, **how) -> Members:
    adjusted = how.pop("adjusted", False)
    members = Members(**how)
    for step in range(1, version + 1):
        members.step(step, adjusted=adjusted and step > 1)
    return members


def check_restored(members: Members, plan: RestorePlan | LostState, version: int, **how) -> None:
    """Every source of every shard has the bits of a healthy job after this step."""
    assert isinstance(plan, RestorePlan)
    assert plan.version == version
    for shard, workers in enumerate(plan.holders):
        wanted = healthy(version, **how).optimizers[shard].state()
        assert all(is_same(members.shards[int(worker[1:])].state(shard, version), wanted) for worker in workers)


def with_open_step(*, adjusted: bool = False, **how) -> Members:
    """Members that have committed step 1, and have all updates of step 2."""
    members = Members(**how)
    members.step(1)
    members.send_updates(2, adjusted=adjusted)
    return members


@pytest.mark.parametrize("inexact", [[], ALL_INEXACT], ids=["alike", "inexact"])
@pytest.mark.parametrize("copies", [1, 2])
def test_at_every_instant_any_members_may_die_that_have_snapshots_enough(copies: int, inexact):
    for survivors in combinations(range(3), 3 - copies):
        for instant in range(len(Members().parts(2)) + 1):
            members = Members(copies=copies, inexact=inexact)
            members.step(1)
            for part in members.parts(2)[:instant]:
                part()
            has_passed = any(members.shards[member].decided == 2 for member in survivors)
            check_restored(members, members.recover(*survivors), 2 if has_passed else 1)
            assert members.reported == []


@pytest.mark.parametrize("adjusted", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_one_member_behind_the_barrier_takes_all_forward(rule: str, adjusted: bool):
    members = with_open_step(rule=rule, adjusted=adjusted)
    members.pass_barrier(1, 2)
    check_restored(members, members.recover(), 2, rule=rule, adjusted=adjusted)
    members.check(2)


def test_whole_updates_are_dropped_if_nobody_has_passed_the_barrier():
    members = with_open_step()
    check_restored(members, members.recover(), 1)
    assert {state.update for state in (*members.shards, *members.copies())} == {None}


def test_who_has_gone_forward_tells_the_next_recovery():
    members = with_open_step()
    members.pass_barrier(0, 2)
    members.recover(0, 1)  # the third member doesn't hear the answer
    assert members.optimizers[2].versions == (1,)
    check_restored(members, members.recover(1, 2), 2)
    check_restored(members, members.recover(2), 2)


@pytest.mark.parametrize("has_stepped", [False, True])
def test_holders_supply_the_new_version_of_a_damaged_shard(has_stepped: bool):
    members = with_open_step()
    flip(members.optimizers[0].state())
    members.pass_barrier(0, 2)
    if has_stepped:
        assert members.step_shard(0) is None
    plan = members.recover()
    check_restored(members, plan, 2)
    assert plan.holders[0] == ("w1", "w2")
    assert members.reported == ([] if has_stepped else [(0, 1, True)])


def test_a_damaged_snapshot_gets_no_new_version():
    members = with_open_step()
    flip(members.shards[1].snapshots.copies[0].state(1))
    members.pass_barrier(2, 2)
    plan = members.recover(1, 2)
    check_restored(members, plan, 2)
    assert plan.holders[0] == ("w2",)
    assert members.reported == [(0, 1, False)]


def test_a_shard_is_lost_with_its_owner_if_all_its_snapshots_are_damaged():
    members = with_open_step()
    for shards in members.shards[1:]:
        flip(shards.snapshots.copies[0].state(1))
    members.pass_barrier(2, 2)
    assert members.recover(1, 2) == LostState(layout_epoch=4, version=2, shards=(0,))


@pytest.mark.parametrize("num_stepped", range(4))
def test_weights_to_start_from_that_come_from_a_damaged_shard_veto_the_step(num_stepped: int):
    members = Members()
    members.step(1)
    flip(members.optimizers[1].state())
    members.send_updates(2, adjusted=True)
    members.pass_barrier(0, 2)
    for member in range(num_stepped):
        members.pass_barrier(member, 2)
        members.step_shard(member)
    assert members.recover().version == 1
    for shards in members.shards:
        for shard, copy in shards.snapshots.copies.items():
            assert is_same(copy.state(1), healthy(1).optimizers[shard].state())


def test_a_vetoed_step_is_restored_from_the_snapshots_also_when_the_vetoing_member_dies_next():
    members = with_open_step()
    for member in range(3):
        members.pass_barrier(member, 2)
    members.step_shard(0)
    members.optimizers[1].spoil()
    members.shards[1].update = None
    members.shards[1].is_vetoed = True
    plan = members.recover()
    check_restored(members, plan, 1)
    assert plan.holders == (("w1", "w2"), ("w0", "w2"), ("w2", "w0", "w1"))
    check_restored(members, members.recover(0, 2), 1)


def test_what_an_inexact_holder_computes_is_used_only_if_nothing_else_is_left():
    members = with_open_step(inexact=[(0, 1)])
    members.pass_barrier(2, 2)
    assert members.recover().holders[0] == ("w0", "w2")
    assert [offer.shard for offer in members.shards[1].offers() if offer.version == 2 and not offer.is_exact] == [0]
    assert members.recover(1, 2).holders[0] == ("w2",)
    assert members.recover(1).holders[0] == ("w1",)


@pytest.mark.parametrize("adjusted", [False, True])
def test_the_only_worker_repairs_a_flipped_bit_from_its_own_snapshot(adjusted: bool):
    layout = cut(UNITS, 1)
    members = Members(layout=layout)
    members.step(1)
    flip(members.optimizers[0].state())
    members.send_updates(2, adjusted=adjusted)
    members.pass_barrier(0, 2)
    assert members.step_shard(0) is None
    check_restored(members, members.recover(), 1 if adjusted else 2, layout=layout)
