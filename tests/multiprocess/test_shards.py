"""Real processes: shards, copies and restores through a death right behind a step's barrier and through a join."""

import functools
import signal
from dataclasses import asdict

import pytest
import torch
from support.optimizing import step_shard
from support.ranks import Rank, start
from support.rules import decaying

from elaswave.base.ranges import CHUNK
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.errors import PeerLost
from elaswave.state.numerics.digests import combine, digest
from elaswave.state.zero.interleaved_layout import Layout, cut, route
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.remap import Part, Remap
from elaswave.state.zero.snapshot_ring import RestorePlan, ShardOffer, choose, holders
from elaswave.state.zero.snapshots import ShardSnapshot, Snapshots
from elaswave.state.zero.stepper import Update

LAYERS = (500_000, 400_123, 300_000, 77)
SIZE = sum(LAYERS)
DECAYED = ((0, 450_000), (500_000, 800_000))
MAKE = functools.partial(torch.optim.AdamW, weight_decay=0.1)
RULE = decaying(MAKE, DECAYED, SIZE, 0.01)
VICTIM, JOINER, FATAL_STEP = 2, 4, 3
SCALE = 0.5


def pick(flat: torch.Tensor, ranges) -> torch.Tensor:
    return torch.cat([flat[a:b] for a, b in ranges])


def gradient(step: int) -> torch.Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(step))


class Held:
    """A rank's shard and copies in one layout."""

    def __init__(self, group: Group) -> None:
        self.epoch, self.index = group.epoch, group.rank
        self.layout: Layout = cut(LAYERS, group.size)
        self.optimizer = ShardedOptimizer(RULE, self.layout.ranges(self.index))
        table = holders(["one"] * group.size, 2)
        self.snapshots = Snapshots(group, layout_epoch=self.epoch, holders=table, make_snapshot=self.copy)

    def copy(self, shard: int) -> ShardSnapshot:
        ranges = self.layout.ranges(shard)
        return ShardSnapshot(ranges, RULE.schema.kinds, RULE)

    def apply_update(self) -> None:
        for copy in self.snapshots.copies.values():
            if copy.update is not None and copy.update.version > copy.versions[0]:
                copy.apply_update()

    def offers(self) -> list[ShardOffer]:
        own = [
            ShardOffer(
                layout_epoch=self.epoch, num_shards=self.layout.num_shards, shard=self.index, version=v, owner=True
            )
            for v in self.optimizer.versions
        ]
        return [*own, *self.snapshots.offers(())]

    def parts(self, version: int) -> dict[int, Part]:
        found = {
            shard: Part(ranges=copy.ranges, tensors=copy.state(version).tensors)
            for shard, copy in self.snapshots.copies.items()
            if version in copy.versions
        }
        if version in self.optimizer.versions:
            found[self.index] = Part(ranges=self.optimizer.ranges, tensors=self.optimizer.state(version).tensors)
        return found

    def digest(self) -> int:
        return digest(self.optimizer.ranges, self.optimizer.state().tensors)


def restore(group: Group, old: Held | None) -> tuple[Held, int]:
    """Agree on what is left, and move it into the layout of the group. Returns also the bytes received."""
    scalars = {v: dict(old.optimizer.state(v).scalars) for v in old.optimizer.versions} if old else {}
    row = {"offers": [asdict(h) for h in old.offers()] if old else [], "scalars": scalars}
    rows = gather_json(group, row)
    offers = {w: [ShardOffer(**h) for h in row["offers"]] for w, row in zip(group.members, rows, strict=True)}
    decision = choose(offers)
    assert isinstance(decision, RestorePlan)
    held = Held(group)
    before = cut(LAYERS, len(decision.holders))
    slot = held.optimizer.staging()
    plan = route(before, held.layout, decision.holders, group.members)
    target = Part(ranges=held.optimizer.ranges, tensors=slot.tensors)
    remap = Remap(group, plan, old.parts(decision.version) if old else {}, target).start()
    remap.finish()
    scalars = next(row["scalars"][key] for row in rows for key in row["scalars"] if int(key) == decision.version)
    held.optimizer.adopt(decision.version, scalars)
    held.snapshots.start_state(held.optimizer.state())
    held.snapshots.finish()
    return held, remap.bytes_received


