"""Reads what a running function has on CPython's value stack, such as the iterators of its `for` statements.

A wrong address would end the process, so nothing is read in an interpreter whose frames are not known.
"""

import ctypes
import dis
import sys
from functools import cache, partial
from types import CellType, CodeType, FrameType, FunctionType, GeneratorType, MethodType
from typing import Any, NamedTuple

from elaswave.base.user_code import stack_from

KNOWN_RELEASE = 3, 15
WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
TAG_BITS = 3  # of a word on the stack; with both set, it is a number, such as the index of a `for` over a list
OWNED_BY_INTERPRETER = 3  # the `owner` of the frame by which code in C enters Python code


class _Frame(ctypes.Structure):
    """CPython's `_PyInterpreterFrame`. Its variables follow, and then the values on its stack."""

    _fields_ = (
        ("code", ctypes.c_size_t),
        ("previous", ctypes.c_size_t),
        ("unread", ctypes.c_size_t * 6),
        ("end_of_stack", ctypes.c_size_t),
        ("return_offset", ctypes.c_uint16),
        ("owner", ctypes.c_uint8),
    )


class _FrameObject(ctypes.Structure):
    """CPython's `PyFrameObject`, after its header."""

    _fields_ = (
        ("caller", ctypes.c_size_t),
        ("address", ctypes.c_size_t),  # of its `_Frame`
        ("unread", ctypes.c_size_t * 4),
        ("overwritten", ctypes.c_size_t),  # a tuple, or 0
    )


class Operands(NamedTuple):
    """The `values` on a waiting function's stack, which it will use after the instruction at `offset`."""

    offset: int
    values: list[Any]


