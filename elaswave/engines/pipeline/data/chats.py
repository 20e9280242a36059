"""Turns chats into tokens by the model's chat template, with labels for the assistant's answers alone."""

import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from importlib import import_module
from itertools import compress, groupby
from typing import Any

import numpy as np

from elaswave.engines.pipeline.data.columns import IGNORED, Row
from elaswave.engines.pipeline.data.documents import batches_of, common_length
from elaswave.engines.pipeline.data.turns import ASSISTANT, CHAT, QUESTION, Message, Span, Turns
from elaswave.engines.pipeline.models.tokenizer import load_with_settings
from elaswave.errors import ConfigError

MISNAMED_ANSWERS = ("ai", "bot", "gpt", "model")  # roles that other formats of chats give the assistant
SHAREGPT_KEYS = {"from": "role", "value": "content"}
GENERATION_MARK = re.compile(r"\{%-?\s*generation\s*-?%\}")
TODAY = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
TEMPLATE_DATE = datetime(2024, 7, 26)  # for templates that write today's date, as tokens must be the same on any day
TAIL_CHARACTERS = 32  # of an answer, which must be trained if the template writes them
VARIANTS_KEPT = 64  # of a template, for other values of its variables
UNCERTAIN = (
    "its answers cannot be told from their prompts; put {% generation %} and {% endgeneration %} around each answer "
    "and its stop in the template"
)


