"""Turns chats into tokens by the model's chat template, with labels for the assistant's answers alone."""

import contextlib
import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from importlib import import_module
from itertools import compress, groupby
from typing import Any

import numpy as np

from elaswave.engines.pipeline.data.columns import IGNORED, Row
from elaswave.engines.pipeline.data.documents import batches_of, common_length
from elaswave.engines.pipeline.data.messages import DEVELOPER, SYSTEM, Chat, chat_of, cleaned, tools_of
from elaswave.engines.pipeline.data.turns import (
    ANSWER,
    ARGUMENT,
    ASSISTANT,
    CALL_ID,
    CHAT,
    NEXT_QUESTION,
    QUESTION,
    Message,
    Span,
    Turns,
)
from elaswave.engines.pipeline.models.tokenizer import load_with_settings
from elaswave.errors import ConfigError

GENERATION_MARK = re.compile(r"\{%-?\s*generation\s*-?%\}")
TODAY = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
TEMPLATE_DATE = datetime(2024, 7, 26)  # for templates that write today's date, as tokens must be the same on any day
TAIL_CHARACTERS = 32  # of an answer, which must be trained if the template writes them
VARIANTS_KEPT = 64  # of a template, for other values of its variables
SHAPES_KEPT = 4096  # of chats whose messages a template is known to write
MARK = re.compile(r"written\d+[a-z]+\d+x")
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
    for batch in batches_of(_render_rows(tokenizer, rows), lambda chat: len(chat[0])):
        encodings = backend.encode_batch([text for text, _ in batch], add_special_tokens=False)
        yield from map(_labeled, encodings, (answers for _, answers in batch), strict=True)


def end_of_turn_ids(tokenizer: Any) -> list[int]:
    """Return the tokens with which the chat template of a tokenizer of transformers ends an answer or a tool call."""
    words = ChatTemplate(tokenizer, {}, None).turns.final_words if tokenizer.chat_template else []
    added = tokenizer.get_added_vocab()
    return [added[word] for word in words if word in added]


def _labeled(encoding: Any, answers: Iterable[Span]) -> tuple[np.ndarray, np.ndarray]:
    """Return a text's token ids and their labels: the id where a token overlaps an answer's span, else `IGNORED`."""
    ids = np.array(encoding.ids, np.int32)
    labels = np.full_like(ids, IGNORED)
    for start, stop in answers:
        first = bisect_right(range(len(ids)), start, key=lambda token: encoding.token_to_chars(token)[1])
        last = bisect_left(range(len(ids)), stop, key=lambda token: encoding.token_to_chars(token)[0])
        labels[first:last] = ids[first:last]
    return ids, labels


def _render_rows(tokenizer: Any, rows: Iterable[Row]) -> Iterator[tuple[str, Sequence[Span]]]:
    """Yield the text of each chat, and the spans of its characters that are trained."""
    templates: dict[tuple[str, bool], ChatTemplate] = {}
    for row in rows:
        chat = chat_of(row)
        try:
            tools = tools_of(row)
            variables = cleaned(row.columns.get("chat_template_kwargs") or {})
            variant = repr(variables), tools is None
            if variant not in templates:
                if len(templates) == VARIANTS_KEPT:
                    templates.popitem()
                templates[variant] = ChatTemplate(tokenizer, variables, tools)
            text_and_answers = templates[variant].trained(chat, tools)
        except Exception as error:  # a template may raise anything
            remedy = (
                "" if str(error) == UNCERTAIN else "; change or remove the row, or give the tokenizer another template"
            )
            raise row.refuse(f"does not fit the chat template: {error}{remedy}") from error
        yield text_and_answers


