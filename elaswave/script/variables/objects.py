"""Every object that the script can reach, and how to read and set what it holds without running its code."""

import logging
import re
import socket
import sys
import threading
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from enum import Enum
from functools import cache, lru_cache, partial
from inspect import CO_OPTIMIZED
from io import IOBase
from itertools import islice
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.lazy_imports import module_named
from elaswave.base.patches import Patch
from elaswave.base.plugins import add_on
from elaswave.base.user_code import PRODUCT, is_of_product, is_user_code, module_of, stack_from
from elaswave.script.variables.operands import release_overwritten
from elaswave.state import rng_resharding
from elaswave.state.states import IMMUTABLE_TYPES, is_immutable

SCRIPT_VARIABLES = Patch(
    name="script-variables",
    reads=("sys:_getframe", "types:FrameType.{f_locals, f_lasti}", "ctypes:pythonapi", "gc:get_referents"),
    reason=(
        "What the script holds outside of `job.keep` is compared, stored and sent to new workers, and put back after "
        "a batch that ran twice. This reads and sets the variables of running functions, frees their old values, "
        "and compares the memory of containers and arrays. A loop's instructions tell which variables it keeps."
    ),
    tested="python",
    switch="`elasticity.script_state=explicit`. With `off`, they are read but never set.",
)

PRODUCT_PREFIX = f"{PRODUCT}."
METRICS_BY_ID = add_on().metrics_by_id
LONG_CONTAINER = 64  # a longer container probably holds samples, so its entries are looked at last
SIMPLE_TYPES = frozenset({type(None), bool, int, float, str, bytes, complex})
CONTAINERS = (dict, list, tuple, deque, set, frozenset, frozendict)
MAPPINGS = (dict, frozendict)
FROZEN = (tuple, frozenset, frozendict)  # containers whose entries can't be set
ARRAYS = (torch.Tensor, np.ndarray)
LOCKS = (type(threading.Lock()), type(threading.RLock()))
SYSTEM_RESOURCES = (IOBase, socket.socket, threading.Thread, threading.Event, threading.Condition, BaseProcess)
SYSTEM_RESOURCES += LOCKS
"""Types of operating-system resources. An object that holds one belongs to its process: its numbers are descriptors,
process ids and positions."""
DISPLAYS = (*add_on().displays, "rich.")
"""Modules of progress bars. With the number of its task but without the task, a bar fails; with neither, it works."""

_GLOBAL_VARIABLE = re.compile(r"(?:([\w.]+):)?(\w*)(?=$|[.\[])")  # with which a path begins, after its module

Roots = Mapping[str, Any]  # modules and running functions, by the beginning of the paths that lead through them


@cache
def is_of_script(module: str) -> bool:
    """Return whether a module belongs to the script: it is neither installed nor built in."""
    path = getattr(sys.modules.get(module), "__file__", None) or ""
    return module == "__main__" or (path.startswith("/") and is_user_code(path))  # `torch.ops` makes up a file


def class_of_script(thing: Any) -> type | None:
    """Return an object's class or nearest base that the script defines, or None.

    Bases count because FSDP derives a class from that of a module.
    """
    return next((kind for kind in type(thing).__mro__ if is_of_script(module_of(kind))), None)


def frames_above(depth: int) -> Iterator[types.FrameType]:
    """Return an iterator over the frame that is `depth` calls above the caller, and then that frame's callers."""
    SCRIPT_VARIABLES.check()
    try:
        return stack_from(sys._getframe(depth + 1))
    except ValueError:  # nobody has called a generator that Python closes at its exit
        return iter(())


def running_frames() -> Iterator[tuple[str, types.FrameType]]:
    """Yield the running functions outside of elaswave, innermost first, with names that all workers share.

    Functions of libraries count like those of the script.
    """
    names = list[str]()
    main = vars(sys.modules["__main__"])
    for frame in frames_above(0):
        if not frame.f_code.co_flags & CO_OPTIMIZED:
            if frame.f_globals is main:
                return  # what lies above has started the script
        elif not is_of_product(frame.f_globals.get("__name__")):
            name = f"{frame.f_code.co_qualname}()"
            names.append(name)
            occurrence = names.count(name)
            yield f"{name}#{occurrence}" if occurrence > 1 else name, frame


def script_modules() -> dict[str, Any]:
    """Return the script's imported modules other than `__main__`, each by the prefix of its paths, `name:`."""
    return {f"{name}:": sys.modules[name] for name in _names_of_modules(len(sys.modules)) if name in sys.modules}


