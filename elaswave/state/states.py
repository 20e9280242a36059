"""Converts states of objects to simpler values, to store them for `torch.load` and to send them without pickle."""

import base64
import copy
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from enum import Enum
from functools import lru_cache
from itertools import accumulate, pairwise
from pathlib import PosixPath
from string.templatelib import Interpolation, Template
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device
from elaswave.base.lazy_imports import module_named
from elaswave.communicator import reports, tree
from elaswave.communicator.group import Group
from elaswave.communicator.spans import Spans
from elaswave.errors import ConfigError, ProtocolError

GatherBytes = Callable[[torch.Tensor, torch.Tensor, Spans], object]
"""A function that gathers bytes from all workers, with the arguments of `Group.all_gather`."""

SKELETON_BYTES_MAX = 64 << 20
MESSAGE_BYTES = 1 << 20  # tensors are sent together up to this size
KIND = "elaswave.kind"  # with `BODY`, the keys of a dict that stands for a value of another type
BODY = "body"
FACTORIES = {factory.__name__: factory for factory in (bool, int, float, str, list, dict, set)}  # of a defaultdict
SIMPLE = (bool, int, float, str)


def _array_parts(array: np.ndarray) -> list[Any]:
    """Split a numpy array into its dtype, shape, memory order and bytes, which `_build_array` joins again."""
    if array.dtype.hasobject:
        raise TypeError("an array of objects")
    order = "F" if array.flags.fnc else "C"  # sums over an array depend on it
    flat = np.require(array.reshape(-1, order=order), requirements=["C", "W"])
    return [np.lib.format.dtype_to_descr(array.dtype), array.shape, order, torch.from_numpy(flat.view(np.uint8))]


def _build_array(descr: Any, shape: Sequence[int], order: Any, data: torch.Tensor) -> np.ndarray:
    return data.numpy().copy().view(_dtype(descr)).reshape(shape, order=order)


def _dtype(descr: Any) -> np.dtype:
    return np.dtype(descr if isinstance(descr, str) else [tuple(field) for field in descr])


def _build_enum_member(module: str, path: str, name: str) -> Enum:
    """Return a member of an enumeration that this process has imported, or would import when it is used."""
    enum_class: Any = module_named(module)
    for part in path.split("."):
        enum_class = getattr(enum_class, part, None)
    if not (isinstance(enum_class, type) and issubclass(enum_class, Enum)):
        raise ConfigError("job.keep", f"{module}.{path}", "is an enumeration in the state, which this script lacks")
    return enum_class[name]


def _find_sentinel(module: str, name: str) -> sentinel | None:
    """Return the only sentinel of this name among the variables of its module and of that module's classes."""
    variables = [*getattr(module_named(module), "__dict__", {}).values()]
    attributes = [part for value in variables if issubclass(type(value), type) for part in [*vars(value).values()]]
    sentinels = {value for value in (*variables, *attributes) if type(value) is sentinel}
    matches = [value for value in sentinels if (value.__module__, value.__name__) == (module, name)]
    return matches[0] if len(matches) == 1 else None


@lru_cache(maxsize=256)
def _is_known_by_name(value: sentinel) -> bool:
    return _find_sentinel(value.__module__, value.__name__) is value


def _sentinel_parts(value: sentinel) -> list[Any]:
    if not _is_known_by_name(value):
        raise TypeError("a sentinel that no variable of its module names")
    return [value.__module__, value.__name__]


def _build_sentinel(module: str, name: str) -> sentinel:
    if (value := _find_sentinel(module, name)) is None:
        raise ConfigError("job.keep", f"{module}.{name}", "is a sentinel in the state, which this script lacks")
    return value


def _template_parts(template: Template) -> list[Any]:
    return [
        part if isinstance(part, str) else [part.value, part.expression, part.conversion, part.format_spec]
        for part in template
    ]


def _build_template(*parts: Any) -> Template:
    return Template(*(part if isinstance(part, str) else Interpolation(*part) for part in parts))


