"""Decides which objects of libraries are variables like the script's own, such as a meter.

A library relies on what it has set, so its object is copied and restored with its inner objects, or not at all.
"""

import sys
from collections import deque
from collections.abc import Collection
from enum import Enum, auto
from functools import cache
from inspect import CO_GENERATOR
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

from elaswave.base.plugins import add_on
from elaswave.base.user_code import module_of
from elaswave.script.variables import objects
from elaswave.script.variables.iterators import is_iterator_type
from elaswave.script.variables.kinds import FRAMEWORKS, INERT, OF_PROCESS, TRANSPARENT, has_native_state, is_named_in
from elaswave.script.variables.objects import CONTAINERS, LONG_CONTAINER, SYSTEM_RESOURCES, container_length
from elaswave.state.states import IMMUTABLE_TYPES

OBJECTS_MAX = 256  # inner objects and containers; more would slow down every step
KEYS_MAX = 8_192  # of a dict or set; a longer one is a table, such as a vocabulary
MACHINERY = (
    *INERT,
    # The job and its adapters restore these.
    *FRAMEWORKS,
    *(objects.PRODUCT_PREFIX, "torch.", *add_on().machinery),
    # A replay makes these, and they fill caches when they are read.
    *("datasets.", "fsspec.", "omegaconf.", "argparse.", "pathlib.", "matplotlib."),
    *("contextlib._", "warnings.", "_weakrefset.", "_frozen_importlib", "__future__."),
)
"""Name prefixes of the types that hold no state of a rank's own."""
VALUES = ("torch.distributions.", "decimal.")
"""Name prefixes of the types that do hold a rank's values, although `MACHINERY` matches them."""
RESOURCES = ("multiprocessing.", "asyncio.", "concurrent.", "tempfile.", "mmap.", "sqlite3.", "_queue.")


class Role(Enum):
    """What the objects of a type are to a library's object that holds one."""

    OBJECT = auto()  # a library's, with all its state in attributes
    CONTAINER = auto()
    NATIVE = auto()  # its state can't be read or set
    RESOURCE = auto()  # of the operating system
    OTHER = auto()  # it has rules of its own, as a tensor or a model has, or it is only referred to, as a logger is


class Verdict(Enum):
    """Whether a library's object is copied (`PLAIN`), or else why it isn't."""

    PLAIN = auto()
    LARGE = auto()
    OPAQUE = auto()
    OF_PROCESS = auto()


def has_variables_of_script(frame: FrameType) -> bool:
    """Return whether a running function's variables count as the script's.

    Those of an installed toolkit do, as it has the training loop in its own functions. A library's generators don't, as
    they only feed that loop.
    """
    module = frame.f_globals.get("__name__", "")
    return objects.is_of_script(module) or (_may_train(module) and not frame.f_code.co_flags & CO_GENERATOR)


def runs_method_of(frame: FrameType, thing: Any) -> bool:
    """Return whether a running function is a method that was called on this object."""
    code = frame.f_code
    class_name = code.co_qualname.rpartition(".")[0]
    is_of_class = code.co_argcount > 0 and any(base.__qualname__ == class_name for base in type(thing).__mro__)
    return is_of_class and objects.attributes_of(frame).get(code.co_varnames[0]) is thing


@cache
def attributes_set_by_libraries(kind: type) -> frozenset[str]:
    """Return the attributes that a class's objects get from the methods of its bases in libraries."""
    namespaces = (vars(base) for base in kind.__mro__ if not objects.is_of_script(module_of(base)))
    tables = ("__static_attributes__", "__dataclass_fields__")
    return frozenset(name for namespace in namespaces for table in tables for name in namespace.get(table, ()))


@cache
def _may_train(module: str) -> bool:
    """Return whether a module may run a training loop: it is not Python's, a framework's, or in `MACHINERY`."""
    is_of_python = module.partition(".")[0] in sys.stdlib_module_names
    return bool(module) and not (is_of_python or f"{module}.".startswith((*MACHINERY, *add_on().adapted_loops)))


