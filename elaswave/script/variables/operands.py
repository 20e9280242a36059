"""Reads what a running function has on CPython's value stack, such as the iterators of its `for` statements.

A wrong address would end the process, so nothing is read on a release whose frames are not known.
"""

import ctypes
import dis
import sys
from collections.abc import Iterator, Mapping
from functools import cache, lru_cache, partial
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, NamedTuple

KNOWN_RELEASES = (3, 11), (3, 12), (3, 13), (3, 14)
WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
HEADER_WORDS_MAX = 12  # of a frame, before its variables
TAG_BITS = 3  # of a reference on the stack, from Python 3.14 on
_CALLS = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX"})
_JUMPS = frozenset({*dis.hasjrel, *dis.hasjabs})
_LAST_OF_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")


class Operands(NamedTuple):
    """The `values` on a waiting function's stack, which it will use after the instruction at `offset`."""

    offset: int
    values: list[Any]


def instruction_of(frame: FrameType) -> int:
    """Return the offset of the instruction that a frame is in.

    Once Python 3.12 has specialized a loop over a generator, its frame points into the caches of the instruction.
    """
    offset = frame.f_lasti
    while dis.opname[frame.f_code.co_code[offset]] == "CACHE":
        offset -= 2  # the size of an instruction
    return offset


def operands_of(frame: FrameType, callee: FrameType) -> Operands | None:
    """Return the values on the stack of a frame of this thread that waits for `callee`.

    Returns None if they are unknown, or if code in C lies between the two frames that may have a state of its own, as
    `sum` has.
    """
    code = frame.f_code
    header_words = _header_words()
    waiting = _waiting_instructions(code) if header_words else {}
    if (offset := instruction_of(frame)) not in waiting:
        return None
    offset, is_call, depth = waiting[offset]
    num_variables = len({*code.co_varnames, *code.co_cellvars}) + len(code.co_freevars)
    addresses = _words_of(frame, header_words + num_variables, depth + 2 * is_call)
    if is_call and not _calls_directly(addresses[depth:], _words_of(callee, 0, header_words)):
        return None
    return Operands(offset, [*map(_object_at, addresses[:depth])])


def _calls_directly(addresses: list[int], header_of_callee: list[int]) -> bool:
    """Return whether a call on the stack goes to Python code or to `next`, with no other code in C between.

    A call begins with two words. If both are set, they are a method and its object, which may have been freed.
    """
    if all(addresses):
        return addresses[0] in header_of_callee
    function = _object_at(max(addresses))  # one word is NULL, and which one depends on the Python release
    while type(function) in (partial, MethodType):
        function = getattr(function, "func" if type(function) is partial else "__func__")
    calls = (vars(base)["__call__"] for base in type(function).__mro__ if "__call__" in vars(base))
    return function is next or FunctionType in (type(function), type(next(calls, None)))


def _words_of(frame: FrameType, start: int, count: int) -> list[int]:
    """Return `count` words of the interpreter's frame from word `start` on, without their tag bits.

    A frame object has the address of the interpreter's frame as its second field.
    """
    address = ctypes.c_size_t.from_address(id(frame) + object.__basicsize__ + WORD_BYTES).value
    return [word & ~TAG_BITS for word in (ctypes.c_size_t * count).from_address(address + start * WORD_BYTES)]


def _object_at(address: int) -> Any:
    return ctypes.cast(address, ctypes.py_object).value if address else None


@cache
def _header_words() -> int:
    """Return how many words the interpreter's frame has before its variables; 0 if frames can't be read."""

    def find_first_variable(first: object) -> int:
        words = _words_of(sys._getframe(), 0, HEADER_WORDS_MAX)
        return words.index(id(first)) if id(first) in words else 0

    has_gil = "t" not in getattr(sys, "abiflags", "")
    is_known = sys.implementation.name == "cpython" and sys.version_info[:2] in KNOWN_RELEASES and has_gil
    return find_first_variable(object()) if is_known else 0


class Waiting(NamedTuple):
    """An instruction in which other code runs; `depth`: of the stack, without the operands of a call."""

    offset: int
    is_call: bool
    depth: int


@lru_cache(maxsize=64)
def _waiting_instructions(code: CodeType) -> Mapping[int, Waiting]:
    """Return, by offset, the instructions in which a function waits for other code: calls, `for` and `yield from`."""
    instructions = [*dis.get_instructions(code)]
    depths = _depths_of(code, instructions)
    waiting: dict[int, Waiting] = {}
    for index, instruction in enumerate(instructions):
        offset = instruction.offset
        if offset not in depths:
            continue
        if instruction.opname == "FOR_ITER":
            waiting[offset] = Waiting(offset, False, depths[offset])
        elif instruction.opname == "SEND":
            waiting[offset] = Waiting(offset, False, depths[offset] - 1)
        elif instruction.opname in _CALLS:
            waiting[offset] = Waiting(
                offset, True, depths[offset] + dis.stack_effect(instruction.opcode, instruction.arg, jump=False) - 1
            )
            if instructions[index - 1].opname == "PRECALL":  # Python 3.11 may call in either of the two
                waiting[instructions[index - 1].offset] = waiting[offset]
    return waiting


def _depths_of(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, int]:
    """Return the depth of the stack before each instruction, by offset; empty if the depths conflict."""
    indices = {instruction.offset: index for index, instruction in enumerate(instructions)}
    first = next(instruction.offset for instruction in instructions if instruction.opname == "RESUME")
    depths = {first: 0}
    pending = [first]
    for handler in dis.Bytecode(code).exception_entries:  # type: ignore[attr-defined]
        depths[handler.target] = handler.depth + handler.lasti + 1  # the 1 is the exception
        pending.append(handler.target)
    while pending:
        offset = pending.pop()
        for target, effect in _successors(instructions, indices[offset]):
            depth = depths[offset] + effect
            if target not in depths:
                pending.append(target)
            if depths.setdefault(target, depth) != depth or not 0 <= depth <= code.co_stacksize:
                return {}
    return depths


def _successors(instructions: list[dis.Instruction], index: int) -> Iterator[tuple[int, int]]:
    """Yield the offset of each instruction that may follow this one, and by how much the stack has grown there."""
    instruction = instructions[index]
    if instruction.opcode in _JUMPS and instruction.opname != "END_ASYNC_FOR":  # whose target is only for debuggers
        yield instruction.argval, dis.stack_effect(instruction.opcode, instruction.arg, jump=True)
    if not instruction.opname.startswith(_LAST_OF_BLOCK) and index + 1 < len(instructions):
        yield instructions[index + 1].offset, dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
