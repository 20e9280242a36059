"""A value that this worker doesn't know. Whatever is computed from it is unknown, too, and reading it raises an error.

It stands for what a layer notes about the micro-batches of several workers. A trial puts it into a layer, to see
whether an output depends on some state.
"""

import math
from typing import Any, Self

import torch
from torch.utils._pytree import tree_leaves

from elaswave.errors import ConfigError

WHY = (
    "a layer writes it in forward, which several workers compute, so none has its true value; return it beside the "
    "layer's output, note it in a hook, or call the module on a batch first"
)
OPERATORS = "add sub mul matmul truediv floordiv mod pow and or xor lshift rshift"
OTHERS = "call getitem setitem delitem neg pos abs invert round eq ne lt le gt ge"


class Unknown:
    """The value of the attribute `name`. In a trial it doesn't raise, but gives each question the same `answer`."""

    __slots__ = ("_answer", "_name")

    def __init__(self, name: str = "this value", answer: bool | None = None) -> None:
        object.__setattr__(self, "_name", name)
        object.__setattr__(self, "_answer", answer)

    def _absorb(self, *_: object, **__: object) -> Self:
        return self

    def __getattr__(self, name: str) -> Self:
        if name.startswith("_"):
            raise AttributeError(name)
        return self

    @classmethod
    def __torch_function__(cls, function: Any, types: object, args: Any = (), kwargs: Any = None) -> Unknown:
        """Return the unknown from any torch function. Writing it into a tensor counts as reading it."""
        unknown = next(x for x in tree_leaves((args, kwargs)) if type(x) is cls)
        name = function.__name__
        is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        if is_in_place and isinstance(args[0], torch.Tensor):
            args[0].data.fill_(float(unknown) if args[0].is_floating_point() else int(unknown))
        return unknown

    def __bool__(self) -> bool:
        if self._answer is None:
            raise ConfigError("model", self._name, WHY)
        return self._answer

    def __index__(self) -> int:
        return int(bool(self))

    def __float__(self) -> float:
        return math.nan + int(self)

    def __format__(self, options: str = "") -> str:
        return str(float(self))

    def __iter__(self) -> Any:
        return iter([self] * int(self))

    def __array__(self, *_: object, **__: object) -> Any:
        return torch.tensor(float(self)).numpy()

    def __repr__(self) -> str:
        return f"<{self._name} is unknown: {WHY}>"

    def __reduce__(self) -> tuple[type[Unknown], tuple[str]]:
        return Unknown, (self._name,)

    __len__ = __index__
    __str__ = __format__
    __setattr__ = _absorb  # type: ignore[bad-override]
    __hash__ = object.__hash__
    __array_ufunc__ = _absorb


for _name in (*OTHERS.split(), *OPERATORS.split(), *(f"r{name}" for name in OPERATORS.split())):
    setattr(Unknown, f"__{_name}__", Unknown._absorb)
