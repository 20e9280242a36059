"""Reads pickles of peers and of stored files, without calling what their writer has chosen.

It makes only plain values, errors, torch's records, and classes given to `torch.serialization.add_safe_globals`.
"""

import dataclasses
import io
import pickle
import sys
from enum import Enum
from pathlib import PurePosixPath
from typing import Any

import torch
from torch.distributed import distributed_c10d

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic

PEER_OBJECTS = Patch(
    name="peer-objects",
    replaces=("torch.distributed.distributed_c10d:_unpickler",),
    reason="torch would run any code in the objects that other workers send, as in `all_gather_object` and `dcp.save`.",
    tested="torch",
    switch="None; `torch.serialization.add_safe_globals` allows further classes.",
)

PLAIN = {
    "builtins": (
        *("set", "frozenset", "slice", "range", "complex", "bytes", "bytearray", "list", "dict", "frozendict"),
        *("int", "float"),
    ),
    "collections": ("OrderedDict", "defaultdict", "Counter", "deque"),
    "numpy": ("dtype", "ndarray"),
    "numpy.core.multiarray": ("_reconstruct", "scalar"),
    "numpy._core.multiarray": ("_reconstruct", "scalar"),
    "numpy._core.numeric": ("_frombuffer",),
    "torch": ("Size", "device"),
    "torch._utils": ("_rebuild_tensor_v2", "_rebuild_tensor_v3"),
    "torch.serialization": ("_get_layout",),
    "traceback": ("StackSummary", "FrameSummary"),  # a distributed checkpoint sends its errors
}
"""By module, the functions and classes that only make a value."""
REFUSAL = (
    "would be unpickled from another worker or a checkpoint, which could run any code",
    "use tensors, arrays, numbers and strings, or allow it with torch.serialization.add_safe_globals",
)


class RestrictedUnpickler(pickle.Unpickler):
    """An unpickler for plain values, errors, and torch's records, such as a checkpoint's plans. It imports nothing."""

    def find_class(self, module: str, name: str, /) -> Any:
        """Return an already imported global if it is on the allowlist; otherwise raise NotElastic."""
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            return _load_storage
        if (definition := allowed_global(module, name)) is None:
            raise refusal_of(f"{module}.{name}")
        return definition


def restrict_peers() -> None:
    """Let torch's collectives of objects use the restricted unpickler from now on."""
    PEER_OBJECTS.check()
    distributed_c10d._unpickler = RestrictedUnpickler  # type: ignore[assignment]


def allowed_global(module: str, name: str) -> Any:
    """Return the imported function or class that a pickle names; None if it may not be unpickled."""
    definition = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return definition if name in PLAIN.get(module, ()) or _is_allowed(definition) else None


def refusal_of(name: str) -> NotElastic:
    return NotElastic("an object", name, *REFUSAL)


class _StorageUnpickler(pickle.Unpickler):
    """Reads the pickles before a storage's bytes, with a dtype in place of the storage's class."""

    def find_class(self, module: str, name: str, /) -> torch.dtype:
        if module not in ("torch", "torch.storage") or not name.endswith("Storage"):
            raise refusal_of(f"{module}.{name}")
        return torch.uint8 if name == "UntypedStorage" else torch.serialization.StorageType(name).dtype

    def persistent_load(self, description: Any, /) -> Any:
        return description


def _load_storage(data: bytes) -> torch.TypedStorage:
    """Return the storage of a pickled tensor. It is in a format that `torch.load` reads only without restrictions."""
    file = io.BytesIO(data)
    _magic, _version, _system, description, _keys = (_StorageUnpickler(file).load() for _ in range(5))
    _, dtype, _key, location, count, _view = description
    content = file.read()[8:]  # after the count, which is repeated
    if len(content) != count * dtype.itemsize:
        raise pickle.UnpicklingError(f"a tensor of {count} elements of {dtype} has {len(content)} bytes")
    storage = torch.UntypedStorage.from_buffer(content, dtype=torch.uint8) if content else torch.UntypedStorage()
    restored = torch.serialization.default_restore_location(storage, location)
    return torch.TypedStorage(wrap_storage=restored, dtype=dtype, _internal=True)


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
