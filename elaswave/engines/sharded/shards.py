"""The sharded state after a step as one worker holds it: its own shard, and copies of other workers' shards.

In a state, which is a nested value, a mark takes the place of each sharded tensor, see `split_state`; every worker
has the rest. A worker's local shards of all tensors are one flat shard of bytes, so `zero` plans and
carries out their moves. Of each tensor, the rows of the first tensor-parallel partner are followed by those of the
others.
"""

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count, repeat
from typing import Any, NamedTuple, Self

import torch
from torch.distributed.tensor import DTensor

from elaswave.base.device import CPU, Read, copy_in_pieces, fetch_all, scratch
from elaswave.base.ranges import Ranges
from elaswave.engines.sharded.frozen import FROZEN, FrozenShard
from elaswave.engines.sharded.fsdp.dtensors import Sharding, leaf_for, local_of, own_rows, rows_in, rows_of, sharding_of
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.engines.sharded.fsdp.in_place import dtensor_for, kinds_of
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Degrees, Grid
from elaswave.engines.sharded.memory import shards_of_buffers
from elaswave.engines.sharded.resharding import layout
from elaswave.state import states
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import Digests, Piece, combine
from elaswave.state.states import ShardedLeaf
from elaswave.state.zero import ring
from elaswave.state.zero.layout import Layout


class SplitState(NamedTuple):
    """The state of a loop: `unsharded` has marks in place of the sharded `tensors`, which `leaves` describe."""

    unsharded: Any
    tensors: list[DTensor]
    leaves: tuple[ShardedLeaf, ...]

    @property
    def device(self) -> torch.device:
        """The device that has all local shards; the CPU if they are on several devices."""
        devices = {tensor.device for tensor in self.tensors}
        return devices.pop() if len(devices) == 1 else CPU


@lru_cache(maxsize=1 << 15)
def _leaf_and_mark(sharding: Sharding, degrees: Degrees, number: int) -> tuple[ShardedLeaf, Any]:
    """Return the description of a sharded tensor, and its placeholder as tensor `number` of a state."""
    leaf = leaf_for(sharding, degrees)
    return leaf, leaf.mark(number)


def split_state(state: Any, degrees: Degrees, frozen: Mapping[Hashable, int] | None = None) -> SplitState:
    """Return a copy of a state with a placeholder (mark) for each sharded tensor, and these tensors in order.

    Plain tensors are cloned. `frozen` has the numbers of the parameters that are read from their files, keyed by
    `memory_of`; these get a placeholder, but are left out of the tensors.
    """
    tensors = list[DTensor]()
    leaves = list[ShardedLeaf]()

    def marks_of(sharded: list[DTensor]) -> Iterable[Any]:
        numbers = count(len(tensors))
        new_leaves, marks = zip(*map(_leaf_and_mark, map(sharding_of, sharded), repeat(degrees), numbers), strict=True)
        tensors.extend(sharded)
        leaves.extend(new_leaves)
        return marks

    def of_sharded(sharded: list[DTensor]) -> Iterable[Any]:
        if not frozen:
            return marks_of(sharded)
        numbers = [*map(frozen.get, map(memory_of, sharded))]
        of_frozen = [(FROZEN, number) for number in numbers if number is not None]
        return states.map_either([number is None for number in numbers], sharded, marks_of, lambda _: of_frozen)

    def of_all(some: list[torch.Tensor]) -> Iterable[Any]:
        return states.map_either(map(isinstance, some, repeat(DTensor)), some, of_sharded, states.clones_of)

    unsharded = states.replace_tensors(state, of_all)
    return SplitState(unsharded, tensors, tuple(leaves))


