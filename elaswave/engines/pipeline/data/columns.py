"""Says what a row trains, by its columns."""

from collections.abc import Collection, Mapping
from enum import StrEnum
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np

from elaswave.base.spelling import normalized_name
from elaswave.errors import ConfigError

IGNORED = -100  # a label that is not trained
DOCUMENT_START = -101  # stands for the label of a token with which a document begins; it is not trained either
TOKEN_MAX = (1 << 31) - 1
DEFAULT_COLUMNS = ("text", "messages", "conversations", "input_ids")
"""The first that the data have is trained, unless `data.column` names another, or others say what to train."""
PROMPT, COMPLETION = "prompt", "completion"
MASK_COLUMNS = ("assistant_masks", "completion_mask", "loss_mask")
MARKING_COLUMNS = ("labels", *MASK_COLUMNS, "position_ids", "seq_lengths")  # these belong to `input_ids`
SYSTEM_COLUMNS = ("system", "system_prompt")
FURTHER_COLUMNS = ("attention_mask", "chat_template_kwargs", "functions", "tools", *SYSTEM_COLUMNS, *MARKING_COLUMNS)
WEIGHING_COLUMNS = ("label", "sample_weight", "weight")  # beside a plain text, these are its class or its metadata
INSTRUCTION = "instruction"
INPUT_COLUMNS = ("input", "context")  # of an instruction, as in Alpaca and in Dolly
OUTPUT_COLUMNS = ("output", "response")
LAYOUTS_KEPT = 1024


class Kind(StrEnum):
    """What a row holds."""

    TEXT = "a text"
    COMPLETION = "a prompt and its completion"
    IDS = "token ids"
    LABELED = "token ids with labels"
    CHAT = "a chat"


class Layout(NamedTuple):
    """The columns of a row that say what to train.

    Attributes:
        column: the name of the one that is trained.
        further: the names of the others, by their meaning.
        expects_lists: whether the names say that there are lists, which a table may have saved as texts.
    """

    column: str
    further: Mapping[str, str]
    expects_lists: bool

    @property
    def has_prompt(self) -> bool:
        return PROMPT in self.further


@lru_cache(LAYOUTS_KEPT)
def layout_of(names: tuple[str, ...], wanted: str, *, is_marked: bool) -> Layout | None:
    """Choose the column to train and its supporting columns among `names`, in any letter case; None if there is none.

    `wanted` is `data.column`; at its default, the usual formats of data sets are tried in turn. `is_marked` tells that
    the row has one of `MARKING_COLUMNS`, which makes `input_ids` the first choice.
    """
    # Among names that differ only in case, the exact one wins.
    known = {normalized_name(name): name for name in reversed(names)} | {name: name for name in names}
    candidates: list[tuple[str, tuple[str, ...]]] = [(wanted, ()), (normalized_name(wanted), ())]
    if wanted == DEFAULT_COLUMNS[0]:
        candidates = [("input_ids", ())] if is_marked else []
        candidates += [(COMPLETION, (PROMPT,))] if PROMPT in known else []
        candidates += [(name, ()) for name in DEFAULT_COLUMNS]
        candidates += [
            (name, (INSTRUCTION, *INPUT_COLUMNS, "history")) for name in OUTPUT_COLUMNS if INSTRUCTION in known
        ]
    for name, companions in candidates:
        if name in known:
            meanings = (*companions, *FURTHER_COLUMNS, *WEIGHING_COLUMNS * (name != DEFAULT_COLUMNS[0]))
            further = {x: known[x] for x in meanings if known.get(x, known[name]) != known[name]}
            return Layout(known[name], further, name in DEFAULT_COLUMNS[1:] or "history" in further)
    return None


