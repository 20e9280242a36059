"""The interface of data sets, and samples cut from a stream of tokens."""

import hashlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import accumulate
from math import floor
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from elaswave.base.plugins import Registry, call_factory, import_named
from elaswave.base.splitmix import mix
from elaswave.config import SOURCES, Config, Model
from elaswave.config.readers import note_as_read
from elaswave.config.training import TOKEN_SOURCES, Source, tasks_of
from elaswave.engines.pipeline.data.blend import Blend
from elaswave.engines.pipeline.data.completion import complete
from elaswave.engines.pipeline.data.contents import DIGEST_BLOCK_TOKENS, DIGEST_BLOCKS, digest_of, file_digests
from elaswave.engines.pipeline.data.files import Tell, ignore
from elaswave.engines.pipeline.data.job_files import JobFiles, key_of, list_files, with_tasks
from elaswave.engines.pipeline.data.known_files import FileArray
from elaswave.engines.pipeline.data.listing import Listing
from elaswave.engines.pipeline.data.microbatch import SampleIds, permute
from elaswave.engines.pipeline.data.part import Part
from elaswave.engines.pipeline.data.sample_schedule import Tasks
from elaswave.engines.pipeline.data.sources import (
    check_size,
    check_vocabulary,
    choice_of,
    document_end,
    held_out_sources,
    num_samples,
    open_source,
)
from elaswave.engines.pipeline.data.stdlib import stdlib_text
from elaswave.engines.pipeline.data.token_batches import BatchFormat, RowDataset, TokenBatches
from elaswave.engines.pipeline.data.torch_dataset import as_indexed_dataset
from elaswave.engines.pipeline.models.gpt import MASK
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import FileLayout
lazy from elaswave.engines.pipeline.data.held_out import Subset, hold_out
lazy from elaswave.engines.pipeline.data.token_cache import Rows
lazy from elaswave.engines.pipeline.data.token_files import Shards
lazy from elaswave.engines.pipeline.models.huggingface import check_document_masking

NAMED_FILES_MAX = 50_000  # of which a checkpoint has the digests one by one


class Dataset(Protocol):
    """The interface of a data set whose samples are read by number.

    Optional members:

    - `inputs_and_targets(rows)` splits a stack of samples; without it, each token predicts the next.
    - `batch(ids)` makes inputs and targets of samples that cannot be stacked, instead of `inputs_and_targets`.
    - `work(index)`: a number that the time to compute a sample is proportional to, such as its tokens.
    - `in_order = True`: read samples in order, not shuffled.
    - `repeatable = True`: samples never change, and draw nothing from global generators; they are read ahead.
    """

    def __len__(self) -> int: ...

    def sample(self, index: int) -> torch.Tensor:
        """Return sample `index`, such as int64 tokens, (sequence_length + 1,); all samples have one shape and dtype."""
        ...

    def identity(self) -> str:
        """Return a digest of the content, the same on every worker."""
        ...


class TokenDataset:
    """A stream of tokens cut into samples. Each begins with the token that is the last target of the sample before."""

    repeatable = True
    layout = FileLayout()

    def __init__(self, tokens: np.ndarray | FileArray | Shards, sequence_length: int, vocabulary: int) -> None:
        self._tokens = tokens
        self.num_tokens = len(tokens)
        self.sequence_length = sequence_length
        self._vocabulary = vocabulary

    def __len__(self) -> int:
        return num_samples(self.num_tokens, self.sequence_length)

    def sample(self, index: int) -> torch.Tensor:
        """Return sample `index` as `sequence_length + 1` tokens: the inputs, and the last next-token target."""
        start = floor(index * self.sequence_length)  # see `SampleIds` for a fraction
        tokens = self._tokens[start : start + self.sequence_length + 1].astype(np.int64)
        check_vocabulary(tokens, self._vocabulary)
        return torch.from_numpy(tokens)

    def identity(self) -> str:
        return self._identity

    @cached_property
    def _identity(self) -> str:
        return digest_of(self._tokens)