@lru_cache(maxsize=8)
def largest_shard(leaves: tuple[ShardedLeaf, ...], num_parts: int) -> int:
    """Return the size in bytes of the largest flat shard, which is the first one."""
    return sum(len(rows_of(leaf.partner_shape[0], num_parts // leaf.partners, 0)) * leaf.row_bytes for leaf in leaves)


def buffer_bytes(leaves: tuple[ShardedLeaf, ...], num_shards: int, partners: int = 1) -> int:
    """Return the host memory for one snapshot of a shard. `partners`: the workers of a model-parallel group."""
    return largest_shard(leaves, shards_of_buffers(num_shards) * partners)


class ShardBytes(Sequence[torch.Tensor]):
    """Byte views of some local shards, the `rows`. A view is made when it is first needed; a digest needs none."""

    def __init__(self, rows: list[torch.Tensor]) -> None:
        self.rows = [*map(torch.Tensor.contiguous, rows)]
        self._views = dict[int, torch.Tensor]()

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, number: Any) -> Any:
        if number not in self._views:
            self._views[number] = bytes_of(self.rows[number])
        return self._views[number]


def pieces_of(tensors: Sequence[torch.Tensor]) -> ShardBytes:
    """Return the bytes of this worker's local shards, one piece for each range of its `layout`."""
    return ShardBytes([*filter(torch.Tensor.numel, map(local_of, tensors))])


def pack_into(shard: torch.Tensor, pieces: Sequence[torch.Tensor]) -> torch.Tensor:
    """Copy the pieces one after another into a flat shard, and return that shard."""
    if pieces:
        torch._foreach_copy_(list(shard.split([*map(len, pieces)])), [*pieces])
    return shard


def packed(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return this worker's local shards of the tensors as one flat shard on the host."""
    pieces = pieces_of(tensors)
    return pack_into(scratch(sum(map(len, pieces)), torch.uint8), pieces)


@lru_cache(maxsize=4)
def words_of(leaves: tuple[ShardedLeaf, ...], grid: Grid, part: int) -> tuple[torch.dtype, Ranges]:
    """Return the widest integer dtype that no shard boundary divides, and a shard's ranges in such words.

    Words are digested faster than bytes.
    """
    size = math.gcd(torch.int32.itemsize, *(leaf.dtype.itemsize for leaf in leaves))
    ranges = tuple((start // size, stop // size) for start, stop in layout(leaves, grid).ranges(part))
    return {1: torch.uint8, 2: torch.int16, 4: torch.int32}[size], ranges


@lru_cache(maxsize=4)
def _digested_pieces(word: torch.dtype, ranges: Ranges) -> tuple[Piece, ...]:
    """Describe the ranges of a flat shard, in units of the dtype `word`, for `Digests.add_pieces`."""
    return tuple(Piece("", "", word, start, stop - start) for start, stop in ranges)


def packed_on_device(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the local shards as one flat shard on the device of the tensors, of which there is at least one."""
    return packed(tensors) if tensors[0].is_cpu else torch.cat([bytes_of(own_rows(tensor)) for tensor in tensors])


def _local_shapes(leaves: Sequence[ShardedLeaf], grid: Grid, rank: int) -> list[tuple[int, ...]]:
    return [(len(rows_in(leaf, grid, rank)), *leaf.partner_shape[1:]) for leaf in leaves]


def _local_sizes(leaves: Sequence[ShardedLeaf], shapes: Sequence[tuple[int, ...]]) -> list[int]:
    return [math.prod(shape) * leaf.dtype.itemsize for leaf, shape in zip(leaves, shapes, strict=True)]


class LocalShards:
    """The local shard of each tensor within the flat `shard` of one rank, indexed by number of the tensor."""

    def __init__(self, shard: torch.Tensor, leaves: Sequence[ShardedLeaf], grid: Grid, rank: int) -> None:
        self.shard = shard
        self._leaves = leaves
        self._shapes = _local_shapes(leaves, grid, rank)
        self.pieces = shard.split_with_sizes(_local_sizes(leaves, self._shapes))
        self._views = dict[int, torch.Tensor]()

    @classmethod
    def empty(cls, leaves: Sequence[ShardedLeaf], grid: Grid, rank: int, device: torch.device) -> Self:
        num_bytes = sum(_local_sizes(leaves, _local_shapes(leaves, grid, rank)))
        return cls(scratch(num_bytes, torch.uint8, device), leaves, grid, rank)

    def __getitem__(self, number: int) -> torch.Tensor:
        """Return a tensor's local shard as a view of the flat shard.

        It is a copy where torch can't make a view, as after an odd number of narrower elements.
        """
        if number not in self._views:
            if self.pieces[number].storage_offset() % self._leaves[number].dtype.itemsize:
                return self.copy_of(number)
            self._views[number] = self._typed(number, self.pieces[number])
        return self._views[number]

    def copy_of(self, number: int) -> torch.Tensor:
        return self._typed(number, self.pieces[number].clone())

    def copy_on(self, device: torch.device, number: int) -> torch.Tensor:
        """Return a copy of a tensor's local shard on a device; the flat shard may be a snapshot's pinned memory."""
        rows = self[number]
        return copy_in_pieces(torch.empty_like(rows, device=device), rows)

    def _typed(self, number: int, piece: torch.Tensor) -> torch.Tensor:
        """View a `piece` of bytes with the dtype and local shape of tensor `number`."""
        return piece.view(self._leaves[number].dtype).view(self._shapes[number])


def with_shard(
    unsharded: Any,
    leaves: Sequence[ShardedLeaf],
    shard: torch.Tensor,
    units: Sequence[tuple[Any, Unit]],
    grid: Grid,
    rank: int,
) -> Any:
    """Return the state with its sharded tensors, which are rebuilt from a worker's flat shard.

    This is the inverse of `split_state`. The tensors are sharded like the parameters of `units`.
    """
    _, first_unit = units[0]
    device = first_unit.fsdp_params[0].sharded_param.device
    kinds = kinds_of(units)
    local_shards = LocalShards(shard, leaves, grid, rank)
    return states.replace_marks(
        unsharded, lambda number, leaf: dtensor_for(local_shards.copy_on(device, number), leaf, kinds)
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardVersion:
    """A snapshot: the state after a step, as one worker holds it.

    Attributes:
        step: the last step that the state contains.
        cut: number of the layout, which grows whenever the members change.
        grid: the grid of the workers that share the state.
        own_part: number of this worker's shard.
        unsharded: the state with marks, which `leaves` describe.
        shards: by number, this worker's shard and copies of others, on the host.
        frozen: by number, this worker's shards of the parameters that are in their files instead.
        routes: the owner and holder of every copy, for all workers.
        weights_digest: the digest of all weights; 0 if workers have not compared them after this step.
        digests: the digests of the `shards`, as their owners have told them; empty for the state that the scripts have
            made.
        whole_digest: the digest of the whole state; see `whole_digest_of`.
        is_interim: this version has no copies; the previous layout's stand in for them until the next commit.
    """

    step: int
    cut: int
    # See `CheckpointPart`. It is fixed with the snapshot, as workers may be in different views when they save.
    writers: str = ""
    grid: Grid
    own_part: int
    unsharded: Any
    leaves: tuple[ShardedLeaf, ...]
    shards: Mapping[int, torch.Tensor]
    frozen: Mapping[int, FrozenShard]
    routes: tuple["CopyRoute", ...] = ()
    weights_digest: int = 0
    digests: Mapping[int, int] = field(default_factory=dict)
    whole_digest: int | None = None
    is_interim: bool = False

    def start_digest(self, part: int, pieces: Sequence[torch.Tensor], read: Read = fetch_all) -> Digests:
        """Start to digest one shard, given flat or as `pieces_of`.

        The digests of all shards have the same sum, however the state is sharded.
        """
        word, ranges = words_of(self.leaves, self.grid, part)
        digests = Digests(read)
        if len(pieces) == len(ranges):
            digests.add_pieces(
                _digested_pieces(word, ranges), pieces.rows if isinstance(pieces, ShardBytes) else pieces
            )
        elif ranges:
            digests.add("", ranges, {"": pieces[0].view(word)})
        return digests

    @property
    def layout(self) -> Layout:
        return layout(self.leaves, self.grid)

    @property
    def key(self) -> tuple[int, int]:
        """The step and the layout's number, which together identify this snapshot among the workers."""
        return self.step, self.cut

    @property
    def row(self) -> list[int]:
        """This snapshot as told to other workers: its `key`, the number of shards, the own shard, all held shards."""
        return [*self.key, self.layout.num_shards, self.own_part, *self.shards]


def whole_digest_of(digests: Sequence[int], grid: Grid) -> int | None:
    """Return the digest of the whole state, from the digests of all workers' shards.

    Return None if replicas differ, as their last digits may with fast numerics.
    """
    replica_digests = {
        combine(digests[first : first + grid.num_parts]) for first in range(0, len(digests), grid.num_parts)
    }
    return replica_digests.pop() if len(replica_digests) == 1 else None


def newest(worker_ids: Sequence[str], reports: Sequence[Mapping[str, Any]]) -> ring.RestorePlan | ring.LostState:
    """Choose the newest state of which the members have all shards, and whose copies were complete on all.

    `reports`: a report of each member. `has` lists the states that it holds, and `agreed` the keys of the states that
    it knows to be complete.
    """
    agreed = {tuple(key) for report in reports for key in report["agreed"]}
    return ring.choose(
        {
            worker: [
                ring.ShardOffer(layout_epoch=cut, num_shards=size, shard=shard, version=step, owner=shard == own_part)
                for step, cut, size, own_part, *shards in report["has"]
                if (step, cut) in agreed
                for shard in shards
            ]
            for worker, report in zip(worker_ids, reports, strict=True)
        }
    )


def holders(domains: Sequence[str], copies: int, grid: Grid) -> list[tuple[int, ...]]:
    """Return for each worker the ranks that keep copies of its shard.

    Replicas count as copies, too. `domains`: the failure domain of each worker. A model-parallel group may fail or
    leave as a whole, so copies go to other groups, and stay within the group only if there are too few others.
    """
    shard_numbers = (
        [grid.coordinates(rank)[1] for rank in range(0, grid.size, grid.partners)] if grid.replicas > 1 else None
    )
    holder_groups = ring.holders(domains[:: grid.partners], max(0, copies + 1 - grid.replicas), shard_numbers)
    num_within = max(0, copies + 1 - len(holder_groups))
    chosen = list[tuple[int, ...]]()
    for first, others in zip(range(0, grid.size, grid.partners), holder_groups, strict=True):
        for place, places in enumerate(ring.holders(domains[first : first + grid.partners], num_within)):
            chosen.append((*(group * grid.partners + place for group in others), *(first + other for other in places)))
    return chosen


class CopyRoute(NamedTuple):
    """The ranks of a worker, and of one that keeps a copy of its shard."""

    owner: int
    holder: int


@lru_cache(maxsize=4)
def copy_routes(domains: tuple[str, ...], copies: int, grid: Grid) -> tuple[CopyRoute, ...]:
    """Return the owner and the holder of every copy, see `holders`.

    No worker gets a shard that it has already, such as that of a replica.
    """
    present = {(rank, grid.part_of(rank)) for rank in range(grid.size)}
    routes = list[CopyRoute]()
    for owner, its_holders in enumerate(holders(domains, copies, grid)):
        for holder in its_holders:
            if (holder, grid.part_of(owner)) not in present:
                present.add((holder, grid.part_of(owner)))
                routes.append(CopyRoute(owner, holder))
    return tuple(routes)