@lru_cache(maxsize=1)
def _names_of_modules(_imported: int) -> list[str]:
    """Return the names of the script's imported modules; `_imported`, the count of all modules, keys the cache."""
    return [name for name in sorted(sys.modules) if name != "__main__" and is_of_script(name)]


def roots_of_script() -> dict[str, Any]:
    """Return where the script's paths begin, by prefix: `__main__`, the running functions and the script's modules."""
    return {"": sys.modules["__main__"], **dict(reversed([*running_frames()])), **script_modules()}


def resolve_lazy_imports(paths: Iterable[str], roots: Roots) -> bool:
    """Carry out the lazy imports through which another process's `paths` lead, and return whether there were any.

    That process has used them, but a replay may not have. Without them, this one would lack the objects to be set.
    """
    names = sorted({match.groups("") for match in map(_GLOBAL_VARIABLE.match, paths) if match})
    num_modules = num_before = len(sys.modules)
    has_resolved = False
    while True:  # a module may bring further lazy imports
        for module_name, name in names:
            module = module_named(module_name) if module_name else roots.get("")
            if type(getattr(module, "__dict__", {}).get(name)) is types.LazyImportType:
                with suppress(Exception):  # as for a module that this process lacks
                    getattr(module, name)
                    has_resolved = True
        if len(sys.modules) == num_modules:
            return has_resolved or num_modules != num_before
        num_modules = len(sys.modules)


def with_script_modules(roots: Roots) -> dict[str, Any]:
    """Return the roots with the script's modules that were imported since, in the order of `roots_of_script`."""
    first = {name: root for name, root in roots.items() if not name or type(root) is types.FrameType}
    return first | script_modules() | dict(roots)


# -- what an object holds --------------------------------------------------------------------------------------------


@cache
def base_of(kind: type) -> type | None:
    """Return the built-in container type that a class derives from, or None."""
    return next((base for base in CONTAINERS if issubclass(kind, base)), None)


def container_length(thing: Any) -> int:
    """Return the length of a container, without running code of a derived class; 0 for other objects."""
    base: Any = base_of(type(thing))
    return base.__len__(thing) if base else 0


def items_of(mapping: Any) -> Any:
    """Return the view of a dict's or frozendict's items, without running code of a derived class."""
    base: Any = OrderedDict if issubclass(type(mapping), OrderedDict) else base_of(type(mapping))
    return base.items(mapping)


def entries_of(thing: Any) -> dict[Any, Any] | list[Any] | None:
    """Return a copy of the entries of a container, or None for other objects.

    Only copies are iterated, each made by one call in C: a thread of the script may change the container at any time.
    """
    kind = type(thing)
    if issubclass(kind, MAPPINGS):
        return dict([*items_of(thing)])
    for base in CONTAINERS:
        if issubclass(kind, base):
            return list(base.__iter__(thing))
    return None


def with_entries(container: Any, entries: Any) -> Any:
    """Return a new container like this one with other entries; of the script's own classes, only the base remains."""
    kind = type(container)
    if issubclass(kind, deque):
        return deque(entries, container.maxlen)
    if kind is defaultdict:
        return defaultdict(container.default_factory, entries)
    if kind in (Counter, OrderedDict):
        similar = kind(entries)
        vars(similar).update(vars(container))  # a module's state has versions there
        return similar
    return next(base for base in CONTAINERS if issubclass(kind, base))(entries)


def set_entries(container: Any, entries: Any) -> None:
    """Replace all entries of a container in place, with the methods of its built-in base and not of its own class."""
    base: Any = next(base for base in (OrderedDict, *CONTAINERS) if issubclass(type(container), base))
    base.clear(container)
    if issubclass(base, dict):
        for key, value in entries.items():
            base.__setitem__(container, key, value)
    else:
        (set.update if base is set else base.extend)(container, entries)


def vars_of(thing: Any) -> Any:
    """Return an object's own `__dict__`, or None."""
    try:
        table = object.__getattribute__(thing, "__dict__")
    except Exception:  # it has none, or a proxy has a property in its place
        return None
    return table if issubclass(type(table), dict | types.MappingProxyType) else None


