"""Samples that are rows with labels, and batches of tokens that need padding or positions."""

import hashlib
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from elaswave.engines.pipeline.data.contents import digest_of
from elaswave.engines.pipeline.data.sources import check_vocabulary
from elaswave.state.checkpoint.manifests import FileLayout
lazy from elaswave.engines.pipeline.data.columns import DOCUMENT_START, IGNORED
lazy from elaswave.engines.pipeline.data.token_cache import Rows


class RowDataset:
    """Rows of tokens with their labels; a sample is one row, or several that are packed.

    Attributes:
        is_packed: whether a sample may have several documents.
    """

    repeatable = True
    layout = FileLayout()

    def __init__(self, rows: Rows, vocabulary: int) -> None:
        self._rows = rows
        self._vocabulary = vocabulary
        self.is_packed = rows.sample_ends is not None or bool(rows.index[:, 3].any())

    def __len__(self) -> int:
        return self._rows.num_samples

    def sample(self, index: int) -> torch.Tensor:
        """Return a sample's tokens and labels, (2, length); each document's first label is `DOCUMENT_START`."""
        ends = self._rows.sample_ends
        first, stop = (index, index + 1) if ends is None else (ends[index - 1] if index else 0, ends[index])
        starts, lengths = self._rows.index[first:stop, :2].T
        parts = [self._rows.pairs[start : start + length] for start, length in zip(starts, lengths, strict=True)]
        pairs = np.concatenate(parts, dtype=np.int64)
        check_vocabulary(pairs[pairs >= 0], self._vocabulary)
        pairs[lengths.cumsum() - lengths, 1] = DOCUMENT_START
        return torch.from_numpy(pairs.T)

    def identity(self) -> str:
        return self._identity

    @cached_property
    def _identity(self) -> str:
        text = f"{digest_of(self._rows.pairs.flatten())} {digest_of(self._rows.index.reshape(-1))}"
        return hashlib.sha256(text.encode()).hexdigest()[:16] + "-packed" * (self._rows.sample_ends is not None)


class BatchFormat(NamedTuple):
    """What the batches of a training have besides their tokens.

    Attributes:
        has_positions: whether they have `position_ids`, which begin anew in each document.
        document_end: the token after which a new document begins in a stream of tokens.
        marks_padding: whether they have a `token_mask`, for the routers of a model of transformers.
    """

    has_positions: bool
    document_end: int | None
    marks_padding: bool


class TokenBatches:
    """Makes the batches of a data set whose samples are tokens, (length,), or tokens and labels, (2, length).

    A batch is as long as its longest sample. Attention needs no mask for the padding, as no token sees later ones.
    """

    repeatable = True

    def __init__(self, samples: Any, batch_format: BatchFormat) -> None:
        self.samples = samples
        self._format = batch_format
        if not batch_format.has_positions:  # else the samples have about one length
            self.work: Callable[[int], float] = lambda index: self.sample(index).shape[-1]

    def __len__(self) -> int:
        return len(self.samples)

    def sample(self, index: int) -> torch.Tensor:
        return self.samples.sample(index)

    def identity(self) -> str:
        end = self._format.document_end
        return self.samples.identity() + ("" if end is None else f"-ends-{end}")

    def batch(self, ids: Sequence[int]) -> tuple[Any, torch.Tensor]:
        """Return the inputs and the targets of these samples, each (batch, sequence)."""
        samples = [self.sample(index).expand(2, -1) for index in ids]  # tokens without labels are their own
        tokens = pad_sequence([tokens[:-1] for tokens, _ in samples], batch_first=True)
        targets = pad_sequence([labels[1:] for _, labels in samples], batch_first=True, padding_value=IGNORED)
        inputs = {"input_ids": tokens}
        columns = torch.arange(tokens.shape[1])
        if self._format.has_positions:
            ends_document = targets == DOCUMENT_START
            if self._format.document_end is not None:  # only without labels: in a chat, that token may end a turn
                is_unlabeled = torch.stack([labels[:1] for _, labels in samples]) != DOCUMENT_START
                ends_document |= is_unlabeled & (tokens == self._format.document_end)
            starts = (columns * ends_document.roll(1, 1)).cummax(1).values  # the first column of each token's document
            inputs["position_ids"] = columns - starts
            # Nothing in a document tells how the next one begins, so that is no target, as in transformers' packing.
            targets = targets.masked_fill(ends_document, IGNORED)
        if self._format.marks_padding:
            inputs["token_mask"] = columns < torch.tensor([[sample.shape[1] - 1] for sample in samples])
        return inputs if len(inputs) > 1 else tokens, targets
