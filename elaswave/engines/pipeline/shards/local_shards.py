"""A worker's shard and snapshots in one layout: how they are stepped, digested, and rolled forward after a failure."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch

from elaswave.base.allocation import MMAP_BYTES, scratch
from elaswave.base.ranges import Range
from elaswave.base.tensor_blocks import ShardSlot
from elaswave.config import Snapshot
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.run.events import Recorder
from elaswave.run.telling import tell_error
from elaswave.state.numerics.digests import Digests, combine, digest
from elaswave.state.zero import snapshot_ring
from elaswave.state.zero.interleaved_layout import Layout
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.remap import Part
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshots import Snapshots
from elaswave.state.zero.stepper import Update


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardDigests:
    """A shard's contribution to the digests of the whole state, and per unit of the weights made from it."""

    state: int
    units: tuple[int, ...]


class StepDigests:
    """Adds up the digests of a shard before and after a step, block by block; a device is read once, at the end.

    A failed member doesn't interrupt that read, as a recovery must know whether the overwritten version was damaged.

    Args:
        bounds: the element ranges of all units (a layer's weights, or a tied weight).
        dtype: the dtype of the weights used in computation.
    """

    def __init__(self, bounds: Sequence[Range], dtype: torch.dtype) -> None:
        self._bounds = bounds
        self._starts = [start for start, _ in bounds]
        self._dtype = dtype
        self._digests = Digests()

    def before(self, ranges: Sequence[Range], tensors: Mapping[str, torch.Tensor]) -> None:
        self._digests.add("before", ranges, tensors)

    def after(self, ranges: Sequence[Range], tensors: Mapping[str, torch.Tensor]) -> None:
        """Add a block of the new version to the digest of the state, and its weights to those of their units."""
        # If the weights are computed with in the master's dtype, their digests by unit also serve for the state's.
        others = {name: tensor for name, tensor in tensors.items() if name != MASTER or self._dtype is not tensor.dtype}
        self._digests.add("after", ranges, others)
        weights = tensors[MASTER].to(self._dtype)
        local = 0
        for start, stop in ranges:
            while start < stop:
                unit = bisect_right(self._starts, start) - 1
                size = min(stop, self._bounds[unit][1]) - start
                self._digests.add(unit, ((start, start + size),), {MASTER: weights[local : local + size]})
                start += size
                local += size

    def results(self) -> tuple[int, ShardDigests]:
        """Return the digest before the step, and the digests after it."""
        results = self._digests.results()
        units = tuple(results.get(unit, 0) for unit in range(len(self._bounds)))
        state = combine([results.get("after", 0), *(units if self._dtype is torch.float32 else ())])
        return results.get("before", 0), ShardDigests(state=state, units=units)


def digest_part(part: Part, bounds: Sequence[Range], dtype: torch.dtype) -> ShardDigests:
    """Return the digests of a shard: of its whole state, and of its weights in `dtype` for each unit in `bounds`."""
    digests = StepDigests(bounds, dtype)
    digests.after(part.ranges, part.tensors)
    return digests.results()[1]