class LabeledTokenDataset(TokenDataset):
    """Shards whose masks say which of their tokens are targets."""

    def __init__(self, shards: Shards, sequence_length: int, vocabulary: int) -> None:
        super().__init__(shards, sequence_length, vocabulary)
        self._labels = shards.labels

    def sample(self, index: int) -> torch.Tensor:
        """Return the tokens and the labels of a sample, (2, `sequence_length + 1`)."""
        start = floor(index * self.sequence_length)
        labels = self._labels(slice(start, start + self.sequence_length + 1))
        return torch.stack([super().sample(index), torch.from_numpy(labels)])


MASKED_SHARE = 0.15  # share of a sample's tokens that are masked, as in BERT


class MaskedDataset:
    """Samples of another data set, of at least 2 tokens, with the same number of tokens masked in each."""

    repeatable = True

    def __init__(self, tokens: Dataset, sequence_length: int) -> None:
        self._tokens = tokens
        self._sequence_length = sequence_length
        self._num_masked = max(1, round(MASKED_SHARE * sequence_length))

    def __len__(self) -> int:
        return len(self._tokens)

    def sample(self, index: int) -> torch.Tensor:
        """Return sample `index` as int64: its tokens, partly masked, then the originals of the masked ones."""
        tokens = self._tokens.sample(index)[: self._sequence_length]
        positions = torch.tensor(self._masked_positions(index))
        return torch.cat([tokens.index_fill(0, positions, MASK), tokens[positions]])

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Split (batch, sequence + masked) into tokens (batch, sequence) and the masked originals (batch, masked)."""
        return rows[:, : self._sequence_length], rows[:, self._sequence_length :]

    def identity(self) -> str:
        return f"{self._tokens.identity()}-masked-{self._num_masked}"

    def _masked_positions(self, index: int) -> list[int]:
        """Return the positions to mask in sample `index`; they are pseudo-random, and the same each time."""
        return sorted(permute(i, self._sequence_length, mix(index)) for i in range(self._num_masked))


class TaskSequence:
    """The samples of all tasks, one after the other. `tasks` has each with its start, as in `tasks_of`."""

    def __init__(self, tasks: Sequence[tuple[int, Dataset]]) -> None:
        """Join the data sets of `tasks`; raise ConfigError unless their samples are alike."""
        self.tasks = tasks
        self._datasets = [data for _, data in tasks]
        self._first_samples = list(accumulate((len(dataset) for dataset in self._datasets), initial=0))
        self.repeatable = all(getattr(dataset, "repeatable", False) for dataset in self._datasets)
        for number, dataset in enumerate(self._datasets):
            if getattr(dataset, "in_order", False):
                why = "a stream has no end, so no task can follow it; give data with __len__ and __getitem__"
                raise ConfigError(_source_key(number), type(dataset).__name__, why)
        formats = [_sample_format(dataset) for dataset in self._datasets]
        for number, sample_format in enumerate(formats):
            if sample_format != formats[0]:
                tensors = sample_format[0]
                why = f"its samples are {tensors}, those of the first task {formats[0][0]}, or are split differently"
                raise ConfigError(_source_key(number), type(self._datasets[number]).__name__, why)
        if split := getattr(self._datasets[0], "inputs_and_targets", None):
            self.inputs_and_targets: Callable[[torch.Tensor], tuple[Any, torch.Tensor]] = split
        if hasattr(self._datasets[0], "batch"):
            self.batch: Callable[[Sequence[int]], tuple[Any, Any]] = self._batch

    def __len__(self) -> int:
        return self._first_samples[-1]

    def sample(self, index: int) -> torch.Tensor:
        task = self._task_of(index)
        return self._datasets[task].sample(index - self._first_samples[task])

    def _batch(self, ids: Sequence[int]) -> tuple[Any, Any]:
        """Let the task that these samples belong to make their batch; it is `batch` if the tasks have that method."""
        task = self._task_of(ids[0])
        dataset: Any = self._datasets[task]
        local = [index - self._first_samples[task] for index in ids]
        return dataset.batch(SampleIds(local, ids.seed, ids.first) if isinstance(ids, SampleIds) else local)

    def _task_of(self, index: int) -> int:
        return bisect_right(self._first_samples, index) - 1

    def identity(self) -> str:
        """Return a digest of each task's start and data, which is the same on every worker."""
        text = " ".join(f"{start} {dataset.identity()}" for start, dataset in self.tasks)
        return hashlib.sha256(text.encode()).hexdigest()[:16]


