"""Which variables the body of a `for` statement reads before it sets them. Only those can outlast an iteration."""

import dis
import re
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

ACCESS = re.compile(r"(LOAD|STORE)_(FAST(?!_AND_CLEAR)|DEREF|NAME|GLOBAL)")  # one instruction may have two
LAST_OF_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE")


class Variable(NamedTuple):
    name: str
    is_local: bool


class Body(NamedTuple):
    """The variables that an iteration may read before it sets them (`live`), and those that it may set."""

    live: frozenset[Variable]
    stored: frozenset[Variable]


@lru_cache(maxsize=64)
def body_at(code: CodeType, offset: int) -> Body:
    """Return what the code does from the instruction at `offset`, which asks for an item, until it asks again."""
    bytecode = dis.Bytecode(code)
    instructions = {instruction.offset: instruction for instruction in bytecode}
    handlers = {
        covered: entry.target
        for entry in bytecode.exception_entries  # type: ignore[attr-defined]
        for covered in range(entry.start, entry.end, 2)
    }
    live = set[Variable]()
    stored = set[Variable]()
    surely_stored = dict[int, frozenset[Variable]]()
    pending = [(instructions[offset].end_offset, frozenset[Variable]())]
    while pending:
        here, known = pending.pop()
        if here == offset or here not in instructions or (here in surely_stored and surely_stored[here] <= known):
            continue
        known = surely_stored[here] = known & surely_stored.get(here, known)
        instruction = instructions[here]
        if here in handlers and handlers[here] != handlers.get(offset):  # that of a `try` within the body
            pending.append((handlers[here], known))
        names = instruction.argval if type(instruction.argval) is tuple else [instruction.argval]
        for (action, scope), name in zip(ACCESS.findall(instruction.opname), names, strict=False):
            variable = Variable(name, scope in ("FAST", "DEREF"))
            if action == "STORE":
                stored.add(variable)
                known |= {variable}
            elif variable not in known:
                live.add(variable)
        if instruction.jump_target is not None:
            pending.append((instruction.jump_target, known))
        if not instruction.opname.startswith(LAST_OF_BLOCK):
            pending.append((instruction.end_offset, known))
    return Body(frozenset(live), frozenset(stored))
