"""Read what older checkpoints have of the script's own values.

Those without a journal list objects: the path to each, what it takes to make one, whether the script had made it anew,
and the parts that had changed. A part refers to another object by its path.
"""

import ast
import json
import re
import sys
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.base.log import worker_log
from elaswave.script.variables import objects
from elaswave.script.variables.changes import format_paths, within
from elaswave.script.variables.objects import Roots
from elaswave.script.variables.own_values import as_bytes, as_tensor, values_of
from elaswave.state import rng_resharding, states

STEP = re.compile(r"\.?(\w+)|'s (\w+)|\[((?:'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\"|[^\]'\"])*)\]")
OF_MODULES = ("_parameters", "_buffers", "_modules")
MADE_BY = {np.random.Generator: np.random.default_rng, np.random.RandomState: np.random.RandomState}


def variables_by_rank(of_all: Sequence[str], of_some: Sequence[str], parts: Sequence[Any]) -> dict[int, torch.Tensor]:
    """Convert the entry `framework_ranks` of a framework's checkpoint to the encoded variables by rank.

    That entry has the paths that are the own of all ranks, those of some, and for each rank its number and variables.
    The other variables may be outdated there. A job that has shrunk may have had any ranks, but a resumed one counts
    from 0.
    """
    by_rank = dict[int, torch.Tensor]()
    for rank, (_, data, *_) in enumerate(sorted(parts, key=lambda part: part[0])):
        values = values_of(as_bytes(data))
        values.records = {path: values.records[path] for path in within(values.records, {*of_all, *of_some})}
        by_rank[rank] = as_tensor(values.encode())
    return by_rank


def restore(stored: Sequence[Any], roots: Roots, *, tells: bool) -> None:
    """Set the script's objects to the values in `stored`, from a checkpoint of the older format without a journal.

    With `tells`, warn of those that can't be set.
    """
    listing = stored[0]
    lacking = list(stored[1])
    by_path = dict[str, Any]()
    for path, kind, is_renewed, _ in listing:
        try:
            by_path[path] = _present_or_new(roots, path, kind, is_renewed=is_renewed)
        except Exception:  # the script may have lost a class since, and its classes may raise anything
            lacking.append(path)
    parts = [(path, text, tensors) for path, *_, held in listing if path in by_path for text, tensors in held]
    for is_entry in (False, True):  # the hash of an entry may need its attributes
        for path, text, tensors in parts:
            try:
                how, name, value = states.unpack(json.loads(text), [*tensors])
                if (how in ("key", "items", "order")) == is_entry:
                    _put(by_path[path], how, name, value if how in ("state", "values") else _read(value, by_path))
            except Exception:
                lacking.append(path)
    if lacking and tells:
        worker_log.warning(f"the resumed run lacks what the script had changed of {format_paths(lacking)}")


def _follow(roots: Roots, path: str) -> Any:
    """Return the object that a stored path leads to in this process."""
    root = max((name for name in roots if path.startswith(name)), key=len)
    thing = roots[root]
    for attribute, cell, key in STEP.findall(path[len(root) :]):
        if key:
            key = ast.literal_eval(key)
            by_position = not isinstance(thing, Mapping) or key not in thing
            thing = [*(thing.items() if isinstance(thing, Mapping) else thing)][key] if by_position else thing[key]
        else:
            held = objects.attributes_of(thing)
            thing = held[attribute or cell] if (attribute or cell) in held else getattr(thing, attribute)
    return thing


def _present_or_new(roots: Roots, path: str, kind: Sequence[Any], *, is_renewed: bool) -> Any:
    """Return this process's object at a path if it fits `kind` and wasn't made anew; otherwise a new, empty one."""
    if kind[0] == "there":  # a module, a running function, or what is defined in one
        return _follow(roots, path)
    new = _new(*kind)
    try:
        present = _follow(roots, path)
    except (LookupError, AttributeError, TypeError, ValueError):
        return new
    fits = type(present) is type(new)
    if fits and isinstance(new, objects.ARRAYS):
        fits = present.shape == new.shape and present.dtype == new.dtype
    return present if fits and not is_renewed else new


def _named(module: str, name: str) -> Any:
    """Return a class or function by its name, from a module that is imported already."""
    return attrgetter(name)(sys.modules[module])


def _new(kind: str, *body: Any) -> Any:
    """Make an empty object of a stored kind; for the kind "code", return the named class or function itself."""
    if kind in ("Tensor", "Parameter"):  # `body` has the dtype, the shape and the device
        tensor = torch.zeros(body[1], dtype=getattr(torch, body[0]), device=body[2])
        return tensor if kind == "Tensor" else nn.Parameter(tensor, requires_grad=tensor.is_floating_point())
    if kind == "array":  # `body` has the dtype and the shape
        return np.zeros(body[1], body[0])
    if kind == "deque":
        return deque(maxlen=body[0])
    named = _named(*body)
    if kind == "code":
        return named
    if kind == "defaultdict":
        return defaultdict(named)
    instance = MADE_BY[named]() if named in MADE_BY else named.__new__(named)
    if isinstance(instance, nn.Module):
        nn.Module.__init__(instance)
    return instance


def _read(value: Any, by_path: Mapping[str, Any]) -> Any:
    """Decode a stored value, in which references to objects are paths of `by_path`."""
    if isinstance(value, torch.Tensor):  # entries of a list that are all numbers
        return value.tolist()
    if isinstance(value, list):
        return [_read(part, by_path) for part in value]
    if not isinstance(value, dict):
        return value
    ((kind, body),) = value.items()
    if kind == "object":
        return by_path[body[0]]
    if kind == "tuple":  # `body` has the module and name of the class, and then the items
        make = _named(*body[:2])
        parts = _read(body[2], by_path)
        return make(*parts) if hasattr(make, "_fields") else make(parts)
    return frozenset(_read(body, by_path)) if kind == "frozenset" else _named(*body)


def _put(thing: Any, how: str, name: Any, value: Any) -> None:
    """Set one stored part of an object; `how` tells which kind of part it is."""
    if how in ("variable", "attribute", "cell"):
        objects.set_attribute(thing, name, value)
    elif how in OF_MODULES:
        vars(thing)[how][name] = value
    elif how == "options":
        vars(thing).update(value)
    elif how == "key":
        thing[name] = value
    elif how == "order":
        objects.set_entries(thing, {key: thing[key] for key in value if key in thing})
    elif how == "items":
        objects.set_entries(thing, dict(value) if isinstance(thing, dict) else value)
    elif how == "values":
        (thing.data if isinstance(thing, torch.Tensor) else thing)[...] = value
    elif how == "requires_grad":
        thing.requires_grad_(value)
    elif isinstance(thing, rng_resharding.GENERATOR_TYPES):
        rng_resharding.set_state(thing, value)
    else:
        thing.load_state_dict(value)
