"""Turns chats into tokens by the model's chat template, with labels for the assistant's answers alone.

## Limits (pipelines): Chat templates

A template may mark the answers with `{% generation %}`. Otherwise, an answer begins where the template's prompt for it
ends, and ends where the chat up to this answer does, without white space behind it. Some templates write the last
answer differently from earlier ones; an earlier one then is its content and the special token behind it. A chat for
which neither holds is refused.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from importlib import import_module
from typing import Any

import numpy as np

from elaswave.engines.pipeline.data.columns import IGNORED, Row
from elaswave.engines.pipeline.data.documents import batches_of
from elaswave.engines.pipeline.models.tokenizer import load_with_settings
from elaswave.errors import ConfigError

ASSISTANT = "assistant"
MISNAMED_ANSWERS = ("ai", "bot", "gpt", "model")  # roles that other formats of chats give the assistant
GENERATION_MARK = re.compile(r"\{%-?\s*generation\s*-?%\}")
TODAY = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
TEMPLATE_DATE = datetime(2024, 7, 26)  # for templates that write today's date, as tokens must be the same on any day
Span = tuple[int, int]


def encode_chats(tokenizer_path: str, rows: Iterable[Row]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the tokens of each chat, and its labels."""
    tokenizer = load_with_settings(tokenizer_path) if tokenizer_path else None
    if tokenizer is None or not tokenizer.chat_template:
        why = "chats need a chat template; name a tokenizer.json that has a chat_template.jinja beside it"
        raise ConfigError("data.tokenizer", tokenizer_path, why)
    template = ChatTemplate(tokenizer)
    rendered = map(template.text_and_answers, rows)
    for batch in batches_of(rendered, lambda chat: len(chat[0])):
        encoded = tokenizer(
            [text for text, _ in batch], add_special_tokens=False, return_offsets_mapping=True, verbose=False
        )
        for (_, answers), ids, offsets in zip(batch, encoded["input_ids"], encoded["offset_mapping"], strict=True):
            starts, stops = np.reshape(offsets, (-1, 2)).T
            is_answer = np.zeros(len(ids), bool)
            for start, stop in answers:
                is_answer |= (stops > start) & (starts < stop)
            yield np.asarray(ids), np.where(is_answer, ids, IGNORED)


class ChatTemplate:
    """The chat template of a tokenizer of transformers."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._render_template = import_module("transformers.utils.chat_template_utils").render_jinja_template
        special = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._special_token = re.compile(rf"\s*({'|'.join(map(re.escape, special)) or '(?!)'})")

    def text_and_answers(self, row: Row) -> tuple[str, Sequence[Span]]:
        """Return the text of a chat, and the spans of characters that the assistant has written."""
        messages = _messages_of(row)
        try:
            options = _options_of(row)
            template = self._tokenizer.get_chat_template(tools=options["tools"])
            template = TODAY.sub(lambda call: repr(TEMPLATE_DATE.strftime(call[2])), template)
            options = {**self._tokenizer.special_tokens_map, **options, "chat_template": template}
            if GENERATION_MARK.search(template):
                texts, spans = self._render_template([messages], return_assistant_tokens_mask=True, **options)
                return texts[0], spans[0]
            text = self._render(messages, options)
            turns = [number for number, message in enumerate(messages) if message["role"] == ASSISTANT]
            return text, [self._find_answer(text, messages[: number + 1], options) for number in turns]
        except Exception as error:  # a template may raise anything
            raise row.refuse(f"does not fit the chat template: {error}") from error

    def _find_answer(self, text: str, messages: Sequence[Mapping[str, Any]], options: Mapping[str, Any]) -> Span:
        """Return where the last of these messages stands in `text`, which is of a chat that begins with them."""
        prompt = self._render(messages[:-1], {**options, "add_generation_prompt": True})
        answered = self._render(messages, options).rstrip()
        if text.startswith(prompt):
            if text.startswith(answered):
                return len(prompt), len(answered)
            content = str(messages[-1]["content"]).strip()
            start = len(text) - len(text[len(prompt) :].lstrip())
            if text.startswith(content, start) and (end := self._special_token.match(text, start + len(content))):
                return len(prompt), end.end()
        remedy = "put {% generation %} and {% endgeneration %} around the answers in the template"
        raise ValueError(f"the answer in message {len(messages)} cannot be told from its prompt; {remedy}")

    def _render(self, messages: Sequence[Mapping[str, Any]], options: Mapping[str, Any]) -> str:
        return self._render_template([messages], **options)[0][0]


def _messages_of(row: Row) -> list[dict[str, Any]]:
    """Return a chat's messages, without the keys that a table has filled with None as other messages have them."""
    for number, message in enumerate(row.value, 1):
        if not isinstance(message, dict) or not isinstance(message.get("role"), str):
            raise row.refuse(f"has no role in message {number}; give each message a role and a content")
        if not (isinstance(message.get("content"), str) or message.get("tool_calls")):
            raise row.refuse(f"has no text as the content of message {number}")
    if all(message["role"] != ASSISTANT for message in row.value):
        roles = ", ".join(dict.fromkeys(message["role"] for message in row.value))
        raise row.refuse(f"has no message of the role {ASSISTANT}, only of {roles}; rename the role, or remove the row")
    for number, message in enumerate(row.value, 1):
        if message["role"] != ASSISTANT and message["role"].strip().lower() in (ASSISTANT, *MISNAMED_ANSWERS):
            raise row.refuse(f"has the unknown role {message['role']!r} in message {number}; call it {ASSISTANT}")
    return [{"content": ""} | {key: x for key, x in message.items() if x is not None} for message in row.value]


def _options_of(row: Row) -> dict[str, Any]:
    """Return the template's variables that a row has in further columns, which are named as in TRL."""
    tools = row.columns.get("tools") or None
    variables = row.columns.get("chat_template_kwargs") or {}
    variables = {name: value for name, value in variables.items() if value is not None}
    return {**variables, "tools": json.loads(tools) if isinstance(tools, str) else tools}
