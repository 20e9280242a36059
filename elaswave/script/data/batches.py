"""The batches of a DataLoader by number.

Every worker reads the whole sampler, which is cheap, but loads only the samples of its own batches.
"""

import hashlib
import itertools
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import nullcontext
from types import ModuleType
from typing import Any, cast

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, sampler
from torch.utils.data._utils import fetch

from elaswave.config import ENDLESS
from elaswave.errors import ConfigError, NotElastic
from elaswave.script.data.batch_size import batch_size_of
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.interleaved import InterleavedLoader, can_interleave
from elaswave.script.data.order import Order
from elaswave.script.data.own_iteration import has_own_iteration, refuse_own_iteration
from elaswave.script.data.permutations import LARGE_SAMPLES, is_plain
from elaswave.script.data.prefetching import Prefetcher, Upcoming
from elaswave.script.data.seeds import BEFORE_BATCHES, DATA, generators_of, seed_all
from elaswave.script.data.sharded_stream import ShardedStream, count_lanes
from elaswave.script.data.streams import AsRank, Stream, identity_of_stream, no_batches_error
from elaswave.script.data.whole_stream import WholeStream
from elaswave.script.variables.objects import ARRAYS
from elaswave.script.variables.values import digest_of
from elaswave.state.checkpoint import migrate
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

OBJECT_DEPTH = 3  # with the next two, limits what is compared of a sample that is an object
PARTS_MAX = 16
ELEMENTS_MAX = 1 << 16
PROBES = 4  # samples hashed into the identity of a data set, together with its length


class SeededBatches:
    """Loads a batch, with all generators seeded by its position; each process of a loader has its own copy."""

    def __init__(self, loader: Any, seed: int, as_rank: AsRank = nullcontext) -> None:
        """Wrap a DataLoader's data set and collate function, so that a batch's random draws are reproducible."""
        self._as_rank = as_rank
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self._seed = seed
        self.attribute_generators = list(generators_of([self._dataset]))
        self._other_generators: OwnGenerators | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a loader's process that is no fork, and so has no process group."""
        return vars(self) | {"_as_rank": nullcontext}

    def __getitems__(self, request: Sequence[Any]) -> Any:
        """Load and collate a batch. The request is its position, followed by the indices of its samples."""
        position, *indices = request
        with self._as_rank(position[1]):  # the batch's number decides which rank the data set sees
            return self._load_seeded(position, lambda: self._collate(self._samples(indices)))

    def probe(self, index: int) -> list[Any]:
        """Load a single sample with seeded generators, for the identity of the data."""
        return self._load_seeded((0, index), lambda: self._samples([index]))

    def _samples(self, indices: Sequence[Any]) -> list[Any]:
        # A library may have replaced this class, as axolotl does for packing.
        fetcher = fetch._MapDatasetFetcher(self._dataset, True, lambda samples: samples, False)
        return fetcher.fetch(indices)

    def _load_seeded(self, position: BatchPosition, load: Callable[[], Any]) -> Any:
        """Call `load` with all generators seeded by a position.

        Loading may make generators: in the first call, or by a lazy import. Then it is repeated with these seeded, too.
        """
        roots = {"dataset": self._dataset, "collate_fn": self._collate}
        generators = self._other_generators
        is_first = generators is None
        if generators is None:  # searched this late, as `worker_init_fn` may make generators
            generators = self._other_generators = OwnGenerators()
            generators.find(roots, self.attribute_generators)
        num_modules = len(sys.modules)
        seed_all(self._seed, DATA, *position, script_generators=self.attribute_generators)
        with generators.seeded(self._seed, DATA, *position):
            batch = load()
        has_new = (is_first or len(sys.modules) != num_modules) and generators.find(roots, self.attribute_generators)
        return self._load_seeded(position, load) if has_new else batch


def digest_with_objects(batch: Any) -> str:
    """Return a digest of a batch's content that also covers the arrays within its objects, such as graphs."""
    objects = (leaf for leaf in tree_leaves(batch) if not isinstance(leaf, ARRAYS))
    return digest_of_batch([digest_of_batch(batch), [[*_arrays_within(thing, OBJECT_DEPTH)] for thing in objects]])


