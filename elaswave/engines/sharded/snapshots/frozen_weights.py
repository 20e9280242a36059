"""Leaves frozen weights out of snapshots if they equal their files, and reads them again after a failure.

Nothing is taken on trust. The job begins by comparing each shard with its file. After each step, digests tell whether
the script has changed one, which then gets snapshots like any other tensor. Whenever the model is resharded, the
digests of what the workers read must add up to those that the job began with.

Parameters are known by their numbers among those of all units.

A recovery must have read the files within `elasticity.collective_timeout_s`. A worker whose files differ leaves the
job; if those of all workers differ, the job ends. With model-parallel groups, frozen weights get snapshots.
"""

import math
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn

from elaswave.base.device_copies import Read, fetch_all
from elaswave.communicator.group import Group
from elaswave.core.collective_backend import gather_json, gather_rows, signed
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, leaf_of, local_of, local_shard_of, rows_of
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.mapped_loading import source_regions
from elaswave.engines.sharded.registered_objects import ShardedKept
from elaswave.errors import Differs, Unrecoverable
from elaswave.state.mapped_tensors import FileRegion, bytes_of
from elaswave.state.numerics.digests import Digests, Form, Piece, combine, digest, digest_of_all, flat, form_of
from elaswave.state.placeholders import ShardedLeaf
from elaswave.state.states import map_items

FROZEN = "elaswave.frozen"  # with its number, marks the place of such a parameter in a state
CHUNK_BYTES = 2 << 20  # read at a time; it is digested while it is in the processor's cache


class FileShard(NamedTuple):
    """A range of a parameter's `elements` in the file that it was loaded from, if there is one."""

    region: FileRegion | None
    dtype: torch.dtype
    elements: range

    def read(self, target: torch.Tensor | None = None) -> int | None:
        """Read the elements and return their digest, or None if they can't be read.

        This also fills the bytes of a `target`, on any device.
        """
        total = 0
        try:
            for start, chunk in self._chunks():
                total += digest([(start, start + len(chunk))], {"": chunk})
                if target is not None:
                    offset = (start - self.elements.start) * self.dtype.itemsize
                    bytes_of(target).narrow(0, offset, chunk.nbytes).copy_(bytes_of(chunk))
        except OSError:
            return None
        return combine([total])

    def _chunks(self) -> Iterator[tuple[int, torch.Tensor]]:
        """Read the elements chunk by chunk into one reused buffer; yield each chunk after its first element's index."""
        if self.region is None:
            raise FileNotFoundError
        length = CHUNK_BYTES // self.dtype.itemsize
        buffer = torch.empty(min(length, len(self.elements)), dtype=self.dtype)
        for start in self.elements[::length]:
            chunk = buffer[: self.elements.stop - start]
            self.region.read_into(chunk, start * self.dtype.itemsize)
            yield start, chunk


def _elements_of(shape: torch.Size, num_shards: int, index: int) -> range:
    """Return the flat elements that shard `index` has of a tensor of this shape."""
    rows = rows_of(shape[0], num_shards, index)
    width = math.prod(shape[1:])
    return range(rows.start * width, rows.stop * width)


def _shard_of(part: Any, num_shards: int, index: int) -> FileShard:
    """Return where shard `index` of an `FSDPParam` lies in the file that the parameter was loaded from."""
    weight = part.sharded_param
    return FileShard(source_regions.get(part), weight.dtype, _elements_of(weight.shape, num_shards, index))


_place_of = attrgetter("mesh_info.shard_mesh_size", "mesh_info.shard_mesh_rank")


def _present_shard(part: Any) -> FileShard:
    """Return where this worker's shard of an `FSDPParam` lies in the file that the parameter was loaded from."""
    return _shard_of(part, *_place_of(part))


@lru_cache(maxsize=4)
def _pieces_of_shards(
    numbers: tuple[int, ...], forms: tuple[Form, ...], places: tuple[tuple[int, int], ...]
) -> tuple[Piece, ...]:
    """Describe the local shards of frozen parameters for `Digests.add_pieces`, each keyed by its number.

    `forms`: their shapes and dtypes. `places`: for each, the number of shards and this worker's index.
    """
    pieces = list[Piece]()
    for number, (shape, dtype), place in zip(numbers, forms, places, strict=True):
        elements = _elements_of(shape, *place)
        pieces.append(Piece(number, "", dtype, elements.start, len(elements)))
    return tuple(pieces)


def whole_digest(weight: torch.Tensor) -> int:
    """Return the digest that `FrozenShard.whole_digest` would have, for a parameter that isn't sharded."""
    return digest_of_all({"": flat(weight)})


def replace_frozen_marks(state: Any, make: Callable[[int], Any]) -> Any:
    """Return a copy of a state in which `make(number)` replaces the placeholder of each frozen parameter."""
    if type(state) is tuple and state[:1] == (FROZEN,):
        return make(state[1])
    return map_items(state, lambda item: replace_frozen_marks(item, make))


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenShard:
    """A worker's shard of a frozen parameter, in a snapshot.

    Attributes:
        own_digest: the digest of the shard.
        whole_digest: the digest of the unsharded parameter.
    """

    leaf: ShardedLeaf
    source: FileShard
    own_digest: int
    whole_digest: int

    def read_into(self, target: torch.Tensor) -> None:
        """Read the shard from its file into `target`; raise Differs if the file is missing or has changed."""
        if self.source.read(target) != self.own_digest:
            raise Differs(_why_changed("frozen weights", self.source.region))