def _sparse_parts(tensor: torch.Tensor) -> list[Any]:
    if tensor.layout is not torch.sparse_coo:
        raise TypeError(f"a tensor with the layout {tensor.layout}")
    return [tensor._indices(), tensor._values(), list(tensor.shape), tensor.is_coalesced()]


def _build_sparse(indices: torch.Tensor, values: torch.Tensor, shape: list[int], is_coalesced: Any) -> torch.Tensor:
    return torch.sparse_coo_tensor(indices, values, shape, is_coalesced=is_coalesced, check_invariants=True)


class Codec(NamedTuple):
    """How the values of a type are stored and sent: `build(*parts_of(value))` is the value again."""

    kind: type
    parts_of: Callable[[Any], Sequence[Any]]
    build: Callable[..., Any]
    is_immutable: bool = False  # its values can't change, and hold nothing that can


CODECS = {
    "array": Codec(np.ndarray, _array_parts, _build_array),
    "number": Codec(
        np.generic,
        lambda value: [np.lib.format.dtype_to_descr(value.dtype), value.tobytes().hex()],
        lambda descr, data: np.frombuffer(bytes.fromhex(data), _dtype(descr))[0],
        is_immutable=True,
    ),
    "sparse": Codec(torch.Tensor, _sparse_parts, _build_sparse),
    "enum": Codec(
        Enum,
        lambda value: [type(value).__module__, type(value).__qualname__, value.name],
        _build_enum_member,
        is_immutable=True,
    ),
    "complex": Codec(complex, lambda value: [value.real, value.imag], complex, is_immutable=True),
    "bytes": Codec(bytes, lambda value: [value.hex()], bytes.fromhex, is_immutable=True),
    "bytearray": Codec(bytearray, lambda value: [value.hex()], bytearray.fromhex),
    "set": Codec(set, lambda value: [list(value)], set),
    "frozenset": Codec(frozenset, lambda value: [list(value)], frozenset),
    "frozendict": Codec(frozendict, lambda value: [dict(value)], frozendict),
    "sentinel": Codec(sentinel, _sentinel_parts, _build_sentinel),
    "template": Codec(Template, _template_parts, _build_template),
    "deque": Codec(deque, lambda value: [list(value), value.maxlen], deque),
    "size": Codec(torch.Size, lambda value: [list(value)], torch.Size, is_immutable=True),
    "dtype": Codec(
        torch.dtype,
        lambda value: [str(value).removeprefix("torch.")],
        lambda name: getattr(torch, name),
        is_immutable=True,
    ),
    "device": Codec(torch.device, lambda value: [str(value)], torch.device, is_immutable=True),
    "range": Codec(range, lambda value: [value.start, value.stop, value.step], range, is_immutable=True),
    "slice": Codec(slice, lambda value: [value.start, value.stop, value.step], slice, is_immutable=True),
    "path": Codec(PosixPath, lambda value: [str(value)], PosixPath, is_immutable=True),
    "date": Codec(date, lambda value: [value.isoformat()], date.fromisoformat, is_immutable=True),
    "datetime": Codec(datetime, lambda value: [value.isoformat()], datetime.fromisoformat, is_immutable=True),
    "timedelta": Codec(
        timedelta, lambda value: [value.days, value.seconds, value.microseconds], timedelta, is_immutable=True
    ),
    "counter": Codec(Counter, lambda value: [dict(value)], Counter),
    "defaultdict": Codec(
        defaultdict,
        lambda value: [getattr(value.default_factory, "__name__", ""), dict(value)],
        lambda name, entries: defaultdict(FACTORIES.get(name), entries),
    ),
    "dict": Codec(type(None), lambda value: [list(value.items())], dict),  # chosen for dicts whose keys are not simple
}
"""All types that count as data, beside `SIMPLE` ones, tensors, lists, tuples and dicts; the names are in files."""
CODEC_NAMES = {codec.kind: name for name, codec in CODECS.items()}
BASES = np.generic, Enum, torch.Tensor  # their values may be of derived types
IMMUTABLE_TYPES = frozenset({type(None), *SIMPLE, *(codec.kind for codec in CODECS.values() if codec.is_immutable)})
_IMMUTABLE_BASES = tuple(base for base in BASES if base in IMMUTABLE_TYPES)


