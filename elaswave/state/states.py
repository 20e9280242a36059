"""States of objects as simpler values: to store them for `torch.load`, and to send them to others without pickle."""

import base64
import copy
import json
import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from enum import Enum
from pathlib import PosixPath
from typing import Any

import numpy as np
import torch

from elaswave.base.device import CPU, bring
from elaswave.errors import ConfigError, ProtocolError
from elaswave.links.group import Group

SKELETON_BYTES_MAX = 64 << 20
MESSAGE_BYTES = 1 << 20  # tensors are sent together up to this size
KIND, BODY = "elaswave.kind", "body"  # keys of a dict that stands for a value of another type
FACTORIES = {one.__name__: one for one in (bool, int, float, str, list, dict, set)}  # of a defaultdict
SIMPLE = (bool, int, float, str)


def _of_array(array: np.ndarray) -> list[Any]:
    if array.dtype.hasobject:
        raise TypeError("an array of objects")
    order = "F" if array.flags.fnc else "C"  # sums over an array depend on it
    flat = np.require(array.reshape(-1, order=order), requirements=["C", "W"])
    return [np.lib.format.dtype_to_descr(array.dtype), array.shape, order, torch.from_numpy(flat.view(np.uint8))]


def _to_array(descr: Any, shape: Sequence[int], order: Any, data: torch.Tensor) -> np.ndarray:
    return data.numpy().copy().view(_dtype(descr)).reshape(shape, order=order)


def _dtype(descr: Any) -> np.dtype:
    return np.dtype(descr if isinstance(descr, str) else [tuple(field) for field in descr])


def _to_member(module: str, path: str, name: str) -> Enum:
    """A member of an enumeration that this process knows: nothing is imported for a state."""
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    if not (isinstance(found, type) and issubclass(found, Enum)):
        raise ConfigError("job.keep", f"{module}.{path}", "is an enumeration in the state, which this script lacks")
    return found[name]


def _of_sparse(tensor: torch.Tensor) -> list[Any]:
    if tensor.layout is not torch.sparse_coo:
        raise TypeError(f"a tensor with the layout {tensor.layout}")
    return [tensor._indices(), tensor._values(), list(tensor.shape), tensor.is_coalesced()]


def _to_sparse(indices: torch.Tensor, values: torch.Tensor, shape: list[int], is_coalesced: Any) -> torch.Tensor:
    return torch.sparse_coo_tensor(indices, values, shape, is_coalesced=is_coalesced, check_invariants=True)


FORMS: dict[str, tuple[type, Callable[[Any], Sequence[Any]], Callable[..., Any]]] = {
    "array": (np.ndarray, _of_array, _to_array),
    "number": (
        np.generic,
        lambda it: [np.lib.format.dtype_to_descr(it.dtype), it.tobytes().hex()],
        lambda descr, data: np.frombuffer(bytes.fromhex(data), _dtype(descr))[0],
    ),
    "sparse": (torch.Tensor, _of_sparse, _to_sparse),
    "enum": (Enum, lambda it: [type(it).__module__, type(it).__qualname__, it.name], _to_member),
    "complex": (complex, lambda it: [it.real, it.imag], complex),
    "bytes": (bytes, lambda it: [it.hex()], bytes.fromhex),
    "bytearray": (bytearray, lambda it: [it.hex()], bytearray.fromhex),
    "set": (set, lambda it: [list(it)], set),
    "frozenset": (frozenset, lambda it: [list(it)], frozenset),
    "deque": (deque, lambda it: [list(it), it.maxlen], deque),
    "size": (torch.Size, lambda it: [list(it)], torch.Size),
    "dtype": (torch.dtype, lambda it: [str(it).removeprefix("torch.")], lambda name: getattr(torch, name)),
    "device": (torch.device, lambda it: [str(it)], torch.device),
    "range": (range, lambda it: [it.start, it.stop, it.step], range),
    "slice": (slice, lambda it: [it.start, it.stop, it.step], slice),
    "path": (PosixPath, lambda it: [str(it)], PosixPath),
    "date": (date, lambda it: [it.isoformat()], date.fromisoformat),
    "datetime": (datetime, lambda it: [it.isoformat()], datetime.fromisoformat),
    "timedelta": (timedelta, lambda it: [it.days, it.seconds, it.microseconds], timedelta),
    "counter": (Counter, lambda it: [dict(it)], Counter),
    "defaultdict": (
        defaultdict,
        lambda it: [getattr(it.default_factory, "__name__", ""), dict(it)],
        lambda name, found: defaultdict(FACTORIES.get(name), found),
    ),
    "dict": (type(None), lambda it: [list(it.items())], dict),  # chosen for dicts whose keys are not simple
}
"""By name: a type, a function that returns simpler values for one of its values, and the function that takes these."""
NAMES = {kind: name for name, (kind, *_) in FORMS.items()}
BASES = np.generic, Enum, torch.Tensor  # their values may be of derived types


