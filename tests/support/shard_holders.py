"""The workers of a layout in one process, with real shards and snapshots, taken through the parts of a step."""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from support.fake_group import FakeNetwork
from support.rules import decaying

from elaswave.base.ranges import Range
from elaswave.base.tensor_blocks import ShardSlot
from elaswave.config import Snapshot
from elaswave.engines.pipeline.recovery import reports as recovery_reports
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.interleaved_layout import Layout, cut
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshot_ring import LostState, RestorePlan, ShardOffer, choose, holders
from elaswave.state.zero.snapshots import Lend, ShardSnapshot, Snapshots
from elaswave.state.zero.stepper import Update

UNITS = (1000, 300, 2)
SIZE = sum(UNITS)
LAYOUT = cut(UNITS, 3, chunk=64)
DECAYED = ((0, 500), (1000, 1100))
RULES = {
    name: decaying(partial(make, weight_decay=0.1), DECAYED, SIZE, lambda step: 0.01 / step)
    for name, make in {"torch's AdamW": torch.optim.AdamW, "our AdamW": AdamW}.items()
}
WEIGHTS: Any = SimpleNamespace(
    table=SimpleNamespace(unit_bounds=((0, 1000), (1000, 1300), (1300, SIZE))), dtype=torch.float32
)
SETTINGS = Snapshot()


def pick(flat: torch.Tensor, ranges: Sequence[Range]) -> torch.Tensor:
    return torch.cat([flat[start:stop] for start, stop in ranges] or [flat[:0]])


def flip(state: ShardSlot) -> None:
    state.tensors[MASTER].view(torch.int32)[1] ^= 1 << 20


class Members:
    """Workers that have the state before the first step in their shards and snapshots.

    Args:
        inexact: the snapshots, as (shard, holder), that get whole states.

    Attributes:
        reported: the damage that recoveries have told of, as (shard, version, whether at its owner).
    """

    def __init__(
        self,
        *,
        copies: int = 2,
        layout: Layout = LAYOUT,
        rule: str = "our AdamW",
        inexact: Collection[tuple[int, int]] = (),
    ) -> None:
        self.layout = layout
        self.rule = RULES[rule]
        self.inexact = frozenset(inexact)
        self.reported: list[tuple[int, int, bool]] = []
        self.optimizers = [ShardedOptimizer(self.rule, ranges) for ranges in layout.shards]
        for optimizer in self.optimizers:
            optimizer.initialise([pick(torch.linspace(-1, 1, SIZE), optimizer.ranges)])
        self.connect(copies)

    def connect(self, copies: int = 2) -> None:
        """Make new links and snapshots, and fill these, as after a change of layout."""
        size = self.layout.num_shards
        self.network = FakeNetwork([f"w{index}" for index in range(size)])
        table = holders(["one"] * size, copies) if size > 1 else ((0,),)
        self.shards = [
            LocalShards(
                layout_number=4,
                index=index,
                layout=self.layout,
                optimizer=self.optimizers[index],
                snapshots=Snapshots(group, layout_epoch=4, holders=table, make_snapshot=self._make_snapshot),
                is_verified=True,
                inexact=self.inexact,
            )
            for index, group in enumerate(self.network.groups)
        ]
        for shards in self.shards:
            shards.snapshots.start_state(shards.optimizer.state())
        for shards in self.shards:
            shards.snapshots.finish()
        (version,) = self.optimizers[0].versions
        self._record(version, [shards.digest(shards.index, version) for shards in self.shards])

    def _make_snapshot(self, shard: int) -> ShardSnapshot:
        return ShardSnapshot(self.layout.ranges(shard), self.rule.schema.kinds, self.rule)

    def _record(self, version: int, digests: Sequence[int]) -> None:
        for shards in self.shards:
            shards.record_digests(version, digests)

    def copies(self) -> list[ShardSnapshot]:
        return [copy for shards in self.shards for copy in shards.snapshots.copies.values()]

    def send_updates(self, version: int, *, adjusted: bool = False, lend: Lend = lambda _: None) -> None:
        """Give the holders the updates; `adjusted`: these start from other weights than those of the version before."""
        gradient = torch.randn(SIZE, generator=torch.Generator().manual_seed(version))
        for shards in self.shards:
            rows = [pick(gradient, shards.optimizer.ranges)]
            rows += [shards.optimizer.state().tensors[MASTER] / 2] if adjusted else []
            shards.update = Update(version=version, rows=rows, scale=0.5, scalars={"scale.changes": version})
        self.network.together([partial(shards.snapshots.send_update, shards.update, lend) for shards in self.shards])

    def pass_barrier(self, member: int, version: int) -> None:
        self.shards[member].decided = version

    def step_shard(self, member: int) -> int | None:
        """Return the new digest; None if the shard was damaged."""
        digests = self.shards[member].step(WEIGHTS, SETTINGS)
        return None if digests is None else digests.state

    def parts(self, version: int, **how: Any) -> list[Callable[[], object]]:
        """Return a step as calls in order, between any two of which members may die."""
        members = range(len(self.shards))
        return [
            partial(self.send_updates, version, **how),
            *(
                part
                for member in members
                for part in (partial(self.pass_barrier, member, version), partial(self.step_shard, member))
            ),
            lambda: self.inexact and self.network.together([shards.send_state_to_inexact for shards in self.shards]),
            lambda: self._record(version, [shards.digest(shards.index, version) for shards in self.shards]),
            *(shards.update_snapshots for shards in self.shards),
        ]

    def step(self, version: int, **how: Any) -> None:
        for part in self.parts(version, **how):
            part()

    def recover(self, *survivors: int) -> RestorePlan | LostState:
        """Let some members, or all, complete or drop the open step, and return what they would restore."""
        alive = [self.shards[member] for member in survivors] or self.shards
        rows: list[Any] = []
        offers: dict[str, list[ShardOffer]] = {}

        def gather(group: None, row: Any) -> list[Any]:
            rows.append(row)
            self.network.let_others_run()
            return rows

        def roll_forward(shards: LocalShards) -> None:
            member: Any = SimpleNamespace(world=lambda: None, recorder=None, config=SimpleNamespace(snapshot=SETTINGS))
            state: Any = SimpleNamespace(kept_shards=lambda: [shards])
            damaged = recovery_reports.roll_forward(member, WEIGHTS, state)
            offers[f"w{shards.index}"] = [offer for offer in shards.offers() if offer not in damaged]

        def report(recorder: None, shard: int, version: int, *, is_owner: bool) -> None:
            self.reported.append((shard, version, is_owner))

        with patch.multiple(recovery_reports, gather_json=gather, report_damaged=report):
            self.network.together([partial(roll_forward, shards) for shards in alive])
        return choose(offers)

    def check(self, version: int) -> None:
        """Check that every snapshot has the bits of its owner."""
        for shards in self.shards:
            for shard, copy in shards.snapshots.copies.items():
                assert is_same(copy.state(version), self.optimizers[shard].state(version))


def is_same(state: ShardSlot, other: ShardSlot) -> bool:
    return torch.equal(state.raw, other.raw) and state.scalars == other.scalars
