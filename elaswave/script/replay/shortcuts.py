"""Work that a process leaves out while it lives through the steps, as its results are worthless or known.

Its weights are untrained, so what it computes from them is wrong anyway, and is replaced when it joins.
"""

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

from elaswave.launch.arrival import EVERY_OPERATION
from elaswave.launch.import_hooks import replace_everywhere

LARGE_MODEL = 1 << 20  # parameters; a smaller model is computed faster than its operations are looked at
LARGE = 1 << 14  # elements; operations on smaller tensors are computed
WORTHLESS = "_elaswave_is_worthless"  # attribute of a storage
Form = tuple[tuple[int, ...], tuple[int, ...], torch.dtype]  # shape, strides and type of a result


class Shortcuts:
    """Taken while the script's code runs: no sleeps, no compiler, and no large operations that depend on weights."""

    def __init__(self) -> None:
        self._mode: WithoutLargeOperations | None = None
        self._taken = ExitStack()

    def learn(self, parameters: Iterable[torch.Tensor]) -> None:
        """These are the weights, or their shards."""
        tensors = [getattr(parameter, "_local_tensor", parameter) for parameter in parameters]
        is_large = sum(tensor.numel() for tensor in tensors) >= LARGE_MODEL
        if self._mode is None and is_large and EVERY_OPERATION not in os.environ:
            self._mode = WithoutLargeOperations()
        for tensor in tensors if self._mode is not None else ():
            _mark(tensor)

    def begin(self) -> None:
        self.end()
        _Sleep.skip(True)
        self._taken.callback(_Sleep.skip, False)
        if "torch._dynamo" in sys.modules and not torch.compiler.is_compiling():
            self._taken.enter_context(torch.compiler.set_stance("force_eager"))
        if self._mode is not None:
            self._taken.enter_context(self._mode)

    def end(self) -> None:
        self._taken.close()


class _Sleep:
    """Takes the place of `time.sleep`."""

    is_skipped = False

    def __init__(self, real: Callable[[float], None]) -> None:
        self._real = real

    def __call__(self, seconds: float) -> None:
        is_skipped = _Sleep.is_skipped and threading.current_thread() is threading.main_thread()
        self._real(0 if is_skipped else seconds)

    @staticmethod
    def skip(is_skipped: bool) -> None:
        _Sleep.is_skipped = is_skipped
        if not isinstance(time.sleep, _Sleep):
            replace_everywhere({id(time.sleep): _Sleep(time.sleep)})


class WithoutLargeOperations(TorchDispatchMode):
    """A large operation on worthless floats gives zeros that take no memory, or leaves its target as it is."""

    def __init__(self) -> None:
        super().__init__()
        self._forms: dict[Any, Any] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if {*types} - {torch.Tensor, torch.nn.Parameter}:
            return NotImplemented  # a subclass comes back with plain tensors
        kwargs = kwargs or {}
        inputs = [*_tensors_in((*args, *kwargs.values()))]
        if func.is_view or not any(map(_is_worthless, inputs)):
            return func(*args, **kwargs)
        is_large = any(tensor.numel() >= LARGE for tensor in inputs) and func.namespace == "aten"
        results = self._left_out(func, args, kwargs, inputs[0].device) if is_large else NotImplemented
        if results is NotImplemented:
            results = func(*args, **kwargs)
        for tensor in _tensors_in((results, *args[: func._schema.is_mutable])):
            _mark(tensor)
        return results

    def _left_out(self, func: Any, args: Any, kwargs: Any, device: torch.device) -> Any:
        """What stands for the results of an operation; NotImplemented if it has to be computed."""
        if func._schema.is_mutable:
            is_in_place = func._schema.arguments[0].alias_info is not None and torch.Tag.inplace_view not in func.tags
            if not is_in_place or not all(target.is_floating_point() for target in _tensors_in(args[:1])):
                return NotImplemented
            return args[0] if func._schema.returns else None
        key = func, _form_of(args), _form_of(tuple(kwargs.items()))
        if key not in self._forms:
            self._forms[key] = _forms_of_results(func, args, kwargs)
        if (forms := self._forms[key]) is None:
            return NotImplemented
        return tree_map(lambda meta: _zeros(meta, kwargs.get("device") or device), forms)


def worthless_like(tensor: torch.Tensor) -> torch.Tensor:
    """Zeros, on which large operations are left out."""
    zeros = _zeros(torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta"), tensor.device)
    _mark(zeros)
    return zeros


def _tensors_in(values: Iterable[Any]) -> Iterator[torch.Tensor]:
    for value in values:
        if isinstance(value, torch.Tensor):
            if value.layout is torch.strided:
                yield value
        elif isinstance(value, list | tuple):
            yield from _tensors_in(value)


def _is_worthless(tensor: torch.Tensor) -> bool:
    return hasattr(tensor.untyped_storage(), WORTHLESS)


def _mark(tensor: torch.Tensor) -> None:
    setattr(tensor.untyped_storage(), WORTHLESS, True)


def _form_of(value: Any) -> Any:
    """What decides the shapes of results. Floats don't, and would be others in each step."""
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride() if value.layout is torch.strided else None, value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_form_of, value))
    return float if type(value) is float else value


def _forms_of_results(func: Any, args: Any, kwargs: Any) -> Any:
    """Results without data; None if they depend on values, or are no floats, by which scripts decide and index."""

    def without_data(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
        return torch.device("meta") if isinstance(value, torch.device) else value

    try:
        results = func(*tree_map(without_data, args), **tree_map(without_data, kwargs))
    except Exception:  # torch raises several kinds
        return None
    return results if any(tensor.is_floating_point() for tensor in _tensors_in([results])) else None


def _zeros(meta: Any, device: torch.device) -> Any:
    if not isinstance(meta, torch.Tensor):
        return meta
    size = meta.untyped_storage().nbytes()
    if device.type != "cpu" or not math.prod(meta.shape):
        memory = torch.zeros(size, dtype=torch.uint8, device=device)
    else:
        memory = torch.from_numpy(np.zeros(size, np.uint8))  # whose pages the kernel makes when they are written
    empty = torch.empty(0, dtype=meta.dtype, device=device)
    return empty.set_(memory.untyped_storage(), meta.storage_offset(), meta.shape, meta.stride())
