"""Copies follow their owners bit by bit, are never behind a committed step, and an interrupted start spoils nothing."""

import functools

import pytest
import torch
from support.fake_group import FakeNetwork
from support.rules import decaying

from elaswave.errors import PeerLost
from elaswave.state.numerics.digests import combine, digest
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.snapshot_ring import RestorePlan, ShardOffer, choose, holders
from elaswave.state.zero.snapshots import ShardSnapshot, Snapshots

LAYOUT = cut([1000, 300, 2], 3, chunk=64)
SIZE = LAYOUT.num_elements
DECAYED = ((0, 500), (1000, 1100))
RULES = {
    name: decaying(functools.partial(make, weight_decay=0.1), DECAYED, SIZE, lambda step: 0.01 / step)
    for name, make in {"torch's AdamW": torch.optim.AdamW, "our AdamW": AdamW}.items()
}
SCALE = 0.5


def pick(flat: torch.Tensor, ranges) -> torch.Tensor:
    return torch.cat([flat[a:b] for a, b in ranges] or [flat[:0]])


class Members:
    """Three workers with their optimizers and pools; copies `repeat` each step, or receive the new state."""

    def __init__(self, *, repeat: bool = False, copies: int = 2, layout=LAYOUT, rule: str = "our AdamW") -> None:
        self.layout, self.repeat, self.rule = layout, repeat, RULES[rule]
        self.optimizers = [ShardedOptimizer(self.rule, layout.ranges(shard)) for shard in range(layout.num_shards)]
        for optimizer in self.optimizers:
            optimizer.initialise(pick(torch.linspace(-1, 1, SIZE), optimizer.ranges))
        self.connect(copies)

    def connect(self, copies: int = 2) -> None:
        """New links and empty pools, as after a change of layout."""
        self.network = FakeNetwork([f"w{i}" for i in range(self.layout.num_shards)])
        table = holders(["one"] * self.layout.num_shards, copies)
        self.all_snapshots = [
            Snapshots(group, layout_epoch=4, holders=table, make_snapshot=self.make_snapshot)
            for group in self.network.groups
        ]

    def make_snapshot(self, shard: int) -> ShardSnapshot:
        ranges = self.layout.ranges(shard)
        return ShardSnapshot(ranges, self.rule.schema.kinds, self.rule)

    def start(self) -> None:
        for snapshots, optimizer in zip(self.all_snapshots, self.optimizers, strict=True):
            snapshots.start_state(optimizer.state())

    def establish(self) -> None:
        self.start()
        self.finish()

    def update(self, version: int, *, shortened: bool = False) -> None:
        """Step, and start to send the update; `shortened`: from other weights than those of the version before."""
        flat = torch.randn(SIZE, generator=torch.Generator().manual_seed(version))
        for snapshots, optimizer in zip(self.all_snapshots, self.optimizers, strict=True):
            rows = [pick(flat, optimizer.ranges)]
            rows += [optimizer.state().tensors["master"] / 2] if shortened else []
            slot = optimizer.step(rows[0], SCALE, *rows[1:])
            slot.scalars = {**slot.scalars, "scale.changes": version}
            snapshots.start_update(version, slot.scalars, torch.stack(rows), SCALE)

    def commit(self) -> None:
        for optimizer in self.optimizers:
            optimizer.commit()

    def renew(self) -> None:
        if self.repeat:
            for snapshots in self.all_snapshots:
                for copy in snapshots.copies.values():
                    copy.apply_update_in_place()
        else:
            self.start()

    def begin_step(self, version: int) -> None:
        """Step, commit, and start to renew the copies."""
        self.update(version)
        self.finish()
        self.commit()
        self.renew()

    def step(self, version: int) -> None:
        self.begin_step(version)
        self.finish()

    def finish(self) -> None:
        for snapshots in self.all_snapshots:
            snapshots.finish()

    def apply_update(self) -> None:
        for snapshots in self.all_snapshots:
            for copy in snapshots.copies.values():
                if copy.has_unapplied_update:
                    copy.apply_update()

    def offer(self, member: int) -> list[ShardOffer]:
        """Everything whole that a member has."""
        return [*self.all_snapshots[member].offers(self.optimizers[member].versions)]

    def check(self, version: int) -> None:
        for snapshots in self.all_snapshots:
            for shard, copy in snapshots.copies.items():
                own, kept = self.optimizers[shard].state(version), copy.state(version)
                assert torch.equal(own.raw, kept.raw)
                assert own.scalars == kept.scalars


