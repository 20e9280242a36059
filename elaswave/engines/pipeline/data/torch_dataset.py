"""Read torch's data sets, map-style and iterable, as samples by number.

A script's dataset may be smaller than a step. An iterable one must yield the same samples on every worker, and an
exhausted generator ends the job.

The global generators are seeded for each sample, from `training.seed` and the sample's position in the run, without
effect on the script's own draws. If a dataset draws nothing and never changes, `repeatable = True` on it saves that,
and lets its samples be read ahead.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, default_collate

from elaswave.base.splitmix import mix
from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.errors import ConfigError
from elaswave.state import rng_resharding
from elaswave.state.mapped_tensors import bytes_of

# Random draws while samples are loaded, such as augmentations, are the same for a sample on any worker, at any time:
# global generators are seeded for each sample, and then get back the state that the script left them in.

Collate = Callable[[list[Any]], Any]
SeedSample = Callable[[int], None]
"""A function that seeds the generators for a sample before it is loaded, given the sample's place in the batch."""


class SeededLoading:
    """Loads samples of one data set with seeded generators.

    Seeding takes time, so only generators that the data set has used are seeded; at the first use of another one, the
    samples are loaded again.

    Args:
        always: seed all generators from the beginning.
        never: the data set promises to draw nothing, so no generator is seeded or watched.
    """

    def __init__(self, *, always: bool = False, never: bool = False) -> None:
        self._watched_generators = () if never else rng_resharding.GLOBAL_GENERATORS
        self._seeded_generators = set[Any](self._watched_generators if always else ())

    def load[T](self, ids: Sequence[int], make: Callable[[SeedSample], T]) -> T:
        """Load samples by calling `make`; call it again if it has used a generator that wasn't seeded."""

        def seed_sample(position: int) -> None:
            if self._seeded_generators:
                key = ids.key(position) if isinstance(ids, SampleIds) else mix(ids[position])
                rng_resharding.seed_global(key, self._seeded_generators)

        while True:
            saved = rng_resharding.SavedStates(self._watched_generators)
            try:
                samples = make(seed_sample)
            finally:
                if changed := saved.changed():
                    saved.restore()
            if self._seeded_generators.issuperset(changed):
                return samples
            self._seeded_generators.update(changed)


PROBES = 8  # number of samples in the digest that identifies a data set, besides its length
STEPS_KEPT = 4  # steps whose samples are kept of a stream: the next, this one, and those that may be repeated


class CollatedDataset:
    """Collates any samples by `collate`; or pairs (input, target) by the data set's own method, or as torch does."""

    def __init__(self, dataset: Any, collate: Collate | None) -> None:
        self._dataset = dataset
        self._name = type(dataset).__name__
        self.repeatable = getattr(dataset, "repeatable", False)
        self._needs_pairs = collate is None
        self._collate: Collate = collate or getattr(dataset, "collate", default_collate)
        self.probes: Sequence[int] = [0]  # samples that may differ in their number of targets

    @property
    def sources(self) -> dict[str, Any]:
        """The script's objects that make the samples, and which it may change between steps."""
        return {"source": self._dataset, "collate": self._collate}

    def follow_change(self) -> None:
        """React to the script's having changed the data set between steps; by default there is nothing to do."""

    def sample(self, index: int) -> Any:
        return self._load([index], lambda samples: samples[0])

    def batch(self, ids: Sequence[int]) -> tuple[Any, Any]:
        return self._load(ids, self.collated)

    def _load(self, ids: Sequence[int], use: Callable[[list[Any]], Any]) -> Any:
        """Load these samples with seeded generators, and return the result of `use` for their list."""
        raise NotImplementedError

    def collated(self, samples: list[Any]) -> tuple[Any, Any]:
        """Collate samples into (inputs, targets); raise ConfigError with advice if that fails."""
        try:
            batch = self._collate(samples)
        except ConfigError:  # it has its own remedy
            raise
        except (RuntimeError, TypeError, ValueError, KeyError) as error:
            why = f"samples cannot be put together: {' '.join(str(error).split())[:300]}"
            fix = "give them one shape, or the data set a method collate(samples) that returns (inputs, targets)"
            raise self.refuse(f"{why}; {fix}") from error
        if not isinstance(batch, tuple | list) or len(batch) != 2:
            raise self.refuse(f"collate(samples) returns a {type(batch).__name__}; return (inputs, targets)")
        inputs, targets = batch
        if not any(isinstance(part, torch.Tensor) for part in tree_leaves(targets)):
            raise self.refuse(f"targets are {type(targets).__name__} without a tensor; return numbers or tensors")
        return inputs, targets

    def check_sample(self, sample: Any) -> None:
        """Raise ConfigError with advice unless the sample is a pair (input, target) or `collate` was given."""
        if not self._needs_pairs or (isinstance(sample, tuple | list) and len(sample) == 2):
            return
        if isinstance(sample, Mapping):
            names = ", ".join(map(str, sample))
            kind = f"a dict of {names}; return a pair (dict of inputs, target), such as (sample, sample.pop('labels'))"
        elif isinstance(sample, torch.Tensor):
            kind = "a tensor alone; return a pair (input, target): (x, x) if the model should reproduce its input"
        else:
            size = f" of {len(sample)}" if isinstance(sample, tuple | list) else ""
            kind = f"a {type(sample).__name__}{size}; return a pair (input, target); several inputs are a tuple or dict"
        raise self.refuse(f"a sample is {kind}")

    def refuse(self, why: str) -> ConfigError:
        return ConfigError("dataset", self._name, why)

    def digest(self, size: int, samples: list[Any]) -> str:
        """Return a digest of the data set's class, `size` and a few samples, by which workers compare their data."""
        digest = hashlib.sha256(f"{self._name} {size}".encode())
        for sample in samples:
            for part in tree_leaves(self.collated([sample])):
                is_tensor = isinstance(part, torch.Tensor)
                digest.update(bytes_of(part.cpu()).numpy().tobytes() if is_tensor else repr(part).encode())
        return digest.hexdigest()[:16]


