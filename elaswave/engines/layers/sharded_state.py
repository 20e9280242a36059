"""The sharded state on one worker: its shard and copies in a layout, and the transfer into the next layout.

A worker is in one layout, which may still be filled. Until a vote or a commit has proved it complete on every member,
the last complete layout is kept beside it, and another fault goes back to that one.
"""

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field

import torch

from elaswave.base.clock import SYSTEM
from elaswave.base.device import Read, Scalars, ShardSlot, fetch_all
from elaswave.base.ranges import Range, join
from elaswave.config import Config, Snapshot, SnapshotMode
from elaswave.engines.layers.pipeline.stage import Stage
from elaswave.engines.layers.planner.plan import Plan
from elaswave.engines.layers.vote import CommitReport, Vote
from elaswave.errors import CorruptState, Damaged
from elaswave.links.group import Group
from elaswave.state.numerics.digests import Digests, combine, digest
from elaswave.state.zero import ring
from elaswave.state.zero.layout import Layout, addends
from elaswave.state.zero.optimizer import DeviceOptimizer, ShardedOptimizer, as_float
from elaswave.state.zero.pool import DeviceExchange, Pool
from elaswave.state.zero.remap import Part, Remap
from elaswave.state.zero.schema import MASTER


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardDigests:
    """A shard's contribution to the digests of the whole state, and per unit of the weights made from it."""

    state: int
    units: tuple[int, ...]


def digest_before_and_after(
    ranges: Sequence[Range],
    before: Mapping[str, torch.Tensor],
    after: Mapping[str, torch.Tensor],
    bounds: Sequence[Range],
    dtype: torch.dtype,
    read: Read = fetch_all,
) -> tuple[int, ShardDigests]:
    """The digest of a shard before a step, and its digests after it; on any device, with a single synchronisation.

    Args:
        bounds: of all units.
        dtype: of the weights used in computation.
    """
    digests = Digests(read)
    starts = [start for start, _ in bounds]
    digests.add("before", ranges, before)
    non_weights = {name: tensor for name, tensor in after.items() if name != MASTER or dtype is not tensor.dtype}
    digests.add("after", ranges, non_weights)
    weights = after[MASTER].to(dtype)
    local = 0
    for start, stop in ranges:
        while start < stop:
            unit = bisect_right(starts, start) - 1
            size = min(stop, bounds[unit][1]) - start
            digests.add(unit, ((start, start + size),), {MASTER: weights[local : local + size]})
            start += size
            local += size
    results = digests.results()
    units = tuple(results.get(unit, 0) for unit in range(len(bounds)))
    state = results.get("after", 0) if MASTER in non_weights else combine([results.get("after", 0), *units])
    return results.get("before", 0), ShardDigests(state=state, units=units)


def digest_part(part: Part, bounds: Sequence[Range], dtype: torch.dtype) -> ShardDigests:
    return digest_before_and_after(part.ranges, {}, part.tensors, bounds, dtype)[1]


def _update_of(gradient: torch.Tensor, start: torch.Tensor | None) -> torch.Tensor:
    """What holders compute the next version from, see `ShardCopy`."""
    row = as_float(gradient)
    return row[None] if start is None else torch.stack([row, start.to(row.device)])