def tasks_in(dataset: Dataset) -> Tasks:
    """Return the parts of each task of a data set. They are named by their sizes, and streams by their contents."""
    tasks: dict[int, list[Part]] = {}
    first_sample = 0
    for start, task in dataset.tasks if isinstance(dataset, TaskSequence) else [(1, dataset)]:
        samples = task.samples if isinstance(task, TokenBatches) else task
        sources: Iterable[tuple[Dataset, str, float | None]] = (
            zip(samples.datasets, samples.identities, samples.weights, strict=True)
            if isinstance(samples, Blend)
            else [(samples, samples.identity(), None)]
        )
        uses = Counter[str]()  # a blend may list the same data twice, which are then two sources
        for source, identity, weight in sources:
            in_order = getattr(source, "in_order", False)
            name = f"the stream {identity}" if in_order else f"the data set of {len(source):,} samples"
            part = Part(name, identity + "+" * uses[identity], len(source), first_sample, weight, in_order)
            tasks.setdefault(start, []).append(part._replace(layout=_layout_of(source)))
            uses[identity] += 1
            first_sample += len(source)
    return tasks


def _layout_of(dataset: Dataset) -> FileLayout:
    """Return where the trained samples of a source lie in its files."""
    if isinstance(dataset, TokenDataset | RowDataset):
        return dataset.layout
    whole = getattr(dataset, "whole", None)
    if not isinstance(whole, TokenDataset):  # other data holds out a random choice
        return FileLayout()
    return replace(whole.layout, trained=len(dataset) * whole.sequence_length + 1)


def named_tasks(tasks: Tasks, config: Config, files: JobFiles) -> Tasks:
    """Give the parts of a config's data set their files, and their names and settings in the config."""
    as_one = sum(len(listing.files) + len(listing.masks) for listing in files.listings.values()) > NAMED_FILES_MAX
    digests = {key: file_digests(listing, as_one=as_one) for key, listing in files.listings.items()}
    samples_digested = DIGEST_BLOCKS * DIGEST_BLOCK_TOKENS // (2 * config.model.sequence_length)  # with their labels
    return {
        start: [
            part._replace(
                name=source.path or source.kind,
                setting=source.key if source.path else source.kind_key,
                files=digests.get(key_of(config, source), ()),
                is_probed=source.kind == "tokens" or part.size > samples_digested,
                exclude=source.exclude,
                max_epochs=source.max_epochs,
            )
            for part, source in zip(tasks[start], sources, strict=True)
        ]
        for start, sources in tasks_of(config.data).items()
    }


def _source_key(number: int) -> str:
    """Return the key in the config that names the data of a task."""
    return f"data.switches.{number - 1}.source" if number else "data.source"


def _sample_format(data: Dataset) -> tuple[str, object]:
    """Return what must be equal in all tasks: the samples' tensors in words, and how they become inputs and targets."""
    if batch := getattr(data, "batch", None):
        parts = [x for x in tree_leaves(batch([0])) if isinstance(x, torch.Tensor)]
        return " and ".join(f"{x.dim()} dims of {x.dtype}" for x in parts), "batch"  # sizes may differ
    sample = data.sample(0)
    kind = type(data.whole if isinstance(data, Subset) else data)
    return f"{tuple(sample.shape)} {sample.dtype}", getattr(kind, "inputs_and_targets", None)


SOURCE_FACTORIES: Mapping[str, Callable[..., Dataset]] = Registry("data.source", {})
"""The factory of each data source: (config, number of the task) or (config) -> data set."""


def build_dataset(config: Config) -> Dataset:
    """Open the samples that a config trains on."""
    return split_data(config)[0]