def storable(value: Any, name: str = "state") -> Any:
    """The same value, made of tensors, numbers, strings, lists, tuples and dicts: `torch.load` reads these safely.

    Refuses types that are not in `FORMS`; `name`: of the value, for messages.
    """
    trail = list[Any]()
    try:
        return _storable(value, trail)
    except TypeError as error:
        place = name + "".join(f"[{key!r}]" for key in trail)
        why = f"{error} can't be sent to other workers or stored: keep numbers, strings, tensors, lists, dicts of them"
        raise ConfigError("job.keep", place, why) from None


def is_storable(value: Any) -> bool:
    try:
        storable(value)
    except ConfigError:
        return False
    return True


def _storable(value: Any, trail: list[Any]) -> Any:
    if value is None or type(value) in SIMPLE:
        return value
    if isinstance(value, torch.Tensor) and value.layout is torch.strided:
        return value.detach()
    name = NAMES.get(next((base for base in BASES if isinstance(value, base)), type(value)))
    if name is None and isinstance(value, dict) and not all(type(key) in SIMPLE and key != KIND for key in value):
        name = "dict"
    if name is not None:
        return {KIND: name, BODY: [_storable(one, trail) for one in FORMS[name][1](value)]}
    if isinstance(value, dict):
        found = OrderedDict() if type(value) is OrderedDict else dict[Any, Any]()
        found.update((key, _inner(one, key, trail)) for key, one in value.items())
        if isinstance(found, OrderedDict):  # of a module, which keeps versions in an attribute
            vars(found).update(_storable(vars(value), trail))
        return found
    if isinstance(value, list | tuple):
        found = [_inner(one, index, trail) for index, one in enumerate(value)]
        return found if isinstance(value, list) else tuple(found)
    for kind in SIMPLE:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"{type(value).__module__}.{type(value).__qualname__}")


def _inner(value: Any, key: Any, trail: list[Any]) -> Any:
    trail.append(key)
    found = _storable(value, trail)
    trail.pop()
    return found


def from_storable(value: Any) -> Any:
    """The inverse of `storable`."""
    if isinstance(value, dict) and KIND in value:
        return FORMS[value[KIND]][2](*from_storable(value[BODY]))
    return map_items(value, from_storable)


def map_items(value: Any, of: Callable[[Any], Any]) -> Any:
    """A dict, list or tuple like this one, with the results of a function for its values; any other value as it is."""
    if type(value) in (list, tuple):
        return type(value)(map(of, value))
    if not isinstance(value, dict):
        return value
    found = copy.copy(value)
    for key, one in value.items():
        found[key] = of(one)
    return found


ROWS = "elaswave.rows"  # begins the tuple that marks the place of a tensor of which each worker has some rows
WHOLE = -1