@dataclass(slots=True, kw_only=True)
class LocalShards:
    """A worker's own shard and copies in one layout.

    Attributes:
        index: of the own shard.
        owners: the worker id of each shard's owner.
        is_proved: every member has proved that its part of this layout has arrived; before that, recovery can't use it.
        digests: for each recent version the digest of every shard, as its owner announced it.
    """

    layout_number: int
    index: int
    layout: Layout
    optimizer: ShardedOptimizer
    pool: Pool
    owners: Sequence[str] = ()
    is_proved: bool = False
    digests: dict[int, tuple[int, ...]] = field(default_factory=dict)

    def offers(self) -> tuple[ring.ShardOffer, ...]:
        return self.pool.offers(self.optimizer.versions) if self.is_proved else ()

    def state(self, shard: int, version: int) -> ShardSlot:
        if shard == self.index:
            return self.optimizer.state(version)
        return self.pool.copies[shard].state(version)

    def part(self, shard: int, version: int) -> Part:
        return Part(ranges=self.layout.ranges(shard), tensors=self.state(shard, version).tensors)

    def digest(self, shard: int, version: int) -> int:
        return digest(self.layout.ranges(shard), self.state(shard, version).tensors)

    def damaged_copies(self, version: int) -> list[int]:
        """Shards whose copy here differs from what its owner announced; copies of other versions are not checked."""
        announced = self.digests.get(version)
        complete = [shard for shard, copy in self.pool.copies.items() if version in copy.versions]
        return [
            shard for shard in complete if announced is not None and self.digest(shard, version) != announced[shard]
        ]

    def is_complete(self, version: int) -> bool:
        """Whether this worker has a version of its own shard and of all copies, in a layout that is proved."""
        copies = self.pool.copies.values()
        return self.is_proved and version in self.digests and all(version in copy.versions for copy in copies)

    def prefault_tasks(self) -> list[Callable[[], object]]:
        """Functions that touch the memory that the next step fills; call this before copies of this step are made."""
        return [self.optimizer.prefault, *self.pool.prefault_tasks()]

    def step(
        self,
        gradient: torch.Tensor,
        scale: float,
        stage: Stage,
        settings: Snapshot,
        start: torch.Tensor | None,
        scalars: Scalars,
        exchange: DeviceExchange | None,
    ) -> tuple[ShardSlot, int, ShardDigests]:
        """Compute the next version of the own shard, and start to send what holders of copies can compute it from.

        Returns the new version, with `scalars` added; the digest of the old version, or 0 if `settings` turn it off;
        and the digests of the new one. From a device without an `exchange`, no update is sent; the new state follows
        during the next step: commits would wait long for gradients that travel through the host.
        """
        optimizer = self.optimizer
        is_on_device = isinstance(optimizer, DeviceOptimizer)
        update = None
        if self.pool.holders[self.index] and (exchange is not None or not is_on_device):
            update = _update_of(gradient, start)
        committed = optimizer.committed
        slot = optimizer.step(gradient, scale, start)
        slot.scalars = {**slot.scalars, **scalars}
        assert committed is not None
        assert slot.version is not None
        if update is not None and is_on_device and exchange is not None:  # the wait for the digests covers it
            self.pool.start_update_on_device(slot.version, slot.scalars, update, scale, exchange)
        before = optimizer.on_device(committed).tensors if settings.verify else {}
        after = optimizer.on_device(slot.version).tensors
        bounds = stage.layers.table.unit_bounds
        old_digest, new_digests = digest_before_and_after(
            optimizer.ranges, before, after, bounds, stage.weights.dtype, self.pool.read
        )
        if update is not None and not is_on_device:
            self.pool.start_update(slot.version, slot.scalars, update, scale)
        return slot, old_digest, new_digests

    def renew_copies(self, mode: SnapshotMode) -> None:
        """After a commit, bring all copies to the new version, so that the next update can follow."""
        if mode is SnapshotMode.GRADIENT:
            for copy in self.pool.copies.values():
                copy.catch_up()
        else:
            self.pool.start_state(*self.optimizer.committed_slot())

    def catch_up(self, alive: Collection[str]) -> None:
        """Compute the newest version of lost members' shards, where it had not arrived.

        Copies of others keep an older version instead, in case that a newer one is damaged. A damaged copy stays as it
        is, as its next version would be damaged without anybody noticing.
        """
        copies = self.pool.copies.items()
        lagging = {shard: copy for shard, copy in copies if copy.is_behind and self.owners[shard] not in alive}
        for shard, copy in lagging.items():
            if shard not in self.damaged_copies(copy.versions[0]):
                copy.catch_up()

    def record_digests(self, version: int, digests: Sequence[int]) -> None:
        self.digests[version] = tuple(digests)
        for old in sorted(self.digests)[:-3]:
            del self.digests[old]


def holders_of(config: Config, plan: Plan) -> tuple[tuple[int, ...], ...]:
    stages = [0] * len(plan.worker_ids)
    for home, members in enumerate(plan.stages):
        for member in members:
            stages[member] = home
    return ring.holders(plan.domains, config.snapshot.copies, stages)


def select_ranges(tensor: torch.Tensor, ranges: Sequence[Range]) -> torch.Tensor:
    """The elements of a flat tensor in `ranges`, concatenated; a view if they are adjacent."""
    pieces = [tensor[start:stop] for start, stop in ranges]
    if len(pieces) == 1:
        return pieces[0]
    return torch.cat(pieces) if pieces else tensor[:0]


