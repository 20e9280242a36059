"""Finds the object that a call in the source refers to, and knows the libraries' functions that only log or compute."""

import ast
import inspect
from collections.abc import Mapping
from enum import Enum, auto
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from elaswave.base.plugins import framework_table
from elaswave.base.user_code import module_of

UNKNOWN = object()

LOGGING_MODULES = (
    *("logging", "loguru", "warnings", "pprint", "rich", "tqdm", "io", "_io", "csv", "_csv", "json"),
    *("torch.utils.tensorboard", "tensorboardX", "wandb", "mlflow", "comet_ml", "trackio"),
    *framework_table("LOGGING_MODULES"),
)
LOGGING_METHODS = {**framework_table("LOGGING_METHODS"), "os": ("write",), "pathlib": ("write_text",)}
BUILT_IN = (
    *(abs, all, any, bool, dict, divmod, enumerate, float, format, int, isinstance, len, list, max, min, pow, range),
    *(repr, reversed, round, set, sorted, str, sum, tuple, zip),
)
NUMERIC_MODULES = ("math", "statistics", "numpy", "torch")
NUMERIC = (
    *("abs", "array", "average", "cat", "ceil", "clamp", "concatenate", "empty", "empty_like", "exp", "floor", "fmean"),
    *("full", "is_tensor", "isfinite", "isinf", "isnan", "log", "log10", "log2", "max", "mean", "median", "min"),
    *("nanmean", "ones", "ones_like", "pow", "round", "sqrt", "stack", "std", "sum", "tensor", "zeros", "zeros_like"),
)


class Effect(Enum):
    """What a function does with its arguments."""

    LOGS = auto()
    LOGS_METRIC = auto()  # by name, for whoever monitors that
    COMPUTES = auto()  # a new value, and nothing else
    UNKNOWN = auto()


class Callee(NamedTuple):
    """The function that a call refers to. `owner` is the object or module that has it under this `name`."""

    function: Any
    owner: Any = UNKNOWN
    name: str = ""

    @property
    def is_method(self) -> bool:
        return self.owner is not UNKNOWN and inspect.getattr_static(type(self.owner), self.name, None) is self.function


def object_of(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    """Return the present value of a constant, a name or a chain of attributes, or else `UNKNOWN`.

    No property is evaluated, and any attribute of None counts as None.
    """
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return variables.get(name, UNKNOWN)
        case ast.Attribute(base, name):
            owner = object_of(base, variables)
            return owner if owner is UNKNOWN or owner is None else inspect.getattr_static(owner, name, UNKNOWN)
    return UNKNOWN


def callee_of(call: ast.Call, variables: Mapping[str, Any]) -> Callee:
    """Return the function that a call in the source refers to, looked up in `variables` without running code."""
    function = object_of(call.func, variables)
    if isinstance(call.func, ast.Attribute):
        return Callee(function, object_of(call.func.value, variables), call.func.attr)
    return Callee(function)


def effect_of(callee: Callee) -> Effect:
    """Return whether a function is known to only log its arguments, or only to compute a new value from them."""
    function, owner, name = callee
    modules = _modules_of(callee)
    if function is print or any(_only_logs(module, name) for module in modules):
        return Effect.LOGS
    if name in ("print", "log", "log_dict") and modules.intersection(framework_table("MONITORED_MODULES")):
        return Effect.LOGS if name == "print" else Effect.LOGS_METRIC
    is_numeric = type(owner) is ModuleType and owner.__name__ in NUMERIC_MODULES and name in NUMERIC
    computes = is_numeric or type(owner) is str or any(function is built_in for built_in in BUILT_IN)
    return Effect.COMPUTES if computes else Effect.UNKNOWN


def _only_logs(module: str, name: str) -> bool:
    is_of_logger = any(f"{module}.".startswith(f"{logger}.") for logger in LOGGING_MODULES)
    return is_of_logger or name in LOGGING_METHODS.get(module, ())


def _modules_of(callee: Callee) -> set[str]:
    """Return the names of the modules that define the function, or a method that it overrides."""
    function, owner, name = callee
    if issubclass(type(owner), ModuleType):
        return {owner.__name__}
    if owner is UNKNOWN:
        return {str(function.__module__)} if type(function) is FunctionType else set()
    kind = owner if issubclass(type(owner), type) else type(owner)
    return {module_of(base) for base in kind.__mro__ if name in vars(base)}
