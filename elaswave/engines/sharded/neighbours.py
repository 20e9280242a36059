"""Copies of other workers' rows on this worker's device, and how they are kept equal to those of their owners.

A step changes weights and moments, but all of it follows from the gradient, which is a third as large. So owners send
only that, and holders step their copies with the script's own optimizer, see `twins`. Whether that has led to the same
bits is never taken on trust: before a step counts, digests are compared, segment by segment, and what differs is sent.
So a script may change its rows in any other way, too; it only takes longer.

On CPUs, copies are sent whole after each step. There holders step theirs only in the steps that are checked for wrong
results, to compare them with those of the owner.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elaswave.base import ranges
from elaswave.base.device import PendingRead, Read
from elaswave.engines.sharded.optimizers import StepCallbacks
from elaswave.engines.sharded.pinned_shards import ArrivingShards, PinnedMemory
from elaswave.engines.sharded.shards import CopyRoute, ShardRows, SplitState, layout, packed, packed_on_device
from elaswave.engines.sharded.torch_fsdp import has_step_hooks, leaf_of, memory_of
from elaswave.engines.sharded.twins import StepDigests, Twins, add_digest, outvoted, trained_parameters
from elaswave.state.numerics.digests import Digests
from elaswave.state.states import ShardedLeaf
from elaswave.state.zero.layout import Layout

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

SEGMENTS = 16  # of a shard, each with a digest of its own
ALIGNMENT = 512  # in bytes, of segments
Report = Mapping[str, Any]  # see `Neighbours.report`


def segments_of(num_bytes: int) -> list[ranges.Range]:
    length = ALIGNMENT * max(1, -(-num_bytes // (SEGMENTS * ALIGNMENT)))
    return [(start, min(start + length, num_bytes)) for start in range(0, num_bytes, length)]


def stale_ranges(
    reports: Sequence[Report], routes: Sequence[CopyRoute], sizes: Sequence[int]
) -> dict[CopyRoute, ranges.Ranges]:
    """The bytes of each copy that differ from the owner's; `reports` and `sizes` of shards are by rank."""
    stale = dict[CopyRoute, ranges.Ranges]()
    for route in routes:
        segments = segments_of(sizes[route.owner])
        of_owner = reports[route.owner]["digests"][str(route.owner)]
        of_holder = reports[route.holder]["digests"].get(str(route.owner), [None] * len(segments))
        differing = [
            segment for segment, right, held in zip(segments, of_owner, of_holder, strict=True) if right != held
        ]
        if differing:
            stale[route] = ranges.join(differing)
    return stale


