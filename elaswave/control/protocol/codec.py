"""Converts frozen dataclasses to JSON values and back, and checks every field of what comes from a socket.

Error messages and records may quote file names that are not UTF-8. Pydantic's JSON cannot hold these, and its dumps
change them in keys, so it only validates.
"""

import types
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import SchemaValidator

from elaswave.errors import ProtocolError

INTEGER_MAX = 2**63 - 1
_SCALARS = frozenset((str, int, float, bool, types.NoneType))
_CONSTRAINTS: Mapping[object, Mapping[str, object]] = {
    "bool": {"strict": True},
    "int": {"strict": True, "ge": -INTEGER_MAX, "le": INTEGER_MAX},
    "float": {"strict": True, "allow_inf_nan": False},
    "dataclass-args": {"extra_behavior": "forbid"},
}
"""What to add to the nodes of pydantic's schemas, by their type. Its strict mode would refuse a list for a tuple."""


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


def from_json[T](kind: type[T], value: object) -> T:
    """Build `kind` from JSON values; converts nothing silently, and ignores nothing unknown. Errors name the field."""
    try:
        return validator_of(kind).validate_python(value)
    except ValidationError as error:
        problem = error.errors()[0]
        place = ".".join(str(part)[:40] for part in (kind.__name__, *problem["loc"]))
        raise ProtocolError(f"{place}: {problem['msg']}") from None


@cache
def validator_of(kind: type) -> SchemaValidator:
    """Return the validator of a dataclass. Call this at import for a class that a recovery reads."""
    return SchemaValidator(_constrained(TypeAdapter(kind).core_schema))


def _constrained(schema: Any) -> Any:
    """Return a schema of pydantic, or a part of one, with `_CONSTRAINTS`, and with every field required."""
    if isinstance(schema, list):
        return [*map(_constrained, schema)]
    if not isinstance(schema, dict):
        return schema
    if schema.get("type") == "default":
        return _constrained(schema["schema"])
    return {key: _constrained(part) for key, part in schema.items()} | dict(_CONSTRAINTS.get(schema.get("type"), {}))