def established(**options) -> Members:
    members = Members(**options)
    members.establish()
    return members


@pytest.mark.parametrize("repeat", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_snapshots_have_the_bits_of_their_owners_at_every_step(repeat: bool, rule: str):
    members = established(repeat=repeat, rule=rule)
    members.check(0)
    for version in range(1, 6):
        members.step(version)
        members.check(version)
        assert all(
            copy.versions[0] == version for snapshots in members.all_snapshots for copy in snapshots.copies.values()
        )


@pytest.mark.parametrize("repeat", [False, True])
def test_snapshots_may_begin_in_the_middle_of_a_run(repeat: bool):
    members = established(repeat=repeat)
    for version in (1, 2):
        members.step(version)
    members.connect()
    members.establish()
    members.check(2)
    members.step(3)
    members.check(3)


@pytest.mark.parametrize("shortened", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_a_committed_step_survives_although_none_of_its_state_was_sent(rule: str, shortened: bool):
    members = established(rule=rule)
    members.step(1)
    members.update(2, shortened=shortened)
    members.finish()
    members.commit()
    members.apply_update()
    members.check(2)
    members.check(1)
    for alive in range(3):
        decision = choose({"alone": members.offer(alive)})
        assert isinstance(decision, RestorePlan)
        assert decision.version == 2


def test_a_snapshot_that_has_received_half_of_a_state_catches_up():
    members = established()
    members.step(1)
    members.begin_step(2)
    members.network.lost = {0}
    for snapshots in members.all_snapshots[1:]:
        with pytest.raises(PeerLost):
            snapshots.finish()
    found = [snapshots.copies[0].has_unapplied_update for snapshots in members.all_snapshots[1:]]
    assert found == [True, True]
    assert [
        snapshots.copies[shard].has_unapplied_update
        for snapshots, shard in zip(members.all_snapshots[1:], (2, 1), strict=True)
    ] == [False] * 2
    for snapshots in members.all_snapshots[1:]:
        snapshots.copies[0].apply_update()
        assert snapshots.copies[0].versions == (2, 1)
        assert torch.equal(snapshots.copies[0].state(2).raw, members.optimizers[0].state(2).raw)


@pytest.mark.parametrize("repeat", [False, True])
def test_an_interrupted_update_leaves_the_version_before(repeat: bool):
    members = established(repeat=repeat)
    members.step(1)
    members.update(2)
    members.network.lost = {0}
    for snapshots in members.all_snapshots[1:]:
        with pytest.raises(PeerLost):
            snapshots.finish()
    for snapshots in members.all_snapshots[1:]:
        assert not snapshots.copies[0].has_unapplied_update
        assert torch.equal(snapshots.copies[0].state(1).raw, members.optimizers[0].state(1).raw)
        other = next(shard for shard in snapshots.copies if shard != 0)
        assert snapshots.copies[other].has_unapplied_update
    members.apply_update()
    assert choose({f"w{i}": members.offer(i) for i in (1, 2)}).version == 1


@pytest.mark.parametrize("repeat", [False, True])
@pytest.mark.parametrize("lost", range(3))
def test_at_every_instant_the_last_committed_step_survives_the_loss_of_any_member(repeat: bool, lost: int):
    for instant in range(11):
        members = established(repeat=repeat, copies=1)
        parts = [functools.partial(members.update, 1), members.finish, members.commit, members.renew, members.finish]
        parts += [functools.partial(members.update, 2), *parts[1:]]
        for part in parts[:instant]:
            part()
        alive, committed = {0, 1, 2} - {lost}, members.optimizers[0].committed
        for snapshots in (members.all_snapshots[member] for member in alive):
            snapshots.stop_transfer()
            if lost in snapshots.copies and snapshots.copies[lost].has_unapplied_update:
                snapshots.copies[lost].apply_update()
        decision = choose({f"w{member}": members.offer(member) for member in alive})
        assert isinstance(decision, RestorePlan)
        assert decision.version >= committed


@pytest.mark.parametrize("repeat", [False, True])
@pytest.mark.parametrize("instant", range(5))
def test_a_step_that_is_rolled_back_leaves_nothing_in_the_snapshots(repeat: bool, instant: int):
    members = established(repeat=repeat)
    parts = [functools.partial(members.update, 1, shortened=True), members.finish, members.commit]
    parts.append(members.apply_update if repeat else members.renew)
    for part in parts[:instant]:
        part()
    members.finish()
    for snapshots, optimizer in zip(members.all_snapshots, members.optimizers, strict=True):
        optimizer.select(0)
        snapshots.resume_at(0, snapshots.holders)
        assert [(copy.versions, copy.has_unapplied_update) for copy in snapshots.copies.values()] == [((0,), False)] * 2
    for version in (1, 2):
        members.step(version)
        members.check(version)


@pytest.mark.parametrize("shortened", [False, True])
@pytest.mark.parametrize("rule", RULES)
def test_snapshots_that_repeat_steps_have_a_second_version_only_in_a_recovery(rule: str, shortened: bool):
    members = established(repeat=True, rule=rule)
    renewals = [members.renew, members.apply_update, members.renew, members.establish, members.renew, members.renew]
    for version, renew in enumerate(renewals, 1):
        members.update(version, shortened=shortened)
        members.finish()
        members.commit()
        renew()
        members.check(version)
        for copy in members.all_snapshots[0].copies.values():
            assert copy.versions == ((version,) if renew == members.renew else (version, version - 1))
            assert copy.other_slot.raw.any() == (renew != members.renew)


def test_a_gradient_is_a_third_of_the_bytes_of_a_state():
    sent = {}
    for repeat in (False, True):
        members = established(repeat=repeat)
        before = members.network.bytes
        members.step(1)
        sent[repeat] = members.network.bytes - before
        assert sum(snapshots.bytes_sent for snapshots in members.all_snapshots) == members.network.bytes
    assert sent[True] == 2 * 4 * SIZE
    assert 4 * sent[True] <= sent[False] < 4.5 * sent[True]


def test_digests_of_snapshots_and_owners_add_up_to_the_same_whole():
    members = established(repeat=True)
    members.begin_step(1)
    owners = [digest(o.ranges, o.state(1).tensors) for o in members.optimizers]
    copies = {}
    for snapshots in members.all_snapshots:
        for shard, copy in snapshots.copies.items():
            copies[shard] = digest(copy.ranges, copy.state(1).tensors)
    assert [copies[shard] for shard in range(3)] == owners
    assert combine(owners) == combine(copies.values())


def test_empty_shards_travel_too():
    members = Members(layout=cut([40], 3, chunk=64))
    assert 0 in [members.layout.size(shard) for shard in range(3)]
    members.establish()
    members.check(0)
    members.step(1)
    members.check(1)


def test_two_versions_are_not_sent_at_once():
    members = Members()
    members.start()
    with pytest.raises(ValueError, match="still being sent"):
        members.start()


@pytest.mark.parametrize("repeat", [False, True])
def test_snapshots_that_have_freed_their_previous_version_still_follow_their_owners(repeat):
    members = established(repeat=repeat)
    copies = [(shard, copy) for snapshots in members.all_snapshots for shard, copy in snapshots.copies.items()]
    for version in (1, 2, 3):
        members.step(version)
        for shard, copy in copies:
            copy.free_before(version)
            assert copy.versions == (version,)
            assert torch.equal(copy.state(version).raw, members.optimizers[shard].state().raw)
    members.update(4)
    members.finish()
    for _, copy in copies:
        copy.free_before(3)
        assert copy.has_unapplied_update, "an update that leads further stays"