class Neighbours:
    """The copies that this worker holds on its device, and those that others hold of its rows.

    All members call each method at the same point, and have the same `are_current`.

    Attributes:
        are_current: the copies were equal to their owners' rows when the last step ended.
    """

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        self.are_current = False
        self._leaves: tuple[ShardedLeaf, ...] = ()
        self._tensors: Sequence[torch.Tensor] = ()  # so that no other one gets the memory of these
        self._numbers = dict[Hashable, list[int]]()
        self._verified = list[tuple[list[int], Digests]]()  # for each call of an optimizer, the ranks of the owners
        self._routes: tuple[CopyRoute, ...] = ()
        self._copies = dict[int, ShardRows]()  # by rank of the owner
        self._are_filled = False
        self._own_shard: torch.Tensor | None = None
        self._digests = Digests()
        self._pinned: PinnedMemory | None = None

    @property
    def _rank(self) -> int:
        return self._engine.kept.rank

    def forget(self) -> None:
        """The members have changed: the next step ends with sending whole shards."""
        self._drop_copies()
        self._tensors = ()
        self._verified = []
        self._own_shard = None
        if self._pinned is not None:
            self._pinned.release()

    def _drop_copies(self) -> None:
        self.are_current = False
        self._are_filled = False
        self._copies = {}

    # -- in a step ---------------------------------------------------------------------------------------------

    def join_step(self, optimizer: torch.optim.Optimizer) -> StepCallbacks | None:
        """An optimizer is about to step: let it step the copies, too."""
        is_checked = self._engine.loop.rechecks.checks_updates
        has_copies = self.are_current or (is_checked and self._take_copies_of_host(optimizer))
        if not (has_copies and (parameters := trained_parameters(optimizer))):
            return None
        own_gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        gradients = self._exchange_gradients(own_gradients) if self._routes else {}
        if self._pinned is not None and self._routes:
            self._pinned.order_device_behind_copy()
        twins = Twins(optimizer, self._numbers, self._copies, gradients)
        if not is_checked:
            return StepCallbacks(at_end=twins.remove)
        end_check = self.verify(optimizer, {self._rank: dict(enumerate(parameters)), **twins.parameters})
        _, digests = self._verified[-1]

        def end() -> None:
            end_check()
            twins.remove()

        # What the script does to its model meanwhile is a further input, which no twin gets.
        return StepCallbacks(at_end=end, on_use=lambda: digests.note((self._rank, "inputs"), 1))

    def _take_copies_of_host(self, optimizer: torch.optim.Optimizer) -> bool:
        """For this step alone; false on a device, and where hooks of the script would see twins in some steps only."""
        rows = self._engine.rows
        tensors = rows.tensors()
        if has_step_hooks(optimizer) or not all(tensor.is_cpu for tensor in tensors):
            return False
        if not self._tensors:  # otherwise another optimizer has stepped them
            committed = rows.committed()
            grid = self._engine.grid
            self._note_tensors(tensors)
            self._routes = committed.routes
            for owner in self._owners():
                shard = committed.shards[grid.part_of(owner)]
                self._copies[owner] = ShardRows(
                    rows.memory.empty(len(shard)).copy_(shard), committed.leaves, grid, owner
                )
        return True

    def _note_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors
        self._numbers = defaultdict(list)
        for number, tensor in enumerate(tensors):
            self._numbers[memory_of(tensor)].append(number)

    def _exchange_gradients(self, own_gradients: Sequence[torch.Tensor]) -> dict[int, ShardRows]:
        """Returns those of the owners of the copies, by rank."""
        grid = self._engine.grid
        leaves = tuple(leaf_of(gradient, grid.partners) for gradient in own_gradients)
        if own_gradients[0].is_cpu:
            own_memory, *memories = self._memory_on_host(layout(leaves, grid), [self._rank, *self._copies])
            own_shard = packed(own_gradients, lambda _: own_memory)
            gradients = {
                owner: ShardRows(memory, leaves, grid, owner)
                for owner, memory in zip(self._copies, memories, strict=True)
            }
        else:
            own_shard = packed_on_device(own_gradients)
            gradients = {owner: ShardRows.empty(leaves, grid, owner, own_shard.device) for owner in self._copies}
        sends = [(holder, own_shard) for holder in self._holders()]
        self._engine.shift(own_shard.device, sends, [(owner, rows.shard) for owner, rows in gradients.items()])
        return gradients

    def _memory_on_host(self, cut_as: Layout, ranks: Sequence[int]) -> Sequence[torch.Tensor]:
        """For the shards of these ranks: that which this worker's next snapshot will take, as its pages exist."""
        rows = self._engine.rows
        snapshot = rows.committed()
        sizes = [cut_as.size(snapshot.grid.part_of(rank)) for rank in ranks]
        memory = rows.memory.empty(max(sum(sizes), snapshot.layout.size(snapshot.own_part)))
        return memory[: sum(sizes)].split(sizes)

    def verify(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[int, Mapping[int, nn.Parameter]]
    ) -> Callable[[], None]:
        """Digest the `parameters` of each owner; the result does so again after the step. See `wrong_steppers`."""
        digests = Digests(self._engine.member.mesh.read)
        self._verified.append(([*parameters], digests))
        for owner, its_parameters in parameters.items():
            add_digest(digests, (owner, "inputs"), optimizer, its_parameters, with_gradients=True)

        def end() -> None:
            for owner, its_parameters in parameters.items():
                add_digest(digests, (owner, "outputs"), optimizer, its_parameters, with_gradients=False)

        return end

    def step_digests(self) -> list[StepDigests]:
        """Of the optimizer steps that were checked since the last commit."""
        part_of = self._engine.grid.part_of
        step_digests = list[StepDigests]()
        for call, (owners, digests) in enumerate(self._verified):
            results = defaultdict(int, digests.results())  # a worker may have no rows
            step_digests += [
                StepDigests(call, part_of(owner), results[owner, "inputs"], results[owner, "outputs"])
                for owner in owners
            ]
        return step_digests

    # -- when a step ends --------------------------------------------------------------------------------------

    def begin_commit(self, state: SplitState, routes: tuple[CopyRoute, ...]) -> ArrivingShards:
        """Returns the shards of this state that this worker has, which are right once no copy is stale."""
        grid = self._engine.grid
        device = state.device
        self._pinned = self._pinned or PinnedMemory(device)
        # A copy: the script may change its rows at any time, also while they are on their way to the host.
        self._own_shard = packed_on_device(state.tensors)
        if not self.are_current or (state.leaves, routes) != (self._leaves, self._routes):
            self._drop_copies()
            self._leaves = state.leaves
            self._routes = routes
            self._copies = {owner: ShardRows.empty(state.leaves, grid, owner, device) for owner in self._owners()}
        self.are_current = False
        self._note_tensors(state.tensors)
        return ArrivingShards({grid.part_of(rank): shard for rank, shard in self._shards().items()})

    def _owners(self) -> list[int]:
        return [route.owner for route in self._routes if route.holder == self._rank]

    def _holders(self) -> list[int]:
        return [route.holder for route in self._routes if route.owner == self._rank]

    def _shards(self) -> dict[int, torch.Tensor]:
        """By rank of the owner; the own one is first."""
        assert self._own_shard is not None
        return {self._rank: self._own_shard} | {owner: copy.shard for owner, copy in self._copies.items()}

    def _compared_shards(self) -> dict[int, torch.Tensor]:
        shards = self._shards() if self._routes else {}
        return {owner: shard for owner, shard in shards.items() if self._are_filled or owner == self._rank}

    def start_digests(self, read: Read) -> list[PendingRead]:
        """Returns what `report` needs from the device."""
        self._digests = Digests(read)
        for owner, shard in self._compared_shards().items():
            for start, stop in segments_of(len(shard)):
                word = torch.uint8 if (stop - start) % torch.int32.itemsize else torch.int32
                self._digests.add((owner, start), None, {"": shard[start:stop].view(word)})
        all_digests = [self._digests, *(digests for _, digests in self._verified)]
        return [pending for digests in all_digests for pending in digests.pending_reads()]

    def report(self) -> Report:
        """What the others need to know, as a JSON value: the digests of segments by owner, and of optimizer steps."""
        results = self._digests.results()
        digests = {
            str(owner): [results[owner, start] for start, _ in segments_of(len(shard))]
            for owner, shard in self._compared_shards().items()
        }
        return {"digests": digests, "steps": self.step_digests()}

    def wrong_steppers(self, reports: Sequence[Report]) -> tuple[str, ...]:
        """In a step that is checked: ids of the workers whose optimizers have been outvoted."""
        self._verified = []
        ranks = outvoted([[StepDigests(*row) for row in report["steps"]] for report in reports])
        return tuple(self._engine.loop.workers.ids[rank] for rank in sorted(ranks))

    def send_stale(self, reports: Sequence[Report]) -> bool:
        """Queue the sending of all that differs in any copy; false if nothing does."""
        grid = self._engine.grid
        cut_as = layout(self._leaves, grid)
        stale = stale_ranges(reports, self._routes, [cut_as.size(grid.part_of(rank)) for rank in range(grid.size)])
        if not stale:
            return False
        shards = self._shards()
        pieces = [(route, slice(*piece)) for route, stale_pieces in stale.items() for piece in stale_pieces]
        sends = [(holder, shards[owner][piece]) for (owner, holder), piece in pieces if owner == self._rank]
        receives = [(owner, shards[owner][piece]) for (owner, holder), piece in pieces if holder == self._rank]
        assert self._pinned is not None
        self._pinned.order_device_behind_copy()
        self._engine.shift(shards[self._rank].device, sends, receives)
        self._are_filled = True
        return True

    def end_commit(self, shards: ArrivingShards) -> None:
        """The step counts: copy its shards to the host while the next one is computed."""
        grid = self._engine.grid
        checkpoints = self._engine.member.checkpoints
        assert self._pinned is not None
        if checkpoints.is_writing:
            self._pinned.set_aside(grid.part_of(self._rank), checkpoints.started_step)
        self._pinned.start_copy(shards, {grid.part_of(owner): len(shard) for owner, shard in self._shards().items()})
        self._own_shard = None
        self._are_filled = True
        self.are_current = True
