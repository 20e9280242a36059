"""Snapshots follow their owners bit by bit in one version, and an interrupted transfer spoils nothing."""

from concurrent.futures import Future, ThreadPoolExecutor
from threading import current_thread
from unittest.mock import Mock

import pytest
import torch
from support.shard_holders import RULES, SIZE, UNITS, Members, flip, is_same
from torch.multiprocessing.reductions import StorageWeakRef

from elaswave.errors import PeerLost
from elaswave.state.numerics.digests import combine, digest
from elaswave.state.zero import snapshot_ring, snapshots
from elaswave.state.zero.interleaved_layout import cut

ALL_INEXACT = [(shard, holder) for shard in range(3) for holder in range(3) if shard != holder]
INEXACT = {"alike": [], "one differs": [(0, 1), (2, 1), (1, 0), (1, 2)], "all differ": ALL_INEXACT}


@pytest.mark.parametrize("adjusted", [False, True])
@pytest.mark.parametrize("inexact", INEXACT)
@pytest.mark.parametrize("rule", RULES)
def test_snapshots_have_the_bits_of_their_owners_at_every_step(rule: str, inexact: str, adjusted: bool):
    members = Members(rule=rule, inexact=INEXACT[inexact])
    members.check(0)
    for version in range(1, 6):
        members.step(version, adjusted=adjusted)
        members.check(version)
        assert all(copy.versions[0] == version and copy.update is None for copy in members.copies())
        assert members.optimizers[0].state().scalars["scale.changes"] == version


@pytest.mark.parametrize("inexact", INEXACT)
def test_snapshots_may_begin_in_the_middle_of_a_run(inexact: str):
    members = Members(inexact=INEXACT[inexact])
    for version in (1, 2):
        members.step(version)
    members.connect()
    members.check(2)
    members.step(3)
    members.check(3)


def test_shards_and_snapshots_have_one_version_in_the_same_memory():
    members = Members()
    states = [*members.optimizers, *members.copies()]
    memory = [state.state(0).raw.data_ptr() for state in states]
    for version in (1, 2, 3):
        members.step(version)
        assert {state.versions for state in states} == {(version,)}
        assert [state.state(version).raw.data_ptr() for state in states] == memory
    assert not any("other_slot" in vars(copy) for copy in members.copies())


def test_a_whole_state_stays_beside_the_one_before_until_that_is_freed():
    members = Members(inexact=ALL_INEXACT)
    for version in (1, 2, 3):
        members.step(version)
        assert {copy.versions for copy in members.copies()} == {(version, version - 1)}
    for copy in members.copies():
        older = StorageWeakRef(copy.state(2).raw.untyped_storage())
        copy.drop_older()
        assert copy.versions == (3,)
        assert older.expired()
    members.step(4)
    members.check(4)


def test_half_of_a_state_leaves_the_version_before():
    members = Members(inexact=ALL_INEXACT)
    members.step(1)
    before = members.optimizers[0].state().raw.clone()
    members.send_updates(2)
    for shards in members.shards:
        members.pass_barrier(shards.index, 2)
        members.step_shard(shards.index)
        shards.snapshots.start_state(shards.optimizer.state())
    members.network.lost = {0}
    for shards in members.shards[1:]:
        with pytest.raises(PeerLost):
            shards.snapshots.finish()
        copies = shards.snapshots.copies
        assert (copies[0].versions, copies[3 - shards.index].versions) == ((1,), (2, 1))
        assert torch.equal(copies[0].state(1).raw, before)
        copies[0].apply_update()
        assert is_same(copies[0].state(2), members.optimizers[0].state(2))


@pytest.mark.parametrize("inexact", INEXACT)
def test_half_of_an_update_leaves_the_version_before(inexact: str):
    members = Members(inexact=INEXACT[inexact])
    members.step(1)
    members.network.lost = {0}
    with pytest.raises(PeerLost):
        members.send_updates(2)
    assert members.recover(1, 2).version == 1
    members.check(1)


@pytest.mark.parametrize("inexact", INEXACT)
def test_a_step_that_is_dropped_leaves_nothing_in_the_snapshots(inexact: str):
    members = Members(inexact=INEXACT[inexact])
    members.send_updates(1, adjusted=True)
    for shards in members.shards:
        shards.snapshots.resume_at(0, shards.snapshots.holders)
    assert {(copy.versions, copy.update) for copy in members.copies()} == {((0,), None)}
    healthy = Members()
    for version in (1, 2):
        members.step(version)
        healthy.step(version)
        members.check(version)
    assert is_same(members.optimizers[0].state(), healthy.optimizers[0].state())


def test_a_state_of_a_step_that_is_dropped_is_dropped():
    members = Members(inexact=ALL_INEXACT)
    members.step(1)
    for shards in members.shards:
        shards.snapshots.resume_at(0, shards.snapshots.holders)
    assert {copy.versions for copy in members.copies()} == {(0,)}


