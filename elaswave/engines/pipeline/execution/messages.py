"""The messages between stages: their tags, the header that describes some tensors, and the payload that holds them.

The receiver of an activation needs a header to know its shape; over the built-in transport, the gradient that goes back
needs none.
"""

from collections.abc import Sequence
from math import prod

import torch

from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.errors import ConfigError, ProtocolError
from elaswave.state.mapped_tensors import bytes_of

TAG_BASE = 1 << 20
SEGMENTS_MAX = 1 << 12
DTYPES = (
    torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8,
    torch.uint8, torch.bool,
)  # fmt: skip
TENSORS_MAX = 16
DIMS_MAX = 8
HEADER_WORDS = 2 + TENSORS_MAX * (3 + DIMS_MAX)
SENT_AT = HEADER_WORDS - 1  # index of the header's word with the time of sending
PAYLOAD_BYTES_MAX = 1 << 34

Received = tuple[torch.Tensor, ...]
Shapes = Sequence[tuple[torch.dtype, tuple[int, ...]]]


def message_tag(micro_batch: int, edge: int, *, back: bool) -> int:
    """Return the tag of the activations that follow segment `edge`; it is equal at both ends, and unique in a step.

    It is even; a header has this tag, and an activation's payload the next one.
    """
    return TAG_BASE + ((micro_batch * SEGMENTS_MAX + edge) * 2 + back) * 2


def encode_header(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the header that describes some tensors, (HEADER_WORDS,) int64.

    It has their count, then per tensor the dtype, whether it takes a gradient, the number of dims, and the shape.
    """
    if len(tensors) > TENSORS_MAX:
        raise ConfigError("model", f"{len(tensors)} tensors", f"a layer may pass at most {TENSORS_MAX} to the next")
    words = [len(tensors)]
    for tensor in tensors:
        if tensor.dtype not in DTYPES or tensor.dim() > DIMS_MAX:
            kind = f"{tensor.dtype} of {tensor.dim()} dims"
            raise ConfigError("model", kind, "such an output of a layer can't be sent")
        shape = [*tensor.shape, *[0] * (DIMS_MAX - tensor.dim())]
        words += [DTYPES.index(tensor.dtype), int(tensor.requires_grad), tensor.dim(), *shape]
    words += [0] * (HEADER_WORDS - len(words))
    return torch.tensor(words, dtype=torch.int64)


def decode_header(header: torch.Tensor) -> tuple[Shapes, tuple[bool, ...]]:
    """Return the dtypes and shapes that a header describes, and which of these tensors take a gradient."""
    words = header.tolist()
    layout = []
    takes_gradient = []
    if not 0 <= words[0] <= TENSORS_MAX:
        raise ProtocolError(f"a message of {words[0]} tensors")
    for number in range(words[0]):
        kind, flag, dims, *shape = words[1 + number * (3 + DIMS_MAX) : 1 + (number + 1) * (3 + DIMS_MAX)]
        if not (0 <= kind < len(DTYPES) and 0 <= dims <= DIMS_MAX and all(size >= 0 for size in shape)):
            raise ProtocolError(f"a message with a tensor of kind {kind} and shape {shape}")
        if not 0 <= flag <= DTYPES[kind].is_floating_point:
            raise ProtocolError(f"a message with a tensor of {DTYPES[kind]} that takes a gradient: {flag}")
        layout.append((DTYPES[kind], tuple(shape[:dims])))
        takes_gradient.append(bool(flag))
    return layout, tuple(takes_gradient)


def allocate_for_header(
    header: torch.Tensor, *, pinned: bool = False
) -> tuple[torch.Tensor, Received, tuple[bool, ...]]:
    """Allocate the payload that a header describes.

    Returns the payload, (bytes,) uint8; views of it as the tensors; and which of them take a gradient.
    """
    shapes, takes_gradient = decode_header(header)
    payload, views = allocate_payload(shapes, pinned=pinned)
    return payload, views, takes_gradient


def shapes_of(tensors: Sequence[torch.Tensor]) -> Shapes:
    return [(tensor.dtype, tuple(tensor.shape)) for tensor in tensors]


def allocate_payload(shapes: Shapes, *, pinned: bool = False) -> tuple[torch.Tensor, Received]:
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