# State travels in the background, as it is needed when the step is reduced and updated, not before.
#
# ElasWave, https://arxiv.org/abs/2510.00606, "non-blocking migration": weights come first and are waited for; master
# weights and optimizer state are sent while the interrupted step is computed.

Task = Callable[[], object]

NICENESS = 5  # added to the worker's niceness for this thread, so that training gets the processors first


def make_thread() -> ThreadPoolExecutor:
    def lower_priority() -> None:
        os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, 0) + NICENESS)

    return ThreadPoolExecutor(1, "tasks", lower_priority)


class TaskQueue:
    """A queue of background tasks, done in order."""

    def __init__(self, thread: Executor) -> None:
        self._thread = thread
        self._submitted = deque[tuple[Future[object], Task]]()

    def add(self, *tasks: Task) -> None:
        self._submitted.extend((self._thread.submit(task), task) for task in tasks)

    @property
    def is_done(self) -> bool:
        return all(future.done() for future, _ in self._submitted)

    def finish(self, between: Callable[[], object] = lambda: None) -> None:
        """Complete all tasks now; those that the thread has not started are done here, with `between` after each."""
        left = self.cancel_unstarted()
        while self._submitted:
            self._submitted.popleft()[0].result()
        for task in left:
            task()
            between()

    def drop(self) -> None:
        """Discard all tasks; none is running any more when this returns."""
        self.cancel_unstarted()
        wait([future for future, _ in self._submitted])
        self._submitted.clear()

    def cancel_unstarted(self) -> list[Task]:
        """Cancel tasks that the thread has not started, last first, so that the order of tasks is kept."""
        left: list[Task] = []
        while self._submitted and self._submitted[-1][0].cancel():
            left.append(self._submitted.pop()[1])
        return left[::-1]


