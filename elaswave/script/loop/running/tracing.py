"""Records what a batch computes from running values, so that another worker can repeat it with other ones.

While the batch runs, each such value is a tracer: an object of a subclass of its type, which notes the operations that
it takes part in. The outcome of a comparison is a guard, as the script may have branched on it.
"""

import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partialmethod
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch

from elaswave.script.variables.objects import SIMPLE_TYPES
from elaswave.state import states

BINARY = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")
OTHERS = ("lt", "le", "gt", "ge", "eq", "ne", "neg", "abs", "getitem", "setitem", *(f"i{name}" for name in BINARY))
SPECIAL_METHODS: dict[str, Callable[..., Any]] = {
    **{name: getattr(operator, f"__{name}__") for name in (*BINARY, *OTHERS)},
    "bool": bool,
    "round": round,
}
TENSOR_METHODS = "add add_ sub sub_ mul mul_ div div_ lerp_ index_add_ scatter_add_ copy_ zero_ fill_ __getitem__"
TENSOR_METHODS += " __setitem__ gt lt ge le item detach clone cpu float double sum mean sqrt exp"
FUNCTIONS: dict[str, Callable[..., Any]] = {
    **SPECIAL_METHODS,
    **{f"Tensor.{name}": getattr(torch.Tensor, name) for name in TENSOR_METHODS.split()},
    **{f"torch.{name}": getattr(torch, name) for name in ("cat", "stack", "maximum", "minimum", "max", "min", "lerp")},
    **{f"np.{name}": getattr(np, name) for name in ("add", "subtract", "multiply", "divide", "greater", "less")},
    **{f"np.{name}": getattr(np, name) for name in ("maximum", "minimum", "concatenate", "append", "sqrt", "exp")},
}
"""All that a peer's trace may call."""
NAMES = {function: name for name, function in FUNCTIONS.items()}
READ = "read"  # the operation that gives a place's value
MISSING = sentinel("MISSING")  # the result of an operation that this worker can't repeat, as it lacks a variable
Term = tuple[str, Any]  # an encoded value, which may hold the results of operations


class Unsendable(Exception):
    """A value has no `Term`."""


class Operation(NamedTuple):
    """A call within a batch; `guard` has its result if the script may have branched on that."""

    name: str
    arguments: Term
    options: Term
    guard: bool | None = None