@dataclass(frozen=True, slots=True)
class Leaf:
    """A tensor of which each worker has some rows."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    partners: int = 1  # workers that compute a layer together
    # the dimension that they have divided before rows are cut; WHOLE if each has all, None if it isn't on their mesh
    along: int | None = None

    @property
    def is_divided(self) -> bool:
        return self.partners > 1 and self.along not in (None, WHOLE)

    @property
    def part(self) -> tuple[int, ...]:
        """The shape of what one partner has."""
        return tuple(size // self.partners if axis == self.along else size for axis, size in enumerate(self.shape))

    @property
    def row_bytes(self) -> int:
        return math.prod(self.part[1:]) * self.dtype.itemsize

    @property
    def size(self) -> int:
        """Bytes of what one partner has."""
        return self.part[0] * self.row_bytes

    def mark(self, number: int) -> tuple[Any, ...]:
        """What takes the tensor's place in a state."""
        more = (self.partners, self.along) if self.partners > 1 else ()
        return ROWS, number, [*self.shape], str(self.dtype).removeprefix("torch."), *more


def replace_marks(state: Any, make: Callable[[int, Leaf], Any]) -> Any:
    """A copy of a state in which `make` has replaced the marks, given their number."""
    if type(state) is tuple and state[:1] == (ROWS,):
        _, number, shape, kind, *more = state
        return make(number, Leaf(tuple(shape), getattr(torch, kind), *more))
    found = map_items(state, lambda one: replace_marks(one, make))
    return copy_state(state, torch.Tensor.clone) if found is state else found


def marked_leaves(state: Any) -> tuple[Leaf, ...]:
    found = dict[int, Leaf]()
    replace_marks(state, found.__setitem__)
    return tuple(found[number] for number in sorted(found))


def pack(value: Any, tensors: list[torch.Tensor]) -> list[Any]:
    """Encode a value as JSON; its tensors are appended to a list."""
    return _pack(storable(value), tensors)


def _pack(value: Any, tensors: list[torch.Tensor]) -> list[Any]:
    if isinstance(value, torch.Tensor):
        is_dense = value.is_contiguous() or torch.empty_like(value, device="meta").stride() == value.stride()
        tensors.append(value if is_dense else value.contiguous())
        kind = str(value.dtype).removeprefix("torch.")
        shape = list(value.shape)
        stride = list(tensors[-1].stride())
        return ["tensor", kind, shape, stride, not value.is_cpu]
    if isinstance(value, dict):
        attributes = _pack(vars(value), tensors) if type(value) is OrderedDict else None
        return ["dict", [[key, _pack(one, tensors)] for key, one in value.items()], attributes]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", [_pack(one, tensors) for one in value]]
    return ["value", value]


def unpack(value: Any, tensors: list[torch.Tensor]) -> Any:
    """The inverse of `pack`; removes tensors from the start of the list."""
    return from_storable(_unpack(value, lambda *_: tensors.pop(0)))


def _unpack(value: Any, tensor_of: Callable[..., torch.Tensor]) -> Any:
    kind, body, *more = value
    if kind == "tensor":
        return tensor_of(body, *more)
    if kind == "dict":
        found = dict[Any, Any]() if more[0] is None else OrderedDict()
        if isinstance(found, OrderedDict):
            vars(found).update(_unpack(more[0], tensor_of))
        found.update((key, _unpack(one, tensor_of)) for key, one in body)
        return found
    if kind in ("list", "tuple"):
        found = [_unpack(one, tensor_of) for one in body]
        return found if kind == "list" else tuple(found)
    return body


def _rooms(skeleton: Any) -> list[tuple[torch.Tensor, bool]]:
    """Memory for the tensors of a packed value, and whether they were on a device."""
    found = list[tuple[torch.Tensor, bool]]()

    def make(kind: str, shape: list[int], stride: list[int], there: bool) -> torch.Tensor:
        found.append((torch.empty_strided(shape, stride, dtype=getattr(torch, kind)), there))
        return found[-1][0]

    _unpack(skeleton, make)
    return found