def split_data(
    config: Config, tell: Tell = ignore, files: JobFiles | None = None, opened: dict[Source, Dataset] | None = None
) -> tuple[Dataset, dict[str, Dataset]]:
    """Open a config's data; returns the samples to train on, and the held-out sets by name.

    Args:
        files: those of the job, which also tell how many tasks to open. By default, all are listed now.
        opened: has the sources that are open already, and gets the others.
    """
    note_as_read(config.data)
    config = complete(config)
    files = files or list_files(config)
    files.check_tokenizer()
    opened = {} if opened is None else opened
    present = with_tasks(config, files.num_tasks)
    tasks = tasks_of(present.data)
    firsts = _first_uses(tasks.values())
    numbers = {source: n for n, task in enumerate(tasks.values()) for source in task if firsts[source] == source}
    for source, number in (numbers | dict.fromkeys(held_out_sources(present), 0)).items():
        if source not in opened:
            opened[source] = _open(config, source, number, tell, files.listings.get(key_of(config, source)))
    batch_format = _batch_format(config, opened.values())

    def with_batches(dataset: Dataset, source: Source) -> Dataset:
        return TokenBatches(dataset, batch_format) if batch_format and source.kind in TOKEN_SOURCES else dataset

    trained, held_out = _take_held_out(config, opened)
    trained = {source: trained[first] for source, first in firsts.items()}
    joined = [(start, with_batches(_blended(task, trained), task[0])) for start, task in tasks.items()]
    named = {name: with_batches(held_out[source], source) for source, name in _names_of(config, held_out)}
    return TaskSequence(joined) if config.data.switches else joined[0][1], named


def _first_uses(tasks: Iterable[Sequence[Source]]) -> dict[Source, Source]:
    """Return for each source the one that is opened and evaluated: of parts of blends, the first with its files."""
    firsts: dict[object, Source] = {}
    return {
        x: firsts.setdefault(x if x.weight is None else (x.kind, x.path, choice_of(x)), x)
        for task in tasks
        for x in task
    }


def _batch_format(config: Config, datasets: Collection[Dataset]) -> BatchFormat | None:
    """Return what batches of these data sets need; None if they are stacks of tokens.

    Raises ConfigError if the model would let packed documents see each other.
    """
    rows = [dataset for dataset in datasets if isinstance(dataset, RowDataset)]
    end = document_end(config) if config.data.document_masking and len(rows) < len(datasets) else None
    is_packed = end is not None or any(dataset.is_packed for dataset in rows)
    if is_packed:
        check_document_masking(config.model)
    if not (is_packed or rows or any(isinstance(dataset, LabeledTokenDataset) for dataset in datasets)):
        return None
    return BatchFormat(is_packed, end, marks_padding=bool(rows) and config.model.name == "transformers")


def _take_held_out(
    config: Config, opened: Mapping[Source, Dataset]
) -> tuple[Mapping[Source, Dataset], Mapping[Source, Dataset]]:
    """Return the samples of each source that are trained, and those that are evaluated."""
    count = config.data.held_out
    trained = {source: dataset for source, dataset in opened.items() if not source.is_held_out}
    held_out = {source: dataset for source, dataset in opened.items() if source.is_held_out}
    if count and held_out:
        for source, dataset in held_out.items():
            held_out[source] = Subset(dataset, range(min(count, len(dataset))), is_shuffled=False)
    elif count:
        for source, dataset in trained.items():
            trained[source], held_out[source] = _split_task(dataset, count)
    return trained, held_out


def _blended(task: Sequence[Source], datasets: Mapping[Source, Dataset]) -> Dataset:
    if task[0].weight is None:
        return datasets[task[0]]
    return Blend([datasets[source] for source in task], [source.weight or 0 for source in task])


def _names_of(config: Config, held_out: Collection[Source]) -> Iterator[tuple[Source, str]]:
    """Yield each source with the name under which the results on its held-out samples are reported."""
    numbers = {source: number for number, task in enumerate(tasks_of(config.data).values(), 1) for source in task}
    uses = Counter(Path(source.path).name for source in held_out)
    for source in held_out:
        name = Path(source.path).name or source.kind
        is_alone_in_task = source.weight is None and not source.is_held_out
        if not is_alone_in_task and uses[name] > 1:
            name = source.path  # such as `*.bin` in several folders
        if source.is_held_out:
            yield source, f"{name} ({config.data.held_out_split})" if config.data.held_out_split else name
        else:
            yield source, f"task {numbers[source]} ({name})" if config.data.switches and is_alone_in_task else name


