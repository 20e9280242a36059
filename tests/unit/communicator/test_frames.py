"""Headers of frames: what is packed is parsed, and whatever is larger than it may be is refused."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.communicator.link import (
    FRAME_BYTES_MAX,
    FRAME_KINDS,
    HEADER,
    HEADER_BYTES,
    INLINE_BYTES_MAX,
    FrameKind,
    pack,
    parse,
)
from elaswave.errors import ProtocolError

U32, U64 = st.integers(0, (1 << 32) - 1), st.integers(0, (1 << 64) - 1)


BOUNDS = [(FrameKind.DATA, FRAME_BYTES_MAX), (FrameKind.NOTE, INLINE_BYTES_MAX), (FrameKind.OFFER, FRAME_BYTES_MAX)]


def header(kind: int, size: int = 0, place: int = 0, flags: int = 0) -> bytes:
    return HEADER.pack(kind, flags, 0, 1, 2, 3, size, place)


@settings(deadline=None, max_examples=100)
@given(st.booleans(), U32, U32, U32, st.integers(0, FRAME_BYTES_MAX), U64, st.integers(0, 40))
def test_packed_is_parsed(last: bool, group: int, epoch: int, tag: int, size: int, place: int, offset: int) -> None:
    packed = pack(FrameKind.DATA, last=last, group=group, epoch=epoch, tag=tag, size=size, place=place)
    assert len(packed) == HEADER_BYTES
    assert parse(bytes(offset) + packed, offset) == (FrameKind.DATA, last, group, epoch, tag, size, place)


@pytest.mark.parametrize("kind", [0, max(FRAME_KINDS) + 1, 255])
def test_unknown_kinds_are_refused(kind: int) -> None:
    with pytest.raises(ProtocolError, match=f"unknown frame kind {kind}"):
        parse(header(kind), 0)


@pytest.mark.parametrize(("kind", "bound"), BOUNDS)
def test_oversized_payload_is_refused(kind: int, bound: int) -> None:
    assert parse(header(kind, size=bound), 0).size == bound
    for size in (bound + 1, 1 << 32, (1 << 64) - 1):
        with pytest.raises(ProtocolError, match=f"of {size} bytes; the limit is {bound}"):
            parse(header(kind, size=size), 0)


@settings(deadline=None, max_examples=300)
@given(st.binary(min_size=HEADER_BYTES, max_size=HEADER_BYTES))
def test_any_bytes_are_refused_or_stay_within_bounds(data: bytes) -> None:
    try:
        frame = parse(data, 0)
    except ProtocolError:
        return
    assert frame.kind in FRAME_KINDS
    if frame.kind in (FrameKind.DATA, FrameKind.OFFER):
        assert frame.size <= FRAME_BYTES_MAX
