"""Reads the chat of a row in any usual spelling, such as ShareGPT's or OpenAI's, into that of chat templates."""

import json
import unicodedata
from collections.abc import Mapping
from typing import Any, NamedTuple

from elaswave.base.spelling import normalized_name
from elaswave.engines.pipeline.data.columns import Row
from elaswave.engines.pipeline.data.turns import ASSISTANT

SYSTEM, USER, TOOL, DEVELOPER = "system", "user", "tool", "developer"
CALL = "function_call"  # a role of ShareGPT, and a key of OpenAI's earlier format
ROLES = {
    **dict.fromkeys((ASSISTANT, "ai", "bard", "bing", "bot", "chatbot", "chatgpt", "gpt", "model", CALL), ASSISTANT),
    **dict.fromkeys((USER, "human", "prompter"), USER),
    **dict.fromkeys((TOOL, "function", "function_response", "observation"), TOOL),
    SYSTEM: SYSTEM,
    DEVELOPER: DEVELOPER,
}
KEYS = {"from": "role", "role": "role", "value": "content", "content": "content"}
TRAINED_IF = {"weight": 1, "train": 1, "training": 1, "loss": 1, "masked": 0}
"""The keys by which a message says whether it is trained, each with the value for yes."""


class Chat(NamedTuple):
    """The chat of a row.

    Attributes:
        messages: each has a role, and a text as its content.
        prompt_messages: the number of messages before the completion; 0 if the row has no prompt.
        skipped: the indices of the answers that say that they are not to be trained.
    """

    messages: list[dict[str, Any]]
    prompt_messages: int
    skipped: frozenset[int]


def chat_of(row: Row) -> Chat:
    """Return a row's system prompt, prompt and messages as one chat; raise ConfigError for what is uncertain."""
    given = cleaned([*(row.prompt or ()), *row.value])
    messages = [_message(row, number, entry) for number, entry in enumerate(given, 1)]
    skipped = [index for index, message in enumerate(messages) if _is_skipped(row, index + 1, message)]
    if ASSISTANT not in (roles := [message["role"] for message in messages[-len(row.value) :]]):
        names = ", ".join(dict.fromkeys(roles))
        raise row.refuse(f"has no message of the role {ASSISTANT}, only of {names}; rename the role, or remove the row")
    if row.system and messages[0]["role"] != SYSTEM:
        messages.insert(0, {"role": SYSTEM, "content": row.system})
    elif row.system.strip() not in messages[0]["content"]:
        raise row.refuse("has one system prompt in a column, and another in message 1; remove one of them")
    prompt_messages = len(messages) - len(row.value) if row.prompt else 0
    return Chat(messages, prompt_messages, frozenset(index + len(messages) - len(given) for index in skipped))


def _message(row: Row, number: int, given: object) -> dict[str, Any]:
    """Return a message with the keys and the role that templates know, and with a text as its content."""
    message = {KEYS.get(normalized_name(key), key): x for key, x in given.items()} if isinstance(given, dict) else {}
    if not isinstance(role := message.get("role"), str):
        raise row.refuse(f"has no role in message {number}; give each message a role and a content")
    plain_role = unicodedata.normalize("NFKC", role).casefold().strip(" \t\n.:")
    if plain_role == CALL:
        message[CALL] = message.pop("content", "")
    if call := message.pop(CALL, None):
        try:
            call = json.loads(call) if isinstance(call, str) else call
        except ValueError as error:
            raise row.refuse(f"has no JSON as the call in message {number}: {error}") from error
        calls = call if isinstance(call, list) else [call]
        message["tool_calls"] = [{"type": "function", "function": function} for function in calls]
    content = message.get("content", "" if message.get("tool_calls") else None)
    if isinstance(content, list) and all(isinstance(part, dict) and "text" in part for part in content):
        content = "".join(str(part["text"]) for part in content)
    if not isinstance(content, str):
        raise row.refuse(f"has no text as the content of message {number}")
    return message | {"role": ROLES.get(plain_role, role), "content": content}


def _is_skipped(row: Row, number: int, message: Mapping[str, Any]) -> bool:
    """Return whether a key of `TRAINED_IF` excludes an answer from the loss; refuse weights and trained prompts."""
    is_answer = message["role"] == ASSISTANT
    is_skipped = False
    for key in sorted(TRAINED_IF.keys() & message.keys()):
        is_trained = message[key] == TRAINED_IF[key]
        if message[key] not in (0, 1) or (is_trained and not is_answer):
            why = "only answers are trained, each wholly or not at all; correct the key, or remove it"
            raise row.refuse(f"has {key} = {message[key]!r:.40} in message {number}, but {why}")
        is_skipped |= is_answer and not is_trained
    return is_skipped


def tools_of(row: Row) -> list[Any] | None:
    """Return the tools of a row, which may be saved as JSON texts; raise ValueError if these are malformed."""
    tools = cleaned(row.columns.get("tools") or row.columns.get("functions"))
    tools = json.loads(tools) if isinstance(tools, str) and tools.strip() else tools
    tools = (
        [json.loads(tool) if isinstance(tool, str) else tool for tool in tools] if isinstance(tools, list) else tools
    )
    if tools and not row.columns.get("tools"):
        return [{"type": "function", "function": function} for function in tools]
    return tools or None


def cleaned(value: Any) -> Any:
    """Return a nested JSON value without its None entries, which Arrow adds for keys that only other rows have."""
    if isinstance(value, dict):
        return {key: cleaned(entry) for key, entry in value.items() if entry is not None}
    return list(map(cleaned, value)) if isinstance(value, list) else value
