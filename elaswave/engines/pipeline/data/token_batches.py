"""Samples that are rows with labels, and batches of tokens that need padding or positions."""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from elaswave.engines.pipeline.data.columns import IGNORED
from elaswave.engines.pipeline.data.sources import check_vocabulary, digest_of
from elaswave.engines.pipeline.data.token_cache import Rows


class RowDataset:
    """Rows of tokens with their labels; each is one sample."""

    repeatable = True

    def __init__(self, rows: Rows, vocabulary: int) -> None:
        self._rows = rows
        self._vocabulary = vocabulary

    def __len__(self) -> int:
        return len(self._rows.index)

    def sample(self, index: int) -> torch.Tensor:
        """Return the tokens and the labels of a row, (2, its length)."""
        start, length, _ = self._rows.index[index]
        pairs = self._rows.pairs[start : start + length].astype(np.int64)
        check_vocabulary(pairs[pairs != IGNORED], self._vocabulary)
        return torch.from_numpy(pairs.T)

    def identity(self) -> str:
        text = f"{digest_of(self._rows.pairs.reshape(-1))} {digest_of(self._rows.index.reshape(-1))}"
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class TokenBatches:
    """Makes the batches of a data set whose samples are tokens, (length,), or tokens and labels, (2, length).

    A batch is as long as its longest sample. Padding needs no mask, as no token attends to later ones.
    """

    repeatable = True

    def __init__(self, samples: Any, document_end: int | None) -> None:
        """Wrap a data set. With `document_end`, positions begin anew behind each such token."""
        self.samples = samples
        self._document_end = document_end
        if document_end is None:  # else all samples have one length
            self.work: Callable[[int], float] = lambda index: self.sample(index).shape[-1]

    def __len__(self) -> int:
        return len(self.samples)

    def sample(self, index: int) -> torch.Tensor:
        return self.samples.sample(index)

    def identity(self) -> str:
        return self.samples.identity() + ("" if self._document_end is None else f"-ends-{self._document_end}")

    def batch(self, ids: Sequence[int]) -> tuple[Any, torch.Tensor]:
        """Return the inputs and the targets of these samples, each (batch, sequence)."""
        samples = [self.sample(index).expand(2, -1) for index in ids]  # tokens without labels are their own
        inputs = pad_sequence([tokens[:-1] for tokens, _ in samples], batch_first=True)
        targets = pad_sequence([labels[1:] for _, labels in samples], batch_first=True, padding_value=IGNORED)
        if self._document_end is None:
            return inputs, targets
        is_end = inputs == self._document_end
        columns = torch.arange(inputs.shape[1])
        starts = (columns * is_end.roll(1, 1)).cummax(1).values  # the column in which each token's document begins
        # Nothing in a document tells how the next one begins, so that is no target, as in transformers' packing.
        return {"input_ids": inputs, "position_ids": columns - starts}, targets.masked_fill(is_end, IGNORED)
