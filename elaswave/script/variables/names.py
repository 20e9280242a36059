"""Finds the classes, functions and modules that a peer or a stored file names, and decides which of them it may have.

Neither is trusted, and the script calls what its variables hold. So a name counts only if this process's own script
defines it or refers to it. Python, torch and numpy can run programs and write files, so of their functions only those
that describe data and models count, whatever the script refers to.
"""

import dis
import math
import sys
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from elaswave.base.lazy_imports import module_named, without_import
from elaswave.base.user_code import PRODUCT, module_of
from elaswave.script.variables.library_objects import has_variables_of_script
from elaswave.script.variables.objects import CONTAINERS, base_of, frames_above, is_of_script, script_modules
from elaswave.script.variables.values import short_digest

RESTRICTED = frozenset({*sys.stdlib_module_names, "torch", "numpy", PRODUCT}) - {"__main__"}
HARMLESS = (
    *(f"builtins.{part.__name__}." for part in (bool, int, float, str, object, *CONTAINERS, abs, min, max, sum, len)),
    *("collections.", "fractions.", "decimal.Decimal.", "pathlib.Pure", "functools.partial."),
    *("types.SimpleNamespace.", "argparse.Namespace."),
    *(f"torch.nn.{part}." for part in ("modules", "functional", "init", "parameter", "utils")),
    *(f"torch.utils.data.{part}." for part in ("dataset", "dataloader", "sampler", "distributed", "_utils.collate")),
    *("torch.optim.", "torch.distributions.", "torch.amp.", "torch.utils.hooks.", "torch.utils.checkpoint."),
    *("torch.autograd.grad_mode.", "torch.utils._contextlib."),  # what `@torch.no_grad()` makes of a function
    f"{PRODUCT}.run.event_fields.",
)
OPERATORS = {"torch": torch, "torch.nn.functional": torch.nn.functional, "math": math}  # modules with functions in C
Namespace = dict[str, Any]


def _is_named(thing: Any) -> bool:
    return issubclass(type(thing), type) or type(thing) in (FunctionType, BuiltinFunctionType)


def _package_of(thing: Any) -> str:
    return (module_of(thing) if issubclass(type(thing), type) else str(thing.__module__)).partition(".")[0]


def _is_operator(thing: Any, module: str) -> bool:
    """Return whether a function in C computes with numbers or tensors; torch's others load programs, or map files."""
    if type(thing) is not BuiltinFunctionType or vars(OPERATORS[module]).get(thing.__name__) is not thing:
        return False
    return module != "torch" or (thing.__qualname__.startswith("_VariableFunctions") and thing is not torch.from_file)


def _is_harmless(module: str, name: str) -> bool:
    return f"{module}.{name}.".startswith(HARMLESS)


def look_up(module: str, name: str) -> Any:
    """Return the class or function of a name, or None. A `Vocabulary` must allow its use."""
    found: Any = module_named(module)
    for part in name.split("."):
        found = vars(found).get(part) if issubclass(type(found), ModuleType | type) else None
    found = found.__func__ if type(found) is staticmethod or type(found) is classmethod else found
    return found if _is_named(found) else None


def name_of(thing: Any) -> list[str] | None:
    """Return the arguments for which `look_up` returns a class or a function; None if no process would allow it."""
    if not _is_named(thing) or _is_restricted(thing):
        return None
    names = [[str(thing.__module__), thing.__qualname__], *([module, thing.__name__] for module in OPERATORS)]
    return next((name for name in names if look_up(*name) is thing), None)


def _is_restricted(thing: Any) -> bool:
    """Return whether a class or function is one of Python, torch or numpy that isn't known to be harmless."""
    if _package_of(thing) not in RESTRICTED or _is_harmless(str(thing.__module__), thing.__qualname__):
        return False
    return not any(_is_operator(thing, module) for module in OPERATORS)


def may_be_moved(thing: Any) -> bool:
    """Return whether another process may put an object that the script holds into another of its variables."""
    if issubclass(type(thing), ModuleType):
        return thing is math or str(vars(thing).get("__name__")).partition(".")[0] not in sys.stdlib_module_names
    return not (_is_named(thing) and _is_restricted(thing)) or "<locals>" in thing.__qualname__


