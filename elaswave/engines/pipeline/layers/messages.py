"""The messages between stages: their tags, the header that describes some tensors, and the payload that holds them.

A header has a fixed size: the time of sending, the length of a description in JSON, and that description.
"""

import json
from collections.abc import Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.engines.pipeline.layers.modules import Tensors
from elaswave.errors import ProtocolError
from elaswave.state.mapped_tensors import bytes_of

TAG_BASE = 1 << 20
SEGMENTS_MAX = 1 << 12
DTYPES = (
    torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8,
    torch.uint8, torch.bool, torch.complex64, torch.complex128,
)  # fmt: skip
DESCRIPTION_BYTES_MAX = 4096  # enough for 90 tensors of four dims
SENT_AT, DESCRIPTION_BYTES, DESCRIPTION = range(3)  # indices of the header's words
HEADER_WORDS = DESCRIPTION + DESCRIPTION_BYTES_MAX // 8
PAYLOAD_BYTES_MAX = 1 << 34

Shapes = Sequence[tuple[torch.dtype, tuple[int, ...]]]


class ActivationMessage(NamedTuple):
    """The content of a message.

    Attributes:
        tensors: contiguous, and without a graph.
        takes_gradient: for each activation, whether its gradient comes back; empty in a message of gradients.
        form: JSON that tells how the tensors are strided and nested, or which gradients are absent; see `boundary`.
    """

    tensors: Tensors = ()
    takes_gradient: tuple[bool, ...] = ()
    form: Any = ()


def message_tag(micro_batch: int, edge: int, *, back: bool) -> int:
    """Return the tag of the activations that follow segment `edge`; it is equal at both ends, and unique in a step.

    It is even; a header has this tag, and its payload the next one.
    """
    return TAG_BASE + ((micro_batch * SEGMENTS_MAX + edge) * 2 + back) * 2


def description_of(message: ActivationMessage) -> bytes:
    """Return all of a message but its tensors' elements, as JSON."""
    kinds = [(DTYPES.index(tensor.dtype), tensor.shape) for tensor in message.tensors]
    return _to_json([kinds, message.takes_gradient, message.form]).encode()


_to_json = json.JSONEncoder(separators=(",", ":")).encode


def encode_header(message: ActivationMessage) -> torch.Tensor:
    """Return the header that describes a message, (HEADER_WORDS,) int64."""
    description = description_of(message)
    words = np.zeros(HEADER_WORDS, np.int64)
    words[DESCRIPTION_BYTES] = len(description)
    words[DESCRIPTION:].view(np.uint8)[: len(description)] = np.frombuffer(description, np.uint8)
    return torch.from_numpy(words)


def decode_header(header: torch.Tensor) -> tuple[Shapes, ActivationMessage]:
    """Return the dtypes and shapes that a header describes, and the message without its tensors."""
    words = header.numpy()
    try:
        kinds, takes_gradient, form = json.loads(
            words[DESCRIPTION:].view(np.uint8)[: words[DESCRIPTION_BYTES]].tobytes()
        )
        if any(type(number) is not int or number < 0 for kind, shape in kinds for number in (kind, *shape)):
            raise ValueError("a dtype or a size is no natural number")
        shapes = [(DTYPES[kind], tuple(shape)) for kind, shape in kinds]
        return shapes, ActivationMessage((), tuple(map(bool, takes_gradient)), form)
    except (ValueError, TypeError, IndexError, RecursionError) as error:
        raise ProtocolError(f"a message whose header can't be read: {error}") from error


def allocate_for_header(header: torch.Tensor, *, pinned: bool = False) -> tuple[torch.Tensor, ActivationMessage]:
    """Allocate the payload that a header describes; return it, (bytes,) uint8, and the message with views of it."""
    shapes, message = decode_header(header)
    payload, views = allocate_payload(shapes, pinned=pinned)
    return payload, message._replace(tensors=views)


def shapes_of(tensors: Sequence[torch.Tensor]) -> Shapes:
    return [(tensor.dtype, tuple(tensor.shape)) for tensor in tensors]


def allocate_payload(shapes: Shapes, *, pinned: bool = False) -> tuple[torch.Tensor, Tensors]:
    """Allocate one byte buffer for tensors of these shapes, and return it with an aligned view for each tensor."""
    starts = []
    total = 0
    for dtype, shape in shapes:
        total = -(-total // ALIGNMENT) * ALIGNMENT
        starts.append(total)
        if prod(max(size, 1) for size in shape) > PAYLOAD_BYTES_MAX:  # also for a shape without elements
            raise ProtocolError(f"a message with a tensor of shape {shape}; the bound is {PAYLOAD_BYTES_MAX} bytes")
        total += prod(shape) * dtype.itemsize
    if total > PAYLOAD_BYTES_MAX:
        raise ProtocolError(f"a message of {total} bytes; the bound is {PAYLOAD_BYTES_MAX}")
    payload = torch.empty(total, dtype=torch.uint8, pin_memory=pinned and total > 0)
    views = tuple(
        payload[start : start + prod(shape) * dtype.itemsize].view(dtype).view(shape)
        for start, (dtype, shape) in zip(starts, shapes, strict=True)
    )
    return payload, views


def pack(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return some tensors as one payload of bytes.

    For a single contiguous tensor this is its own memory, which must not change until it is sent.
    """
    if len(tensors) == 1 and tensors[0].is_contiguous():
        return bytes_of(tensors[0])
    payload, views = allocate_payload(shapes_of(tensors))
    for view, tensor in zip(views, tensors, strict=True):
        view.copy_(tensor.detach())
    return payload
