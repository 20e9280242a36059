"""What the script holds that values can't restore: which objects there are, hooks, and where its iterators stand.

A worker compares its structure only with its own earlier one, so addresses and raw memory will do. An object that it
can't see into counts as changed, unless its type is in `INERT`. So a missing entry there costs time, but a wrong one
gives a wrong replay.
"""

import ctypes
import gc
import os
import types
import zlib
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from io import IOBase
from itertools import count
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from elaswave.base.user_code import is_of_product, module_of
from elaswave.script.variables import objects
from elaswave.script.variables.kinds import FRAMEWORKS, INERT, OF_PROCESS, has_native_state, is_named_in
from elaswave.script.variables.objects import ARRAYS, CONTAINERS, FROZEN, SIMPLE_TYPES, is_of_script
from elaswave.script.variables.operands import indices_in
from elaswave.script.variables.undo import is_plain
from elaswave.script.variables.values import UNKNOWN, Value, Values, has_state
from elaswave.state import rng_resharding, states
from elaswave.state.states import is_immutable

Structure = dict[str, Any]  # by path; the entries are only compared for equality
Seen = dict[int, tuple[Any, int]]  # by id, the objects that were read, and how deep; so no id is used again

DATA_CONTAINERS = frozenset({*CONTAINERS, OrderedDict, Counter, defaultdict})
READABLE_IN_MEMORY = ("builtins", "itertools", "_collections", "collections", "_io", "string.", "pandas._libs")
"""Name prefixes of the modules whose types in C have all their state in their fields, or in what they refer to."""
LOADING = (DataLoader, Sampler)
METHODS = "methods of classes"
MODULES = "the modules of the model, or their hooks"
DATA_DEPTH = 16
INNER_DEPTH = 6
MEMORY_MAX = 16 << 20  # of a larger array or buffer within an object that can't be restored, a sample is read
SAMPLE = 1 << 12  # elements
_CACHED_FUNCTION = type(cache(len))
_unique_numbers = count()


def structure_of(present: Values, models: Iterable[torch.nn.Module], *, has_framework: bool) -> Structure:
    """Return, by path, all about the script's objects that setting values can't restore, such as hooks and aliases.

    A replay may skip the steps between two moments only if this structure is equal at both.

    Args:
        models: the kept models. The walk may end before it has seen all modules of a large one.
        has_framework: a framework runs the loop, and its own objects are left out.
    """
    by_path = present.by_path
    first_paths = {
        id(value.thing): path for path, value in by_path.items() if value.digest != UNKNOWN or value.holder is None
    }
    structure = _process_state()
    within_data = set[str]()  # paths of containers that are sent whole, and of their parts
    of_library = set[str]()  # paths of the objects of the framework and the process, and of what these hold
    kinds = set[type]()
    seen: Seen = {}
    for path, value in by_path.items():
        thing = value.thing
        holder = value.holder
        is_inside_library = holder is not None and holder.path in of_library and not _affects_training(thing)
        if is_inside_library or (has_framework and _module_name_of(thing).startswith(FRAMEWORKS)):
            of_library.add(path)
            continue
        is_in_loader = holder is not None and holder.path in of_library and issubclass(type(holder.thing), LOADING)
        if is_in_loader and first_paths.get(id(thing), path) != path:
            continue  # a framework makes a loader for each evaluation, of a data set that counts elsewhere
        if is_named_in(OF_PROCESS, type(thing)) and not _affects_training(thing):
            of_library.add(path)
        kinds.add(type(thing))
        if holder is None:
            structure[path] = "root"
        elif holder.path in within_data:
            within_data.add(path)
            is_alias = value.digest == UNKNOWN and id(thing) in first_paths
            if is_alias and type(thing) not in FROZEN and type(holder.thing) not in FROZEN:
                structure[path] = "same as", first_paths[id(thing)]
        elif is_immutable(thing):
            structure[path] = (
                value.digest if issubclass(type(holder.thing), FROZEN) else "data"
            )  # an entry that can't be set
        elif id(thing) in present.left_out:
            structure[path] = "kept", id(thing), _hooks_of(thing), _form_outside_state_dict(thing, seen)
        elif first_paths.get(id(thing), path) != path:
            structure[path] = "same as", first_paths[id(thing)]
        elif type(thing) in DATA_CONTAINERS and _is_data(thing, present.left_out):
            within_data.add(path)
            structure[path] = type(thing).__name__
        else:
            structure[path] = type(thing).__qualname__, _form_of(value, seen)
    return structure | {METHODS: _methods_of(kinds), MODULES: [*map(_modules_of, models)]}