class MapDataset(CollatedDataset):
    """A `torch.utils.data.Dataset` of pairs; sample i is the same on every worker, apart from random draws."""

    def __init__(self, dataset: Any, collate: Collate | None) -> None:
        """Wrap a map-style data set, and check that it isn't empty and that its first sample is valid."""
        super().__init__(dataset, collate)
        self._loading = SeededLoading(never=_uses_no_rng(dataset))
        self._length = len(dataset)
        if not self._length:
            raise self.refuse("has no samples; see that it finds its files, and that no filter drops them all")
        self.check_sample(self.sample(0))
        if self._collate is not default_collate:
            self.probes = range(min(PROBES, len(dataset)))
        if callable(work := getattr(dataset, "work", None)):
            self.work: Callable[[int], float] = work

    def __len__(self) -> int:
        return self._length

    def follow_change(self) -> None:
        """Raise ConfigError if the data set has another length, as the order of all steps' samples depends on it."""
        if len(self._dataset) != self._length:
            why = f"the script has changed its length from {self._length} to {len(self._dataset)} during the training"
            raise self.refuse(f"{why}; keep the length, and choose in __getitem__ which sample an index stands for")
        self._loading = SeededLoading(never=_uses_no_rng(self._dataset))

    def identity(self) -> str:
        """Return a digest of the data set's length and a few evenly spaced samples."""
        size = len(self)
        probes = sorted({number * (size - 1) // (PROBES - 1) for number in range(PROBES)})
        return self._load(probes, lambda samples: self.digest(size, samples))

    def _load(self, ids: Sequence[int], use: Callable[[list[Any]], Any]) -> Any:
        """Load these samples, seeding the random generators for each, and return `use` of their list."""

        def make(seed_sample: SeedSample) -> Any:
            samples = []
            for position, index in enumerate(ids):
                seed_sample(position)
                samples.append(self._dataset[index])
            return use(samples)

        return self._loading.load(ids, make)


class StreamDataset(CollatedDataset):
    """A `torch.utils.data.IterableDataset` of pairs (input, target); sample i is the i-th that it yields.

    Every worker reads the whole stream, which yields the same samples in the same order each time, apart from draws
    from the global generators. When it ends, it is read again; also when a sample is needed that is no longer kept. A
    stream that can be read only once, such as a generator or an open file, must have enough samples for the whole run.
    """

    in_order = True
    place = 0  # the index of the current step's first sample
    _is_changed = False

    def __init__(self, dataset: Any, train_batch_size: int, seed: int, collate: Collate | None) -> None:
        """Wrap an iterable data set for access by index, with a cache of recent samples, and read the first sample."""
        super().__init__(dataset, collate)
        self._num_kept_max = max(PROBES, STEPS_KEPT * train_batch_size)
        self._seed = seed
        self._kept: OrderedDict[int, Any] = OrderedDict()  # the most recent samples, by their index in the stream
        self._stream: Iterator[Any] = iter(())
        self._next_index = 0
        self._identity = ""
        self._error: Exception | None = None  # that has ended the stream before `_next_index`
        # A stream may be readable only once, so all generators are seeded before it first uses one.
        self._loading = SeededLoading(always=True, never=_uses_no_rng(dataset))
        self.sample(0)
        if self._collate is not default_collate:
            self.probes = list(self._kept)

    def __len__(self) -> int:
        """Return more samples than any run reads, as the length of a stream isn't known."""
        return 1 << 62

    def identity(self) -> str:
        return self._identity

    def read_on(self, count: int) -> None:
        """Read the stream through the `count` samples of the current step, before the script can change it."""
        if self._next_index > PROBES and self._next_index < self.place + count:  # else this worker needs no samples
            self.sample(self.place + count - 1)

    def follow_change(self) -> None:
        """Handle a change of the stream by the script, after which earlier samples can't be read again as they were."""
        self._is_changed = self.place > 0
        if self._is_changed and self.repeatable:
            raise self.refuse("the script has changed this stream, which is read ahead; remove `repeatable = True`")
        if self.place < self._next_index <= PROBES and self._stream is not self._dataset:
            self._identity = ""  # only the probes were read, too early: this makes `_load` start again
        elif self._next_index < self.place:  # this worker could catch up only by reading the unchanged stream
            self._error = self._refuse_change()

    def _refuse_change(self) -> ConfigError:
        why = "the script has changed this stream, so a new worker or a resumed run can't find its place in it"
        return self.refuse(f"{why}; use a data set with __getitem__")

    def _load(self, ids: Sequence[int], use: Callable[[list[Any]], Any]) -> Any:
        """Return `use` of these samples, reading the stream up to them; from its start if some are no longer kept."""

        def make(seed_sample: SeedSample) -> Any:
            if not self._identity or any(index < self._next_index and index not in self._kept for index in ids):
                self._read_from_start(seed_sample)
            while self._next_index <= max(ids):
                seed_sample(self._next_index)
                self._keep_next(self._read_next())
            seed_sample(ids[0])  # for draws during collation
            return use([self._kept[index] for index in ids])

        # With these empty ids, `seed_sample` takes a sample's index in the whole stream.
        return self._loading.load(SampleIds((), self._seed, 0), make)

    def _read_from_start(self, seed_sample: SeedSample) -> None:
        """Read the first samples, and check that they are the same as the first time."""
        if self._is_changed and self._identity:
            raise self._refuse_change()
        self._kept.clear()
        self._error = None
        self._stream = iter(self._dataset)
        self._next_index = 0
        with suppress(StopIteration):
            for number in range(PROBES):
                seed_sample(number)
                self._keep_next(next(self._stream))
        if self._kept:
            self.check_sample(self._kept[0])
            identity = self.digest(0, list(self._kept.values()))
            if identity == (self._identity or identity):  # the first reading, or the same samples again
                self._identity = identity
                return
        elif not self._identity:
            raise self.refuse("yields no samples; see that it finds its files, and that it hasn't been read before")
        why = "cannot be read again from its start, though samples are needed that are no longer kept; give an"
        raise self.refuse(f"{why} IterableDataset whose __iter__ reopens the source and yields the same samples")

    def _keep_next(self, sample: Any) -> None:
        """Cache the stream's next sample under its index, and evict the oldest one if the cache is full."""
        self._kept[self._next_index] = sample
        self._next_index += 1
        if len(self._kept) > self._num_kept_max:
            self._kept.popitem(last=False)

    def _read_next(self) -> Any:
        """Return the stream's next sample, starting it again at its end; raise ConfigError if it can't restart."""
        if self._error is not None:  # a generator that has raised would seem to be at its end
            raise self._error
        for _ in range(2):
            try:
                return next(self._stream)  # a `for` would call `__iter__`, which may start the stream again
            except StopIteration:
                self._stream = iter(self._dataset)
            except Exception as error:
                self._error = error
                raise
        why = f"has ended after {self._next_index} samples and cannot be read again"
        remedy = "give an IterableDataset whose __iter__ reopens the source, or lower training.steps"
        raise self.refuse(f"{why}; {remedy}")


def _uses_no_rng(dataset: Any) -> bool:
    """Return whether a data set is known to draw no random numbers, so that loading it needs no seeding."""
    if type(dataset) is Subset:
        return _uses_no_rng(dataset.dataset)
    return type(dataset) is TensorDataset or getattr(dataset, "repeatable", False)


def as_indexed_dataset(dataset: Any, train_batch_size: int, seed: int = 0, collate: Collate | None = None) -> Any:
    """Wrap any data set so that samples can be read by index, unless it has `sample` and no `collate` is given."""
    if hasattr(dataset, "sample") and collate is None:
        return dataset
    if isinstance(dataset, DataLoader) and dataset.batch_sampler is not None:  # one without batches yields samples
        remedy = "pass loader.dataset, give its collate_fn as collate=, and set training.train_batch_size"
        raise ConfigError("dataset", type(dataset).__name__, f"the job makes the batches itself; {remedy}")
    if isinstance(dataset, IterableDataset) or (hasattr(dataset, "__iter__") and not hasattr(dataset, "__getitem__")):
        return StreamDataset(dataset, train_batch_size, seed, collate)
    if hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__"):
        return MapDataset(dataset, collate)
    why = "give it __len__ and __getitem__, as torch.utils.data.Dataset has them, or __iter__"
    raise ConfigError("dataset", type(dataset).__name__, why)