class Migration:
    """One worker's part of a transfer.

    A background thread copies state on this worker and touches new memory; the main thread handles all messages.

    Args:
        shards: this worker's part of the new layout, to be filled.
        scalars: of the transferred version.
        shard_remap: fills the own shard; None when it is filled already.
        sums_remap: brings gradient sums from members that have computed layers which they don't hold any more.
        sums_target: where these sums are added up.

    Attributes:
        is_pending: the shard is not complete yet, or not proved complete on all members.
    """

    def __init__(
        self,
        shards: LocalShards,
        version: int,
        thread: Executor,
        scalars: Scalars | None = None,
        shard_remap: Remap | None = None,
        sums_remap: Remap | None = None,
        sums_target: torch.Tensor | None = None,
        weight_bytes: int = 0,
    ) -> None:
        self.weight_bytes = weight_bytes
        self._new_shards = shards
        self._version = version
        self._scalars = scalars
        self._shard_remap = shard_remap
        self._sums_remap = sums_remap
        self._sums_target = sums_target
        self.is_pending = True
        self.digest = 0
        self.waited_s = 0.0
        self._has_begun = False
        self._is_packed = False
        self._is_sent = False
        self._is_unpacking = False
        self._has_arrived = False
        self._tasks = TaskQueue(thread)
        self._to_copy = list[Task]()
        self._prefault_queue = TaskQueue(thread)  # a queue of their own, as the shard doesn't wait for them
        self._to_prefault = shards.prefault_tasks()

    @property
    def bytes_received(self) -> int:
        return sum(remap.bytes_received for remap in (self._shard_remap, self._sums_remap) if remap is not None)

    def progress(self) -> None:
        """Start the transfer, or handle what has arrived; doesn't wait.

        Work without messages starts only at the second call, when all members compute: until a pipeline is full, every
        delay delays all. But a step may have few calls, so each one starts all that can start.
        """
        if not self._has_begun:
            self._begin()
        elif not self._has_arrived and self._advance():
            self._complete()

    def _begin(self) -> None:
        self._has_begun = True
        if self._shard_remap is not None:
            self._shard_remap.post_receives()
            if self._shard_remap.is_contiguous:
                self._pack()
                self._send()
            else:
                self._tasks.add(self._pack)
            self._to_copy = self._shard_remap.local_copies()

    def _advance(self) -> bool:
        self._start_tasks()
        if self._shard_remap is None:
            return True
        self._send()
        if self._is_sent and not self._is_unpacking and self._shard_remap.is_ready:
            self._is_unpacking = True
            self._tasks.add(self._unpack)
        return self._is_unpacking and self._tasks.is_done

    def await_shard(self) -> None:
        """Wait for the shard, and start to copy it to its holders. After PeerLost, the old layout is as it was."""
        if self._has_arrived:
            return
        start = SYSTEM.monotonic()
        if not self._has_begun:
            self._begin()
        self._start_tasks()
        if self._shard_remap is not None:
            self._tasks.finish(self._send_and_poll)
            self._send()
            if not self._is_unpacking:
                self._shard_remap.wait()
                self._unpack()
        self._complete()
        self.waited_s += SYSTEM.monotonic() - start

    def finish(self) -> None:
        """Wait for the shard, as `await_shard` does, and for the memory that the next step will fill."""
        self.await_shard()
        start = SYSTEM.monotonic()
        self._prefault_queue.finish()
        self.waited_s += SYSTEM.monotonic() - start

    def abandon(self) -> None:
        """Give up after a member was lost. No background work writes any more when this returns."""
        self._tasks.drop()
        self._prefault_queue.drop()

    def _start_tasks(self) -> None:
        self._tasks.add(*self._to_copy)
        self._prefault_queue.add(*self._to_prefault)
        self._to_copy = []
        self._to_prefault = []

    def _pack(self) -> None:
        assert self._shard_remap is not None
        self._shard_remap.pack()
        self._is_packed = True

    def _send(self) -> None:
        assert self._shard_remap is not None
        if self._is_packed and not self._is_sent:
            self._is_sent = True
            self._shard_remap.send()

    def _send_and_poll(self) -> None:
        assert self._shard_remap is not None
        self._send()
        self._shard_remap.poll()

    def _unpack(self) -> None:
        assert self._shard_remap is not None
        assert self._scalars is not None
        self._is_unpacking = True
        self._shard_remap.unpack()
        self._new_shards.optimizer.adopt(self._version, self._scalars)
        self.digest = self._new_shards.digest(self._new_shards.index, self._version)

    def _complete(self) -> None:
        if self._shard_remap is None:
            self.digest = self._new_shards.digest(self._new_shards.index, self._version)
        self._has_arrived = True
        self._new_shards.pool.start_state(self._new_shards.optimizer.state())

    def take_sums(self) -> torch.Tensor | None:
        """Wait for the gradient sums of the current step that other members have for this shard; None if none."""
        if self._sums_remap is None:
            return None
        self._sums_remap.finish()
        sums = self._sums_target
        self._sums_remap = None
        self._sums_target = None
        return sums


def send_sums_to_owners(
    stage: Stage, group: Group, shards: LocalShards, set_aside: Mapping[str, Sequence[int]], tag: int
) -> tuple[Remap | None, torch.Tensor | None]:
    """Start to transfer gradient sums that members have set aside (by worker id, their units) to the new owners."""
    if not any(set_aside.values()):
        return None, None
    gradients = stage.gradients
    bounds = stage.layers.table.unit_bounds
    ranges = {worker_id: join(sorted(bounds[unit] for unit in units)) for worker_id, units in set_aside.items()}
    wanted = {worker_id: shards.layout.ranges(i) for i, worker_id in enumerate(group.members)}
    local_units = sorted(gradients.set_aside)
    parts = [gradients.set_aside[unit] for unit in local_units]
    source = torch.cat(parts) if parts else torch.empty(0, dtype=gradients.dtype)
    sums_target = torch.zeros(shards.layout.size(shards.index), dtype=gradients.dtype)
    remap = Remap(
        group,
        addends(ranges, wanted),
        {0: Part(ranges=ranges[group.members[group.rank]], tensors={"sum": source})},
        Part(ranges=shards.layout.ranges(shards.index), tensors={"sum": sums_target}),
        tag=tag,
        add=True,
    )
    return remap.start(), sums_target


DAMAGES_MAX = 3  # number of times that the state of one step is restored because of damage, before the job gives up
GENERATION_BITS = 8  # low bits of a layout's number: how often the layout of one view may be made again


