"""Leaves frozen weights out of snapshots if they equal their files, and reads them again after a failure.

Nothing is taken on trust. The job begins by comparing each shard with its file. After each step, digests tell whether
the script has changed one, which then gets snapshots like any other tensor. Whenever the model is resharded, the
digests of what the workers read must add up to those that the job began with.

Parameters are known by their indices among those of all units.

A worker whose files differ leaves the job. With model-parallel groups, frozen weights get snapshots.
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
from elaswave.base.splitmix import signed
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json, gather_rows
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_of, local_shard_of, shard_rows, tensor_info_of
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.mapped_loading import source_regions
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.errors import Differs, Unrecoverable
from elaswave.state.mapped_tensors import FileRegion, bytes_of
from elaswave.state.numerics.digests import (
    Digests,
    Piece,
    ShapeAndDtype,
    combine,
    digest,
    digest_of_all,
    flat,
    shape_and_dtype_of,
)
from elaswave.state.placeholders import ShardedTensorInfo
from elaswave.state.states import map_items

FROZEN = "elaswave.frozen"  # with its index, the placeholder of such a parameter in a state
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


def _element_range(shape: torch.Size, num_shards: int, shard_rank: int) -> range:
    """Return the flat elements that shard `shard_rank` has of a tensor of this shape."""
    rows = shard_rows(shape[0], num_shards, shard_rank)
    width = math.prod(shape[1:])
    return range(rows.start * width, rows.stop * width)


def _file_shard(fsdp_param: Any, num_shards: int, shard_rank: int) -> FileShard:
    """Return where shard `shard_rank` of an `FSDPParam` lies in the file that the parameter was loaded from."""
    weight = fsdp_param.sharded_param
    return FileShard(source_regions.get(fsdp_param), weight.dtype, _element_range(weight.shape, num_shards, shard_rank))


_shard_count_and_rank = attrgetter("mesh_info.shard_mesh_size", "mesh_info.shard_mesh_rank")


def _own_file_shard(fsdp_param: Any) -> FileShard:
    """Return where this worker's shard of an `FSDPParam` lies in the file that the parameter was loaded from."""
    return _file_shard(fsdp_param, *_shard_count_and_rank(fsdp_param))


@lru_cache(maxsize=4)
def _pieces_of_shards(
    indices: tuple[int, ...], shapes_and_dtypes: tuple[ShapeAndDtype, ...], shardings: tuple[tuple[int, int], ...]
) -> tuple[Piece, ...]:
    """Describe the local shards of frozen parameters for `Digests.add_pieces`, each keyed by its index.

    `shapes_and_dtypes`: their shapes and dtypes. `shardings`: for each, the number of shards and this worker's index.
    """
    pieces = list[Piece]()
    for index, (shape, dtype), sharding in zip(indices, shapes_and_dtypes, shardings, strict=True):
        elements = _element_range(shape, *sharding)
        pieces.append(Piece(index, "", dtype, elements.start, len(elements)))
    return tuple(pieces)


def full_digest(weight: torch.Tensor) -> int:
    """Return the digest that `FrozenShard.full_digest` would have, for a parameter that isn't sharded."""
    return digest_of_all({"": flat(weight)})


def replace_frozen_placeholders(state: Any, make: Callable[[int], Any]) -> Any:
    """Return a copy of a state in which `make(index)` replaces the placeholder of each frozen parameter."""
    if type(state) is tuple and state[:1] == (FROZEN,):
        return make(state[1])
    return map_items(state, lambda item: replace_frozen_placeholders(item, make))


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenShard:
    """A worker's shard of a frozen parameter, in a snapshot.

    Attributes:
        own_digest: the digest of the shard.
        full_digest: the digest of the unsharded parameter.
    """

    tensor_info: ShardedTensorInfo
    source: FileShard
    own_digest: int
    full_digest: int

    def read_into(self, target: torch.Tensor) -> None:
        """Read the shard from its file into `target`; raise Differs if the file is missing or has changed."""
        if self.source.read(target) != self.own_digest:
            raise Differs(_describe_changed_file("frozen weights", self.source.region))


def _describe_changed_file(what: str, region: FileRegion | None) -> str:
    if region is None:
        return f"has not loaded {what} from a file, as the other workers have"
    return f"can't read {what} again: {region.path} is missing, or is not the file that the job began with"