class ChatTemplate:
    """The chat template of a tokenizer of transformers, with some values of its variables."""

    def __init__(self, tokenizer: Any, variables: Mapping[str, Any], tools: object) -> None:
        """Load the tokenizer's template, and render placeholder chats to learn which input forms it supports."""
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
        except Exception:  # a template with {% generation %} works without turns; with any other, chats are refused
            self._needs_parts = False
            self.turns = Turns(lambda messages, **options: "", ())
        instructed = self._text_or_empty([{"role": DEVELOPER, "content": NEXT_QUESTION}, *CHAT[:2]])
        self._knows_developer = DEVELOPER in template and NEXT_QUESTION in instructed
        self._writes_tools: dict[object, bool] = {}  # for the shapes of chats whose messages are all written
        arguments = json.dumps({"key": ARGUMENT})
        self._takes_json = arguments in self._text_of_call("", arguments)
        self._needs_json = self._takes_json and not self._text_of_call("", {"key": ARGUMENT})
        # Some templates take the text beside a call for a thought, and so drop it once the question is answered.
        self._writes_beside_calls = any(ANSWER in self._text_of_call(ANSWER, x) for x in (arguments, {"key": ARGUMENT}))

    def trained(self, chat: Chat, tools: Sequence[Any] | None) -> tuple[str, Sequence[Span]]:
        """Render a chat; return its text and the spans to train. Raise ValueError if the template drops a part."""
        messages = [self._adapted_to_template(message) for message in chat.messages]
        text, spans = self.text_and_answers(messages, tools, chat.prompt_messages, chat.skipped)
        shape = tuple((x["role"], bool(x["content"].strip()), len(x.get("tool_calls") or ())) for x in messages)
        if shape not in self._writes_tools:  # these checks render again, so they run once for each shape of chat
            self._check_messages(messages, tools)
            if len(self._writes_tools) == SHAPES_KEPT:
                self._writes_tools.popitem()
            self._writes_tools[shape] = not tools or self._text_or_empty(messages, tools=None) != self._text(
                messages, tools=tools
            )
        if tools and not self._writes_tools[shape]:  # unless the prompts describe them
            prompts = "".join(message["content"] for message in messages if message["role"] != ASSISTANT)
            if not all(tool.get("function", tool).get("name", "") in prompts for tool in tools):
                raise ValueError("it leaves out the tools")
        return text, spans

    def _adapted_to_template(self, message: Message) -> Message:
        """Convert a message to what the template takes: a role that it knows, tool arguments as a dict or as JSON."""

        def converted(_: int, function: Message) -> Message:
            arguments = function.get("arguments", {})
            if isinstance(arguments, str) and not self._takes_json:
                with contextlib.suppress(ValueError):  # a tool may take code
                    arguments = json.loads(arguments or "{}")
            elif not isinstance(arguments, str) and self._needs_json:
                arguments = json.dumps(arguments, ensure_ascii=False)
            return {**function, "arguments": arguments}

        if message["role"] == DEVELOPER and not self._knows_developer:
            return {**message, "role": SYSTEM}
        return _map_tool_calls(message, converted)

    def _check_messages(self, messages: Sequence[Message], tools: object) -> None:
        """Raise ValueError unless the rendered text has every message and every tool call.

        A template may trim, escape or move a text, so a unique tag is appended to each, and searched for instead.
        """
        marked = [_marked(message, number) for number, message in enumerate(messages)]
        written = set(MARK.findall(self._text(marked, tools=tools)))
        for number, message in enumerate(messages):
            which = f"message {number + 1} of {len(messages)}, of the role {message['role']!r}"
            has_text, calls = message["content"].strip(), len(message.get("tool_calls") or ())
            if any(_mark(number, "call", call) not in written for call in range(calls)):
                raise ValueError(f"it leaves out a tool call of {which}")
            if has_text and _mark(number, "text") not in written and not (calls and self._writes_beside_calls):
                raise ValueError(f"it leaves out {'the text of ' * bool(calls)}{which}")

    def _text_of_call(self, content: str, arguments: object) -> str:
        """Return the text of a chat that ends with a tool call; empty if the template refuses it."""
        call = {"type": "function", "id": CALL_ID, "function": {"name": "tool", "arguments": arguments}}
        return self._text_or_empty([CHAT[0], {"role": ASSISTANT, "content": content, "tool_calls": [call]}])

    def _text_or_empty(self, messages: Sequence[Message], **options: Any) -> str:
        try:
            return self._text(messages, **options)
        except Exception:  # a template may raise anything
            return ""

    def text_and_answers(
        self, messages: Sequence[Message], tools: object, prompt_messages: int, skipped: Collection[int] = ()
    ) -> tuple[str, Sequence[Span]]:
        """Render a chat; return its text and the character spans of the answers after the first `prompt_messages`.

        Answers whose message indices are in `skipped` are left out.
        """
        texts, marked = self._render(messages, tools=tools, return_assistant_tokens_mask=self._has_marks)
        text = self.turns.with_last_stop(texts[0], messages[-1])
        if self._has_marks:
            spans = [self.turns.through_stop(text, span) for span in marked[0]]
        else:
            spans = self._find_answers(text, messages, tools)
        if skipped:
            spans = _without_skipped(spans, messages, skipped)
        if not prompt_messages:
            return text, spans
        prompt = self._text(messages[:prompt_messages], tools=tools, add_generation_prompt=True)
        first = common_length(prompt, text)
        return text, [(max(start, first), stop) for start, stop in spans if stop > first]

    def _find_answers(self, text: str, messages: Sequence[Message], tools: object) -> list[Span]:
        """Find the answers' spans for a template without `{% generation %}`; raise ValueError if that is uncertain."""
        # A message may quote the template's delimiters, so search a text of equal length in which these are defaced.
        disguised = _map_strings(messages, partial(self.turns.markers.sub, lambda marker: "_" + marker[0][1:]))
        searched = text
        if disguised != messages:
            searched = self.turns.with_last_stop(self._text(disguised, tools=tools), messages[-1])
        spans = self.turns.answers_in(searched)
        are_answers = [message["role"] == ASSISTANT for message in messages]
        fewest = sum(is_answer for is_answer, _ in groupby(are_answers))  # a template may join successive answers
        trained = "".join(text[start:stop] for start, stop in spans)
        contents = (message["content"] for message in compress(messages, are_answers))
        tails = [content[-TAIL_CHARACTERS:].rpartition(">")[2].strip() for content in contents]  # after any </think>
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