def attributes_of(thing: Any) -> dict[str, Any]:
    """Return a copy of what an object holds by name: attributes, or the variables of a module, function or closure."""
    kind = type(thing)
    if kind in CONTAINERS:
        return {}
    if kind is types.FrameType:
        return dict(thing.f_locals)
    if kind is types.MethodType:
        return {"__self__": thing.__self__}
    attributes = dict(vars_of(thing) or ())
    attributes.pop(METRICS_BY_ID, None)
    if names := _results_of(kind):
        return {name: value for name, value in attributes.items() if name in names}
    if issubclass(kind, types.ModuleType):
        lazy_import = types.LazyImportType  # its name becomes a variable at the first use
        return {name: part for name, part in attributes.items() if name[:2] != "__" and type(part) is not lazy_import}
    if issubclass(kind, type):
        return {name: value for name, value in [*vars(thing).items()] if name[:2] != "__" and not _is_method(value)}
    if kind is types.FunctionType:
        cells = zip(thing.__code__.co_freevars, thing.__closure__ or (), strict=True)
        return {name: cell.cell_contents for name, cell in cells if _is_filled(cell)} | attributes
    for name, slot in _slots(kind):
        with suppress(AttributeError):
            attributes[name] = slot.__get__(thing)
    return attributes


def set_attribute(thing: Any, name: str, value: Any) -> None:
    """Set an attribute or variable that `attributes_of` reads. No property and no check of the object's class runs."""
    kind = type(thing)
    if kind is types.FrameType:
        thing.f_locals[name] = value
        release_overwritten(thing)
    elif kind is types.FunctionType and name in thing.__code__.co_freevars:
        thing.__closure__[thing.__code__.co_freevars.index(name)].cell_contents = value
    elif issubclass(kind, type):
        type.__setattr__(thing, name, value)
    elif slot := dict(_slots(kind)).get(name):
        slot.__set__(thing, value)
    else:
        object.__getattribute__(thing, "__dict__")[name] = value


def remove_attribute(thing: Any, name: str) -> None:
    """Remove an attribute of an instance, class or function, without running code of the object's class."""
    kind = type(thing)
    if issubclass(kind, type):
        type.__delattr__(thing, name)
    elif slot := dict(_slots(kind)).get(name):
        slot.__delete__(thing)
    else:
        object.__getattribute__(thing, "__dict__").pop(name, None)


def _is_method(value: Any) -> bool:
    return hasattr(type(value), "__get__")


def _is_filled(cell: types.CellType) -> bool:
    try:
        _ = cell.cell_contents
    except ValueError:
        return False
    return True


@cache
def _slots(kind: type) -> tuple[tuple[str, Any], ...]:
    """Return the name and descriptor of each `__slots__` attribute of a class, and of the fields of a `partial`."""
    bases = [base for base in kind.__mro__ if base is partial or "__slots__" in vars(base)]
    members = [member for base in bases for member in vars(base).items()]
    return tuple(
        (name, slot) for name, slot in members if type(slot) is types.MemberDescriptorType and name[:2] != "__"
    )


@cache
def is_elaswave_class(kind: type) -> bool:
    """Return whether a class is elaswave's alone, and not one of a framework that elaswave has made elastic."""
    packages = {module_of(base).partition(".")[0] for base in kind.__mro__}
    return PRODUCT in packages and packages - sys.stdlib_module_names == {PRODUCT}


# -- the walk --------------------------------------------------------------------------------------------------------


