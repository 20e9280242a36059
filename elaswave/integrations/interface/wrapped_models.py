"""`model.module` of a model that DDP, FSDP or DeepSpeed would have wrapped.

No model is wrapped here, so its class, its attributes and the keys of its state stay its own. Code that reads
`model.module` gets the model. Code that asks with `hasattr` or `getattr` learns that there is no wrapper: it then takes
the model as it is, removes no prefix from keys, and comes to an end when it unwraps in a loop.

That also holds for the Trainer's `model_wrapped` and Lightning's `trainer.model`.
"""

import dis
import os
import sys
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any
from weakref import WeakSet

import torch
from torch import nn

from elaswave.base.patches import Patch
from elaswave.base.user_code import behind_relays, is_user_code
from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched

WRAPPED_MODELS = Patch(
    name="wrapped-models",
    reads=("sys:_getframe",),
    reason=(
        "Scripts read `model.module`, as DDP would have wrapped the model. The model's class gets that attribute for "
        "prepared models. The calling instruction tells a read from `hasattr`, which finds no wrapper."
    ),
    tested="python",
    switch="`ELASWAVE_OWN_PROCESSES=1`: an unedited script keeps its processes, and its framework wraps the model.",
)

NAME = "module"
AMBIGUOUS = (
    "is the model's own submodule here, but under torchrun it is the whole model if that was prepared",
    "give the submodule another name, or read it in a method of the model",
)

_wrapped = WeakSet[nn.Module]()


class _ModuleOfWrapper:
    """The descriptor in a model's class that answers `model.module` for prepared models.

    Copies and pickles of the model are not prepared, and so lack the attribute.
    """

    def __get__(self, model: Any, _: type | None = None) -> Any:
        """Return a prepared model itself where code reads `model.module`, but not for `hasattr` or `getattr`.

        A real submodule of that name wins. If the script reads that one, it is refused, as under DDP
        it would have got the whole model.
        """
        if model is None:
            raise AttributeError(NAME)
        submodule = model._modules.get(NAME)
        if submodule is not None and torch.compiler.is_compiling():
            return submodule
        if model not in _wrapped:
            raise AttributeError(NAME)  # torch then looks among the submodules
        frame = behind_relays(sys._getframe(1), _is_forwarding)
        if submodule is None and _reads_attribute(frame.f_code, frame.f_lasti):
            return model
        if submodule is not None and is_user_code(frame.f_code.co_filename) and not _is_method(frame, type(model)):
            place = f"at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            raise NotElastic("model.module", place, *AMBIGUOUS)
        raise AttributeError(NAME)


def offer_module(model: nn.Module, *, replaces_model: bool = True) -> None:
    """Let `model.module` be the model, unless it has a submodule of that name.

    With `replaces_model`, the script would get the wrapper in place of its model, so that name may mean either.
    """
    WRAPPED_MODELS.check()
    is_trained = any(parameter.requires_grad for parameter in model.parameters())
    if NAME in model._modules and not (replaces_model and is_trained and launched.initial_workers() > 1):
        return
    if not any(NAME in vars(base) for base in type(model).__mro__):
        setattr(type(model), NAME, _ModuleOfWrapper())
    _wrapped.add(model)


def _is_forwarding(frame: FrameType) -> bool:
    """Return whether a frame is a `__getattr__`, by which a compiled model passes on names that it doesn't know."""
    return frame.f_code.co_name == "__getattr__"


@lru_cache(maxsize=256)
def _reads_attribute(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at this offset reads `.module` directly, unlike `hasattr` or `getattr`."""
    instruction = next(instruction for instruction in dis.get_instructions(code) if instruction.offset == offset)
    return instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and instruction.argval == NAME


def _is_method(frame: FrameType, kind: type) -> bool:
    return frame.f_code.co_qualname.startswith(tuple(f"{base.__qualname__}." for base in kind.__mro__))