def is_immutable(value: Any) -> bool:
    """Return whether a value is data that can't change, and holds nothing that can. No code of the value is run."""
    kind = type(value)
    if kind in IMMUTABLE_TYPES or issubclass(kind, _IMMUTABLE_BASES):
        return True
    if kind is tuple:
        return all(map(is_immutable, value))
    if kind is frozendict:
        return all(map(is_immutable, value.items()))
    if kind is Template:
        return is_immutable(value.values)
    return kind is sentinel and _is_known_by_name(value)


def storable(value: Any, name: str = "state") -> Any:
    """Convert a value to tensors, numbers, strings, lists, tuples and dicts, which `torch.load` reads safely.

    Refuses types that are not in `CODECS`; `name`: of the value, for messages.
    """
    key_path = list[Any]()
    try:
        return _storable(value, key_path)
    except TypeError as error:
        path = name + "".join(f"[{key!r}]" for key in key_path)
        why = f"{error} can't be sent to other workers or stored: keep numbers, strings, tensors, lists, dicts of them"
        raise ConfigError("job.keep", path, why) from None


def is_storable(value: Any) -> bool:
    """Return whether `storable` accepts a value, so that it can be saved or sent without pickle."""
    try:
        storable(value)
    except ConfigError:
        return False
    return True


def _storable(value: Any, key_path: list[Any]) -> Any:
    """Convert a value for `storable`. After a TypeError, `key_path` has the keys that lead to the refused value."""
    if value is None or type(value) in SIMPLE:
        return value
    if isinstance(value, torch.Tensor) and value.layout is torch.strided:
        return value.detach()
    name = CODEC_NAMES.get(next((base for base in BASES if isinstance(value, base)), type(value)))
    if name is None and isinstance(value, dict) and not all(type(key) in SIMPLE and key != KIND for key in [*value]):
        name = "dict"
    if name is not None:
        return {KIND: name, BODY: [_storable(part, key_path) for part in CODECS[name].parts_of(value)]}
    if isinstance(value, dict):
        entries = OrderedDict() if type(value) is OrderedDict else dict[Any, Any]()
        entries.update((key, _storable_item(item, key, key_path)) for key, item in [*value.items()])
        if isinstance(entries, OrderedDict):  # of a module, which keeps versions in an attribute
            vars(entries).update(_storable(vars(value), key_path))
        return entries
    if isinstance(value, list | tuple):
        items = [_storable_item(item, index, key_path) for index, item in enumerate(value)]
        return items if isinstance(value, list) else tuple(items)
    for kind in SIMPLE:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"{type(value).__module__}.{type(value).__qualname__}")


def _storable_item(value: Any, key: Any, key_path: list[Any]) -> Any:
    """Convert a container's item for `storable`; its `key` stays in `key_path` if that fails, for the error."""
    key_path.append(key)
    result = _storable(value, key_path)
    key_path.pop()
    return result


def from_storable(value: Any) -> Any:
    """Rebuild a value from the result of `storable`."""
    if isinstance(value, dict) and KIND in value:
        return CODECS[value[KIND]].build(*from_storable(value[BODY]))
    return map_items(value, from_storable)


def map_items(value: Any, function: Callable[[Any], Any]) -> Any:
    """Return a dict, list or tuple like `value` with a function applied to its items; any other value unchanged."""
    if type(value) in (list, tuple):
        return type(value)(map(function, value))
    if not isinstance(value, dict):
        return value
    mapped = copy.copy(value)
    for key, item in value.items():
        mapped[key] = function(item)
    return mapped


def map_texts(value: Any, function: Callable[[str], str]) -> Any:
    """Return a `storable` value with a function applied to all its strings, also to keys."""
    if type(value) is str:
        return function(value)
    if type(value) in (list, tuple):
        return type(value)(map_texts(item, function) for item in value)
    if not isinstance(value, dict):
        return value
    mapped = copy.copy(value)  # with the attributes of an OrderedDict
    mapped.clear()
    mapped.update((map_texts(key, function), map_texts(item, function)) for key, item in value.items())
    return mapped