def _without_skipped(spans: Sequence[Span], messages: Sequence[Message], skipped: Collection[int]) -> list[Span]:
    """Return the spans of the answers that are not skipped; raise ValueError if a span may have both kinds."""
    answers = [[n] for n, message in enumerate(messages) if message["role"] == ASSISTANT]
    if len(spans) != len(answers):  # a template may join successive answers
        runs = groupby(range(len(messages)), lambda n: messages[n]["role"] == ASSISTANT)
        answers = [list(run) for is_answer, run in runs if is_answer]
    verdicts = [{n in skipped for n in run} for run in answers]
    if len(spans) != len(answers) or any(len(verdict) > 1 for verdict in verdicts):
        raise ValueError("it doesn't keep an answer that is not to be trained apart from the others")
    return [span for span, verdict in zip(spans, verdicts, strict=True) if True not in verdict]


def _map_strings(value: Any, change: Callable[[str], str]) -> Any:
    """Return a copy of a nested JSON value with `change` applied to each string value."""
    if isinstance(value, dict):
        return {key: _map_strings(entry, change) for key, entry in value.items()}
    if isinstance(value, list):
        return [_map_strings(entry, change) for entry in value]
    return change(value) if isinstance(value, str) else value


def _mark(message: int, part: str, number: int = 0) -> str:
    """Return a unique tag for a message's text or for one of its calls, which `MARK` matches."""
    return f"written{message}{part}{number}x"


def _marked(message: Message, number: int) -> Message:
    """Return message `number` with a unique tag after its text, and in the name and arguments of each tool call."""

    def marked(call: int, function: Message) -> Message:
        mark = _mark(number, "call", call)
        arguments = json.dumps({"key": mark}) if isinstance(function.get("arguments"), str) else {"key": mark}
        return {**function, "name": f"{function.get('name')}{mark}", "arguments": arguments}

    content = message["content"] + _mark(number, "text") * bool(message["content"].strip())
    return _map_tool_calls({**message, "content": content}, marked)


def _map_tool_calls(message: Message, change: Callable[[int, Message], Message]) -> Message:
    """Return a message with `change(index, function)` in place of each tool call's dict of name and arguments."""
    calls = [
        {**call, "function": change(n, call["function"])} if "function" in call else change(n, call)
        for n, call in enumerate(message.get("tool_calls") or ())
    ]
    return {**message, "tool_calls": calls} if calls else message
