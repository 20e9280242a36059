"""Turns samples in the form of transformers into the inputs and targets of a script's model."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from elaswave.engines.pipeline.data.torch_dataset import Collate
from elaswave.engines.pipeline.losses.next_token import IGNORED_LABEL
from elaswave.engines.pipeline.models.comparison import shifted
from elaswave.engines.pipeline.models.documents import MASKED
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.errors import ConfigError

PADDING = {"input_ids": 0, "attention_mask": 0, "position_ids": 0, "labels": IGNORED_LABEL}
"""The keys that a batch may have, each with the value that pads shorter samples."""


def token_collator(model: LoadedLM, dataset: object, collate: Collate | None) -> Collate | None:
    """Return a function that turns samples in the form of transformers into inputs and targets.

    It collates by `collate`, by the data set's own method, or by padding. Returns None for plain rows of tokens.
    """
    if collate is None and hasattr(dataset, "sample"):  # rows of tokens, as a config names them
        return None
    return partial(_inputs_and_targets, model, collate or getattr(dataset, "collate", _pad))


def _inputs_and_targets(model: LoadedLM, collate: Collate, samples: list[Any]) -> Any:
    """Collate samples, and split a transformers batch into its inputs and the next-token targets from its labels."""
    batch = collate(samples)
    if not isinstance(batch, Mapping):  # it is a pair of inputs and targets already
        return with_mask_if_counted(model, *batch) if isinstance(batch, tuple | list) and len(batch) == 2 else batch
    _check_keys(batch)
    inputs = dict(batch)
    labels = inputs.pop("labels", None)
    if labels is None:
        labels = inputs["input_ids"]
        if "attention_mask" in inputs:
            labels = labels.masked_fill(inputs["attention_mask"] == 0, IGNORED_LABEL)
    if "position_ids" in inputs:
        labels = labels.masked_fill(_keep_documents_apart(model, inputs), IGNORED_LABEL)
    return with_mask_if_counted(model, inputs, shifted(labels))


def with_mask_if_counted(model: LoadedLM, inputs: Any, targets: Any) -> tuple[Any, Any]:
    """Return a batch that asks for a mask of all pairs if the loss may read the outputs at its padding on the right.

    Only with that mask are they those of transformers.
    """
    is_token = inputs.get("attention_mask", inputs.get("token_mask")) if isinstance(inputs, Mapping) else None
    if is_token is None or is_token.dim() != 2:
        return inputs, targets
    is_read = (is_token == 0) & (is_token.cumsum(1) > 0)
    if model.has_its_loss and isinstance(targets, torch.Tensor) and targets.shape == is_token.shape:
        is_read &= targets != IGNORED_LABEL
    return ({**inputs, "documents": MASKED} if is_read.any() else inputs), targets


def _keep_documents_apart(model: LoadedLM, inputs: dict[str, torch.Tensor]) -> torch.Tensor:
    """Return a mask of where later documents begin in a packed batch, and move its `attention_mask` to `token_mask`.

    With an attention mask, transformers would let the documents attend to each other; only routers read `token_mask`.
    Raises ConfigError if the model mixes documents anyway.
    """
    is_apart = model.separates_documents  # cached; asked for any batch, so that its trial runs before training starts
    positions = inputs["position_ids"]
    is_token = inputs.get("attention_mask", torch.ones_like(positions)) != 0
    if positions.dim() != 2 or is_token.dim() != 2:  # the script has its own mask of all pairs, or positions on a grid
        return torch.tensor(False)
    starts = functional.pad((positions.diff() < 1) & is_token[:, 1:] & is_token[:, :-1], (1, 0))
    if starts.any():
        if not is_apart:
            why = "the model lets packed documents see each other; give each document a sample of its own"
            raise ConfigError("dataset", "position_ids", why)
        if (is_token[:, 1:] & ~is_token[:, :-1] & (positions.diff() == 1)).any():
            raise ConfigError("dataset", "position_ids", "count on from the padding; pad packed samples on the right")
        inputs["token_mask"] = is_token.expand_as(inputs["input_ids"])
        inputs.pop("attention_mask", None)
    return starts


def _pad(samples: Sequence[Any]) -> Any:
    """Collate samples by padding them on the right."""
    if not isinstance(samples[0], Mapping):
        return default_collate(list(samples))
    _check_keys(samples[0])
    rows = [{name: torch.as_tensor(value, dtype=torch.int64) for name, value in sample.items()} for sample in samples]
    for row in rows:
        mask = row.setdefault("attention_mask", torch.ones_like(row["input_ids"]))
        row.setdefault("labels", row["input_ids"].masked_fill(mask == 0, IGNORED_LABEL))
    return {name: pad_sequence([row[name] for row in rows], True, PADDING[name]) for name in rows[0]}


def _check_keys(batch: Mapping[str, Any]) -> None:
    if "input_ids" not in batch or batch.keys() - PADDING.keys():
        why = f"needs input_ids, and may have {', '.join(list(PADDING)[1:])}; tokenize it, and remove other columns"
        raise ConfigError("dataset", ", ".join(batch), why)
