"""The variables that a layer's code reads beside its attributes: globals, closures and attributes of classes."""

import builtins
import dis
import sys
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from functools import lru_cache, partial
from types import CellType, CodeType, FunctionType, LazyImportType, MethodType, ModuleType
from typing import Any

from elaswave.base.user_code import is_user_code, module_of


class Variable(MutableMapping[str, Any]):
    """A global, closure cell or class attribute, seen as a dict with one key; it is empty while that is unbound."""

    def __init__(self, name: str, holder: dict[str, Any] | type | CellType) -> None:
        self._name = name
        self._holder: Any = holder
        self._attribute = "cell_contents" if isinstance(holder, CellType) else name

    def _values(self) -> tuple[Any, ...]:
        """Return the value in a tuple of one, or an empty tuple while the variable is unbound."""
        holder = self._holder
        try:
            if type(holder) is CellType:
                return (holder.cell_contents,)
            return ((holder if type(holder) is dict else vars(holder))[self._name],)
        except KeyError, ValueError:
            return ()

    def __iter__(self) -> Iterator[str]:
        return iter([self._name] * len(self))

    def __len__(self) -> int:
        return len(self._values())

    def __getitem__(self, name: str) -> Any:
        return dict(zip([self._name], self._values(), strict=False))[name]

    def __setitem__(self, name: str, value: Any) -> None:
        if type(self._holder) is dict:
            self._holder[name] = value
        else:
            setattr(self._holder, self._attribute, value)

    def __delitem__(self, name: str) -> None:
        if type(self._holder) is dict:
            del self._holder[name]
        else:
            delattr(self._holder, self._attribute)


@lru_cache(maxsize=1 << 10)
def is_of_user(kind: type) -> bool:
    """Return whether a class is defined in the user's code, and not in a library."""
    module = module_of(kind)
    return module == "__main__" or is_user_code(getattr(sys.modules.get(module), "__file__", None))


def variables_of(things: Iterable[Any]) -> dict[str, Variable]:
    """Return, by unique names, the globals, closure cells and class attributes that the objects' user code uses."""
    variables: dict[str, Variable] = {}
    seen: dict[object, Any] = {}
    queue = [*things]

    def add(prefix: object, name: str, holder: Any) -> None:
        variable = Variable(name, holder)
        queue.extend(values := [*variable.values()])
        is_code = values and issubclass(type(values[0]), _CODE)
        if not is_code and (id(holder), name) not in seen:
            seen[id(holder), name] = holder
            label = f"{prefix}:{name}"
            while label in variables:  # closures of one function
                label += "'"
            variables[label] = variable

    for thing in queue:
        if id(thing) not in seen:
            seen[id(thing)] = thing
            queue += _follow(thing, add)
    return variables


_CODE = (type, FunctionType, ModuleType, LazyImportType, property, staticmethod, classmethod)


def _follow(thing: Any, add: Callable[[object, str, Any], None]) -> Iterable[Any]:
    """Call `add` for each variable of a user's function or class, and return further objects to search."""
    kind = type(thing)
    if kind is FunctionType:
        if is_user_code(thing.__code__.co_filename):
            _add_of_function(thing, add)
        return [*filter(None, [vars(thing).get("__wrapped__")])]
    if issubclass(kind, type):
        for name in [*vars(thing)] if is_of_user(thing) else ():
            if not name.startswith("__") or name == "__call__":
                add(thing.__qualname__, name, thing)
        return thing.__bases__
    if kind in (MethodType, staticmethod, classmethod):
        return [thing.__func__]
    return [thing.func] if kind is partial else [thing.fget] if kind is property else [kind]


def _add_of_function(function: FunctionType, add: Callable[[object, str, Any], None]) -> None:
    """Call `add` for a function's closure cells, its globals, and what it may read from the user's modules."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        add(function.__qualname__, name, cell)
    global_names, names = _names_in(function.__code__)
    for name in global_names:
        add(function.__module__, name, function.__globals__)
        module = function.__globals__.get(name)
        if type(module) is ModuleType and is_user_code(vars(module).get("__file__")):  # as in `settings.scale`
            for inner in filter(vars(module).__contains__, names):
                add(module.__name__, inner, vars(module))


@lru_cache(maxsize=1 << 10)
def _names_in(code: CodeType) -> tuple[list[str], list[str]]:
    """Return the global variables that some code names, and all of its names."""
    inner = [_names_in(constant) for constant in code.co_consts if type(constant) is CodeType]
    named = {x.argval for x in dis.get_instructions(code) if x.opname.endswith("_GLOBAL")} - vars(builtins).keys()
    return sorted(named.union(*(x for x, _ in inner))), sorted({*code.co_names}.union(*(x for _, x in inner)))
