"""Which variables the body of a `for` statement reads before it sets them. Only those can outlast an iteration."""

import dis
import re
from collections.abc import Mapping
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

ACCESS = re.compile(r"(LOAD|STORE)_(FAST(?!_AND_CLEAR)|DEREF|NAME|GLOBAL)")  # one instruction may have two
LAST_OF_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE")


class Variable(NamedTuple):
    name: str
    is_local: bool


class Body(NamedTuple):
    """The variables that an iteration may read before it sets them (`live`), and those that it may set.

    Attributes:
        results: the other variables that the code after the loop reads, each with the names that it is computed from.
    """

    live: frozenset[Variable]
    stored: frozenset[Variable]
    results: Mapping[Variable, frozenset[str]]


@lru_cache(maxsize=64)
def body_at(code: CodeType, offset: int) -> Body:
    """Return what the code does from the instruction at `offset`, which asks for an item, until it asks again."""
    live, stored, visited = _accesses(code, offset, is_of_body=True)
    read_later = _accesses(code, offset, is_of_body=False)[0]
    sources = dict[Variable, set[str]]()
    names = set[str]()  # that the present statement has read
    for instruction in visited:
        for action, variable in _accesses_of(instruction):
            if action == "STORE":
                sources.setdefault(variable, set()).update(names)
                names = set() if instruction.opname == "STORE_FAST_LOAD_FAST" else names
            else:
                names |= {variable.name, *sources.get(variable, ())}
        is_attribute = instruction.opname == "LOAD_ATTR" and not (instruction.arg or 0) & 1  # and no method
        if (is_attribute or instruction.opname == "LOAD_CONST") and type(instruction.argval) is str:
            names.add(instruction.argval)
        elif instruction.opname.startswith(("STORE", "POP_TOP")) and instruction.opname != "STORE_FAST_LOAD_FAST":
            names = set()
    results = {variable: frozenset(sources[variable]) for variable in (stored - live) & read_later}
    return Body(frozenset(live), frozenset(stored), results)


def _accesses_of(instruction: dis.Instruction) -> list[tuple[str, Variable]]:
    names = instruction.argval if type(instruction.argval) is tuple else [instruction.argval]
    pairs = zip(ACCESS.findall(instruction.opname), names, strict=False)
    return [(action, Variable(name, scope in ("FAST", "DEREF"))) for (action, scope), name in pairs]


def _accesses(
    code: CodeType, offset: int, *, is_of_body: bool
) -> tuple[set[Variable], set[Variable], list[dis.Instruction]]:
    """Return the live and the stored variables of a loop's body, or of what follows the loop, and its instructions."""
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
    start = instructions[offset].end_offset if is_of_body else instructions[offset].jump_target
    pending = [] if start is None else [(start, frozenset[Variable]())]
    while pending:
        here, known = pending.pop()
        if here == offset or here not in instructions or (here in surely_stored and surely_stored[here] <= known):
            continue
        known = surely_stored[here] = known & surely_stored.get(here, known)
        instruction = instructions[here]
        if here in handlers and handlers[here] != handlers.get(offset):  # that of a `try` within the body
            pending.append((handlers[here], known))
        for action, variable in _accesses_of(instruction):
            if action == "STORE":
                stored.add(variable)
                known |= {variable}
            elif variable not in known:
                live.add(variable)
        if instruction.jump_target is not None:
            pending.append((instruction.jump_target, known))
        if not instruction.opname.startswith(LAST_OF_BLOCK):
            pending.append((instruction.end_offset, known))
    return live, stored, [instructions[here] for here in sorted(surely_stored)]


@lru_cache(maxsize=256)
def sets_globals(code: CodeType) -> bool:
    """Return whether a function, or one within it, sets a global variable or an attribute, as of another module."""
    operations = {instruction.opname for instruction in dis.get_instructions(code)}
    inner = (part for part in code.co_consts if type(part) is CodeType)
    return not operations.isdisjoint(("STORE_GLOBAL", "STORE_ATTR")) or any(map(sets_globals, inner))