class ShardedState:
    """This worker's part of the sharded state, in the current layout and the one before.

    Attributes:
        weight_digests: per unit, the digest of its committed weights; empty if unknown.
    """

    def __init__(self, settings: Snapshot) -> None:
        self.weight_digests: tuple[int, ...] = ()
        self._settings = settings
        self._current: LocalShards | None = None
        self._previous: LocalShards | None = None
        self._migration: Migration | None = None
        self._digest = 0
        self._damaged_steps: list[int] = []

    @property
    def has_layout(self) -> bool:
        return self._current is not None

    @property
    def shards(self) -> LocalShards:
        assert self._current is not None, "attempts() makes the first layout"
        return self._current

    @property
    def migration(self) -> Migration:
        assert self._migration is not None, "attempts() makes the first layout"
        return self._migration

    def kept_shards(self) -> list[LocalShards]:
        return [shards for shards in (self._current, self._previous) if shards is not None]

    def next_number(self, epoch: int) -> int:
        """Number for a new layout, made for the view of an epoch: the same on all members, larger than all before."""
        before = max((shards.layout_number for shards in self.kept_shards()), default=0)
        return max(epoch << GENERATION_BITS, before + 1)

    def release(self) -> None:
        """Stop copies and transfers that can't complete after a loss; copies that have arrived count."""
        if self._migration is not None:
            self._migration.abandon()
        for shards in self.kept_shards():
            shards.pool.stop_transfer()

    def enter(
        self,
        shards: LocalShards,
        migration: Migration,
        state_digest: int,
        weight_digests: tuple[int, ...],
        source: LocalShards | None,
    ) -> None:
        """Switch to a new layout, which the migration fills from `source`; another fault goes back to that one.

        `source` need not be the newest layout that is complete here: other members may have missed the proof of that.
        """
        self._previous = source
        self._current = shards
        self._migration = migration
        self._digest = state_digest
        self.weight_digests = weight_digests

    def commit(self, step: int, reports: Sequence[CommitReport]) -> int:
        """Make the new version the current one, and drop all earlier layouts; returns the digest of the whole state."""
        shards = self.shards
        shards.optimizer.commit()
        shards.record_digests(step, [report.digest for report in reports])
        self.weight_digests = tuple(map(combine, zip(*(report.unit_digests for report in reports), strict=True)))
        self._previous = None
        return combine(shards.digests[step])

    @property
    def arrived_digest(self) -> int:
        """Digest of the own shard as it arrived in a new layout; 0 once the layout is proved complete."""
        return self.migration.digest if self.migration.is_pending else 0

    def damaged_copies(self, step: int) -> int:
        """The number of damaged copies here; they are only checked every `snapshot.scrub_steps`."""
        every = self._settings.scrub_steps
        scrubbed = every and step % every == 0 and not self.migration.is_pending
        return len(self.shards.damaged_copies(step)) if scrubbed else 0

    def check_vote(self, step: int, vote: Vote) -> None:
        """Check that all members computed with the weights committed in `step`; and that a new layout is intact."""
        if self.migration.is_pending:
            self.check_arrived(step, vote.digests)
        if vote.damaged_weights:
            raise self._damage_error(step, f"{vote.damaged_weights} units of the weights of step {step} are damaged")
        if vote.damaged_copies:
            raise self._damage_error(step, f"snapshots of step {step} are damaged: {vote.damaged_copies}")

    def check_commit(self, step: int, reports: Sequence[CommitReport]) -> None:
        """Check that no member made its new version from a damaged shard of `step`, the last committed one."""
        if wrong := [shard for shard, report in enumerate(reports) if report.was_damaged]:
            raise self._damage_error(step, f"the live state of shards {wrong} of step {step} is not what was committed")

    def check_arrived(self, step: int, digests: tuple[int, ...]) -> None:
        """Check that the state of `step` arrived in a new layout as it was sent; this proves the layout complete."""
        if combine(digests) != self._digest:
            raise self._damage_error(step, f"what arrived of step {step} in a new layout is not what was sent")
        self.shards.record_digests(step, digests)
        self.shards.is_proved = True
        self.migration.is_pending = False

    def _damage_error(self, step: int, message: str) -> CorruptState:
        """The error to raise on every member: `Damaged` leads to another restore, `CorruptState` ends the job."""
        self._damaged_steps = [*(earlier for earlier in self._damaged_steps if earlier == step), step]
        return (Damaged if len(self._damaged_steps) <= DAMAGES_MAX else CorruptState)(message)