def _digest_of(code: CodeType) -> int:
    """Return a digest of what some code does, wherever it stands in its file, and whatever a decorator calls it."""
    constants = [
        _digest_of(part) if type(part) is CodeType else sorted(map(repr, part)) if type(part) is frozenset else part
        for part in code.co_consts
    ]
    return short_digest(repr([code.co_code, code.co_names, code.co_varnames, code.co_freevars, constants]))


def name_of_code(function: FunctionType) -> list[Any]:
    """Return the arguments for which `Vocabulary.find_code` returns the code of a function."""
    return [str(function.__globals__.get("__name__")), len(function.__code__.co_code), _digest_of(function.__code__)]


def _nested_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for part in code.co_consts:
        if type(part) is CodeType:
            yield from _nested_in(part)


def _code_in(holder: Any, depth: int = 4) -> Iterator[tuple[CodeType, Namespace]]:
    """Yield the code of a function, or of those in a module or class, and of what they wrap; each with its globals."""
    if type(holder) is FunctionType:
        yield holder.__code__, holder.__globals__
    for part in [*vars(holder).values()] if depth and hasattr(holder, "__dict__") else ():
        part = part.__func__ if type(part) in (staticmethod, classmethod) else part
        if type(part) is FunctionType or issubclass(type(part), type):
            yield from _code_in(part, depth - 1)


def _references_of(code: CodeType, variables: Namespace) -> Iterator[tuple[str, Any]]:
    """Yield the names that some code reads or imports, each with what it leads to, also through modules and classes."""
    imported = Namespace()
    found: Any = None
    source = ""
    for instruction in (each for part in _nested_in(code) for each in dis.get_instructions(part)):
        operation = instruction.opname
        if instruction.opcode not in (*dis.hasname, *dis.haslocal, *dis.hasfree):
            found = found if operation in ("EXTENDED_ARG", "SWAP", "POP_TOP") else None
            continue
        name = instruction.argval[-1] if type(instruction.argval) is tuple else instruction.argval
        if operation == "IMPORT_NAME":
            source = name
            found = sys.modules.get(source.partition(".")[0])
        elif operation == "IMPORT_FROM":
            found = _attribute(sys.modules.get(source), name) or _attribute(found, name)
        elif operation == "LOAD_ATTR":
            found = _attribute(found, name)
        elif "LOAD" in operation:
            found = imported.get(name, without_import(variables.get(name)))
        elif issubclass(type(found), ModuleType) or _is_named(found):
            imported[name] = found
        yield name, found


def _attribute(holder: Any, name: str) -> Any:
    """Return the class, function or module that is an attribute of a module or class; otherwise None."""
    found = without_import(vars(holder).get(name)) if issubclass(type(holder), ModuleType | type) else None
    return found if _is_named(found) or issubclass(type(found), ModuleType) else None


