"""Converts frozen dataclasses to JSON values and back, and checks every field of what comes from a socket.

Pydantic would accept messages that lack a field with a default, and integers of any size; and its JSON cannot hold file
names that are not UTF-8, which error messages may quote.
"""

import math
import types
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import StrEnum
from functools import cache
from typing import Any, TypeVar, Union, get_args, get_origin, get_type_hints

from elaswave.errors import ProtocolError

INTEGER_MAX = 2**63 - 1
_SCALARS = frozenset((str, int, float, bool, types.NoneType))

T = TypeVar("T")


def to_json(value: Any) -> Any:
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
    return _read(kind, value, kind.__name__)


_NAMES = {list: "a list", dict: "an object"}
_type_hints = cache(get_type_hints)
_origin_and_arguments = cache(lambda kind: (get_origin(kind), get_args(kind)))


def _read(kind: Any, value: Any, path: str) -> Any:
    origin, parts = _origin_and_arguments(kind)
    if kind is object:
        return value
    if origin in (Union, types.UnionType):  # with None
        return None if value is None else _read(parts[0], value, path)
    if origin in (tuple, frozenset):
        items = _checked(list, value, path)
        kinds = parts if origin is tuple and parts[-1] is not Ellipsis else (parts[0],) * len(items)
        if len(items) != len(kinds):
            raise ProtocolError(f"{path}: expected {len(kinds)} items, got {len(items)}")
        pairs = enumerate(zip(kinds, items, strict=True))
        # of a list: a tuple that is made of a generator is cut to size, and Python keeps 2,000 of every size for later
        return origin([_read(part, item, f"{path}[{i}]") for i, (part, item) in pairs])
    if origin is not None:
        return {key: _read(parts[1], item, f"{path}.{key}") for key, item in _checked(dict, value, path).items()}
    if is_dataclass(kind):
        given = _checked(dict, value, path)
        hints = _type_hints(kind)
        if odd_fields := sorted(given.keys() ^ hints.keys()):
            raise ProtocolError(f"{path}: missing or unknown field {odd_fields[0][:40]!r}")
        return kind(**{name: _read(hint, given[name], f"{path}.{name}") for name, hint in hints.items()})
    if issubclass(kind, StrEnum):
        if not isinstance(value, str) or value not in set(kind):
            raise ProtocolError(f"{path}: expected one of {', '.join(kind)}")
        return kind(value)
    value = _checked(kind, float(value) if kind is float and type(value) is int else value, path)
    if isinstance(value, int) and abs(value) > INTEGER_MAX:
        raise ProtocolError(f"{path}: integer out of range")
    if isinstance(value, float) and not math.isfinite(value):
        raise ProtocolError(f"{path}: not a finite number")
    return value


def _checked(kind: type, value: Any, path: str) -> Any:
    if type(value) is not kind:
        raise ProtocolError(f"{path}: expected {_NAMES.get(kind, kind.__name__)}, got {type(value).__name__}")
    return value
