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
from elaswave.script.variables.objects import CONTAINERS, frames_above
from elaswave.script.variables.values import short_digest

RESTRICTED = frozenset({*sys.stdlib_module_names, "torch", "numpy", PRODUCT}) - {"__main__"}
NAMEABLE = (
    *(f"builtins.{part.__name__}." for part in (bool, int, float, str, object, *CONTAINERS, abs, min, max, sum, len)),
    *("collections.", "fractions.", "decimal.Decimal.", "pathlib.Pure", "math.", "functools.partial."),
    *("types.SimpleNamespace.", "argparse.Namespace."),
    *("torch.nn.", "torch.optim.", "torch.distributions.", "torch.amp.", "torch.utils.data.", "torch.utils.hooks."),
    *("torch.autograd.grad_mode.", "torch.utils._contextlib."),  # what `@torch.no_grad()` makes of a function
    f"{PRODUCT}.run.event_fields.",
)
OPERATORS = {"torch": torch, "torch.nn.functional": torch.nn.functional, "math": math}  # modules with functions in C


def _may_be_named(module: str, name: str) -> bool:
    return module.partition(".")[0] not in RESTRICTED or f"{module}.{name}.".startswith(NAMEABLE)


def _look_up(module: str, name: str) -> Any:
    found: Any = module_named(module)
    for part in name.split("."):
        found = vars(found).get(part) if issubclass(type(found), ModuleType | type) else None
    return found.__func__ if type(found) is staticmethod or type(found) is classmethod else found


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


def _digest_of(code: CodeType) -> int:
    """Return a digest of what some code does, wherever it stands in its file, and whatever a decorator calls it."""
    constants = [
        _digest_of(part) if type(part) is CodeType else sorted(map(repr, part)) if type(part) is frozenset else part
        for part in code.co_consts
    ]
    return short_digest(repr([code.co_code, code.co_names, code.co_varnames, code.co_freevars, constants]))


def name_of_code(function: FunctionType) -> list[Any]:
    """Return the arguments for which `find_code` returns the code of a function."""
    return [str(function.__globals__.get("__name__")), len(function.__code__.co_code), _digest_of(function.__code__)]


def _nested_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for part in code.co_consts:
        if type(part) is CodeType:
            yield from _nested_in(part)


def _functions_in(holder: Any, depth: int = 4) -> Iterator[FunctionType]:
    """Yield the functions of a module or class, with those that they wrap."""
    for part in [*vars(holder).values()] if depth else ():
        part = part.__func__ if type(part) in (staticmethod, classmethod) else part
        if type(part) is FunctionType:
            yield part
        if type(part) is FunctionType or issubclass(type(part), type):
            yield from _functions_in(part, depth - 1)


def find_code(module: str, length: int, digest: int) -> tuple[CodeType, dict[str, Any]] | None:
    """Return the code of an inner function with its globals, if a function that exists or runs here contains it."""
    places = [(frame.f_code, frame.f_globals) for frame in frames_above(0)]
    places += [(part.__code__, part.__globals__) for part in _functions_in(module_named(module) or object)]
    for outer, variables in places:
        if variables.get("__name__") == module and _may_be_named(module, outer.co_qualname):
            for code in _nested_in(outer):
                if len(code.co_code) == length and _digest_of(code) == digest:
                    return code, variables
    return None