class Trace:
    """The operations of one batch on running values.

    Attributes:
        has_escaped: a running value has gone into a function that isn't recorded, whose result looks like a constant.
        is_complete: the operations tell all that the batch has written into running tensors and arrays.
        used: the numbers of the operations whose results the batch has computed with.
    """

    def __init__(self) -> None:
        self.operations = list[Operation]()
        self.is_open = True
        self.has_escaped = False
        self.is_complete = True
        self.used = set[int]()

    def read(self, path: Any, value: Any) -> Any:
        """Return a tracer for the value of a place."""
        self.operations.append(Operation(READ, ("value", path), ("dict", [])))
        return self._tracer(value)

    def call(self, function: Callable[..., Any], arguments: Sequence[Any], options: Mapping[str, Any]) -> Any:
        """Call a function with the plain values of tracers, record that, and return a tracer for its result."""
        terms = None
        self.used.update(tracer._traced.number for tracer in tracers_in([arguments, options]))
        if self.is_open and function in NAMES and "out" not in options:
            with suppress(Unsendable):
                terms = self.term(arguments), self.term(options)  # before the call, which may write into them
        result = function(*plain(arguments), **plain(options))
        if terms is None:
            self.has_escaped |= is_traceable(result) or type(result) in (list, tuple, bool, np.bool_)
            self.is_complete &= not (function in NAMES or "out" in options or _is_view(result, plain(arguments)))
            return result
        guard = bool(result) if type(result) in (bool, np.bool_) else None
        self.operations.append(Operation(NAMES[function], *terms, guard))
        return self._tracer(result) if is_traceable(result) else result

    def has_used(self, tracer: Tracer) -> bool:
        return tracer._traced.number in self.used

    def names_of_calls(self, tracer: Tracer) -> list[str]:
        """Return the names of the operations that have had a tracer as their first argument."""
        calls = [operation for operation in self.operations if operation.arguments[0] == "tuple"]
        firsts = [(name, *arguments[1][0]) for name, arguments, _, _ in calls]
        return [name for name, kind, number in firsts if kind == "result" and number == tracer._traced.number]

    def _tracer(self, value: Any) -> Any:
        """Return a tracer that stands for the result of the last operation. It shares the memory of an array."""
        kind: Any = _tracer_class(type(value))
        if isinstance(value, torch.Tensor):
            tracer: Any = value.as_subclass(kind)
        else:
            tracer = value.view(kind) if isinstance(value, np.ndarray) else kind(value)
        tracer._traced = Traced(self, len(self.operations) - 1, value)
        return tracer

    def term(self, value: Any) -> Term:
        """Encode a value as it is now, for `evaluate`. Raises Unsendable."""
        kind = type(value)
        if isinstance(value, Tracer):
            return ("result", value._traced.number) if value._traced.trace is self else self.term(plain(value))
        if kind in (list, tuple) and {*map(type, value)} <= SIMPLE_TYPES:
            return "value", kind(value)
        if kind in (list, tuple):
            return kind.__name__, [*map(self.term, value)]
        if kind is dict:
            return "dict", [self.term(item) for item in value.items()]
        if kind is slice:
            return "slice", [*map(self.term, (value.start, value.stop, value.step))]
        is_lossy = isinstance(value, list | tuple | dict | torch.Tensor) and kind is not torch.Tensor
        if not states.is_immutable(value) and (is_lossy or not states.is_storable(value)):
            raise Unsendable
        return "value", copy_of(value) if kind in (torch.Tensor, np.ndarray) else value


class Traced(NamedTuple):
    trace: Trace
    number: int  # of the operation that has given it
    value: Any