def operation_of(frame: FrameType) -> str:
    """Return the name of the instruction that a frame is in."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def operands_of(frame: FrameType, callee: FrameType) -> Operands | None:
    """Return the values on the stack of a frame that waits for `callee` in a call, a `for` or a `yield from`.

    Returns None if they are unknown, or if code in C lies between the two frames that may have a state of its own, as
    `sum` has.
    """
    if not _is_layout_known():
        return None
    address = _address_of(frame)
    above = _Frame.from_address(_Frame.from_address(_address_of(callee)).previous)
    is_through_c = ctypes.addressof(above) != address
    if is_through_c and (above.owner, above.previous) != (OWNED_BY_INTERPRETER, address):
        return None
    operation = operation_of(frame)
    values = _stack_of(frame)
    if operation in ("CALL", "CALL_KW", "CALL_FUNCTION_EX"):
        if is_through_c:  # only then are the function and its arguments still on the stack
            size = 1 - dis.stack_effect(dis.opmap[operation], _argument_of(frame.f_code, frame.f_lasti))
            if len(values) < size or not _calls_directly(values[-size]):
                return None
            del values[-size:]
    elif operation == "SEND":
        del values[len(values) - is_through_c :]  # likewise the value that is sent
    elif operation != "FOR_ITER":
        return None
    return Operands(frame.f_lasti, values)


def indices_in(generator: GeneratorType[Any, Any, Any]) -> list[int]:
    """Return numbers that change when a generator advances in a list, tuple or string.

    Python makes no iterator for these, but keeps an index on the generator's stack, to which no reference leads.
    """
    size = (generator.__sizeof__() - GeneratorType.__basicsize__) // WORD_BYTES
    words = (ctypes.c_size_t * size).from_address(id(generator) + GeneratorType.__basicsize__)
    return [word for word in words if word & TAG_BITS == TAG_BITS]


def cells_of(frame: FrameType) -> dict[str, CellType]:
    """Return the cells in which a function shares variables with its inner functions, by their names."""
    code = frame.f_code
    names = [*dict.fromkeys((*code.co_varnames, *code.co_cellvars)), *code.co_freevars] if _is_layout_known() else []
    words = (ctypes.c_ssize_t * len(names)).from_address(_address_of(frame) + ctypes.sizeof(_Frame))
    shared = {*code.co_cellvars, *code.co_freevars}.intersection(frame.f_locals)
    cells = {name: _value_of(word) for name, word in zip(names, words, strict=True) if name in shared}
    return {name: cell for name, cell in cells.items() if type(cell) is CellType}


def release_overwritten(frame: FrameType) -> None:
    """Free the old values of the variables that were set through a running function's `f_locals`.

    Python keeps them until the function returns, as its stack or a callee may have borrowed them. A training loop
    would so collect a batch and a loss for each undo. Here, only those stay to which a word of these frames points.
    """
    if not _is_layout_known() or not (fields := _fields_of(frame)).overwritten:
        return
    words = set[int]()
    for inner in stack_from(sys._getframe(1)):
        size = _num_variables(inner.f_code) + inner.f_code.co_stacksize
        memory = (ctypes.c_size_t * size).from_address(_address_of(inner) + ctypes.sizeof(_Frame))
        words.update(word & ~TAG_BITS for word in memory)
        if inner is frame:
            break
    else:
        return  # it runs in another thread, or not at all
    overwritten = _value_of(fields.overwritten)
    borrowed = tuple({id(value): value for value in overwritten if id(value) in words}.values())
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(borrowed))
    fields.overwritten = id(borrowed)
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(overwritten))


def _argument_of(code: CodeType, offset: int) -> int:
    """Return the argument of the instruction at an offset, with the higher bytes that those before it give."""
    is_extended = dis.opname[code.co_code[offset - 2]] == "EXTENDED_ARG"
    return code.co_code[offset + 1] | (_argument_of(code, offset - 2) << 8 if is_extended else 0)


def _calls_directly(function: Any) -> bool:
    """Return whether calling an object goes to Python code or to `next`, with no other code in C between."""
    while type(function) in (partial, MethodType):
        function = getattr(function, "func" if type(function) is partial else "__func__")
    calls = (vars(base)["__call__"] for base in type(function).__mro__ if "__call__" in vars(base))
    return function is next or FunctionType in (type(function), type(next(calls, None)))


def _fields_of(frame: FrameType) -> _FrameObject:
    return _FrameObject.from_address(id(frame) + object.__basicsize__)


def _address_of(frame: FrameType) -> int:
    return _fields_of(frame).address


def _num_variables(code: CodeType) -> int:
    return len({*code.co_varnames, *code.co_cellvars}) + len(code.co_freevars)


def _stack_of(frame: FrameType) -> list[Any]:
    """Return the values on a waiting frame's stack, with None for an empty place."""
    address = _address_of(frame)
    start = address + ctypes.sizeof(_Frame) + _num_variables(frame.f_code) * WORD_BYTES
    size = (_Frame.from_address(address).end_of_stack - start) // WORD_BYTES
    return [*map(_value_of, (ctypes.c_ssize_t * size).from_address(start))]


def _value_of(word: int) -> Any:
    if word & TAG_BITS == TAG_BITS:
        return word >> TAG_BITS.bit_length()
    return ctypes.cast(word & ~TAG_BITS, ctypes.py_object).value if word & ~TAG_BITS else None


@cache
def _is_layout_known() -> bool:
    """Return whether this interpreter's frames are laid out as `_Frame` and `_FrameObject` say."""

    def finds_itself(first: object) -> bool:
        address = _address_of(sys._getframe())
        words = _Frame.from_address(address).code, ctypes.c_size_t.from_address(address + ctypes.sizeof(_Frame)).value
        return [word & ~TAG_BITS for word in words] == [id(sys._getframe().f_code), id(first)]

    is_known = sys.implementation.name == "cpython" and sys.version_info[:2] == KNOWN_RELEASE
    size = object.__basicsize__ + ctypes.sizeof(_FrameObject) + ctypes.sizeof(_Frame)
    return is_known and not sys.abi_info.free_threaded and FrameType.__basicsize__ == size and finds_itself(object())
