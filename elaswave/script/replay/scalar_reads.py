"""Records what `item()`, `if tensor:` and similar reads of tensors return, so that a replay takes the same branches.

Workers note them by call site. A process that replays steps has untrained weights, so it gets the
noted numbers at the same call sites, and decides as the others did.
"""

import base64
import json
import linecache
import sys
import threading
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from functools import wraps
from types import CodeType, FrameType
from typing import Any

import numpy as np
import torch

from elaswave.base.patches import Patch

TENSOR_READS = Patch(
    name="tensor-reads",
    replaces=(
        "torch:Tensor.item",
        "torch:Tensor.tolist",
        "torch:Tensor.numpy",
        "torch:Tensor.__float__",
        "torch:Tensor.__int__",
        "torch:Tensor.__bool__",
        "torch:Tensor.__index__",
    ),
    reason="A replay has untrained weights, and must take the branches that the workers took.",
    tested="torch",
    switch="`elasticity.script_state=off` or `explicit`.",
)

METHODS = tuple(target.rpartition(".")[2] for target in TENSOR_READS.replaces)
DEPTH = 6  # callers that make up a call site: a library asks for all its numbers in one line
ELEMENTS_MAX = 1 << 18  # that are noted between two events; a new worker computes further ones itself
DEVICE_MESHES = "torch.distributed.device_mesh"  # reads from tensors where this very worker is among the others
Noted = Mapping[str, list[Any]]  # values by call site, in the order in which they were given


class ScalarReadReplay:
    """Records the values that the script reads from tensors, or returns the recorded ones in a replay of earlier steps.

    Attributes:
        is_active: the script's code runs, outside of the loop over batches, where each worker has other numbers.
        noted: by call site, the numbers since the last `take_noted`.
        on_guess: called before a replay gives the script a result of its own, as the journal has none.
    """

    def __init__(self) -> None:
        """Start an empty record of what `item()`, `bool()` and similar reads of tensors return, by call site.

        A new worker replays earlier steps with untrained weights. It gets the recorded values, so that its script takes
        the same branches.
        """
        self.is_active = False
        self.noted: dict[str, list[Any]] = {}
        self.on_guess: Callable[[], None] = lambda: None
        self._elements_left = ELEMENTS_MAX
        self._given: dict[str, deque[Any]] | None = None
        self._thread = threading.main_thread().ident

    def take_noted(self) -> Noted:
        """Return the results of `item()` and similar reads of tensors since the last call, and start a new record."""
        noted = self.noted
        self.noted = {}
        self._elements_left = ELEMENTS_MAX
        return noted

    def give(self, noted: Noted | None) -> None:
        """Make reads of tensors, such as `item()`, return the `noted` numbers of another worker, for a replay.

        With None they return their own values, which are noted.
        """
        self._given = None if noted is None else {call_site: deque(values) for call_site, values in noted.items()}

    def ask(self, tensor: torch.Tensor, caller: FrameType, compute: Callable[[], Any]) -> Any:
        """Read a tensor, as by `item()`: return the call site's next recorded value in a replay, or else `compute()`.

        Outside of a replay, the computed result is noted.
        """
        if threading.get_ident() != self._thread or caller.f_globals.get("__name__") == DEVICE_MESHES:
            return compute()
        self.is_active = False  # a subclass or mode of torch calls the method again
        try:
            if self._given is not None:
                waiting = self._given.get(call_site_of(caller))
                if not waiting:
                    self.on_guess()
                return _decoded(waiting.popleft(), compute) if waiting else compute()
            value = compute()
            if type(value) is not complex and tensor.numel() <= self._elements_left:
                self._elements_left -= max(1, tensor.numel())
                self.noted.setdefault(call_site_of(caller), []).append(_encoded(value))
            return value
        finally:
            self.is_active = True


def _encoded(value: Any) -> Any:
    """Return a tensor's value in a form for JSON, as a copy, since the script may change its list or array."""
    if isinstance(value, np.ndarray):
        return [value.dtype.str, value.shape, base64.b64encode(value.tobytes()).decode()]
    return json.dumps(value, default=str) if isinstance(value, list) else value


def _decoded(noted: Any, compute: Callable[[], Any]) -> Any:
    """Decode the recorded result of a tensor read. If the tensor's own array is equal, return that one."""
    if not isinstance(noted, list):
        return json.loads(noted) if isinstance(noted, str) else noted
    dtype, shape, data = noted
    array = np.frombuffer(base64.b64decode(data), dtype).reshape(shape)
    present = compute()  # preferred, as it shares memory with its tensor, and the script may write to it
    return present if present.shape == array.shape and present.tobytes() == array.tobytes() else array.copy()


_lines: dict[tuple[int, int], tuple[CodeType, int]] = {}  # the code keeps its id from being used again


def call_site_of(frame: FrameType | None) -> str:
    """Return a digest of the lines that a frame and its nearest callers are running.

    It uses the text of the lines and not their numbers, as a script may be edited before its run is resumed.
    """
    call_site = 0
    for _ in range(DEPTH):
        if frame is None:
            break
        code = frame.f_code
        instruction = id(code), frame.f_lasti
        if instruction not in _lines:
            line = linecache.getline(code.co_filename, frame.f_lineno or 0).strip()
            _lines[instruction] = code, zlib.crc32(f"{code.co_name} {line}".encode(errors="replace"))
        _, line_digest = _lines[instruction]
        call_site = (31 * call_site + line_digest) & 0xFFFFFFFF
        frame = None if code.co_name == "<module>" else frame.f_back
    return f"{call_site:x}"


_active: ScalarReadReplay | None = None
_is_installed = False


def activate(numbers: ScalarReadReplay | None) -> None:
    """Route the reads of all tensors, such as `item()`, through `numbers`; None ends that."""
    global _active, _is_installed
    _active = numbers
    if numbers is not None and not _is_installed:
        TENSOR_READS.check()
        _is_installed = True
        for name in METHODS:
            setattr(torch.Tensor, name, _intercepted(getattr(torch.Tensor, name)))


def _intercepted(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of `Tensor` such as `item`, so that its results are recorded, or replaced by those in a replay."""
    warns_of_gradients = method.__name__ in ("__float__", "__int__")

    @wraps(method)
    def ask(tensor: torch.Tensor, **options: Any) -> Any:
        if warns_of_gradients and tensor.requires_grad:
            tensor = tensor.detach()  # torch's warning would name this line, and not the script's
        numbers = _active
        if numbers is None or not numbers.is_active or torch.compiler.is_compiling():
            return method(tensor, **options)
        return numbers.ask(tensor, sys._getframe(1), lambda: method(tensor, **options))

    return ask