def encode_chats(tokenizer_path: str, rows: Iterable[Row]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the tokens of each chat, and its labels."""
    tokenizer = load_with_settings(tokenizer_path) if tokenizer_path else None
    if tokenizer is None or not tokenizer.chat_template:
        why = "chats need a chat template; name a tokenizer.json that has a chat_template.jinja beside it"
        raise ConfigError("data.tokenizer", tokenizer_path, why)
    backend = tokenizer.backend_tokenizer
    backend.no_truncation()
    backend.no_padding()
    for batch in batches_of(_rendered(tokenizer, rows), lambda chat: len(chat[0])):
        encodings = backend.encode_batch([text for text, _ in batch], add_special_tokens=False)
        yield from map(_labeled, encodings, (answers for _, answers in batch), strict=True)


def end_of_turn_ids(tokenizer: Any) -> list[int]:
    """Return the tokens with which the chat template of a tokenizer of transformers ends an answer or a tool call."""
    words = ChatTemplate(tokenizer, {}, None).turns.final_words if tokenizer.chat_template else []
    added = tokenizer.get_added_vocab()
    return [added[word] for word in words if word in added]


def _labeled(encoding: Any, answers: Iterable[Span]) -> tuple[np.ndarray, np.ndarray]:
    """Return the tokens of a text, and labels for those that have a character of an answer."""
    ids = np.array(encoding.ids, np.int32)
    labels = np.full_like(ids, IGNORED)
    for start, stop in answers:
        first = bisect_right(range(len(ids)), start, key=lambda token: encoding.token_to_chars(token)[1])
        last = bisect_left(range(len(ids)), stop, key=lambda token: encoding.token_to_chars(token)[0])
        labels[first:last] = ids[first:last]
    return ids, labels


def _rendered(tokenizer: Any, rows: Iterable[Row]) -> Iterator[tuple[str, Sequence[Span]]]:
    """Yield the text of each chat, and the spans of its characters that are trained."""
    templates: dict[tuple[str, bool], ChatTemplate] = {}
    for row in rows:
        messages = _messages_of(row)
        try:
            tools = _cleaned(row.columns.get("tools")) or None
            tools = (json.loads(tools) or None) if isinstance(tools, str) else tools
            variables = _cleaned(row.columns.get("chat_template_kwargs") or {})
            variant = repr(variables), tools is None
            if variant not in templates:
                if len(templates) == VARIANTS_KEPT:
                    templates.popitem()
                templates[variant] = ChatTemplate(tokenizer, variables, tools)
            chat = templates[variant].text_and_answers(messages, tools, len(row.prompt or ()))
        except Exception as error:  # a template may raise anything
            remedy = (
                "" if str(error) == UNCERTAIN else "; change or remove the row, or give the tokenizer another template"
            )
            raise row.refuse(f"does not fit the chat template: {error}{remedy}") from error
        yield chat


class ChatTemplate:
    """The chat template of a tokenizer of transformers, with some values of its variables."""

    def __init__(self, tokenizer: Any, variables: Mapping[str, Any], tools: object) -> None:
        """Take the tokenizer's template for chats with tools or without, and learn how it writes turns."""
        template = tokenizer.get_chat_template(tools=tools)
        template = TODAY.sub(lambda call: repr(TEMPLATE_DATE.strftime(call[2])), template)
        render = import_module("transformers.utils.chat_template_utils").render_jinja_template
        options = {**tokenizer.special_tokens_map, **variables, "chat_template": template, "tools": tools}
        self._render_template = partial(render, **options)
        self._has_marks = bool(GENERATION_MARK.search(template))
        self._needs_parts = False  # templates of models that also see images may take no plain texts
        try:
            self._needs_parts = QUESTION not in self._text(CHAT[:1])
        except Exception:
            self._needs_parts = True
        try:
            self.turns = Turns(self._text, tokenizer.get_added_vocab())
        except Exception:  # marks need no turns; without them, real chats are refused
            self._needs_parts = False
            self.turns = Turns(lambda messages, **options: "", ())

    def text_and_answers(
        self, messages: Sequence[Message], tools: object, prompt_messages: int
    ) -> tuple[str, Sequence[Span]]:
        """Return the text of a chat, and what the assistant has written behind the first `prompt_messages`."""
        texts, marked = self._render(messages, tools=tools, return_assistant_tokens_mask=self._has_marks)
        text = self.turns.with_last_stop(texts[0], messages[-1])
        if self._has_marks:
            spans = [self.turns.through_stop(text, span) for span in marked[0]]
        else:
            spans = self._find_answers(text, messages, tools)
        if not prompt_messages:
            return text, spans
        prompt = self._text(messages[:prompt_messages], tools=tools, add_generation_prompt=True)
        first = common_length(prompt, text)
        return text, [(max(start, first), stop) for start, stop in spans if stop > first]

    def _find_answers(self, text: str, messages: Sequence[Message], tools: object) -> list[Span]:
        """Return where the answers stand in the text of these messages; raise ValueError if that is uncertain."""
        # A message may quote a prompt or a stop. The answers are then found in a text that has other letters there.
        disguised = _cleaned(messages, partial(self.turns.markers.sub, lambda marker: "_" + marker[0][1:]))
        searched = text
        if disguised != messages:
            searched = self.turns.with_last_stop(self._text(disguised, tools=tools), messages[-1])
        spans = self.turns.answers_in(searched)
        are_answers = [message["role"] == ASSISTANT for message in messages]
        fewest = sum(is_answer for is_answer, _ in groupby(are_answers))  # a template may join successive answers
        trained = "".join(text[start:stop] for start, stop in spans)
        contents = (message["content"] for message in compress(messages, are_answers))
        tails = [content[-TAIL_CHARACTERS:].rpartition(">")[2].strip() for content in contents]  # behind any thought
        misses_answer = any(tail not in trained and tail in text for tail in tails)
        if misses_answer or len(searched) != len(text) or not fewest <= len(spans) <= sum(are_answers):
            raise ValueError(UNCERTAIN)
        return spans

    def _text(self, messages: Sequence[Message], **options: Any) -> str:
        return self._render(messages, **options)[0][0]

    def _render(self, messages: Sequence[Message], **options: Any) -> Any:
        if self._needs_parts:
            messages = [{**message, "content": [{"type": "text", "text": message["content"]}]} for message in messages]
        return self._render_template([messages], **options)


def _messages_of(row: Row) -> list[dict[str, Any]]:
    """Return a chat's messages, those of its prompt first, each with a role and a text as its content."""
    messages = []
    for number, given in enumerate(_cleaned([*(row.prompt or ()), *row.value]), 1):
        message = {SHAREGPT_KEYS.get(key, key): x for key, x in given.items()} if isinstance(given, dict) else {}
        if not isinstance(message.get("role"), str):
            raise row.refuse(f"has no role in message {number}; give each message a role and a content")
        content = message.get("content", "" if message.get("tool_calls") else None)
        if isinstance(content, list) and all(isinstance(part, dict) and "text" in part for part in content):
            content = "".join(str(part["text"]) for part in content)
        if not isinstance(content, str):
            raise row.refuse(f"has no text as the content of message {number}")
        messages.append(message | {"content": content})
    roles = [message["role"] for message in messages]
    if ASSISTANT not in (trained := roles[-len(row.value) :]):
        names = ", ".join(dict.fromkeys(trained))
        raise row.refuse(f"has no message of the role {ASSISTANT}, only of {names}; rename the role, or remove the row")
    for number, role in enumerate(roles, 1):
        if role != ASSISTANT and role.strip().lower() in (ASSISTANT, *MISNAMED_ANSWERS):
            raise row.refuse(f"has the unknown role {role!r} in message {number}; call it {ASSISTANT}")
    return messages


def _cleaned(value: Any, change_text: Callable[[str], str] = str) -> Any:
    """Return a value of JSON without the keys that a table has filled with None, and with its texts changed."""
    if isinstance(value, dict):
        return {key: _cleaned(entry, change_text) for key, entry in value.items() if entry is not None}
    if isinstance(value, list):
        return [_cleaned(entry, change_text) for entry in value]
    return change_text(value) if isinstance(value, str) else value
