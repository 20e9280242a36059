"""Finds the assistant's answers in the text of a chat, by what its template writes around them.

An answer begins after the *prompt*, such as `<|im_start|>assistant`, and ends with a *stop*, such as `<|im_end|>`. Both
are learned from chats of placeholders, so a real chat is rendered once, and the template may rewrite earlier answers.
Texts are compared by *words*: an added token, a `<tag>`, or else a single character.
"""

import contextlib
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from itertools import takewhile
from typing import Any

from elaswave.engines.pipeline.data.documents import common_length

Message = Mapping[str, Any]
Span = tuple[int, int]
ASSISTANT = "assistant"
QUESTION, ANSWER, NEXT_QUESTION, THOUGHT, LAST_ANSWER, ARGUMENT, RESULT = (f"{n}placeholder" for n in range(7))
CHAT = (
    {"role": "user", "content": QUESTION},
    {"role": ASSISTANT, "content": ANSWER},
    {"role": "user", "content": NEXT_QUESTION},
    {"role": ASSISTANT, "content": LAST_ANSWER, "reasoning_content": THOUGHT, "thinking": THOUGHT},
)
CALL_ID = "123456789"  # some templates insist on nine characters


class Turns:
    """What a chat template writes before and after the assistant's answers.

    Attributes:
        markers: matches each prompt and each stop.
        final_words: the last words of the stops, at which generation must end.
    """

    def __init__(self, render: Callable[..., str], added_tokens: Iterable[str]) -> None:
        """Learn prompts and stops from what `render(messages, add_generation_prompt=...)` puts around placeholders."""
        whole_words = map(re.escape, sorted(added_tokens, key=len, reverse=True))
        self._words = re.compile("|".join([*whole_words, r"<[^<>\s]+>", "."]), re.DOTALL).findall
        text = render(CHAT)
        prompt = _after(render(CHAT[:1], add_generation_prompt=True), QUESTION)
        behind_question = _after(render(CHAT[:1]), QUESTION)
        between_rounds = _after(text, ANSWER).partition(NEXT_QUESTION)[0]
        opening = self._common_prefix(_after(text, QUESTION), _after(text, NEXT_QUESTION))
        prompt = opening if prompt.strip() in between_rounds else prompt  # the template has no prompt of its own
        opening = self._common_prefix(opening, prompt)
        header = opening.removeprefix(self._common_prefix(opening, behind_question)).strip() or opening.strip()
        prompts = {header: _after(prompt, header)}

        ending = _after(text, LAST_ANSWER)
        ending = self._first_word(ending) if header in ending else ending  # it prompts without being asked
        ends_of_turn = (self._common_prefix(between_rounds, other) for other in (ending, behind_question))
        stop = next(filter(str.strip, ends_of_turn), self._first_word(between_rounds))
        stops = [ending, stop]
        self._own_call_stop = ""  # one that only the assistant writes
        # Where the next role's token ends a turn, the last answer of a chat has no stop.
        self._missing_stop = self._missing_call_stop = "" if ending.strip() else stop.removeprefix(ending)

        for arguments in ({"key": ARGUMENT}, json.dumps({"key": ARGUMENT})):  # templates take one form or the other
            with contextlib.suppress(Exception):  # or no tools, and may raise anything
                call_stop, call_prompts = self._learn_tools(render, arguments, header, stop)
                stops.append(call_stop)
                prompts |= call_prompts
                self._missing_call_stop = self._missing_stop and (call_stop or self._missing_stop)
                break

        # Some templates begin a new message of the assistant between a thought and its answer.
        self._reopens = header in _after(text, THOUGHT).partition(LAST_ANSWER)[0]
        ends = {stop.strip(): stop[len(stop.rstrip()) :] for stop in stops}
        self._prompt = re.compile(self._pattern(prompts))
        self._stop = re.compile(f"(?:{self._pattern(ends)})" + f"(?!{re.escape(header)})" * self._reopens)
        self.markers = re.compile(self._pattern(dict.fromkeys([*prompts, *ends], "")))
        final_stops = [end for end in ends if end and not (self._reopens and end + header in _after(text, THOUGHT))]
        self.final_words = list(dict.fromkeys(self._words(end)[-1] for end in final_stops))

    def _learn_tools(
        self, render: Callable[..., str], arguments: object, header: str, stop: str
    ) -> tuple[str, dict[str, str]]:
        """Render a tool call; return its stop, and the prompts after its result. Each is empty if it is as usual."""
        call = {"type": "function", "id": CALL_ID, "function": {"name": "tool", "arguments": arguments}}
        result = {"role": "tool", "name": "tool", "tool_call_id": CALL_ID, "content": RESULT}
        chat = [CHAT[0], {"role": ASSISTANT, "content": "", "tool_calls": [call]}, result, CHAT[1]]
        text = render(chat)
        before_result = _after(text, ARGUMENT).partition(RESULT)[0]
        call_end = self._common_prefix(before_result, _after(render(chat[:2]), ARGUMENT))
        if not call_end or stop.strip() in before_result:
            call_stop = ""
        elif self._missing_stop:
            call_stop = self._first_word(before_result.removeprefix(call_end))
        else:
            call_stop = self._own_call_stop = self._last_tags(call_end)
        prompt = _after(render(chat[:3], add_generation_prompt=True), RESULT)
        opening = self._common_prefix(prompt, _after(text, RESULT)).strip()
        if not opening or header in opening or opening.endswith(stop.strip()):
            return call_stop, {}
        opening = self._last_tags(opening) or opening  # what stands before them may depend on the type of the result
        return call_stop, {opening: _after(prompt, opening)}

    def with_last_stop(self, text: str, last: Message) -> str:
        """Append the stop to a chat's text if its `last` message is an answer that the template leaves without one."""
        if last["role"] != ASSISTANT:
            return text
        return text + (self._missing_call_stop if last.get("tool_calls") else self._missing_stop)

    def answers_in(self, text: str) -> list[Span]:
        """Return the character span of each answer, with its stop. The messages must not quote any of the `markers`."""
        spans = []
        position = 0
        for stop in self._stop.finditer(text):
            if prompts := list(self._prompt.finditer(text, position, stop.start())):
                spans.append((prompts[0 if self._reopens else -1].end(), stop.end()))
            elif spans and stop[0].strip() == self._own_call_stop:  # a call that goes on with the turn before it
                spans[-1] = spans[-1][0], stop.end()
            else:
                continue
            position = stop.start()
        return spans

    def through_stop(self, text: str, span: Span) -> Span:
        """Extend a span of `{% generation %}` over the stop that follows it, unless it has a stop already."""
        stop = self._stop.match(text, span[1])
        return (span[0], stop.end()) if stop and not self._stop.search(text, *span) else span

    def _common_prefix(self, first: str, second: str) -> str:
        """Return the words with which two texts both begin."""
        words = self._words(first)
        return "".join(words[: common_length(words, self._words(second))])

    def _first_word(self, text: str) -> str:
        """Return a text through its first word if that is a token or a tag; else all of it, without trailing space."""
        word = "".join(self._words(text.strip())[:1])
        return text[: text.index(word) + len(word)] if len(word) > 1 else text.rstrip()

    def _last_tags(self, text: str) -> str:
        """Return the tokens and tags with which a text ends."""
        return "".join(list(takewhile(lambda word: len(word) > 1, reversed(self._words(text.strip()))))[::-1])

    def _pattern(self, markers: Mapping[str, str]) -> str:
        """Return a regex for any key of `markers`, followed by as many leading words of its value as match."""

        def optional(words: Sequence[str]) -> str:
            return reduce(lambda rest, word: f"(?:{re.escape(word)}{rest})?", reversed(words), "")

        longest_first = sorted(filter(None, markers), key=len, reverse=True)
        return "|".join(re.escape(text) + optional(self._words(markers[text])) for text in longest_first) or "(?!)"


def _after(text: str, part: str) -> str:
    """Return what follows a part of a text; nothing if it lacks that part."""
    return text.partition(part)[2] if part else ""
