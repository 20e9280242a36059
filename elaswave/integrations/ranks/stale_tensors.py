"""Finds out whether a replacement's script makes a result of tensors that its rank didn't have at that line.

While it repeats the lines behind `backward`, a replacement may have the survivors' newer gradients and weights, or the
large outputs of another batch. Most scripts only clip, update or drop these, which leaves no trace.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from types import FrameType
from typing import Any, override

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from elaswave.base.user_code import behind_relays
from elaswave.core.wrong_results import note_left_out
from elaswave.script.assigned import assigned
from elaswave.script.replay import scalar_reads

WRONG = (
    "the new rank {rank} has computed {what} in step {step} without the failed worker's {lacking}, so that may be "
    "wrong; see docs/replacements.md#a-ranks-own-variables"
)
# `bool` gives no result, and mostly asks whether gradients are finite.
READS = {*scalar_reads.METHODS, "__array__", "__format__", "__repr__"} - {"__bool__"}
RELAYS = ("torch.overrides", "torch._tensor", scalar_reads.__name__, __name__)
DISCARDING = ("elaswave.", "torch.amp.", "torch.optim.")  # what these make of a number is replaced at the join


class StaleTensors(TorchFunctionMode):
    """Follows stale tensors through torch's functions, and gives the job the status 1 if one becomes a result."""

    def __init__(self, rank: int = 0, step: int = 0) -> None:
        super().__init__()
        self._place = {"rank": rank, "step": step}
        self._lacking = WeakIdKeyDictionary()  # by tensor, what this process would need for its true value
        self._watch = ExitStack()
        self._is_stopped = False
        self._is_in_function = False  # torch has then taken this mode off its stack, and will put it back

    def mark(self, tensors: Iterable[Any], lacking: str) -> None:
        """Count these as stale, and with them all that is computed from them until `stop`."""
        was_empty = not self._lacking
        self._lacking.update((tensor, lacking) for tensor in tensors if isinstance(tensor, torch.Tensor))
        if was_empty and self._lacking:
            self._watch.enter_context(self)

    def stop(self) -> None:
        """Follow no further function. Within one, such as a collective, only a later call removes this mode."""
        self._is_stopped = True
        if not self._is_in_function:
            self._watch.close()

    def clear(self, tensors: Iterable[Any]) -> None:
        for tensor in filter(self.lacking_in, tensors):
            self._lacking.pop(tensor, None)

    def lacking_in(self, value: Any) -> str:
        """Return what this process lacks for the true value of a tensor, or of one in a list; empty if nothing."""
        tensors = (leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor))
        return next(filter(None, map(self._lacking.get, tensors)), "")

    def note_result(self, what: str, value: Any) -> None:
        if lacking := self.lacking_in(value):
            note_left_out(WRONG.format(what=what, lacking=lacking, **self._place))

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if torch.compiler.is_compiling():
            return func(*args, **kwargs or {})
        with assigned(self, _is_in_function=True):
            result = func(*args, **kwargs or {})
        if self._is_stopped or not (lacking := self.lacking_in([args, kwargs])):
            return result
        name = getattr(func, "__name__", "")
        self.mark(args[:1] if name == "__setitem__" else tree_leaves(result), lacking)
        caller = behind_relays(sys._getframe(), lambda frame: _module_of(frame) in RELAYS)
        if name in READS and not _module_of(caller).startswith(DISCARDING):
            self.note_result(f"a value at {caller.f_code.co_filename}:{caller.f_lineno}", args)
        return result


def _module_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "")