def _split_task(dataset: Dataset, count: int) -> tuple[Dataset, Dataset]:
    """Split a task's data into the samples to train on, and `count` others for evaluation."""
    if getattr(dataset, "in_order", False):
        why = "nothing can be held out of a stream; give data with __len__ and __getitem__, and without in_order"
        raise ConfigError("data.held_out", count, why)
    # Neighbouring samples of a text are alike, so a text's end is held out rather than a random choice.
    is_text = isinstance(dataset, TokenDataset | MaskedDataset)
    return hold_out(dataset, count, is_shuffled=not is_text)


def _open(config: Config, source: Source, number: int, tell: Tell, listing: Listing | None) -> Dataset:
    """Open the data set of a source, and check that it has enough samples.

    Args:
        number: the index of its task: 0 for `data`, and from 1 for `data.switches`.
    """
    model = config.model
    if ":" in source.kind:
        dataset = _open_custom(config, source.kind)
    elif source.kind in SOURCE_FACTORIES:
        dataset = call_factory(source.kind_key, source.kind, SOURCE_FACTORIES[source.kind], config, number)
    elif source.kind == "masked":
        dataset = _open_masked(model)
    elif source.kind == "stdlib" and model.name != "transformers":  # its bytes need none of the readers of files
        dataset = TokenDataset(np.frombuffer(stdlib_text(), np.uint8), model.sequence_length, model.vocabulary)
    else:
        return _open_tokens(config, source, tell, listing)
    check_size(config, source, len(dataset), f"{len(dataset)} samples")
    return dataset


def _open_tokens(config: Config, source: Source, tell: Tell, listing: Listing | None) -> Dataset:
    """Open a source of tokens or rows, with the layout of its files."""
    length, vocabulary = config.model.sequence_length, config.model.vocabulary
    lengths = list[int]()
    tokens = open_source(config, source, tell, listing, lengths)
    if isinstance(tokens, Rows):
        rows = RowDataset(tokens, vocabulary)
        if tokens.sample_ends is None:
            counts = np.diff(tokens.index[:, 0].searchsorted([*accumulate(lengths, initial=0)])).tolist()
            rows.layout = FileLayout(lengths=tuple(counts), trained=len(rows))
        return rows
    if isinstance(tokens, Shards) and tokens.masks:
        stream = LabeledTokenDataset(tokens, length, vocabulary)
    else:
        stream = TokenDataset(tokens, length, vocabulary)
    if listing is not None:
        masks = len(listing.masks)
        stream.layout = FileLayout(lengths=tuple(lengths), trained=len(tokens), sample_length=length, num_masks=masks)
    return stream


def _open_custom(config: Config, source: str) -> Dataset:
    """Import and call the user's factory that `source` names as `module:name`, and return its data set."""
    dataset = call_factory("data.source", source, import_named("data.source", source, SOURCES), config)
    if any(hasattr(dataset, way) for way in ("__getitem__", "__iter__")):
        dataset = as_indexed_dataset(dataset, config.training.train_batch_size, config.training.seed)
    if missing := [method for method in ("__len__", "sample", "identity") if not hasattr(dataset, method)]:
        raise ConfigError("data.source", source, f"lacks {' and '.join(missing)}")
    return dataset


def _open_masked(model: Model) -> Dataset:
    """Return the built-in data for masked language models: the bytes of Python's standard library."""
    if model.sequence_length < 2:
        why = "masked data needs at least 2: one stays visible"
        raise ConfigError("model.sequence_length", model.sequence_length, why)
    tokens = np.frombuffer(stdlib_text(), np.uint8)
    return MaskedDataset(TokenDataset(tokens, model.sequence_length, model.vocabulary), model.sequence_length)