def forms_of_operands(operands: Iterable[Any], present: Values) -> list[Any]:
    """Return comparable summaries of the objects on the interpreter's stack, to notice whether steps change them.

    A replay may skip steps only if these stay equal. An object that a variable leads to is summarized by that
    variable's path. Numbers, arrays and entries are not: a skip may rebind their path, and the running function would
    go on with the old object.
    """
    by_path = reversed(present.by_path.items())
    paths = {id(value.thing): path for path, value in by_path if type(value.name) is not objects.Key}
    seen: Seen = {}

    def form_of(thing: Any) -> Any:
        if type(thing) is types.MethodType:  # such as the end of a `with`
            return id(thing.__func__), form_of(thing.__self__)
        if type(thing) is types.BuiltinMethodType:
            return thing.__qualname__, form_of(thing.__self__)
        is_rebound = is_immutable(thing) or issubclass(type(thing), (*FROZEN, *ARRAYS))
        return paths[id(thing)] if id(thing) in paths and not is_rebound else (type(thing), _inner_state(thing, seen))

    return [*map(form_of, operands)]


def differing_paths(before: Structure, now: Structure) -> list[str]:
    """Return the paths at which two structures differ, which keep a replay from skipping the steps between them.

    The summary entries for methods and modules are named only if nothing else differs.
    """
    paths = [path for path in before | now if before.get(path, ...) != now.get(path, ...)]
    return [path for path in paths if path not in (METHODS, MODULES)] or paths  # the others say more


def _module_name_of(thing: Any) -> str:
    return thing.f_globals.get("__name__", "") if type(thing) is types.FrameType else module_of(type(thing))


def _affects_training(thing: Any) -> bool:
    """Return whether an object counts whichever library holds it: it is the script's, a torch module or a data set."""
    return is_of_script(_module_name_of(thing)) or issubclass(type(thing), (torch.nn.Module, Dataset))


def _is_data(thing: Any, kept: Collection[int], depth: int = DATA_DEPTH) -> bool:
    """Return whether a value arrives in another process as what it is; a named tuple, for example, doesn't."""
    kind = type(thing)
    if is_immutable(thing):
        return True
    if id(thing) in kept:
        return False
    if issubclass(kind, torch.Tensor):
        return not issubclass(kind, torch.nn.Parameter) and is_plain(thing.detach())
    if issubclass(kind, np.ndarray):
        return is_plain(thing)
    if kind not in DATA_CONTAINERS or not depth:
        return False
    if kind is defaultdict and depth < DATA_DEPTH and thing.default_factory not in states.FACTORIES.values():
        return False  # the outermost container is filled, and keeps its factory
    entries: Any = objects.entries_of(thing)
    if isinstance(entries, dict) and not all(map(is_immutable, entries)):
        return False
    parts = entries.values() if isinstance(entries, dict) else entries
    return set(map(type, parts)) <= SIMPLE_TYPES or all(_is_data(part, kept, depth - 1) for part in parts)


def _form_of(value: Value, seen: Seen) -> Any:
    """Return a comparable form of all about an object that setting its parts' values can't restore, as its hooks.

    This is for objects that are no plain data. `seen` has those that were read already.
    """
    thing = value.thing
    kind = type(thing)
    if issubclass(kind, torch.Tensor):
        return thing.is_leaf and (thing.requires_grad, _hooks_of(thing), _inner_state(vars(thing), seen))
    if issubclass(kind, np.ndarray):
        return _inner_state(thing.tolist(), seen) if thing.dtype.hasobject else None
    if issubclass(kind, torch.optim.Optimizer):
        return _parameters_of(thing), _hooks_of(thing)
    if issubclass(kind, rng_resharding.GENERATOR_TYPES) or objects.is_elaswave_class(kind):
        return None
    if (form := _form_of_code(thing, seen)) is not NotImplemented:
        return form
    if is_named_in(INERT, kind) or issubclass(kind, IOBase):
        return _inner_state(thing, seen)
    is_left_out = value.digest == UNKNOWN and not issubclass(kind, CONTAINERS)  # by the walk, as it holds a lock
    if is_left_out or has_native_state(kind):
        return _inner_state(thing, seen)
    entries = objects.entries_of(thing) or ()  # not by its own methods: those of a lazy mapping import all its values
    if len(entries) > objects.LONG_CONTAINER:  # the walk may not reach all
        values = entries.values() if isinstance(entries, dict) else entries
        parts = (part for entry in values for part in _attributes_of(entry).values())
        return value.digest, hash(tuple(map(id, parts)))
    return value.digest