def train(me: Rank, held: Held, last: int, *, repeat: bool) -> None:
    """Holders `repeat` each step, or get the new state, as those do that round differently."""
    for step in range(held.optimizer.versions[0] + 1, last + 1):
        update = Update(version=step, rows=[pick(gradient(step), held.optimizer.ranges)], scale=SCALE)
        held.snapshots.send_update(update, lambda _: None)
        me.communicator.group("world").barrier()
        if step == FATAL_STEP and me.rank == VICTIM:
            me.tell(decided=True)
            signal.pause()
        held.optimizer.step(update)
        if repeat:
            held.apply_update()
        else:
            held.snapshots.start_state(held.optimizer.state())
        me.communicator.poll()
        held.snapshots.finish()


def train_until_lost(me: Rank, held: Held, *, repeat: bool) -> None:
    train(me, held, FATAL_STEP, repeat=repeat)
    me.communicator.wait(lambda: False)


def reference() -> int:
    """Digest after seven steps of one worker."""
    optimizer = ShardedOptimizer(RULE, ((0, SIZE),))
    optimizer.initialise([torch.linspace(-1, 1, SIZE)])
    for step in range(1, 8):
        step_shard(optimizer, gradient(step), SCALE)
    return digest(optimizer.ranges, optimizer.state().tensors)


def body(me: Rank, *, repeat: bool) -> dict:
    torch.set_num_threads(1)  # a fork has none of the threads that its parent may have started
    held, received, expected = None, [], None
    if me.rank == JOINER:
        expected = reference()
    else:
        group = me.enter()
        held = Held(group)
        held.optimizer.initialise([pick(torch.linspace(-1, 1, SIZE), held.optimizer.ranges)])
        held.snapshots.start_state(held.optimizer.state())
        held.snapshots.finish()
        with pytest.raises(PeerLost):
            train_until_lost(me, held, repeat=repeat)
        held.snapshots.stop_transfer()
        held.apply_update()
        if held.optimizer.versions != (FATAL_STEP,):  # it has missed the end of the barrier
            step_shard(held.optimizer, pick(gradient(FATAL_STEP), held.optimizer.ranges), SCALE)
        held, moved = restore(me.enter(), held)
        assert held.optimizer.versions == (FATAL_STEP,)
        received.append(moved)
        train(me, held, 5, repeat=repeat)
        me.tell(settled=True)
    held, moved = restore(me.enter(), held)
    received.append(moved)
    train(me, held, 7, repeat=repeat)
    copies = {shard: digest(copy.ranges, copy.state(7).tensors) for shard, copy in held.snapshots.copies.items()}
    return {"digest": held.digest(), "copies": copies, "received": received, "expected": expected}


@pytest.mark.parametrize(("repeat", "transport"), [(True, "auto"), (True, "shm"), (False, "auto"), (True, "tcp")])
def test_a_death_behind_the_barrier_and_a_join_leave_every_bit(transport: str, *, repeat: bool) -> None:
    with start(5, functools.partial(body, repeat=repeat), transport=transport) as ranks:
        ranks.view(range(4))
        assert ranks.read(VICTIM) == {"decided": True}
        ranks.kill(VICTIM)
        ranks.view([0, 1, 3])
        for rank in (0, 1, 3):
            assert ranks.read(rank) == {"settled": True}
        members = [0, 1, 3, JOINER]
        ranks.view(members)
        results = [ranks.result(rank) for rank in members]
    digests = [result["digest"] for result in results]
    assert combine(digests) == results[3]["expected"]
    for result in results:
        assert all(value == digests[int(shard)] for shard, value in result["copies"].items())
    # neighbours have copies of all that was lost, but for a chunk per layer; the joiner receives exactly its shard
    assert all(result["received"][0] <= 12 * CHUNK * len(LAYERS) for result in results[:3])
    assert results[3]["received"] == [12 * cut(LAYERS, 4).size(3)]