class FrozenWeights:
    """Compares the frozen parameters of the registered models with their files; `advice` tells how to resume."""

    def __init__(self, registered: RegisteredObjects, advice: Callable[[], str]) -> None:
        self._registered = registered
        self._advice = advice

    def _fsdp_params(self) -> list[Any]:
        """Return the `FSDPParam`s of all units; this list defines a parameter's index."""
        return [fsdp_param for _, unit in self._registered.units for fsdp_param in unit.fsdp_params]

    def indices_by_storage(self, indices: Collection[int]) -> dict[Hashable, int]:
        """Return the indices of these parameters by `storage_key_of`, so that `split_state` recognizes them."""
        fsdp_params = self._fsdp_params()
        return {storage_key_of(fsdp_params[index].sharded_param): index for index in indices}

    def full_digests(self, shards: Mapping[int, FrozenShard]) -> dict[nn.Parameter, int]:
        fsdp_params = self._fsdp_params()
        return {fsdp_params[index].sharded_param: shard.full_digest for index, shard in shards.items()}

    def equal_to_files(self) -> list[int]:
        """Return the indices of the untrained parameters whose local shards equal the files they were loaded from.

        Such parameters need no snapshots. The shards are compared as the script has made them.
        """
        if self._registered.grid.mp_size > 1:
            return []  # model parallelism divides parameters, too, so a shard need not be one range of a file
        trained = {id(parameter) for parameter in self._registered.parameters() if parameter.requires_grad}
        candidates = {
            index: _own_file_shard(fsdp_param)
            for index, fsdp_param in enumerate(self._fsdp_params())
            if fsdp_param in source_regions and id(fsdp_param.sharded_param) not in trained
        }
        digests = self.start_digests(candidates).results()
        return [index for index, source in candidates.items() if source.read() == digests.get(index, 0)]

    def start_digests(self, indices: Collection[int], read: Read = fetch_all) -> Digests:
        """Start to digest the local shards of these parameters as they are in memory, keyed by index."""
        digests = Digests(read)
        fsdp_params = self._fsdp_params()
        weights = [fsdp_params[index].sharded_param for index in indices]
        shardings = tuple(_shard_count_and_rank(fsdp_params[index]) for index in indices)
        pieces = _pieces_of_shards(tuple(indices), tuple(map(shape_and_dtype_of, weights)), shardings)
        digests.add_pieces(pieces, [*map(local_of, weights)])
        return digests

    def restore(self, shards: Mapping[int, FrozenShard], state: Any) -> Any:
        """Read the frozen parameters from their files, and return the state with its placeholders replaced by them."""
        parameters = [fsdp_param.sharded_param for fsdp_param in self._fsdp_params()]
        for index, shard in shards.items():
            shard.read_into(local_shard_of(parameters[index]))
        return replace_frozen_placeholders(
            state, lambda index: dtensor_like(local_shard_of(parameters[index]), parameters[index])
        )

    def verify(self, group: Group, grid: Grid, full_digests: Mapping[int, int | None]) -> dict[int, FrozenShard]:
        """Read this worker's frozen shards for a new grid from their files, check them, and return them by index.

        Collective. The digests of all shards must add up to `full_digests`, those of the unsharded parameters. When
        the job begins these are None, and the files decide. Raises Differs on workers with other files.
        """
        if not full_digests:
            return {}
        _, shard_rank, _ = grid.coordinates(group.rank)
        fsdp_params = self._fsdp_params()
        sources = {index: _file_shard(fsdp_params[index], grid.shards, shard_rank) for index in full_digests}
        own_digests = [source.read() or 0 for source in sources.values()]
        digests_by_rank = gather_rows(group, [*map(signed, own_digests)])
        shards = dict[int, FrozenShard]()
        for index, own_digest, by_rank in zip(sources, own_digests, zip(*digests_by_rank, strict=True), strict=True):
            by_replica = [combine(by_rank[first : first + grid.shards]) for first in range(0, grid.size, grid.shards)]
            expected = by_replica[0] if (known := full_digests[index]) is None else known
            if set(by_replica) != {expected}:
                self._raise_for_differing_files(group, fsdp_params[index], expected)
            tensor_info = tensor_info_of(fsdp_params[index].sharded_param, grid.degrees)
            shards[index] = FrozenShard(
                tensor_info=tensor_info, source=sources[index], own_digest=own_digest, full_digest=expected
            )
        return shards

    def _raise_for_differing_files(self, group: Group, fsdp_param: Any, expected: int) -> NoReturn:
        """Raise Differs on the workers whose file of a parameter is wrong; Unrecoverable if all or none are wrong.

        A sum of digests doesn't tell whose file is wrong, so each worker reads all of this parameter, and
        compares its digest with the `expected` one.
        """
        full_parameter = _file_shard(fsdp_param, 1, 0)  # the only shard of one: the unsharded parameter
        name = self._registered.names_by_id()[id(fsdp_param.sharded_param)]
        why = _describe_changed_file(f"the frozen weight {name}", full_parameter.region)
        file_matches = gather_json(group, full_parameter.read() == expected)
        if len(set(file_matches)) > 1:
            if not file_matches[group.rank]:
                raise Differs(f"{why}. The others continue")
            group.barrier()  # raises PeerLost once those are gone
        raise Unrecoverable(f"the job {why}. Restore that file. {self._advice()}")


def changed_frozen_indices(shards: Mapping[int, FrozenShard], digests: Digests) -> list[int]:
    """Return the indices of the frozen parameters that the script has changed on this worker.

    `digests`: see `FrozenWeights.start_digests`.
    """
    results = digests.results()
    return [index for index, shard in shards.items() if results.get(index, 0) != shard.own_digest]
