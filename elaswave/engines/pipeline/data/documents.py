"""Turns documents into tokens in chunks, called *pieces*, so that memory is bounded and all cores share a large file.

A piece ends only where the tokenizer begins a new token anyway. It is encoded after the end of the piece before, whose
tokens are dropped. So the tokens are those of the whole text, also if the tokenizer marks the beginning of a text.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from elaswave.base.plugins import import_optional
from elaswave.engines.pipeline.data.columns import IGNORED

PIECE_CHARACTERS = 1 << 14
CONTEXT_CHARACTERS = 128  # on either side of a cut
CUTS_TRIED = 32  # before the piece is made longer
BATCH_CHARACTERS = 1 << 21
BATCH_PIECES_MAX = 1 << 14
PLACEHOLDER = (1 << 32) - 1  # an id that no token has


class Piece(NamedTuple):
    """A part of a document. Its `text` begins with `context_tokens` tokens of the part before."""

    text: str
    context_tokens: int
    is_last: bool


def encode_documents(tokenizer: Any, documents: Iterable[Iterable[str]], end: int | None) -> Iterator[Sequence[int]]:
    """Yield the tokens of documents, each given as consecutive parts of its text.

    A document gets what the tokenizer puts around a text, and ends with one token `end`. Empty ones are left out.
    """
    opening, closing = _tokens_around_text(tokenizer)
    if end is not None and closing[-1:] != [end]:
        closing.append(end)
    last_token = None  # of the present document
    pieces = (piece for parts in documents for piece in _pieces(tokenizer, parts))
    for batch in batches_of(pieces, lambda piece: len(piece.text)):
        encodings = tokenizer.encode_batch_fast([piece.text for piece in batch], add_special_tokens=False)
        for piece, encoding in zip(batch, encodings, strict=True):
            if tokens := encoding.ids[piece.context_tokens :]:
                yield tokens if last_token is not None else opening + tokens
                last_token = tokens[-1]
            if piece.is_last and last_token is not None:
                yield closing[:-1] if last_token == end else closing
                last_token = None


def encode_completions(
    tokenizer: Any, pairs: Iterable[tuple[str, str]], end: str
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the tokens of each prompt with its completion and the text `end`, and labels for all but the prompt.

    As in TRL, the completion begins with the first token that the prompt alone doesn't have.
    """
    for batch in batches_of(pairs, lambda pair: sum(map(len, pair))):
        prompts = tokenizer.encode_batch_fast([prompt for prompt, _ in batch])
        texts = tokenizer.encode_batch_fast([prompt + rest.removesuffix(end) + end for prompt, rest in batch])
        for prompt, text in zip(prompts, texts, strict=True):
            tokens = text.ids
            labels = np.array(tokens, np.int32)
            labels[: common_length(prompt.ids, tokens)] = IGNORED
            yield np.array(tokens, np.int32), labels


def common_length[T](first: Sequence[T], second: Sequence[T]) -> int:
    """Return the length of the start that two sequences share."""
    if first == second[: len(first)]:
        return len(first)
    return next((n for n, (x, y) in enumerate(zip(first, second, strict=False)) if x != y), len(second))


def _tokens_around_text(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the special tokens that the tokenizer adds before and after a text, found by wrapping one dummy token."""
    encoding = import_optional("tokenizers", "data.tokenizer", "").Encoding()
    encoding.pad(1, pad_id=PLACEHOLDER)
    tokens = tokenizer.post_process(encoding).ids
    position = tokens.index(PLACEHOLDER)
    return tokens[:position], tokens[position + 1 :]


def _pieces(tokenizer: Any, parts: Iterable[str]) -> Iterator[Piece]:
    """Split one document, given as consecutive `parts` of its text, into pieces of about `PIECE_CHARACTERS`."""
    text = ""
    context_tokens = 0
    position = PIECE_CHARACTERS  # in `text`, where the next cut is tried
    for part in parts:
        text += part
        start = 0
        while position + CUTS_TRIED + CONTEXT_CHARACTERS < len(text):
            if cut := _find_cut(tokenizer, text, position):
                yield Piece(text[start : cut[0]], context_tokens, is_last=False)
                position, context_tokens = cut
                start = position - CONTEXT_CHARACTERS
            position += PIECE_CHARACTERS
        text = text[start:]
        position -= start
    yield Piece(text, context_tokens, is_last=True)


def _find_cut(tokenizer: Any, text: str, first: int) -> tuple[int, int] | None:
    """Return a token boundary at or soon after `first`, and the number of tokens in the context before it; or None."""
    # Within a run of letters, digits or spaces, the tokens may depend on where it began, so it must end at the cut.
    kinds = [(character.isalpha(), character.isdigit()) for character in text[first - 1 : first + CUTS_TRIED]]
    ends = [first + n for n, (kind, following) in enumerate(pairwise(kinds)) if any(kind) and kind != following]
    for cut in ends:
        before = text[cut - CONTEXT_CHARACTERS : cut]
        tokens = tokenizer.encode(before, add_special_tokens=False).ids
        around = tokenizer.encode(before + text[cut : cut + CONTEXT_CHARACTERS], add_special_tokens=False).ids
        if around[: len(tokens)] == tokens:
            return cut, len(tokens)
    return None


def batches_of[T](pieces: Iterable[T], characters_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group pieces of text into batches of about `BATCH_CHARACTERS`."""
    batch = []
    size = 0
    for piece in pieces:
        batch.append(piece)
        size += characters_of(piece)
        if size >= BATCH_CHARACTERS or len(batch) == BATCH_PIECES_MAX:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
