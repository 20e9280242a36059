"""Reads what torch pickles between the workers of a sharded model, without calling what the sender has chosen.

Under the Trainer, Accelerate, Lightning and Fabric, collectives pickle nothing. There, `dcp` and `recv_object_list`
unpickle only plain values, errors, torch's plans, and classes given to `torch.serialization.add_safe_globals`. The
Trainer's sharded checkpoints use none of these calls.
"""

import dataclasses
import io
import pickle
import sys
from enum import Enum
from pathlib import PurePosixPath
from typing import Any

import torch

from elaswave.errors import NotElastic

PLAIN = {
    "builtins": ("set", "frozenset", "slice", "range", "complex", "bytearray", "list", "dict", "int", "float"),
    "collections": ("OrderedDict", "defaultdict", "Counter", "deque"),
    "numpy": ("dtype", "ndarray"),
    "numpy.core.multiarray": ("_reconstruct", "scalar"),
    "numpy._core.multiarray": ("_reconstruct", "scalar"),
    "torch": ("Size", "device"),
    "torch._utils": ("_rebuild_tensor_v2",),
    "torch.serialization": ("_get_layout",),
    "traceback": ("StackSummary", "FrameSummary"),  # a distributed checkpoint sends its errors
}
"""By module, the functions and classes that only make a value."""
REFUSAL = (
    "would be unpickled from another worker",
    "send tensors, arrays, numbers and strings, or allow it with torch.serialization.add_safe_globals",
)


class PeerUnpickler(pickle.Unpickler):
    """An unpickler for plain values, errors, and torch's records, such as a checkpoint's plans. It imports nothing."""

    def find_class(self, module: str, name: str, /) -> Any:
        """Return an already imported global if it is on the allowlist; otherwise raise NotElastic."""
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            return _load_storage
        definition = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        if definition is None or not (name in PLAIN.get(module, ()) or _is_allowed(definition)):
            raise NotElastic("an object", f"{module}.{name}", *REFUSAL)
        return definition


def _load_storage(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), weights_only=True)


def _is_allowed(definition: Any) -> bool:
    """Return whether a global may be unpickled: a dtype, safe global, error, path or torch checkpoint record."""
    if isinstance(definition, torch.dtype) or any(
        definition is safe for safe in torch.serialization.get_safe_globals()
    ):
        return True
    if not isinstance(definition, type):
        return False
    is_record = dataclasses.is_dataclass(definition) or issubclass(definition, Enum | tuple)
    is_of_torch = definition.__module__.startswith(
        ("torch.distributed.checkpoint.", "torch.distributed._state_dict_utils")
    )
    return (is_record and is_of_torch) or issubclass(definition, BaseException | PurePosixPath)