def _form_of_code(thing: Any, seen: Seen) -> Any:
    """Return a comparable form of a function, class or module that changes when the script patches it.

    Return NotImplemented for other objects.
    """
    kind = type(thing)
    if kind is types.FunctionType:
        defaults = (*(thing.__defaults__ or ()), *(thing.__kwdefaults__ or {}).values())
        return id(thing.__code__), [_inner_state(default, seen) for default in defaults]
    if kind is types.MethodType:
        return id(thing.__func__)
    if kind in (types.BuiltinMethodType, types.MethodWrapperType):
        return thing.__name__, _inner_state(thing.__self__, seen)
    if kind is _CACHED_FUNCTION:
        return thing.cache_info().misses
    if issubclass(kind, type):
        return _functions_of(thing)
    if issubclass(kind, types.ModuleType):
        variables = _attributes_of(thing)
        name = variables.get("__name__", "")
        if is_of_script(name) or is_of_product(name) or name == "sys":  # whose streams and hooks libraries replace
            return None
        # A package gets a variable for each submodule that is imported, which a replay does when it needs it.
        imports = types.ModuleType, types.LazyImportType
        return hash(tuple(id(part) for part in variables.values() if type(part) not in imports))
    return NotImplemented


def _attributes_of(thing: Any) -> Any:
    """Return a copy of an object's `__dict__`, made without running code of the object."""
    try:
        return dict(object.__getattribute__(thing, "__dict__"))
    except Exception:  # it has none, or a proxy has a property in its place
        return {}


def _functions_of(kind: type) -> list[int]:
    return [id(part) for part in [*vars(kind).values()] if type(part) is types.FunctionType]


def _methods_of(kinds: Collection[type]) -> set[int]:
    """Return the ids of the methods of these classes and their bases, as scripts patch classes, too.

    The types of data add no functions, so they may come and go.
    """
    bases = {base for kind in kinds if not issubclass(kind, (*ARRAYS, *DATA_CONTAINERS)) for base in kind.__mro__}
    return {function for base in bases if not objects.is_elaswave_class(base) for function in _functions_of(base)}


def _modules_of(model: torch.nn.Module) -> int:
    """Return a hash of the types, the replaced `forward` methods and the hooks of a model's modules."""
    forms = []
    for module in model.modules():
        tables = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks
        forward = getattr(vars(module).get("forward"), "__code__", "forward" in vars(module))
        forms.append((type(module), forward, *(number for table in tables for number in table)))
    return hash(tuple(forms))


def _form_outside_state_dict(kept: Any, seen: Seen) -> Any:
    """Return a comparable summary of what an object given to `job.keep` holds outside of its `state_dict()`.

    That is a tensor's attributes, an optimizer's parameters, or any other object's functions.
    """
    attributes = _attributes_of(kept)
    if issubclass(type(kept), torch.Tensor):
        return _inner_state(attributes, seen, 2)
    if issubclass(type(kept), torch.optim.Optimizer):
        return _parameters_of(kept)
    lists = (held[: objects.LONG_CONTAINER] if type(held) is list else [held] for held in attributes.values())
    return [id(part.__code__) for parts in lists for part in parts if type(part) is types.FunctionType]


def _parameters_of(optimizer: torch.optim.Optimizer) -> list[list[int]]:
    return [[*map(id, group["params"])] for group in optimizer.param_groups]


def _hooks_of(thing: Any) -> list[int]:
    """Return the numbers of the script's hooks on a tensor or an optimizer; torch gives each new hook the next one."""
    if issubclass(type(thing), torch.Tensor):
        tables = [thing._backward_hooks, thing._post_accumulate_grad_hooks]
    else:
        tables = [table for name, table in _attributes_of(thing).items() if name.endswith("_hooks")]
    hooks = [entry for table in tables if isinstance(table, dict) for entry in [*table.items()]]
    return [number for number, hook in hooks if not is_of_product(_module_of_function(hook))]