class Reached(NamedTuple):
    """An object, and the path by which it was reached first; `entries` and `attributes` are copies."""

    path: str
    thing: Any
    entries: dict[Any, Any] | list[Any] | None
    attributes: dict[str, Any]

    def parts(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the path, the name or key, and the value of each part that the object holds."""
        separator = "" if self.path[-1:] in ("", ":") else "."
        for name, value in self.attributes.items():
            yield f"{self.path}{separator}{name}", name, value
        if isinstance(self.entries, dict):
            for number, (key, value) in enumerate(self.entries.items()):
                yield f"{self.path}[{key!r}]" if is_immutable(key) else f"{self.path}[#{number}]", Key(key), value
        elif self.entries and not isinstance(self.thing, set | frozenset):  # whose order differs between processes
            for number, value in enumerate(self.entries):
                yield f"{self.path}[{number}]", Key(number), value


class Key(NamedTuple):
    """The key or index of a container's entry, wrapped to tell it from the name of an attribute."""

    key: Any


def path_of_part(holder: str, name: str | Key) -> str:
    """Return the path of an attribute or entry, given that of its holder; keys that are objects aren't told apart."""
    if isinstance(name, Key):
        return f"{holder}[{name.key!r}]" if is_immutable(name.key) else f"{holder}[#]"
    return f"{holder}{name}" if holder[-1:] in ("", ":") else f"{holder}.{name}"


def set_part(holder: Any, name: str | Key, value: Any) -> None:
    """Set an item of a container if `name` is a `Key`, and otherwise an attribute of an object."""
    if isinstance(name, Key):
        holder[name.key] = value
    else:
        set_attribute(holder, name, value)


def walk(
    roots: Roots,
    parts_left: int,
    left_out: Collection[int] = (),
    is_entered: Callable[[Reached], bool] = lambda _: True,
    is_early: Callable[[str], bool] = lambda _: True,
    on_skipped: Callable[[Reached], None] = lambda _: None,
) -> Iterator[Reached]:
    """Yield the objects that can be reached from some roots, each once, the nearest first.

    Args:
        parts_left: how many parts are looked at in all.
        left_out: ids of the objects to skip.
        is_entered: whether to go on through the parts of an object.
        is_early: whether to follow a root's variable of this path before the others. Those of the loop over batches
            lead to other objects in each worker, so an object should not be known by them.
        on_skipped: a callback that gets the objects of libraries that hold one of `SYSTEM_RESOURCES`.
    """
    seen = dict.fromkeys(left_out)  # holds the objects, so that no id is used again
    early = deque(roots.items())
    late = deque[tuple[str, Any]]()
    samples = deque[Reached]()
    while parts_left > 0 and (early or late or samples):
        if not early and not late:
            early.extend(_objects_in(samples.popleft(), parts_left))
            continue
        path, thing = (early or late).popleft()
        is_root = roots.get(path) is thing
        if id(thing) in seen or not (is_root or can_be_reached(type(thing))):
            continue
        seen[id(thing)] = thing
        if type(thing) in (dict, OrderedDict) and not thing:  # every module has a dozen of them
            parts_left -= 1
            yield Reached(path, thing, {}, {})
            continue
        if issubclass(type(thing), (*ARRAYS, *rng_resharding.GENERATOR_TYPES)):
            parts_left -= 1
            yield Reached(path, thing, None, {})
            continue
        reached = Reached(path, thing, entries_of(thing), attributes_of(thing))
        if not is_root and _belongs_to_process(reached):
            on_skipped(reached)
            continue
        parts_left -= 1 + len(reached.attributes) + min(LONG_CONTAINER, len(reached.entries or ()))
        yield reached
        if not is_entered(reached):
            continue
        if len(reached.entries or ()) > LONG_CONTAINER:
            samples.append(reached)
        elif is_root:
            for part in _objects_in(reached, parts_left):
                (early if is_early(part[0]) else late).append(part)
        else:
            early.extend(_objects_in(reached, parts_left))


def _objects_in(reached: Reached, parts_left: int) -> list[tuple[str, Any]]:
    """Return the paths and values of an object's parts that `walk` goes on to, among its first `parts_left`."""
    parts = islice(reached.parts(), max(0, parts_left))
    return [(path, value) for path, _, value in parts if type(value) not in IMMUTABLE_TYPES]


@cache
def can_be_reached(kind: type) -> bool:
    """Return whether `walk` visits the objects of a type, if they are no roots."""
    is_closed = issubclass(kind, (types.ModuleType, types.FrameType, Enum, np.generic, *SYSTEM_RESOURCES))
    # The manager leads from any logger to all of the process. Setting a stack's entries would end its open contexts.
    is_closed |= issubclass(kind, logging.Manager | ExitStack)
    # Groups, meshes and shards differ by rank, and the engine makes them anew.
    foreign = next(base for base in kind.__mro__ if not is_of_product(module_of(base)))  # which an engine may extend
    is_of_rank = module_of(foreign).startswith("torch.distributed") and not issubclass(kind, torch.nn.Module)
    is_display = module_of(kind).startswith(DISPLAYS)
    return not (is_closed or is_of_rank or is_display or (is_elaswave_class(kind) and not _results_of(kind)))


@cache
def _results_of(kind: type) -> tuple[str, ...]:
    """Return the attributes of an elaswave class that count as the script's values; see `SharedBatches.RESULTS`.

    A script may hold a step or an evaluation, and read these attributes later.
    """
    return getattr(kind, "RESULTS", ()) if is_elaswave_class(kind) else ()


def _belongs_to_process(reached: Reached) -> bool:
    """Return whether an object is a library's, and holds one of `SYSTEM_RESOURCES`."""
    if is_of_script(module_of(type(reached.thing))):  # such as a trainer of the script's, with a log
        return False
    return any(map(_is_system_resource, set(map(type, reached.attributes.values()))))


@cache
def _is_system_resource(kind: type) -> bool:
    return issubclass(kind, SYSTEM_RESOURCES)


def readable(path: str) -> str:
    """Return a path as a script would write it, without the dicts in which torch keeps the attributes of modules."""
    for holder in ("_modules", "_parameters", "_buffers"):
        first, *rest = path.split(f".{holder}['")
        path = ".".join([first, *(part.replace("']", "", 1) for part in rest)])
    return path