def pack(value: Any, tensors: list[torch.Tensor]) -> list[Any]:
    """Encode a value as JSON; its tensors are appended to a list."""
    return _pack(storable(value), tensors)


def _pack(value: Any, tensors: list[torch.Tensor]) -> list[Any]:
    """Encode a `storable` value as tagged JSON lists, its skeleton; its tensors are described there, and appended."""
    if isinstance(value, torch.Tensor):
        value = value.resolve_conj().resolve_neg()  # only its memory is sent
        is_dense = value.is_contiguous() or torch.empty_like(value, device="meta").stride() == value.stride()
        tensors.append(value if is_dense else value.contiguous())
        kind = str(value.dtype).removeprefix("torch.")
        shape = list(value.shape)
        stride = list(tensors[-1].stride())
        return ["tensor", kind, shape, stride, not value.is_cpu]
    if isinstance(value, dict):
        attributes = _pack(vars(value), tensors) if type(value) is OrderedDict else None
        return ["dict", [[key, _pack(item, tensors)] for key, item in value.items()], attributes]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", [_pack(item, tensors) for item in value]]
    return ["value", value]


def unpack(value: Any, tensors: list[torch.Tensor]) -> Any:
    """Rebuild a value from the result of `pack`; its tensors are removed from the start of the list."""
    return from_storable(_unpack(value, lambda *_: tensors.pop(0)))


def _unpack(value: Any, tensor_of: Callable[..., torch.Tensor]) -> Any:
    """Rebuild a value from the result of `_pack`; `tensor_of` returns each tensor, given its description."""
    kind, body, *details = value
    if kind == "tensor":
        return tensor_of(body, *details)
    if kind == "dict":
        (attributes,) = details
        entries = dict[Any, Any]() if attributes is None else OrderedDict()
        if isinstance(entries, OrderedDict):
            vars(entries).update(_unpack(attributes, tensor_of))
        entries.update((key, _unpack(item, tensor_of)) for key, item in body)
        return entries
    if kind in ("list", "tuple"):
        items = [_unpack(item, tensor_of) for item in body]
        return items if kind == "list" else tuple(items)
    return body


def _tensors_in(skeleton: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], list[Any]]]:
    """Yield the path and the description of each tensor of a packed value, in the order of `pack`."""
    kind, body, *details = skeleton
    if kind == "tensor":
        yield path, [body, *details]
    elif kind == "dict":
        # An OrderedDict's attributes, `details[0]`, come first, under the key `[]`, which no real key equals.
        for key, item in body if details == [None] else [([], details[0]), *body]:
            yield from _tensors_in(item, (*path, key))
    elif kind in ("list", "tuple"):
        for index, item in enumerate(body):
            yield from _tensors_in(item, (*path, index))


def _buffers_for(
    skeleton: Any, reusable: Mapping[str, torch.Tensor] = frozendict(), device: torch.device = CPU
) -> list[tuple[torch.Tensor, bool]]:
    """Return a buffer for each tensor of a packed value, and whether that tensor was on a device.

    The buffers for such tensors are on `device`. Matching tensors in `reusable` serve as buffers.
    """
    buffers = list[tuple[torch.Tensor, bool]]()
    for path_and_description in _tensors_in(skeleton):
        _, (kind, shape, stride, was_on_device) = path_and_description
        buffer = reusable.get(repr(path_and_description)) if reusable else None
        if buffer is None:
            buffer = torch.empty_strided(
                shape, stride, dtype=getattr(torch, kind), device=device if was_on_device else CPU
            )
        buffers.append((buffer, was_on_device))
    return buffers


def _reusable_tensors(value: Any) -> dict[str, torch.Tensor]:
    """Return the tensors of an outdated value that a new one can be received into, by path and description.

    These are its large host tensors that share their memory with no other.
    """
    tensors = list[torch.Tensor]()
    paths_and_descriptions = [*_tensors_in(pack(value, tensors))]
    num_users = Counter(tensor.untyped_storage().data_ptr() for tensor in tensors if type(tensor) is torch.Tensor)
    return {
        repr(path_and_description): tensor
        for path_and_description, tensor in zip(paths_and_descriptions, tensors, strict=True)
        if type(tensor) is torch.Tensor and tensor.is_cpu and num_users[tensor.data_ptr()] == 1
        if MESSAGE_BYTES <= tensor.nbytes == tensor.untyped_storage().nbytes()
    }


