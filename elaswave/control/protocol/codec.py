"""Converts frozen dataclasses to JSON values and back, and checks every field of what comes from a socket.

Pydantic would accept messages that lack a field with a default, and integers of any size; and its JSON cannot hold file
names that are not UTF-8, which error messages may quote.
"""

import math
import types
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, is_dataclass
from enum import StrEnum
from functools import cache, partial
from typing import Any, TypeVar, Union, get_args, get_origin, get_type_hints

from elaswave.errors import ProtocolError

INTEGER_MAX = 2**63 - 1
_SCALARS = frozenset((str, int, float, bool, types.NoneType))

T = TypeVar("T")


def to_json(value: Any) -> Any:
    """Convert a message, or any of its fields, recursively into values that JSON can hold."""
    if type(value) in _SCALARS:  # most values are
        return value
    if (names := _field_names(type(value))) is not None:
        return {name: to_json(getattr(value, name)) for name in names}
    if isinstance(value, Mapping):
        return {key: to_json(item) for key, item in value.items()}
    if isinstance(value, frozenset):
        return sorted(value)
    if isinstance(value, tuple | list):
        return [to_json(item) for item in value]
    return value


@cache
def _field_names(kind: type) -> tuple[str, ...] | None:
    return tuple([field.name for field in fields(kind)]) if is_dataclass(kind) else None


def from_json(kind: type[T], value: object) -> T:
    """Build `kind` from JSON values; converts nothing silently, and ignores nothing unknown. Errors name the field."""
    try:
        return _reader(kind)(value)
    except _Invalid as invalid:
        raise ProtocolError(f"{kind.__name__}{invalid.path}: {invalid}") from None


class _Invalid(Exception):
    path = ""  # grows while the error rises, so that valid values pay nothing for it


Reader = Callable[[Any], Any]
_NAMES = {list: "a list", dict: "an object"}


@cache
def _reader(kind: Any) -> Reader:
    """Return a function that checks a JSON value and converts it to `kind`.

    It is cached, so that a type is inspected once, not for each of a view's thousands of members.
    """
    origin = get_origin(kind)
    parts = get_args(kind)
    if kind is object:
        return lambda value: value
    if origin in (Union, types.UnionType):  # only `X | None` is supported
        read = _reader(parts[0])
        return lambda value: None if value is None else read(value)
    if origin is tuple and parts[-1] is not Ellipsis:
        return partial(_read_tuple, [*map(_reader, parts)])
    if origin in (tuple, frozenset):
        return partial(_read_collection, origin, _reader(parts[0]))
    if origin is not None:  # a mapping
        return partial(_checked, dict) if parts[1] is object else partial(_read_mapping, _reader(parts[1]))
    if is_dataclass(kind):
        return partial(_read_dataclass, kind, {name: _reader(hint) for name, hint in get_type_hints(kind).items()})
    if issubclass(kind, StrEnum):
        return partial(_read_enum, kind)
    return {int: _read_int, float: _read_float}.get(kind, partial(_checked, kind))


def _read_parts(readers: Iterable[tuple[Any, Reader]], container: Any) -> dict[Any, Any]:
    """Read the items of a list or an object, each with the reader for its index or key."""
    parts = {}
    for key, read in readers:
        try:
            parts[key] = read(container[key])
        except _Invalid as invalid:
            invalid.path = (f"[{key}]" if isinstance(key, int) else f".{key}") + invalid.path
            raise
    return parts


def _read_tuple(readers: list[Reader], value: Any) -> tuple[Any, ...]:
    if len(_checked(list, value)) != len(readers):
        raise _Invalid(f"expected {len(readers)} items, got {len(value)}")
    return tuple(_read_parts(enumerate(readers), value).values())


def _read_collection(kind: Any, read: Reader, value: Any) -> Any:
    """Read a JSON list of any length as a tuple or frozenset (`kind`), each item with `read`."""
    return kind(_read_tuple([read] * len(_checked(list, value)), value))


def _read_mapping(read: Reader, value: Any) -> dict[str, Any]:
    return _read_parts(dict.fromkeys(_checked(dict, value), read).items(), value)


def _read_dataclass(kind: Any, readers: dict[str, Reader], value: Any) -> Any:
    if _checked(dict, value).keys() != readers.keys():
        raise _Invalid(f"missing or unknown field {min(value.keys() ^ readers.keys())[:40]!r}")
    return kind(**_read_parts(readers.items(), value))


def _read_enum(kind: type[StrEnum], value: Any) -> StrEnum:
    if not isinstance(value, str) or value not in set(kind):
        raise _Invalid(f"expected one of {', '.join(kind)}")
    return kind(value)


def _read_int(value: Any) -> int:
    if abs(_checked(int, value)) > INTEGER_MAX:
        raise _Invalid("integer out of range")
    return value


def _read_float(value: Any) -> float:
    """Return a JSON number as a finite float; raise for any other value."""
    number = float(_read_int(value)) if type(value) is int else _checked(float, value)
    if not math.isfinite(number):
        raise _Invalid("not a finite number")
    return number


def _checked(kind: type, value: Any) -> Any:
    if type(value) is not kind:
        raise _Invalid(f"expected {_NAMES.get(kind, kind.__name__)}, got {type(value).__name__}")
    return value