def _memory(tensor: torch.Tensor) -> torch.Tensor:
    """The elements of a tensor without gaps, in the order in which they lie in memory."""
    return tensor.as_strided((tensor.numel(),), (1,))


def broadcast(group: Group, value: Any, source: int, device: torch.device = CPU) -> Any:
    """Send the value of member `source` to all; tensors on a device there come to `device`. Raises PeerLost."""
    if group.size == 1:
        return value
    tensors = list[torch.Tensor]()
    rooms = list[tuple[torch.Tensor, bool]]()
    size = torch.zeros(1, dtype=torch.int64)
    data = torch.empty(0, dtype=torch.uint8)
    if group.rank == source:
        data = torch.frombuffer(bytearray(json.dumps(pack(value, tensors)).encode()), dtype=torch.uint8)
        size[0] = len(data)
    group.broadcast(size, source)
    if not 0 < int(size) <= SKELETON_BYTES_MAX:
        raise ProtocolError(f"a member sent a state of {int(size)} bytes beside its tensors")
    if group.rank != source:
        data = torch.empty(int(size), dtype=torch.uint8)
    group.broadcast(data, source)
    skeleton = json.loads(data.numpy().tobytes())
    if group.rank != source:
        rooms = _rooms(skeleton)
        tensors = [room for room, _ in rooms]
    for some in _messages(tensors):
        near = group.mesh.read(some)
        message = near[0] if len(near) == 1 else torch.cat(near)
        group.broadcast(message, source)
        if group.rank != source and len(near) > 1:
            torch._foreach_copy_(near, list(message.split([len(one) for one in near])))
    if group.rank == source:
        return value
    return unpack(skeleton, [bring(room, device) if there else room for room, there in rooms])


def _messages(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """The bytes of tensors, where small ones travel together."""
    some = list[torch.Tensor]()
    size = 0
    for one in tensors:
        if some and size + one.nbytes > MESSAGE_BYTES:
            yield some
            some = []
            size = 0
        if one.numel():
            some.append(_memory(one).view(torch.uint8))
            size += one.nbytes
    if some:
        yield some


def as_text(value: Any, size: int) -> str | None:
    """Encode a value as text for `from_text`; None when that is longer than `size`, or `pack` refuses the value."""
    tensors: list[torch.Tensor] = []
    try:
        skeleton = pack(value, tensors)
    except ConfigError:
        return None
    if sum(one.nbytes for one in tensors) > size:
        return None
    data = [_memory(one).cpu().view(torch.uint8).numpy().tobytes() for one in tensors]
    text = json.dumps([skeleton, [base64.b64encode(one).decode() for one in data]])
    return text if len(text) <= size else None


def as_text_or_shapes(value: Any, size: int) -> str | None:
    """As `as_text`; of a longer value, `from_text` gives zeros in the place of its tensors and arrays."""
    if (text := as_text(value, size)) is not None or not is_storable(value):
        return text
    text = json.dumps([pack(value, []), None])
    return text if len(text) <= SKELETON_BYTES_MAX else None


def from_text(text: str, device: torch.device = CPU) -> Any:
    """Tensors that were on a device come to this one."""
    skeleton, data = json.loads(text)
    rooms = _rooms(skeleton)
    for number, (room, _) in enumerate(rooms):
        memory = _memory(room).view(torch.uint8).numpy()
        memory[:] = 0 if data is None else np.frombuffer(base64.b64decode(data[number]), np.uint8)
    return unpack(skeleton, [bring(room, device) if there else room for room, there in rooms])


def copy_state(value: Any, copy_of: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """A copy of a state, which later changes of the state don't affect; `copy_of` copies a tensor."""
    if isinstance(value, torch.Tensor):
        return copy_of(value.detach() if value.requires_grad else value)
    found = map_items(value, lambda one: copy_state(one, copy_of))
    return copy.deepcopy(value) if found is value else found


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor in host memory: itself, or a copy of one on a device."""
    return tensor.cpu()