@dataclass(slots=True, kw_only=True)
class LocalShards:
    """A worker's own optimizer shard, and its snapshots of other workers' shards, in one layout.

    Attributes:
        index: the index of the worker's own shard.
        owners: the worker id of each shard's owner.
        is_verified: every member has proved that its part of this layout has arrived, so recoveries may use it.
        digests: for each recent version the digest of every shard, as its owner announced it.
        inexact: the snapshots, as (shard, holder), whose holders would compute other bits than their owners.
        update: the own shard's update, from the vote until it is applied.
        decided: the newest step of which this worker knows that all members have all their updates.
        is_vetoed: this worker knows that some update of that step is unusable, so the step must be repeated.
        gradient_memory: see `memory_for_gradient`.
    """

    layout_number: int
    index: int
    layout: Layout
    optimizer: ShardedOptimizer
    snapshots: Snapshots
    owners: Sequence[str] = ()
    is_verified: bool = False
    digests: dict[int, tuple[int, ...]] = field(default_factory=dict)
    inexact: frozenset[tuple[int, int]] = frozenset()
    update: Update | None = None
    decided: int = 0
    is_vetoed: bool = False
    gradient_memory: torch.Tensor | None = None

    def memory_for_gradient(self, device: torch.device) -> torch.Tensor:
        """Return float32 memory for the own shard's gradient. Each step overwrites the last one's.

        It is kept if it is too large for the host's heap, as the kernel would give new pages in every step.
        """
        if self.gradient_memory is not None:
            return self.gradient_memory
        memory = scratch(self.optimizer.num_elements, torch.float32, device)
        self.gradient_memory = memory if memory.is_cpu and memory.nbytes >= MMAP_BYTES else None
        return memory

    def offers(self) -> tuple[snapshot_ring.ShardOffer, ...]:
        """List the versions of shards that a recovery can get from this worker; none until the layout is verified."""
        return self.snapshots.offers(self.optimizer.versions) if self.is_verified else ()

    def state(self, shard: int, version: int) -> ShardSlot:
        """Return a shard as of step `version`: this worker's own if it has that version, or else a snapshot."""
        if shard == self.index and version in self.optimizer.versions:
            return self.optimizer.state(version)
        return self.snapshots.copies[shard].state(version)

    def part(self, shard: int, version: int) -> Part:
        """Return a shard as of step `version` with its ranges in the whole state, as the source of a transfer."""
        return Part(ranges=self.layout.ranges(shard), tensors=self.state(shard, version).tensors)

    def digest(self, shard: int, version: int) -> int:
        return digest(self.layout.ranges(shard), self.state(shard, version).tensors)

    def snapshot_digest(self, shard: int, version: int) -> int:
        return digest(self.layout.ranges(shard), self.snapshots.copies[shard].state(version).tensors)

    def damaged_snapshots(self, version: int) -> list[int]:
        """Return the shards whose snapshot of step `version` here differs from the digest that its owner announced."""
        if version not in self.digests:
            return []
        complete = {shard: copy for shard, copy in self.snapshots.copies.items() if version in copy.versions}
        return [shard for shard, copy in complete.items() if copy.take_digest(version) != self.digests[version][shard]]

    def _is_damaged(self, shard: int, version: int) -> bool:
        """Return whether a shard's snapshot here differs from the digest that its owner announced, if one is known."""
        return version in self.digests and self.snapshot_digest(shard, version) != self.digests[version][shard]

    def is_complete(self, version: int) -> bool:
        """Return whether this worker has a version of its own shard and of all its snapshots, in a verified layout."""
        copies = self.snapshots.copies.values()
        return self.is_verified and version in self.digests and all(version in copy.versions for copy in copies)

    def resume_at(self, version: int, owners: Sequence[str], holders: Sequence[Sequence[int]]) -> None:
        """Keep the shard and the snapshots of step `version` in use with replaced workers."""
        self.owners = owners
        self.snapshots.resume_at(version, holders)

    def step(self, weights: Weights, settings: Snapshot) -> ShardDigests | None:
        """Apply the own shard's update, and return the new digests; None if the version before was damaged.

        The shard is spoiled then, as it is after an error of the optimizer.
        """
        update = self.update
        self.update = None
        assert update is not None
        assert update.version == self.decided
        digests = StepDigests(weights.table.unit_bounds, weights.dtype)
        self.optimizer.step(update, (digests.before if settings.verify else lambda *_: None, digests.after))
        before, after = digests.results()
        if settings.verify and before != self.digests[update.version - 1][self.index]:
            self.optimizer.spoil()
            self.is_vetoed = len(update.rows) > 1  # the holders have got weights to start from, with the damage
            return None
        return after

    def vetoes(self) -> bool:
        """Return whether this worker's update is unusable, so that the open step must be repeated."""
        # An update with more than a gradient carries weights, and with them any damage of the shard, to the holders.
        if self.update is None or len(self.update.rows) <= 1:
            return self.is_vetoed
        return self.digest(self.index, self.update.version - 1) != self.digests[self.update.version - 1][self.index]

    def send_state_to_inexact(self) -> None:
        """Send the whole new shard to snapshot holders that round differently, and receive such shards. Collective."""
        placements = {(shard, holder) for shard, holders in enumerate(self.snapshots.holders) for holder in holders}
        self.snapshots.start_state(*self.optimizer.host_slot(), skipped=placements - self.inexact)
        self.snapshots.finish()

    def update_snapshots(self) -> None:
        """Bring the snapshots here to the step that was just committed."""
        for shard, copy in self.snapshots.copies.items():
            if (shard, self.index) in self.inexact:
                copy.update = None
            else:
                copy.drop_older()  # that a recovery has left
                copy.apply_update()

    def roll_forward(self, decided: int, weights: Weights, settings: Snapshot) -> list[snapshot_ring.ShardOffer]:
        """Apply the updates up to the step `decided`, and drop a later one.

        Returns the states here that were found damaged. They don't get the new version, as nobody could notice that it
        is damaged, too.
        """
        self.decided = decided
        before = {(offer.shard, offer.owner): offer for offer in self.offers() if offer.version == decided - 1}
        damaged = []
        if self.update is not None and self.update.version == decided and self.step(weights, settings) is None:
            damaged.append(before[self.index, True])
        self.update = None
        for shard, copy in self.snapshots.copies.items():
            if copy.update is not None and copy.update.version == decided and copy.versions[:1] == (decided - 1,):
                if self._is_damaged(shard, decided - 1):
                    damaged.append(before[shard, False])
                else:
                    copy.apply_update()
                    copy.is_exact = (shard, self.index) not in self.inexact
            copy.update = None
        self.snapshots.await_steps()
        return damaged

    def record_digests(self, version: int, digests: Sequence[int]) -> None:
        """Store the digests of all shards for a version, keeping only the three newest versions."""
        self.digests[version] = tuple(digests)
        for old in sorted(self.digests)[:-3]:
            del self.digests[old]


def select_ranges(tensor: torch.Tensor, ranges: Sequence[Range]) -> torch.Tensor:
    """Return the elements of a flat tensor in `ranges`, concatenated; a view if there is a single range."""
    parts = [tensor[start:stop] for start, stop in ranges]
    if len(parts) == 1:
        return parts[0]
    return torch.cat(parts) if parts else tensor[:0]


def report_damaged(recorder: Recorder, shard: int, version: int, *, is_owner: bool) -> None:
    kind = "own shard" if is_owner else "copy of shard"
    text = f"{kind} {shard} of step {version} does not have the announced digest; not used"
    tell_error(recorder, text, damaged=kind, shard=shard, step=version)
