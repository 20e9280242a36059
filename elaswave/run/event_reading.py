"""Reads events, which may be incomplete, invalid, or written by another version."""

from collections.abc import Mapping
from dataclasses import MISSING, fields
from functools import cache
from types import NoneType
from typing import Any, TypeGuard, get_args, get_type_hints

lazy from pydantic import TypeAdapter

RawEvent = Mapping[str, Any]
"""An event as it was read from a file."""
TIME_MAX_S = 1e11


def is_time(value: object) -> TypeGuard[float]:
    """Return whether a value is a plausible time, in seconds since 1970."""
    return isinstance(value, (int, float)) and not isinstance(value, bool) and 0 <= value < TIME_MAX_S


def time_of(event: RawEvent) -> float:
    """Return an event's time as a sort key; 0 if it has no valid one, so that such events come first."""
    t = event.get("t")
    return float(t) if is_time(t) else 0.0


def as_number(value: object) -> float | None:
    return float(value) if isinstance(value, (int, float)) and not isinstance(value, bool) else None


def as_integer(value: object) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) else None


def as_mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def read[T](kind: type[T], event: RawEvent) -> T:
    """Return an event as an object of its class. Raises ValueError if a field is missing or impossible.

    Unknown fields are ignored, absent texts are empty.
    """
    adapter, absent = _reader(kind)
    return adapter.validate_python(absent | {name: value for name, value in event.items() if value is not None})


@cache
def _reader(kind: type) -> tuple[Any, dict[str, Any]]:
    """Return the validator for a class of events, and values for its required fields that may be absent.

    These are the fields without a default that are texts or may be None.
    """
    hints = get_type_hints(kind)
    required = {item.name: hints[item.name] for item in fields(kind) if item.default is MISSING}
    may_be_absent = {name: hint for name, hint in required.items() if hint is str or NoneType in get_args(hint)}
    return TypeAdapter(kind), {name: "" if hint is str else None for name, hint in may_be_absent.items()}
