"""Activations arrive as they were sent, and no header makes a receiver do anything but refuse it."""

import json

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.engines.pipeline.layers.messages import (
    DESCRIPTION,
    DESCRIPTION_BYTES,
    DESCRIPTION_BYTES_MAX,
    DTYPES,
    HEADER_WORDS,
    PAYLOAD_BYTES_MAX,
    ActivationMessage,
    allocate_for_header,
    allocate_payload,
    encode_header,
    pack,
    shapes_of,
)
from elaswave.errors import ProtocolError


@st.composite
def tensors(draw: st.DrawFn) -> torch.Tensor:
    """Any tensor that a layer may give: of any dtype and shape, perhaps not contiguous."""
    dtype = draw(st.sampled_from(DTYPES))
    shape = draw(st.lists(st.integers(0, 3), max_size=9))
    seed = draw(st.integers(0, 99))
    x = torch.randint(-100, 100, shape, generator=torch.Generator().manual_seed(seed)).to(dtype)
    return x.transpose(0, -1) if len(shape) > 1 and draw(st.booleans()) else x


messages = st.lists(tensors(), max_size=4)


def header_of(description: object) -> torch.Tensor:
    text = description if isinstance(description, bytes) else json.dumps(description).encode()
    header = torch.zeros(HEADER_WORDS, dtype=torch.int64)
    header[DESCRIPTION_BYTES] = len(text)
    header[DESCRIPTION:] = torch.frombuffer(bytearray(text.ljust(DESCRIPTION_BYTES_MAX)), dtype=torch.int64)
    return header


@given(messages)
def test_what_is_packed_arrives_with_its_kinds_shapes_flags_and_form(sent):
    flags = tuple(x.is_floating_point() for x in sent)
    header = encode_header(ActivationMessage(tuple(sent), flags, ["größe", None, -0.5]))
    assert (header.dtype, header.shape) == (torch.int64, (HEADER_WORDS,))
    payload, (views, received_flags, form) = allocate_for_header(header)
    message = pack(sent)
    assert (message.dtype, message.shape) == (payload.dtype, payload.shape)
    payload.copy_(message)
    assert [(x.dtype, x.shape) for x in views] == [(x.dtype, x.shape) for x in sent]
    assert all(torch.equal(view, x) for view, x in zip(views, sent, strict=True))
    assert received_flags == flags
    assert form == ["größe", None, -0.5]
    assert all(view.data_ptr() % ALIGNMENT == 0 for view in views if view.numel())


@given(messages)
def test_a_gradient_has_the_room_of_what_was_sent(sent):
    payload, views = allocate_payload(shapes_of(sent))
    assert payload.shape == pack(sent).shape
    assert [(x.dtype, x.shape) for x in views] == [(x.dtype, x.shape) for x in sent]
    for view, x in zip(views, sent, strict=True):
        view.copy_(x.detach())
    assert torch.equal(pack(views), payload) or len(sent) > 1


def test_a_single_tensor_is_sent_from_where_it_lies():
    x = torch.arange(6.0).view(2, 3).requires_grad_()
    assert pack([x]).data_ptr() == x.data_ptr()
    assert not pack([x]).requires_grad
    assert pack([x.t()]).data_ptr() != x.data_ptr()


@pytest.mark.parametrize(
    ("kinds", "reason"),
    [
        ([(-1, [2])], "no natural number"),
        ([(len(DTYPES), [2])], "out of range"),
        ([(0, [-2, -2])], "no natural number"),
        ([(0, [2.0])], "no natural number"),
        ([(0, 2)], "can't be read"),
        ([(0, [PAYLOAD_BYTES_MAX // 4 + 1])], "the bound is"),
        ([(0, [1 << 62, 4, 4])], "the bound is"),
        ([(0, [1 << 62, 4, 0])], "the bound is"),
        ([(8, [PAYLOAD_BYTES_MAX]), (8, [1])], "the bound is"),
    ],
)
def test_a_header_with_impossible_tensors_is_refused(kinds, reason):
    with pytest.raises(ProtocolError, match=reason):
        allocate_for_header(header_of([kinds, [], []]))


@pytest.mark.parametrize("text", [b"", b"\xff", b"[]", b"[[], 1, []]", b"[" * DESCRIPTION_BYTES_MAX])
def test_a_header_that_is_none_is_refused(text):
    with pytest.raises(ProtocolError, match="can't be read"):
        allocate_for_header(header_of(text))


values = st.recursive(st.integers(-2, 12) | st.none() | st.floats(), lambda inner: st.lists(inner, max_size=3))


@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(values, values), max_size=3), values, values)
def test_any_header_is_refused_or_described(kinds, flags, form):
    """Whatever comes in: a refusal, or room for just what is announced."""
    try:
        _, message = allocate_for_header(header_of([kinds, flags, form]))
    except ProtocolError:
        return
    assert [(x.dtype, [*x.shape]) for x in message.tensors] == [(DTYPES[kind], shape) for kind, shape in kinds]