class Vocabulary:
    """What this process's script defines or refers to. Its code is read only once a library's name needs that.

    Args:
        held: returns the objects that the script holds.
    """

    def __init__(self, held: Callable[[], Iterable[Any]] = tuple) -> None:
        self._read_held = held
        self._num_modules = 0
        self._references = dict[tuple[str, int], Any]()

    @cached_property
    def _held(self) -> dict[int, Any]:
        """By their ids, the classes, functions and modules that the script holds, and the classes of its objects."""
        things = [thing.__func__ if type(thing) is MethodType else thing for thing in self._read_held()]
        named = [thing for thing in things if _is_named(thing) or issubclass(type(thing), ModuleType)]
        return {id(thing): thing for thing in (*named, *map(type, things))}

    def _referred(self) -> dict[tuple[str, int], Any]:
        """Return what the script's code refers to, by the name that it uses and the id."""
        if self._num_modules != len(sys.modules):  # a lazy import may have been carried out
            self._num_modules = len(sys.modules)
            modules = sys.modules["__main__"], *script_modules().values()
            places = {id(code): (code, its) for module in modules for code, its in _code_in(module)}.values()
            own = [place for place in places if is_of_script(str(place[1].get("__name__")))]
            own += [(frame.f_code, frame.f_globals) for frame in frames_above(0) if has_variables_of_script(frame)]
            found = [pair for place in own for pair in _references_of(*place)]
            for function in {thing for _, thing in found if type(thing) is FunctionType}:
                # A maker of a schedule returns a `partial` of its helper.
                helpers = ((name, function.__globals__.get(name)) for name in function.__code__.co_names)
                found += [(name, part) for name, part in helpers if name[0] == "_" and _is_helper(part, function)]
            self._references = {(name, id(thing)): thing for name, thing in found}
        return self._references

    def _known(self) -> Iterator[Any]:
        yield from self._held.values()
        yield from (thing for thing in self._referred().values() if thing is not None)

    def _is_known(self, thing: Any) -> bool:
        return id(thing) in self._held or any(thing is known for known in self._referred().values())

    def allows(self, thing: Any) -> bool:
        """Return whether another process may put a class, a function or a module into a variable."""
        if issubclass(type(thing), ModuleType):
            return is_of_script(thing.__name__) or (may_be_moved(thing) and self._is_known(thing))
        if not _is_named(thing) or _is_restricted(thing):
            return False
        is_harmless = _package_of(thing) in RESTRICTED or (issubclass(type(thing), type) and issubclass(thing, Enum))
        return is_harmless or is_of_script(str(thing.__module__)) or self._is_known(thing) or self._is_method(thing)

    def _is_method(self, function: Any) -> bool:
        """Return whether a function is a method of a known class, and the script's code has its name."""
        owner = look_up(str(function.__module__), function.__qualname__.rpartition(".")[0])
        is_used = any(name == function.__name__ for name, _ in self._referred())
        return is_used and any(issubclass(type(kind), type) and owner in kind.__mro__ for kind in self._known())

    def allows_objects_of(self, kind: Any) -> bool:
        """Return whether another process may describe an object of a class, which is made without its code.

        A library returns objects of classes that no script names, so all count if the script uses that library.
        """
        if not issubclass(type(kind), type):
            return False
        if (package := _package_of(kind)) in RESTRICTED:
            return not _is_restricted(kind) or base_of(kind) is not None or self._is_known(kind)
        packages = (_package_of(thing) for thing in self._known() if _is_named(thing))
        return is_of_script(module_of(kind)) or package in packages

    def is_import(self, variable: str, module: Any) -> bool:
        """Return whether the script's code has a module under this name."""
        return (variable, id(module)) in self._referred()

    def find(self, module: str, name: str) -> Any:
        """Return the class or function of a name; raise LookupError if there is none, or if it isn't allowed."""
        if not self.allows(found := look_up(module, name)):
            raise LookupError(f"{module}.{name}")
        return found

    def find_code(self, module: str, length: int, digest: int) -> tuple[CodeType, Namespace]:
        """Return the code of an inner function of an allowed one, with its globals. Raises LookupError."""
        if (loaded := module_named(module)) is None:
            raise LookupError(module)
        is_restricted = module.partition(".")[0] in RESTRICTED
        places = [(frame.f_code, frame.f_globals) for frame in frames_above(0) if has_variables_of_script(frame)]
        holders = [loaded] if is_restricted or is_of_script(module) else filter(_is_named, self._known())
        places += [place for holder in holders for place in _code_in(holder)]
        for outer, variables in places:
            if variables.get("__name__") == module and (not is_restricted or _is_harmless(module, outer.co_qualname)):
                for code in _nested_in(outer):
                    is_allowed = is_restricted or is_of_script(module) or "<locals>" in code.co_qualname
                    if is_allowed and len(code.co_code) == length and _digest_of(code) == digest:
                        return code, variables
        raise LookupError(module)


def _is_helper(part: Any, function: FunctionType) -> bool:
    return type(part) is FunctionType and part.__globals__ is function.__globals__