def _module_of_function(function: Any) -> Any:
    return getattr(function.func if isinstance(function, partial) else function, "__module__", None)


def _inner_state(thing: Any, seen: Seen, depth: int = INNER_DEPTH) -> Any:
    """Return a comparable summary of an opaque object, such as an iterator, to notice whether steps change it.

    An object that can't be seen into gets a new number each time, and so counts as changed.
    """
    kind = type(thing)
    if is_immutable(thing):
        return repr(thing)
    if issubclass(kind, np.ndarray):
        return thing.shape, _checksum_of(thing)
    if issubclass(kind, torch.Tensor):
        return id(thing), 0 if thing.is_inference() else thing._version
    if is_named_in(OF_PROCESS, kind) or objects.is_elaswave_class(kind):
        return None
    if not depth or issubclass(kind, (type, types.ModuleType)) or is_named_in(INERT, kind):
        return id(thing)
    if issubclass(
        kind, rng_resharding.GENERATOR_TYPES
    ):  # the job seeds the global ones, which `random_split` has as a default
        return (
            rng_resharding.state_text(thing)
            if has_state(thing) and thing not in rng_resharding.GLOBAL_GENERATORS
            else None
        )
    if issubclass(kind, IOBase) and not _is_readable(thing):  # what is only written can't change the training
        return None
    if kind is types.GeneratorType:
        if thing.gi_running or thing.gi_frame is None:  # the walk has the variables of a running one
            return thing.gi_running
        if is_of_product(thing.gi_frame.f_globals.get("__name__")):
            return None
    if id(thing) in seen and seen[id(thing)][1] >= depth:  # objects that refer to each other would take for ever
        return "seen"
    seen[id(thing)] = thing, depth
    fields, parts = _fields_and_parts(thing)
    if len(parts) > objects.LONG_CONTAINER and issubclass(kind, CONTAINERS):
        return hash(tuple(map(id, parts)))
    return fields, [_inner_state(part, seen, depth - 1) for part in parts]


def _fields_and_parts(thing: Any) -> tuple[Any, list[Any]]:
    """Return what an object holds in its own memory, and the objects that it refers to."""
    kind = type(thing)
    if issubclass(kind, CONTAINERS):
        entries: Any = objects.entries_of(thing)
        return None, [*entries.values()] if isinstance(entries, dict) else entries
    if kind is ContextVar:
        return None, [thing.get(None)]
    if not has_native_state(kind):
        return None, [*objects.attributes_of(thing).values()]
    with suppress(TypeError, ValueError, BufferError), memoryview(thing) as memory:
        return _checksum_of(np.frombuffer(memory, np.uint8)), []
    if not any(module_of(base).startswith(READABLE_IN_MEMORY) for base in kind.__mro__[:-1]):
        return ("unseen", next(_unique_numbers)), []  # never equal to an earlier result, so it counts as changed
    fields = ctypes.string_at(id(thing) + object.__basicsize__, kind.__basicsize__ - object.__basicsize__)
    return (fields, indices_in(thing)) if kind is types.GeneratorType else fields, gc.get_referents(thing)


def _checksum_of(array: np.ndarray) -> int:
    """Return a checksum of an array, or of a sample of a large one. In an array of objects, their addresses count."""
    sample = array if array.nbytes <= MEMORY_MAX else array.flat[:: 1 + array.size // SAMPLE]
    return zlib.crc32(sample.tobytes())


def _is_readable(file: Any) -> bool:
    try:
        return file.readable()
    except ValueError, OSError:  # it is closed
        return False


def _process_state() -> Structure:
    """Return the structure that no variable of the script leads to, such as the environment and torch's settings."""
    tables = [table for name, table in vars(torch.nn.modules.module).items() if name.startswith("_global_")]
    return {
        "os.environ": hash(frozenset(os.environb.items())),
        "the working directory": os.getcwd(),
        "hooks of all modules": [[*table] for table in tables if isinstance(table, dict)],
        "settings of torch": (
            torch.get_default_dtype(),
            torch.is_grad_enabled(),
            torch.is_autocast_enabled("cpu"),
            torch.is_autocast_enabled("cuda"),
            torch.are_deterministic_algorithms_enabled(),
            torch.backends.cudnn.benchmark,
            torch.backends.mkldnn.enabled,
            torch.backends.cuda.matmul.fp32_precision,
        ),
    }