@pytest.mark.parametrize("num_lent", [0, 5, 12])
def test_updates_arrive_in_lent_memory_as_far_as_it_goes(num_lent: int):
    members = Members()
    lent: list[torch.Tensor] = []

    def lend(size: int) -> torch.Tensor | None:
        if len(lent) == num_lent:
            return None
        lent.append(torch.full((size,), torch.nan))
        return lent[-1]

    send, *rest = members.parts(1, adjusted=True, lend=lend)
    send()
    rows = {row.data_ptr() for copy in members.copies() for row in copy.update.rows}
    assert len(rows) == 12
    assert len(rows & {row.data_ptr() for row in lent}) == num_lent
    for part in rest:
        part()
    members.check(1)


def test_only_holders_that_round_differently_get_more_than_the_gradient():
    sent = {}
    for name, inexact in INEXACT.items():
        members = Members(inexact=inexact)
        before = members.network.bytes
        members.step(1)
        states = sum(members.optimizers[shard].state().raw.nbytes for shard, _ in inexact)
        sent[name] = members.network.bytes - before
        assert sent[name] == 2 * 4 * SIZE + states
        assert sum(shards.snapshots.bytes_sent for shards in members.shards) == members.network.bytes
    assert 4 * sent["alike"] <= sent["all differ"] < 4.5 * sent["alike"]


def test_digests_of_snapshots_and_owners_add_up_to_the_same_whole():
    members = Members()
    members.step(1)
    owners = [digest(optimizer.ranges, optimizer.state(1).tensors) for optimizer in members.optimizers]
    copies = {shard: shards.snapshot_digest(shard, 1) for shards in members.shards for shard in shards.snapshots.copies}
    assert [copies[shard] for shard in range(3)] == owners
    assert combine(owners) == combine(copies.values())


@pytest.mark.parametrize("inexact", INEXACT)
def test_empty_shards_travel_too(inexact: str):
    members = Members(layout=cut([40], 3, chunk=64), inexact=INEXACT[inexact])
    assert 0 in [members.layout.size(shard) for shard in range(3)]
    members.check(0)
    members.step(1)
    members.check(1)


def test_two_versions_are_not_sent_at_once():
    shards = Members().shards[0]
    shards.snapshots.start_state(shards.optimizer.state())
    with pytest.raises(ValueError, match="still being sent"):
        shards.snapshots.start_state(shards.optimizer.state())


@pytest.mark.parametrize("adjusted", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_the_only_worker_has_a_snapshot_of_itself_in_other_memory(rule: str, adjusted: bool):
    members = Members(layout=cut(UNITS, 1), rule=rule)
    (shards,) = members.shards
    for version in (1, 2, 3):
        members.step(version, adjusted=adjusted)
        members.check(version)
    assert members.network.posted == 0
    assert shards.snapshots.bytes_sent == 0
    assert [(offer.shard, offer.version, offer.owner) for offer in shards.offers()] == [(0, 3, True), (0, 3, False)]
    flip(shards.optimizer.state())
    assert shards.snapshot_digest(0, 3) == shards.digests[3][0] != shards.digest(0, 3)


def test_a_thread_digests_the_snapshots_for_a_scrub(monkeypatch: pytest.MonkeyPatch):
    members = Members()
    members.step(1)
    holder = members.shards[0]
    flip(holder.snapshots.copies[2].state(1))
    threads = []
    monkeypatch.setattr(snapshots, "digest", lambda *given: threads.append(current_thread()) or digest(*given))
    with ThreadPoolExecutor(1) as thread:
        for copy in 2 * [*holder.snapshots.copies.values()]:
            copy.begin_digest(1, thread)
    assert holder.damaged_snapshots(1) == [2]
    assert len(threads) == 2
    assert current_thread() not in threads


def test_a_scrub_does_not_wait_for_a_thread_that_has_other_work():
    members = Members()
    members.step(1)
    holder = members.shards[0]
    flip(holder.snapshots.copies[1].state(1))
    for copy in holder.snapshots.copies.values():
        copy.begin_digest(1, Mock(submit=lambda *_: Future()))
    assert holder.damaged_snapshots(1) == [1]


@pytest.mark.parametrize(("hosts", "copies"), [("aaaabbbb", 2), ("aaaaab", 2), ("abcd", 3), ("ab", 2), ("aab", 0)])
def test_updates_reach_each_holder_by_hops_that_both_ends_know_and_enter_each_host_once(hosts: str, copies: int):
    holders = snapshot_ring.holders(hosts, copies)
    waiting = [
        snapshots.Snapshots(Mock(rank=rank, size=len(hosts)), layout_epoch=1, holders=holders, make_snapshot=Mock).hops(
            hosts
        )
        for rank in range(len(hosts))
    ]
    reached = [[owner] for owner in range(len(hosts))]
    crossings = 0
    while any(waiting):
        due = [hop for rounds in waiting if rounds for hop in rounds[0]]
        met = {hop for hop in due if due.count(hop) == 2}
        assert met, "all members wait for each other"
        for shard, sender, receiver in met:
            assert sender in reached[shard]
            reached[shard].append(receiver)
            crossings += hosts[sender] != hosts[receiver]
        remaining = ([[hop for hop in hops if hop not in met] for hops in rounds] for rounds in waiting)
        waiting = [[*filter(None, rounds)] for rounds in remaining]
    assert [sorted(members[1:]) for members in reached] == [*map(sorted, holders)]
    assert crossings == sum(len({hosts[member] for member in members}) - 1 for members in reached)