def digest_of_batch(batch: Any) -> str:
    """Return a digest of a batch's content. A library's mapping, such as a tokenizer's result, counts by its values."""
    parts = [part for leaf in tree_leaves(batch) for part in (leaf.values() if isinstance(leaf, Mapping) else [leaf])]
    return hashlib.sha256(b"".join(map(_bytes_of, tree_leaves(parts)))).hexdigest()[:16]


class Batches:
    """The batches of a script's loader, in any order.

    Args:
        ends_with_data: the loop ends with one pass over iterable data, so every worker must see where that ends.
        has_epochs: each pass over a stream is an epoch, as in a framework's own loop.
        round_size: if such a pass ends before the `limit`, its last batches count only if they fill a round of so many.
        limit: the most batches that the loop takes of an epoch.
        keeps_loader_order: a stream has the batches that its loader yields, so it isn't read in lanes.
        reordered: returns for an epoch the loader whose order it has in place of the script's own, if any.
        dataset_epoch: returns for an epoch, or a pass of a stream, what the data set's `set_epoch` gets; None for no
            call.
        streams_of_ranks: returns for an epoch the part of a stream that each rank reads, if they have their own.
        stream_as_rank: as `as_rank`, for a stream. One that all ranks take turns in sees rank 0.
        is_of_rank: the loader has the batches of one rank; see `SamplerReader`.
    """

    def __init__(
        self,
        loader: Any,
        seed: int,
        upcoming: Upcoming,
        per_step: int = 1,
        *,
        ends_with_data: bool = False,
        has_epochs: bool = False,
        round_size: int = 1,
        limit: int | None = None,
        keeps_loader_order: bool = False,
        reordered: Callable[[int], Any | None] = lambda epoch: None,
        dataset_epoch: Callable[[int], int | None] = lambda epoch: epoch,
        streams_of_ranks: Callable[[int], Sequence[Any]] = lambda epoch: (),
        as_rank: AsRank = nullcontext,
        stream_as_rank: AsRank = nullcontext,
        is_of_rank: bool = False,
    ) -> None:
        """Give access by number to the batches of a script's DataLoader; see the class for the arguments.

        Raises NotElastic for a loader whose batches can't be distributed among the workers.
        """
        if not isinstance(loader, DataLoader):
            reason = "can't be shared out among the workers"
            remedy = "give a torch.utils.data.DataLoader; for a data set: DataLoader(data, batch_size, shuffle=True)"
            raise NotElastic("loader", type(loader).__name__, reason, remedy)
        if isinstance(loader.sampler, DistributedSampler) and not is_of_rank:
            reason = "gives each rank other samples"
            remedy = "leave it out and use shuffle=True, as elaswave shares out the batches"
            raise NotElastic("loader.sampler", "DistributedSampler", reason, remedy)
        is_stream = isinstance(loader.dataset, IterableDataset)
        if not is_stream and loader.batch_sampler is None:
            raise NotElastic("loader", "batch_size=None", "a step is divided into batches", "give batch_size")
        self.loader = loader
        self.batch_size = batch_size_of(loader)  # as the loop has begun
        self._seed = seed
        self._upcoming = upcoming
        self._reordered = reordered
        self._dataset_epoch = dataset_epoch
        self._as_rank = as_rank
        self._stream_as_rank = stream_as_rank
        self._is_of_rank = is_of_rank
        self._streams_of_ranks = streams_of_ranks
        self._begun_epoch = -1
        self._order: Order | None = None
        self._has_stored_order = False
        self._prefetcher: Prefetcher | None = None
        self._loaded_epoch = -1
        self._digest_of_copies = ""
        self._per_step = per_step
        self._ends_with_data = ends_with_data and not has_epochs
        self.has_epochs = has_epochs
        self._round_size = round_size
        self._limit = limit
        self._keeps_loader_order = keeps_loader_order
        self._prefers_lanes = not keeps_loader_order
        self.stream: Any = self._open_stream() if is_stream else None
        if not is_stream:
            refuse_own_iteration(loader)
        if self.size(0) == 0:
            raise no_batches_error(loader.dataset)

    def _open_stream(self) -> Any:
        """Return the reader for iterable data: one that reads only this worker's shards if possible, or else all."""
        loader = self.loader
        if isinstance(loader.dataset, Stream):  # of an integration, which knows how its data is split
            return loader.dataset
        per_step = self._per_step
        if self._ends_with_data:
            return WholeStream(loader, self._seed, per_step, self._begin_pass, by_ranks=self._reader_by_ranks)
        num_lanes = count_lanes(loader.dataset, per_step * max(1, loader.num_workers))
        if num_lanes and self._prefers_lanes and not has_own_iteration(loader):
            return ShardedStream(loader, self._seed, self._upcoming, num_lanes)
        is_interleaved = self._keeps_loader_order and can_interleave(loader)
        resumable = InterleavedLoader(loader, self._seed) if is_interleaved else None
        return WholeStream(loader, self._seed, per_step, self._begin_pass, resumable, self._reader_by_ranks)

    def _reader_by_ranks(self, epoch: int) -> InterleavedLoader | None:
        """Return a reader in which the ranks take turns with the batches of their own streams, if they have such."""
        streams = self._streams_of_ranks(epoch)
        return InterleavedLoader(self.loader, self._seed, streams, self._stream_as_rank) if streams else None

    def begin_epoch(self, epoch: int) -> None:
        """Call the `set_epoch` of a data set with indices, once for an epoch, if it is to be called.

        Do this before an epoch's size or batches are asked for, but after `identity`, which is of any epoch.
        """
        dataset: Any = self.loader.dataset
        if self.stream or epoch == self._begun_epoch or (number := self._number_for_dataset(epoch)) is None:
            return
        self._begun_epoch = epoch
        samples_before = len(dataset)
        with restoring(GLOBAL_GENERATORS):  # all workers must draw the same
            seed_all(self._seed, DATA, epoch, BEFORE_BATCHES, script_generators=generators_of([dataset]))
            dataset.set_epoch(number)
        if len(dataset) != samples_before and not self._has_stored_order:
            self._order = None

    def _begin_pass(self, passes: int) -> None:
        """Call the `set_epoch` of iterable data before its pass with this number, if it is to be called."""
        stream: Any = self.loader.dataset
        if (number := self._number_for_dataset(passes)) is not None:
            stream.set_epoch(number)

    def _number_for_dataset(self, epoch: int) -> int | None:
        """Return the argument for the data set's `set_epoch` in an epoch; None if no call is to be made."""
        return self._dataset_epoch(epoch) if hasattr(self.loader.dataset, "set_epoch") else None

    def reseed(self, seed: int) -> None:
        """Switch to another seed, and drop the order, the loader's processes and the stream reader of the old one."""
        if seed != self._seed:
            self.close()
            self._seed = seed
            self._order = None
            self._prefetcher = None
            self.stream = self.stream and self._open_stream()

    def size(self, epoch: int, needed: range = range(0)) -> int | None:
        """Return the number of batches in an epoch, by the sampler as it is now; None if the data's length is unknown.

        `needed`: the batches of the next step; see `Order.size`.
        """
        if self.has_epochs and isinstance(self.stream, WholeStream):
            with self._stream_as_rank(0):
                return self.stream.size(epoch, needed, self._limit, self._round_size)
        if self.stream:
            return None
        loader = self.loader
        has_torch_samplers = (
            type(loader.batch_sampler) is BatchSampler and type(loader.sampler).__module__ == sampler.__name__
        )
        has_reliable_length = has_torch_samplers or is_plain(loader.batch_sampler)
        is_drawn = self._order is not None and self._order.epoch == epoch
        # Other samplers may decide anew each time how many batches there are; within an epoch, its order is needed.
        if has_reliable_length and not is_drawn and not 0 < needed.start < len(loader):
            return len(loader)
        return self._order_of(epoch).size(needed)

    def exact_size(self) -> int | None:
        """Return the number of batches in the first epoch; None unless it is known exactly."""
        size = self.size(0)
        return size if size is not None and size < ENDLESS else None

    def identity(self) -> str:
        """Return a digest by which workers notice different data; for iterable data, only the name of its class."""
        if self.stream:
            return identity_of_stream(self.loader.dataset)
        size = len(cast(Sized, self.loader.dataset))
        first, last = self._own_first_order().first_and_last()
        digest = hashlib.sha256(f"{size} {first} {last}".encode())
        for leaf in self._probed_leaves():
            digest.update(_bytes_of(leaf))
        return digest.hexdigest()[:16]

    def contents_of_objects(self) -> str:
        """Return a digest of the arrays within samples that are objects; empty if there are none.

        `identity`, by which checkpoints know the data, leaves these out.
        """
        leaves = () if self.stream else self._probed_leaves()
        parts = [part for leaf in leaves if not isinstance(leaf, ARRAYS) for part in _arrays_within(leaf, OBJECT_DEPTH)]
        return hashlib.sha256(b"".join(map(_bytes_of, parts))).hexdigest()[:16] if parts else ""

    def _probed_leaves(self) -> Iterator[Any]:
        """Yield the parts of a few evenly spaced samples, from which the digests that identify the data are made."""
        data = SeededBatches(self.loader, self._seed)
        size = len(cast(Sized, self.loader.dataset))
        for number in sorted({number * (size - 1) // (PROBES - 1) for number in range(PROBES)}):
            yield from tree_leaves(data.probe(number))

    def digest_of_beginning(self, epoch: int) -> str:
        return digest_of_batch(self.get((epoch, 0)))

    def _own_first_order(self) -> Order:
        """Return the first epoch's order by the script's own sampler.

        Checkpoints of all releases know the data by this order.
        """
        if self._reordered(0) is not None or (self._order is not None and self._order.epoch != 0):
            return Order.drawn(self.loader, self._seed, 0)
        return self._order_of(0)

    def shuffle_ahead(self, epoch: int) -> None:
        """Compute a large data set's permutations in a new worker, before the others wait for it.

        Such a permutation takes seconds, and is remembered.
        """
        batch_sampler: Any = self.loader.batch_sampler
        if is_plain(batch_sampler) and len(batch_sampler.sampler) >= LARGE_SAMPLES:
            Order.drawn(self.loader, self._seed, 0).first_and_last()  # for `identity`
            Order.drawn(self.loader, self._seed, epoch).get(0)

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at an (epoch, number) position, and prefetch those that this worker needs next."""
        if self.stream:
            with self._stream_as_rank(0):
                return self.stream.get(position)
        if self._prefetcher is None:
            data = SeededBatches(self.loader, self._seed, self._as_rank)
            self._prefetcher = Prefetcher(
                self.loader, data, self._upcoming_in_order, self._request_for, self._needs_new_processes
            )
        return self._prefetcher.get(position)

    def get_without_processes(self, position: BatchPosition) -> Any:
        """Return one batch, without leaving processes of the loader behind."""
        if not self.stream:
            return SeededBatches(self.loader, self._seed, self._as_rank).__getitems__(self._request_for(position))
        batch = self.get(position)
        self.stream.close()
        return batch

    def close(self) -> None:
        for source in (self._prefetcher, self.stream):
            if source is not None:
                source.close()

    def num_left(self, position: BatchPosition, limit: int) -> int:
        """Return the number of batches from a position to the end of a pass over iterable data, up to `limit`."""
        assert isinstance(self.stream, WholeStream)
        with self._stream_as_rank(0):
            num_left = self.stream.num_left(position, limit)
        if not num_left and not position[1]:  # not even a first batch
            raise no_batches_error(self.loader.dataset)
        return num_left

    def stored_order(self) -> Any:
        """Return the order of the present epoch for a state, if it can't be drawn again; otherwise None.

        The script may have changed its sampler since the order was drawn.
        """
        has_torch_sampler = type(self.loader.sampler) in (sampler.RandomSampler, sampler.SequentialSampler)
        if self._order is None or (has_torch_sampler and type(self.loader.batch_sampler) is BatchSampler):
            return None
        return self._order.stored()

    def resume(self, state: Mapping[str, Any]) -> None:
        """Restore the epoch's sample order, or a stream's read positions (`bookmarks`), from a checkpoint's state.

        A resumed run reads a stream in the same way as before. Bookmarks are a mapping if it was read by groups of
        shards (lanes), and otherwise a list. A state without `stream` is of data that every worker read entirely; with
        None, it has no bookmarks.
        """
        self._has_stored_order = bool(state.get("order"))
        self._order = Order.from_stored(state["order"]) if self._has_stored_order else None
        bookmarks = state.get("stream", [])
        if not self.stream or bookmarks is None:
            return
        if isinstance(self.loader.dataset, Stream):  # of an integration
            self.stream.resume(state.get("stream", self.stream.bookmarks))
            return
        is_by_ranks = bool(self._streams_of_ranks(0))
        if self._keeps_loader_order and migrate.has_outdated_bookmarks(state, is_by_ranks=is_by_ranks):
            return
        had_lanes = isinstance(bookmarks, Mapping)
        if had_lanes != isinstance(self.stream, ShardedStream):
            self.stream.close()
            self._prefers_lanes = had_lanes
            self.stream = self._open_stream()
        if had_lanes == isinstance(self.stream, ShardedStream):  # unless the script has changed its data
            self.stream.resume(bookmarks)

    def _order_of(self, epoch: int) -> Order:
        """Return the sample order of an epoch, drawing it from the sampler unless it is the cached one."""
        if self._order is None or self._order.epoch != epoch:
            reordered = self._reordered(epoch)
            self._has_stored_order = False
            loader = self.loader if reordered is None else reordered
            self._order = Order.drawn(loader, self._seed, epoch, is_of_rank=self._is_of_rank)
        return self._order

    def _upcoming_in_order(self, position: BatchPosition) -> Iterator[BatchPosition]:
        """Return the batches that this worker will need after a position, as far as the epoch has them.

        A sampler without a length may end before.
        """
        order = self._order_of(position[0])
        return itertools.takewhile(lambda later: order.get(later[1]) is not None, self._upcoming(position))

    def _request_for(self, position: BatchPosition) -> list[Any]:
        """Return a batch's position followed by its sample indices, as `SeededBatches.__getitems__` takes them."""
        epoch, number = position
        indices = self._order_of(epoch).get(number)
        if indices is None:
            raise ConfigError("loader.sampler", f"epoch {epoch}", f"has no batch {number}, though its length says so")
        return [position, *indices]

    def _needs_new_processes(self, position: BatchPosition) -> bool:
        """Return whether the loader's processes must be started anew at a position.

        With `persistent_workers`, that is only in a new epoch, if the data set or `collate_fn` may have changed.
        """
        loader = self.loader
        is_new_epoch = position[0] != self._loaded_epoch
        self._loaded_epoch = position[0]
        if not loader.persistent_workers or not is_new_epoch:
            return not loader.persistent_workers
        previous_digest = self._digest_of_copies
        self._digest_of_copies = digest_of({"data": loader.dataset, "collate_fn": loader.collate_fn})
        return self._digest_of_copies != previous_digest


def _arrays_within(thing: Any, depth: int) -> Iterator[Any]:
    """Yield the arrays and lists of integers within a sample such as a graph, a tokenizer's result or an image.

    Single values are left out, as they may be paths or times.
    """
    if isinstance(thing, torch.Tensor):
        yield thing.flatten()[:ELEMENTS_MAX] if thing.layout is torch.strided and not thing.is_nested else thing
    elif hasattr(type(thing), "__array_interface__") and not isinstance(thing, np.generic):
        yield np.asarray(thing).ravel()[:ELEMENTS_MAX]
    elif isinstance(thing, list | tuple) and thing and all(type(item) is int for item in thing[:ELEMENTS_MAX]):
        yield repr(thing[:ELEMENTS_MAX])
    elif depth and not isinstance(thing, type | ModuleType):
        named = thing if isinstance(thing, Mapping) else getattr(thing, "__dict__", {})
        parts = thing if isinstance(thing, list | tuple) else named.values()
        for part in itertools.islice(parts, PARTS_MAX):
            yield from _arrays_within(part, depth - 1)


def _bytes_of(leaf: Any) -> bytes:
    """Return the bytes of a part of a sample; for an object without a stable representation, its class's name."""
    if isinstance(leaf, torch.Tensor):
        return b"".join(bytes_of(part.cpu()).numpy().tobytes() for part in _dense_parts(leaf.detach()))
    if isinstance(leaf, np.ndarray) and leaf.dtype.hasobject:  # its own bytes are addresses
        return b"".join(map(_bytes_of, tree_leaves(leaf.tolist())))
    if isinstance(leaf, np.ndarray):
        return np.ascontiguousarray(leaf).tobytes()
    is_value = leaf is None or isinstance(leaf, bool | int | float | str | bytes)
    return (repr(leaf) if is_value else type(leaf).__name__).encode()


def _dense_parts(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Return plain tensors that hold the values of a tensor of any layout."""
    if tensor.is_meta:
        return []
    if tensor.is_nested:
        return tensor.unbind()
    if tensor.is_quantized:
        return [tensor.dequantize()]
    if tensor.layout is torch.strided or tensor.is_mkldnn:
        return [tensor.to_dense()]
    entries = tensor.to_sparse_coo().coalesce()
    return [entries.indices(), entries.values()]