@cache
def role_of(kind: type) -> Role:
    """Classify a type by what its objects mean for copying a library's object that holds one; see `Role`."""
    if issubclass(kind, objects.LOCKS):  # it guards the numbers of a meter as well as those of a connection
        return Role.NATIVE
    if issubclass(kind, SYSTEM_RESOURCES) or is_named_in(RESOURCES, kind):
        return Role.RESOURCE
    if issubclass(kind, (*CONTAINERS, SimpleNamespace)):
        return Role.CONTAINER
    if issubclass(kind, (*TRANSPARENT, *IMMUTABLE_TYPES, ModuleType, Enum)) or objects.is_of_script(module_of(kind)):
        return Role.OTHER
    if kind is object or (is_named_in(MACHINERY, kind) and not is_named_in(VALUES, kind)):
        return Role.OTHER
    members = {name for base in kind.__mro__ for name in vars(base)}
    if is_iterator_type(kind) or has_native_state(kind):
        return Role.OTHER if "__call__" in members else Role.NATIVE
    if "__del__" in members:  # it has something to release, perhaps by a descriptor's number
        return Role.RESOURCE
    is_source_of_data = "__iter__" in members and members.isdisjoint(("__contains__", "__getitem__"))
    return Role.OTHER if is_source_of_data else Role.OBJECT  # the job reads ahead from a source


def verdict_on(thing: Any, kept: Collection[int], seen: dict[int, Any] | None = None) -> Verdict:
    """Decide whether a library's object can be snapshotted (`PLAIN`), or is too large, opaque, or holds a resource.

    All that it holds is examined, except the objects with the `kept` ids. No code of the objects runs. `seen` is filled
    with the object, its inner objects and its containers, by id.
    """
    verdict = Verdict.PLAIN
    seen = {} if seen is None else seen
    seen[id(thing)] = thing
    queue = deque([thing])
    is_large = False
    while queue:
        holder = queue.popleft()
        is_large |= issubclass(type(holder), dict | frozendict | set) and container_length(holder) > KEYS_MAX
        for part in _parts_of(holder):
            role = role_of(type(part))
            if role is Role.OTHER or id(part) in seen or id(part) in kept:
                continue
            if role is Role.RESOURCE:
                return Verdict.OF_PROCESS
            if role is Role.NATIVE:
                verdict = Verdict.OPAQUE
            elif len(seen) > OBJECTS_MAX:
                is_large = True
            else:
                seen[id(part)] = part
                queue.append(part)
    return Verdict.LARGE if is_large and verdict is Verdict.PLAIN else verdict


def is_of_process(thing: Any, kept: Collection[int]) -> bool:
    """Return whether an object serves its process and not the training: a file, a time, or what holds a resource."""
    kind = type(thing)
    if role_of(kind) is Role.RESOURCE or is_named_in((*OF_PROCESS, "datetime."), kind):
        return True
    return verdict_on(thing, kept) is Verdict.OF_PROCESS


def _parts_of(holder: Any) -> list[Any]:
    """Return an object's attribute values, and its entries if it is a short container."""
    entries = objects.entries_of(holder) if 0 < container_length(holder) <= LONG_CONTAINER else None
    return [*objects.attributes_of(holder).values(), *(entries.values() if type(entries) is dict else entries or ())]


class Outline:
    """The attributes of an object that isn't copied, to tell cheaply that it has changed. It keeps no object alive.

    New attributes and the entries of short dicts don't count, as reading an object may fill such caches.
    """

    __slots__ = ("_marks",)

    def __init__(self, thing: Any) -> None:
        self._marks = _marks_of(thing)

    def differs_from(self, thing: Any) -> bool:
        return not self._marks.items() <= _marks_of(thing).items()


def _marks_of(thing: Any) -> dict[str, Any]:
    """Return a cheap mark for each attribute: a simple value itself, else its id, with a container's length."""
    marks = dict[str, Any]()
    for name, part in objects.attributes_of(thing).items():
        if type(part) in objects.SIMPLE_TYPES:
            marks[name] = part
        elif issubclass(type(part), CONTAINERS):
            marks[name] = id(part), max(container_length(part), LONG_CONTAINER if issubclass(type(part), dict) else 0)
        else:
            marks[name] = id(part)
    return marks
