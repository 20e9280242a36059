"""The JSON values that members tell each other, at a cost that needn't grow with their number.

Each member has a *row*, which all get. Equal rows of neighbours travel once, and are parsed once. What differs between
the members in every step goes into *summaries*, which are merged along the tree.

In the tree, a message's first line has its topic and summaries. Each further one has a count of members, and their row.
"""

import base64
import json
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np

from elaswave.communicator.group import Group
from elaswave.communicator.small_collectives import DIRECT_MEMBERS_MAX
from elaswave.errors import ProtocolError

NUMPY_NUMBERS_MIN = 256  # for fewer, its calls take longer than Python's loops: a batch has emptied the caches

_ENCODER = json.JSONEncoder(separators=(",", ":"))


def _unchanged(value: Any) -> Any:
    return value


class Summary(NamedTuple):
    """A value to which each member contributes a part, and which is merged along the tree.

    Attributes:
        value: this member's part, as JSON.
        merge: makes one part from consecutive parts; the result must not depend on how they are grouped.
        finish: makes what all members get from the merged parts of all; only one member may call it.
        decode: makes each member's result from what `finish` has returned.
    """

    value: Any
    merge: Callable[[list[Any]], Any]
    finish: Callable[[Any], Any] = _unchanged
    decode: Callable[[Any], Any] = _unchanged


class Reports(NamedTuple):
    rows: list[Any]  # by rank; equal ones may be the same object
    summaries: dict[str, Any]


class TopicsDiffer(ProtocolError):
    """Members have come to an exchange for different purposes; all of them raise this."""


def exchange(group: Group, row: Any, topic: str = "", **summaries: Summary) -> Reports:
    """All-gather a JSON value (`row`) from every member, and merge the summaries. Collective, in one round.

    `topic` names the purpose of the exchange.

    Raises TopicsDiffer if the members pass different topics or summaries.
    """
    own_values = {name: summary.value for name, summary in summaries.items()}
    if group.size <= DIRECT_MEMBERS_MAX:
        return _exchange_directly(group, _encode([topic, own_values, row]), topic, summaries)
    own_message = _join(_encode([topic, own_values]), [(1, _encode(row))])
    head_line, runs = _split(group.reduce_bytes(own_message, partial(_merge, topic, summaries)))
    if (values := _values_in(head_line, topic, summaries)) is None:
        raise _topics_differ(group)
    _check_number_of_rows(group, sum(count for count, _ in runs))
    rows = [*chain.from_iterable([read_row(line)] * count for count, line in runs)]
    return Reports(rows, {name: summary.decode(values[name]) for name, summary in summaries.items()})


def gather_rows(group: Group, row: Sequence[int]) -> list[list[int]]:
    """All-gather equally many signed 64-bit values from every member, in order of member."""
    return gather_json(group, [*map(int, row)])


def gather_json(group: Group, value: Any) -> list[Any]:
    """All-gather a JSON value of any size from every member, in order of member."""
    return exchange(group, value).rows


def _exchange_directly(group: Group, own_message: bytes, topic: str, summaries: Mapping[str, Summary]) -> Reports:
    """All-gather JSON rows and reduce the `summaries` in a tiny group, where each member merges all messages.

    To encode and parse a merged message would cost a short step several percent.
    """
    parts = list[dict[str, Any]]()
    rows = list[Any]()
    for message in read_row(group.reduce_bytes(own_message, lambda messages, _: b"[%b]" % b",".join(messages))):
        match message:
            case [its_topic, dict(values), row] if its_topic == topic and values.keys() == summaries.keys():
                parts.append(values)
                rows.append(row)
            case _:
                raise _topics_differ(group)
    _check_number_of_rows(group, len(rows))
    merged = _merge_summaries(summaries, parts, is_whole=True)
    return Reports(rows, {name: summary.decode(merged[name]) for name, summary in summaries.items()})


def _topics_differ(group: Group) -> TopicsDiffer:
    return TopicsDiffer(f"the members of group {group.name} are in different exchanges")


def _check_number_of_rows(group: Group, num_rows: int) -> None:
    if num_rows != group.size:
        raise ProtocolError(f"members did not send the {group.size} rows that group {group.name} expects")


def _merge(topic: str, summaries: Mapping[str, Summary], messages: list[bytes], is_whole: bool) -> bytes:
    """Merge the messages of consecutive members into one, with equal neighbouring rows sent once."""
    head_lines, runs = zip(*map(_split, messages), strict=True)
    by_row = groupby(chain.from_iterable(runs), key=itemgetter(1))
    merged_runs = [(sum(count for count, _ in equal), line) for line, equal in by_row]
    if not summaries and len({*head_lines}) == 1:
        return _join(head_lines[0], merged_runs)
    parts = [values for line in head_lines if (values := _values_in(line, topic, summaries)) is not None]
    if len(parts) < len(messages):
        return _join(_encode(None), [])  # makes all members raise TopicsDiffer
    return _join(_encode([topic, _merge_summaries(summaries, parts, is_whole=is_whole)]), merged_runs)


