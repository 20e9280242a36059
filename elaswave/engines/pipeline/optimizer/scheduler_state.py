"""Reads all that a scheduler holds as JSON values, and gives it to a new one, which then goes on with the same bits.

A `state_dict` won't do: a script's class may have none, or leave out a part, such as a scheduler that it wraps.
"""

import zlib
from collections.abc import Mapping, Sized
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import torch

from elaswave.state import states

ENTRIES_MAX = 1000  # a longer container is a table of rates, of which only the length is compared
TEXT_MAX = 1 << 16

State = str | int | dict[str, Any] | None
"""Of data, its text. Of an object, the states of its parts, or its number if it was met before. None for what no step
changes: the optimizer, and what all schedulers of one maker share."""


def state_of(optimizer: torch.optim.Optimizer, scheduler: object, twin: object) -> State:
    """Return the state of a scheduler and its optimizer's options; `twin` is another scheduler of the same maker.

    It is None if some part can't be read, as a generator can't.
    """
    numbers = dict[int, int]()

    def read(thing: Any, of_twin: Any) -> State:
        if isinstance(thing, Sized) and getattr(thing, "ndim", 1) and len(thing) > ENTRIES_MAX:
            return {"length": len(thing)}
        if (text := states.as_text(thing, TEXT_MAX)) is not None:
            return text
        if isinstance(thing, torch.optim.Optimizer) or (thing is of_twin and not isinstance(thing, FunctionType)):
            return None
        if id(thing) in numbers:
            return numbers[id(thing)]
        numbers[id(thing)] = len(numbers)
        twin_parts = _parts_of(of_twin) if type(of_twin) is type(thing) else {}
        return {name: read(part, twin_parts.get(name)) for name, part in _parts_of(thing).items()}

    try:
        groups = {
            str(number): {name: read(value, None) for name, value in group.items() if name != "params"}
            for number, group in enumerate(optimizer.param_groups)
        }
        return {"groups": groups, "scheduler": read(scheduler, twin)}
    except Exception:  # a script's classes may raise anything
        return None


def set_state(optimizer: torch.optim.Optimizer, scheduler: object, twin: object, state: State) -> bool:
    """Give a new scheduler and its optimizer a result of `state_of`, and return whether they have all of it now."""
    present = state_of(optimizer, scheduler, twin)
    try:
        _set_parts({"groups": optimizer.param_groups, "scheduler": scheduler}, present, state)
    except Exception:  # the state may come from a file
        return False
    return state_of(optimizer, scheduler, twin) == state


def _set_parts(thing: Any, present: Any, wanted: Any) -> None:
    """Set the data in an object that differ between its `present` state and the `wanted` one."""
    for name, state in wanted.items():
        if state == present.get(name):
            continue
        if isinstance(state, dict) and isinstance(present.get(name), dict):
            _set_parts(_parts_of(thing)[name], present[name], state)
        elif isinstance(thing, list):
            thing[int(name)] = states.from_text(state)
        elif not isinstance(thing, FunctionType | MethodType | partial):  # the script may use these, too
            (thing if isinstance(thing, dict) else vars(thing))[name] = states.from_text(state)


def _parts_of(thing: Any) -> Mapping[str, Any]:
    """Return all that a container, function or object holds, by name; raise an error if it may have hidden state."""
    match thing:
        case list() | tuple():
            return {str(index): part for index, part in enumerate(thing)}
        case dict():
            return {str(key): part for key, part in thing.items()}
        case FunctionType(__code__=code):
            constants = [*filter(states.is_immutable, code.co_consts)]
            cells = {str(index): cell.cell_contents for index, cell in enumerate(thing.__closure__ or ())}
            return {"code": zlib.crc32(code.co_code), "constants": constants, **cells, **vars(thing)}
        case MethodType():
            return {"function": thing.__func__, "self": thing.__self__}
        case partial():
            return {"function": thing.func, "arguments": thing.args, "keywords": thing.keywords}
    attributes = thing.__reduce_ex__(2)[2] or {}  # what a copy would get
    return {**attributes, "class": type(thing).__qualname__}
