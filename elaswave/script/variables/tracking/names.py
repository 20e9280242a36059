"""Finds the classes, functions and code that another process names, among those that this one has loaded.

Nothing is imported or called for that. Python and torch have functions that run programs or write files, so of these
two only the parts that describe data and models can be named.
"""

import math
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

import torch

from elaswave.base.lazy_imports import module_named
from elaswave.base.user_code import PRODUCT
from elaswave.script.variables.objects import frames_above
from elaswave.script.variables.values import short_digest

RESTRICTED = frozenset({*sys.stdlib_module_names, "torch", "numpy", PRODUCT}) - {"__main__"}
NAMEABLE = (
    *(f"builtins.{name}." for name in "bool int float str list dict set tuple frozenset frozendict object".split()),
    *(f"builtins.{name}." for name in "abs min max sum len".split()),
    *("collections.", "fractions.", "decimal.Decimal.", "pathlib.Pure", "math.", "functools.partial."),
    *("types.SimpleNamespace.", "argparse.Namespace."),
    *("torch.nn.", "torch.optim.", "torch.distributions.", "torch.amp.", "torch.utils.data.", "torch.utils.hooks."),
    *("torch.autograd.grad_mode.", "torch.utils._contextlib."),  # what `@torch.no_grad()` makes of a function
    *(f"{PRODUCT}.run.event_fields.", f"{PRODUCT}.engines.pipeline.execution.unknown."),
)
OPERATORS = {"torch": torch, "torch.nn.functional": torch.nn.functional, "math": math}  # modules with functions in C


def _may_be_named(module: str, name: str) -> bool:
    return module.partition(".")[0] not in RESTRICTED or f"{module}.{name}.".startswith(NAMEABLE)


def _look_up(module: str, name: str) -> Any:
    found: Any = module_named(module)
    for part in name.split("."):
        found = vars(found).get(part) if issubclass(type(found), ModuleType | type) else None
    return found.__func__ if type(found) in (staticmethod, classmethod) else found


def find(module: str, name: str) -> Any:
    """Return the class or function that is defined under a name; None if there is none, or if it may not be named."""
    found = _look_up(module, name)
    if type(found) is BuiltinFunctionType and module in OPERATORS:
        return found
    if not (issubclass(type(found), type) or type(found) in (FunctionType, BuiltinFunctionType)):
        return None
    return found if found.__module__ == module and _may_be_named(module, name) else None


def name_of(thing: Any) -> list[str] | None:
    """Return the arguments for which `find` returns a class or a function; None if there are none."""
    if not (issubclass(type(thing), type) or type(thing) in (FunctionType, BuiltinFunctionType)):
        return None
    names = [[str(thing.__module__), thing.__qualname__], *([module, thing.__name__] for module in OPERATORS)]
    return next((name for name in names if find(*name) is thing), None)


def digest_of_code(code: CodeType) -> int:
    """Return a digest of what some code does, wherever it stands in its file."""
    constants = [
        digest_of_code(part) if type(part) is CodeType else sorted(map(repr, part)) if type(part) is frozenset else part
        for part in code.co_consts
    ]
    return short_digest(repr([code.co_qualname, code.co_code, code.co_names, code.co_freevars, constants]))


def _nested_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for part in code.co_consts:
        if type(part) is CodeType:
            yield from _nested_in(part)


def find_code(module: str, name: str, digest: int) -> tuple[CodeType, dict[str, Any]] | None:
    """Return the code of an inner function with its globals, if a function that exists or runs here contains it."""
    outermost = name.partition(".<locals>")[0]
    if not _may_be_named(module, outermost):
        return None
    frames = (frame for frame in frames_above(0) if frame.f_globals.get("__name__") == module)
    places = [(frame.f_code, frame.f_globals) for frame in frames]
    function = _look_up(module, outermost)
    while type(function) is FunctionType and len(places) < sys.getrecursionlimit():
        places.append((function.__code__, function.__globals__))
        function = vars(function).get("__wrapped__")
    candidates = ((code, variables) for outer, variables in places for code in _nested_in(outer))
    return next(
        (pair for pair in candidates if pair[0].co_qualname == name and digest_of_code(pair[0]) == digest), None
    )