def _merge_summaries(
    summaries: Mapping[str, Summary], parts: list[dict[str, Any]], *, is_whole: bool
) -> dict[str, Any]:
    """Merge several members' values of each summary, by name; with `is_whole`, these are all, so also finish it."""
    merged = {name: summary.merge([part[name] for part in parts]) for name, summary in summaries.items()}
    return {name: summary.finish(merged[name]) for name, summary in summaries.items()} if is_whole else merged


def _values_in(head_line: bytes, topic: str, summaries: Mapping[str, Summary]) -> dict[str, Any] | None:
    """Return the summaries' values in a message's first line; None if it belongs to another exchange."""
    match read_row(head_line):
        case [its_topic, dict(values)] if its_topic == topic and values.keys() == summaries.keys():
            return values
        case _:
            return None


def _join(head_line: bytes, runs: Iterable[tuple[int, bytes]]) -> bytes:
    """Build a message from its first line and its rows, each with the hexadecimal count of members that have it."""
    return b"\n".join([head_line, *(b"%x %b" % run for run in runs)])


def _split(message: bytes) -> tuple[bytes, list[tuple[int, bytes]]]:
    """Split a message into its first line, with topic and summaries, and its rows, each with a count of members."""
    head_line, *lines = message.split(b"\n")
    try:
        return head_line, [(abs(int(count, 16)), row) for count, row in (line.split(b" ", 1) for line in lines)]
    except ValueError:
        raise ProtocolError("a member sent a row without its number of members") from None


def _encode(value: Any) -> bytes:
    return _ENCODER.encode(value).encode()


def read_row(data: bytes) -> Any:
    """Decode the JSON value that another worker has sent; raise ProtocolError if it is invalid."""
    try:
        return json.loads(data.decode())
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"a member sent invalid JSON: {type(error).__name__}") from None


# -- kinds of summaries --------------------------------------------------------------------------------------------


def concatenation(items: Iterable[Any], finish: Callable[[list[Any]], Any] = _unchanged) -> Summary:
    """Return a summary that gives the items of all members in order of rank, or only what `finish` makes of them."""
    return Summary([*items], lambda parts: [*chain.from_iterable(parts)], finish)


def sparse_rows(group: Group, row: list[Any] | dict[str, Any]) -> Summary:
    """Return a value for `exchange` that all-gathers each member's row by rank, and sends only rows with content."""

    def decode(pairs: list[Any]) -> list[Any]:
        rows: list[Any] = [type(row)()] * group.size
        for rank, its_row in pairs:
            rows[rank] = its_row
        return rows

    return concatenation([[group.rank, row]] if row else [])._replace(decode=decode)


def maxima(numbers: Sequence[float], dtype: type = float) -> Summary:
    """Return a summary that gives, for each position, the largest number of any member; none may be NaN."""

    def merge(parts: list[memoryview]) -> Iterable[float]:
        if sum(map(len, parts)) < NUMPY_NUMBERS_MIN:
            return map(max, zip(*_as_table(parts), strict=True))
        return np.maximum.reduce(np.array(_as_table(parts))).tolist()

    return _packed(numbers, "?" if dtype is bool else "d", merge)


def digest_sums(digests: Sequence[int]) -> Summary:
    """Return a summary that gives, for each position, the sum over all members modulo 2**64."""
    return _packed(digests, "Q", lambda parts: (sum(place) % 2**64 for place in zip(*_as_table(parts), strict=True)))


def digests_by_rank(digest: int) -> Summary:
    """Return a summary that gives every member's digest, in order of rank."""
    return _packed([digest], "Q", chain.from_iterable)


def _as_table(parts: list[memoryview]) -> list[memoryview]:
    """Cut all parts to the length of the shortest.

    A member with another model must not crash the member that merges; their rows will tell how it differs.
    """
    width = min(map(len, parts))
    return [part[:width] for part in parts]


def _packed(own_numbers: Sequence[float], code: Any, merge: Callable[[list[memoryview]], Iterable[float]]) -> Summary:
    """Return a value that all members reduce by `merge`, whose numbers travel in base64; `code` is as in `struct`."""

    def as_text(numbers: Sequence[float]) -> str:
        return base64.b64encode(struct.pack(f"{len(numbers)}{code}", *numbers)).decode()

    def as_numbers(text: str) -> memoryview:
        return memoryview(base64.b64decode(text)).cast(code)

    return Summary(
        as_text(own_numbers),
        lambda texts: as_text([*merge([*map(as_numbers, texts)])]),
        decode=lambda text: as_numbers(text).tolist(),
    )