def _flat_view(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat view of a dense tensor, with the elements in the order in which they lie in memory."""
    return tensor.as_strided((tensor.numel(),), (1,))


def broadcast(group: Group, value: Any, source: int, device: torch.device = CPU) -> Any:
    """Send the value of worker `source` to all; tensors on a device there come to `device`. Raises PeerLost."""
    if group.size == 1:
        return value
    return _transfer(group, value, source, device, lambda message: group.broadcast(message, source))


def send_to(group: Group, value: Any, source: int, receivers: Sequence[int]) -> Any:
    """Send the value of worker `source` to some workers, as `broadcast` does; only these and `source` call this.

    A receiver may pass an outdated value. Its large tensors are overwritten by those at the same place of the new one.
    """
    ranks = [source, *receivers]
    position = tree.position_of(ranks.index(group.rank), len(ranks))

    def relay(message: torch.Tensor) -> None:
        if position.parent is not None:
            group.shift([], [(ranks[position.parent], message)])
        group.shift([(ranks[child], message) for child in position.children], [])

    return _transfer(group, value, source, CPU, relay, outdated=value)


def all_gather(group: Group, value: Any, device: torch.device = CPU) -> list[Any]:
    """Return the values of all workers by rank; tensors on a device there come to `device`. Raises PeerLost."""
    tensors = list[torch.Tensor]()
    return gather_packed(group, reports.exchange(group, pack(value, tensors)).rows, tensors, device)


def gather_packed(
    group: Group,
    skeletons: Sequence[Any],
    tensors: Sequence[torch.Tensor],
    device: torch.device,
    on_device: GatherBytes | None = None,
) -> list[Any]:
    """Gather the tensors of all workers' packed values, and return the values by rank.

    This is the second half of `all_gather`.

    Args:
        skeletons: each worker's result of `pack`, which all have already.
        tensors: the tensors of this worker's value.
        device: where tensors arrive that were on a device.
        on_device: a gather between devices, with which their tensors stay off the host.
    """
    buffers = [_buffers_for(skeleton, device=device if on_device else CPU) for skeleton in skeletons]
    targets = [[buffer for buffer, _ in rank_buffers] for rank_buffers in buffers]
    staged = [tensor for tensor in tensors if tensor.is_cpu or on_device is None]
    host_targets = [[target for target in rank_buffers if target.is_cpu] for rank_buffers in targets]
    _gather_bytes(group.all_gather, group.communicator.read(_bytes_of(staged)), host_targets)
    if on_device is None:
        return [
            _unpack_on(device, skeleton, rank_buffers)
            for skeleton, rank_buffers in zip(skeletons, buffers, strict=True)
        ]
    device_targets = [[target for target in rank_buffers if not target.is_cpu] for rank_buffers in targets]
    _gather_bytes(on_device, _bytes_of([tensor.to(device) for tensor in tensors if not tensor.is_cpu]), device_targets)
    return [*map(unpack, skeletons, targets, strict=True)]


def _bytes_of(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    return [_flat_view(tensor).view(torch.uint8) for tensor in tensors if tensor.numel()]


def _gather_bytes(
    gather: GatherBytes, own_bytes: Sequence[torch.Tensor], buffers: Sequence[Sequence[torch.Tensor]]
) -> None:
    """Fill the buffers of all workers, in one collective."""
    targets = [target for rank_buffers in buffers for target in _bytes_of(rank_buffers)]
    if not targets:
        return
    ends = [*accumulate(sum(buffer.nbytes for buffer in rank_buffers) for rank_buffers in buffers)]
    data = targets[0].new_empty(ends[-1])
    gather(torch.cat([data[:0], *own_bytes]), data, [[span] for span in pairwise([0, *ends])])
    torch._foreach_copy_(targets, list(data.split([*map(len, targets)])))


def _unpack_on(device: torch.device, skeleton: Any, buffers: Sequence[tuple[torch.Tensor, bool]]) -> Any:
    """Rebuild a packed value from its filled `buffers`, and move those that came from a device to `device`."""
    return unpack(
        skeleton, [copy_to_device(buffer, device) if was_on_device else buffer for buffer, was_on_device in buffers]
    )


def _transfer(
    group: Group,
    value: Any,
    source: int,
    device: torch.device,
    relay: Callable[[torch.Tensor], None],
    outdated: Any = None,
) -> Any:
    """Send a value from `source` to the receivers, first its structure as JSON and then its tensors, and return it.

    `relay` fills a tensor of each receiver with that of the source. A receiver reuses the large tensors of an
    `outdated` value.
    """
    tensors = list[torch.Tensor]()
    buffers = list[tuple[torch.Tensor, bool]]()
    size = torch.zeros(1, dtype=torch.int64)
    data = torch.empty(0, dtype=torch.uint8)
    if group.rank == source:
        data = torch.frombuffer(bytearray(json.dumps(pack(value, tensors)).encode()), dtype=torch.uint8)
        size[0] = len(data)
    relay(size)
    if not 0 < int(size) <= SKELETON_BYTES_MAX:
        raise ProtocolError(f"a member sent a state of {int(size)} bytes beside its tensors")
    if group.rank != source:
        data = torch.empty(int(size), dtype=torch.uint8)
    relay(data)
    skeleton = json.loads(data.numpy().tobytes())
    if group.rank != source:
        buffers = _buffers_for(skeleton, _reusable_tensors(outdated))
        tensors = [buffer for buffer, _ in buffers]
    for chunks in _messages(tensors):
        host_chunks = group.communicator.read(chunks)
        message = host_chunks[0] if len(host_chunks) == 1 else torch.cat(host_chunks)
        relay(message)
        if group.rank != source and len(host_chunks) > 1:
            torch._foreach_copy_(host_chunks, list(message.split([len(chunk) for chunk in host_chunks])))
    if group.rank == source:
        return value
    return _unpack_on(device, skeleton, buffers)


def _messages(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield the bytes of tensors grouped into messages, in which small tensors travel together."""
    message = list[torch.Tensor]()
    size = 0
    for tensor in tensors:
        if message and size + tensor.nbytes > MESSAGE_BYTES:
            yield message
            message = []
            size = 0
        if tensor.numel():
            message.append(_flat_view(tensor).view(torch.uint8))
            size += tensor.nbytes
    if message:
        yield message


def as_text(value: Any, length_max: int) -> str | None:
    """Encode a value as text for `from_text`; None if the text would be too long, or `pack` refuses the value."""
    tensors: list[torch.Tensor] = []
    try:
        skeleton = pack(value, tensors)
    except ConfigError:
        return None
    if sum(tensor.nbytes for tensor in tensors) > length_max:
        return None
    data = [_flat_view(tensor).cpu().view(torch.uint8).numpy().tobytes() for tensor in tensors]
    text = json.dumps([skeleton, [base64.b64encode(raw).decode() for raw in data]])
    return text if len(text) <= length_max else None


def as_text_or_shapes(value: Any, length_max: int) -> str | None:
    """Encode a value as `as_text` does; if it is too long, leave out the contents of its tensors and arrays.

    `from_text` then gives zeros in their place.
    """
    if (text := as_text(value, length_max)) is not None or not is_storable(value):
        return text
    text = json.dumps([pack(value, []), None])
    return text if len(text) <= SKELETON_BYTES_MAX else None


def from_text(text: str, device: torch.device = CPU) -> Any:
    """Decode a value from the result of `as_text`. Tensors that were on a device come to `device`."""
    skeleton, data = json.loads(text)
    buffers = _buffers_for(skeleton)
    for number, (buffer, _) in enumerate(buffers):
        memory = _flat_view(buffer).view(torch.uint8).numpy()
        memory[:] = 0 if data is None else np.frombuffer(base64.b64decode(data[number]), np.uint8)
    return _unpack_on(device, skeleton, buffers)