def _why_changed(what: str, region: FileRegion | None) -> str:
    if region is None:
        return f"has not loaded {what} from a file, as the other workers have"
    return f"can't read {what} again: {region.path} is missing, or is not the file that the job began with"


class FrozenWeights:
    """Compares the frozen parameters of the kept models with their files; `advice` tells how to resume."""

    def __init__(self, kept: ShardedKept, advice: Callable[[], str]) -> None:
        self._kept = kept
        self._advice = advice

    def _parts(self) -> list[Any]:
        """Return the `FSDPParam`s of all units; a parameter's number is its index in this list."""
        return [part for _, unit in self._kept.units for part in unit.fsdp_params]

    def numbers_by_memory(self, numbers: Collection[int]) -> dict[Hashable, int]:
        """Return the numbers of these parameters by `memory_of`, so that `split_state` recognizes them in a state."""
        parts = self._parts()
        return {memory_of(parts[number].sharded_param): number for number in numbers}

    def whole_digests(self, shards: Mapping[int, FrozenShard]) -> dict[nn.Parameter, int]:
        parts = self._parts()
        return {parts[number].sharded_param: shard.whole_digest for number, shard in shards.items()}

    def equal_to_files(self) -> list[int]:
        """Return the numbers of the untrained parameters whose local shards equal the files they were loaded from.

        Such parameters need no snapshots. The shards are compared as the script has made them.
        """
        if self._kept.grid.partners > 1:
            return []  # model parallelism divides parameters, too, so a shard need not be one range of a file
        trained = {id(parameter) for parameter in self._kept.parameters() if parameter.requires_grad}
        candidates = {
            number: _present_shard(part)
            for number, part in enumerate(self._parts())
            if part in source_regions and id(part.sharded_param) not in trained
        }
        digests = self.start_digests(candidates).results()
        return [number for number, source in candidates.items() if source.read() == digests.get(number, 0)]

    def start_digests(self, numbers: Collection[int], read: Read = fetch_all) -> Digests:
        """Start to digest the local shards of these parameters as they are in memory, keyed by number."""
        digests = Digests(read)
        parts = self._parts()
        weights = [parts[number].sharded_param for number in numbers]
        places = tuple(_place_of(parts[number]) for number in numbers)
        pieces = _pieces_of_shards(tuple(numbers), tuple(map(form_of, weights)), places)
        digests.add_pieces(pieces, [*map(local_of, weights)])
        return digests

    def restore(self, shards: Mapping[int, FrozenShard], state: Any) -> Any:
        """Read the frozen parameters from their files, and return the state with its placeholders replaced by them."""
        parameters = [part.sharded_param for part in self._parts()]
        for number, shard in shards.items():
            shard.read_into(local_shard_of(parameters[number]))
        return replace_frozen_marks(
            state, lambda number: dtensor_like(local_shard_of(parameters[number]), parameters[number])
        )

    def verify(self, group: Group, grid: Grid, whole_digests: Mapping[int, int | None]) -> dict[int, FrozenShard]:
        """Read this worker's frozen shards for a new grid from their files, check them, and return them by number.

        Collective. The digests of all shards must add up to `whole_digests`, those of the unsharded parameters. When
        the job begins these are None, and the files decide. Raises Differs on workers with other files.
        """
        if not whole_digests:
            return {}
        _, index, _ = grid.coordinates(group.rank)
        parts = self._parts()
        sources = {number: _shard_of(parts[number], grid.shards, index) for number in whole_digests}
        own_digests = [source.read() or 0 for source in sources.values()]
        table = gather_rows(group, [*map(signed, own_digests)])
        shards = dict[int, FrozenShard]()
        for number, own_digest, by_rank in zip(sources, own_digests, zip(*table, strict=True), strict=True):
            by_replica = [combine(by_rank[first : first + grid.shards]) for first in range(0, grid.size, grid.shards)]
            expected = by_replica[0] if (known := whole_digests[number]) is None else known
            if set(by_replica) != {expected}:
                self._refuse_other_files(group, parts[number], expected)
            leaf = leaf_of(parts[number].sharded_param, grid.degrees)
            shards[number] = FrozenShard(
                leaf=leaf, source=sources[number], own_digest=own_digest, whole_digest=expected
            )
        return shards

    def _refuse_other_files(self, group: Group, part: Any, expected: int) -> NoReturn:
        """Raise Differs on the workers whose file of a parameter is wrong; Unrecoverable if all or none are wrong.

        A sum of digests doesn't tell whose file is wrong, so each worker reads all of this parameter, `part`, and
        compares its digest with the `expected` one.
        """
        whole = _shard_of(part, 1, 0)  # the only shard of one: the whole parameter
        name = self._kept.names_by_id()[id(part.sharded_param)]
        why = _why_changed(f"the frozen weight {name}", whole.region)
        are_right = gather_json(group, whole.read() == expected)
        if len(set(are_right)) > 1:
            if not are_right[group.rank]:
                raise Differs(f"{why}. The others continue")
            group.barrier()  # raises PeerLost once those are gone
        raise Unrecoverable(f"the job {why}. Restore that file. {self._advice()}")


def changed_numbers(shards: Mapping[int, FrozenShard], digests: Digests) -> list[int]:
    """Return the numbers of the frozen parameters that the script has changed on this worker.

    `digests`: see `FrozenWeights.start_digests`.
    """
    results = digests.results()
    return [number for number, shard in shards.items() if results.get(number, 0) != shard.own_digest]