class Tracer:
    """The base of the classes of tracers. Once its batch has ended, a tracer computes as its plain value does."""

    _traced: Traced
    __array_priority__: ClassVar = 1000.0

    def _call(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        return self._traced.trace.call(function, (self, *arguments), options)

    def _call_reflected(self, function: Callable[..., Any], other: Any) -> Any:
        return self._traced.trace.call(function, (other, self), {})

    def _escape(self, function: Callable[..., Any]) -> Any:
        self._traced.trace.has_escaped = True
        self._traced.trace.used.add(self._traced.number)
        return function(self._traced.value)

    __float__ = partialmethod(_escape, float)
    __int__ = partialmethod(_escape, int)

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
        tracer = next(iter(tracers_in([arguments, options])), None)
        if tracer is None:  # it lies in a container of another type
            with torch._C.DisableTorchFunctionSubclass():
                return function(*arguments, **(options or {}))
        return tracer._traced.trace.call(function, arguments, options or {})

    def __array_ufunc__(self, ufunc: Any, method: str, *arguments: Any, **options: Any) -> Any:
        self._traced.trace.is_complete &= method != "at"  # it writes into its first argument
        return self._traced.trace.call(ufunc if method == "__call__" else getattr(ufunc, method), arguments, options)

    def __array_function__(self, function: Any, _types: Any, arguments: Any, options: Any) -> Any:
        return self._traced.trace.call(function, arguments, options)

    def __array_finalize__(self, origin: Any) -> None:
        """Make the view or copy that a method of a traced array returns a tracer of no batch."""
        if isinstance(origin, Tracer):
            origin._traced.trace.is_complete = False
        self._traced = Traced(CLOSED, 0, np.ndarray.view(self, np.ndarray))  # type: ignore[arg-type]

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._traced.value.__reduce_ex__(max(2, protocol))

    def __deepcopy__(self, _memo: Any) -> Any:
        return self._escape(copy_of)

    def __hash__(self) -> int:
        return self._escape(hash)

    def __repr__(self) -> str:
        return repr(self._traced.value)

    def __str__(self) -> str:
        return str(self._traced.value)

    def __format__(self, specification: str) -> str:
        return format(self._traced.value, specification)


CLOSED = Trace()
CLOSED.is_open = False


@cache
def _tracer_class(kind: type) -> type:
    """Return the subclass of a type whose operators are recorded."""
    names = [name for name in SPECIAL_METHODS if hasattr(kind, f"__{name}__")]
    methods: dict[str, Any] = {f"__{name}__": partialmethod(Tracer._call, SPECIAL_METHODS[name]) for name in names}
    methods |= {f"__r{name}__": partialmethod(Tracer._call_reflected, SPECIAL_METHODS[name]) for name in BINARY}
    methods |= {"__hash__": Tracer.__hash__, "__module__": __name__}
    bases = (kind, Tracer) if issubclass(kind, np.generic) else (Tracer, kind)  # numpy's scalars must come first
    inherited = {name: method for name, method in vars(Tracer).items() if name in dir(kind) and callable(method)}
    return type(kind.__name__, bases, inherited | methods)


def is_traceable(value: Any) -> bool:
    """Return whether a value is a number, or a dense tensor or array of numbers."""
    kind = type(value)
    if kind is torch.Tensor:
        return value.layout is torch.strided and not value.is_nested
    if kind is np.ndarray:
        return not value.dtype.hasobject
    return kind in (int, float) or (issubclass(kind, np.number) and not issubclass(kind, Tracer))


def copy_of(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    return value.copy() if isinstance(value, np.ndarray) else value


def _is_view(result: Any, arguments: Sequence[Any]) -> bool:
    """Return whether a function has returned the memory of its first argument, which may be written through it."""
    first: Any = next(iter(arguments), None)
    if type(result) is not type(first) or not is_traceable(result):
        return False
    if isinstance(result, torch.Tensor):
        return result.untyped_storage() is first.untyped_storage()
    return isinstance(result, np.ndarray) and np.may_share_memory(result, first)


def tracers_in(value: Any) -> list[Tracer]:
    """Return the tracers that a value is, or holds in lists, tuples and dicts."""
    if type(value) in (list, tuple, dict):
        parts = value.values() if type(value) is dict else value
        return [tracer for part in parts if type(part) not in SIMPLE_TYPES for tracer in tracers_in(part)]
    return [value] if isinstance(value, Tracer) else []


def plain(value: Any) -> Any:
    """Return a value without tracers; it is the same object if it has none."""
    if isinstance(value, Tracer):
        return value._traced.value
    if not tracers_in(value):
        return value
    return {key: plain(part) for key, part in value.items()} if type(value) is dict else type(value)(map(plain, value))


def evaluate(term: Term, results: Sequence[Any]) -> Any:
    """Return the value of a term, given the results of the operations. Raises LookupError if one is missing."""
    kind, body = term
    if kind == "value":
        return list(body) if type(body) is list else copy_of(body)
    if kind == "result":
        if results[body] is MISSING:
            raise LookupError(body)
        return results[body]
    parts = [evaluate(part, results) for part in body]
    return slice(*parts) if kind == "slice" else {"list": list, "tuple": tuple, "dict": dict}[kind](parts)


def repeat(operations: Sequence[Operation], read: Callable[[Any], Any]) -> list[Any] | None:
    """Run a batch's operations on the values that `read` gives; return their results, or None if a guard fails."""
    results = list[Any]()
    for name, arguments, options, guard in operations:
        try:
            values = evaluate(arguments, results)
            results.append(read(values) if name == READ else FUNCTIONS[name](*values, **evaluate(options, results)))
        except LookupError:
            results.append(MISSING)
        if guard is not None and results[-1] is not MISSING and bool(results[-1]) != guard:
            return None
    return results