class Row(NamedTuple):
    """The value in `column` of the row with this `number`, from 1, and the row's other columns that have a meaning.

    Attributes:
        has_prompt: whether the value is the completion of the row's prompt.
    """

    file: Path
    number: int
    column: str
    value: Any
    columns: Mapping[str, Any]
    has_prompt: bool = False

    @property
    def prompt(self) -> Any:
        return self.columns.get(PROMPT) if self.has_prompt else None

    @property
    def system(self) -> str:
        """The system prompt that the row has in a column; empty if it has none."""
        prompt = next(filter(None, map(self.columns.get, SYSTEM_COLUMNS)), "")
        if not isinstance(prompt, str):
            raise self.refuse(f"has {prompt!r:.40} as its system prompt; give a text")
        return prompt if prompt.strip() else ""

    def refuse(self, why: str) -> ConfigError:
        return ConfigError("data.column", self.column, f"in {self.file}, row {self.number} {why}")

    def as_instructed(self) -> Self:
        """Convert an Alpaca-style row into a chat: its history, its instruction with any input, and the answer."""
        parts = [part for name in (INSTRUCTION, *INPUT_COLUMNS) if (part := self.columns.get(name)) not in (None, "")]
        if not parts or not all(isinstance(text, str) for text in (*parts, self.value)):
            raise self.refuse(f"needs texts as its {INSTRUCTION}, any input, and its {self.column}; fill or remove it")
        history = self.columns.get("history") or []
        if not isinstance(history, list) or not all(
            isinstance(pair, list | tuple) and len(pair) == 2 for pair in history
        ):
            raise self.refuse(f"has {history!r:.40} as its history; give pairs of a question and its answer")
        rounds = [*history, ("\n\n".join(parts), self.value)]
        turns = (turn for pair in rounds for turn in zip(("user", "assistant"), pair, strict=True))
        return self._replace(value=[{"role": role, "content": content} for role, content in turns])

    def kind(self) -> Kind:
        """Return what the row holds; raise ConfigError if it can't be trained on."""
        if self.value is None or self.value == []:
            raise self.refuse("has no value there; remove the row or fill it")
        is_list = isinstance(self.value, list)
        first = self.value[0] if is_list else self.value
        marking = marking_columns(self.columns)
        if type(first) is int and not self.has_prompt:
            return Kind.LABELED if is_list and marking else Kind.IDS
        if not isinstance(first, dict if is_list else str):
            raise self.refuse(f"holds {self.value!r:.40}; name a column of texts, of token ids or of chats")
        if self.has_prompt and type(self.prompt) is not type(self.value):
            raise self.refuse(f"has {self.prompt!r:.40} as its prompt; give two texts, or two lists of messages")
        # Other labels beside a text are those of a classification.
        if unused := [name for name in marking if name != "labels" or IGNORED in self.columns[name]]:
            raise self.refuse(f"has {unused[0]}, which applies only to token ids; train input_ids, or remove it")
        if is_list or self.has_prompt:
            self._check_weight()
        if self.has_prompt and not is_list and self.system.strip() not in self.prompt:
            raise self.refuse("has a system prompt, for which two texts have no place; put it into the prompt")
        return Kind.CHAT if is_list else Kind.COMPLETION if self.has_prompt else Kind.TEXT

    def _check_weight(self) -> None:
        """Raise ConfigError if a row says that its answer is bad, or that it counts more or less than others."""
        for name in WEIGHING_COLUMNS:
            text = normalized_name(str(self.columns.get(name)))
            is_weighed = name != "label" and text.lstrip("-").replace(".", "", 1).isdecimal() and float(text) != 1
            if is_weighed or text == "false":
                remedy = "remove such rows, or the column if they are to be trained like the others"
                raise self.refuse(f"has {name} = {text}, but all answers are trained alike; {remedy}")

    def ids(self, column: str = "") -> np.ndarray:
        """Return the row's token ids, or another per-token `column`, without the padding in `attention_mask`."""
        values = np.atleast_1d(self.columns[column] if column else self.value)
        mask = self.columns.get("attention_mask")
        if len(values) != np.size(self.value) or (mask is not None and np.shape(mask) != values.shape):
            raise self.refuse(f"needs a value of {column or 'input_ids'}, and of any attention_mask, for each token")
        are_ids = values.dtype.kind in ("ib" if column else "i") and values.ndim == 1 and values.max() <= TOKEN_MAX
        if not are_ids or ((values < 0) & (values != (IGNORED if column == "labels" else 0))).any():
            raise self.refuse(f"has other values than token ids{f' and {IGNORED} in {column}' * bool(column)}")
        return values if mask is None else values[np.asarray(mask, bool)]

    def labeled(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the token ids and labels: `IGNORED` where masked, `DOCUMENT_START` between packed documents."""
        tokens = self.ids()
        marking = marking_columns(self.columns)
        labels = self.ids("labels") if "labels" in marking else tokens
        for name in filter(marking.__contains__, MASK_COLUMNS):
            labels = np.where(self.ids(name), labels, IGNORED)
        labels = labels.astype(np.int64)
        labels[self._later_documents(marking, len(tokens))] = DOCUMENT_START
        return tokens, labels

    def _later_documents(self, marking: Collection[str], length: int) -> list[int]:
        """Return where the second and later documents of a packed row begin."""
        starts: list[int] = []
        if self.columns.get("attention_mask") is not None:  # some packers number the documents there
            starts += (np.flatnonzero(np.diff(self.ids("attention_mask"))) + 1).tolist()
        if "position_ids" in marking:
            positions = self.ids("position_ids")
            breaks = np.flatnonzero(np.diff(positions, prepend=-1) != 1)
            if positions[breaks].any():
                raise self.refuse("has position_ids that don't count from 0 in each document; correct or remove them")
            starts += breaks[breaks > 0].tolist()
        if "seq_lengths" in marking:
            lengths = self.columns["seq_lengths"]
            if not all(type(size) is int and size > 0 for size in lengths) or sum(lengths) != length:
                raise self.refuse(f"has seq_lengths that don't divide its {length} tokens; correct them")
            starts += accumulate(lengths[:-1])
        return starts


def marking_columns(values: Mapping[str, Any]) -> list[str]:
    """Return the names of a row's columns that annotate its token ids: labels, loss masks and document boundaries."""
    return [name for name in MARKING_COLUMNS if isinstance(values.get(name), list)]
