"""Messages that can wait let others go before them, and leave them room."""

import numpy as np
import pytest

from elaswave.communicator.inbox import OFFER_BYTES, OFFERS_MAX, Outbox, Send
from elaswave.communicator.link import FRAME_BYTES_MAX, INLINE_BYTES_MAX, Frame, FrameKind, parse

PEER = "b" * 12
STATE, ACTIVATION = 1, 2


class Wire:
    """A link to a peer that takes what it is given, as long as it is not full."""

    def __init__(self) -> None:
        self.is_idle, self.is_closed = True, False
        self.peer_reads_memory, self.offers = False, 0
        self.loans: dict[int, np.ndarray] = {}
        self.frames: list[Frame] = []

    def send(self, header: bytes, payload: memoryview | None = None) -> None:
        self.frames.append(parse(header, 0))
        self.is_idle = False  # it is full after one frame

    def tags(self) -> list[int]:
        return [frame.tag for frame in self.frames]


def start(outbox: Outbox, tag: int, num_bytes: int, *, low_priority: bool = False) -> Send:
    return outbox.start((PEER, 0, 1, tag), np.zeros(num_bytes, np.uint8), low_priority=low_priority)


def test_an_activation_waits_for_at_most_one_frame_of_state_in_a_socket():
    wire = Wire()
    outbox = Outbox({PEER: wire})
    state = start(outbox, STATE, 3 * FRAME_BYTES_MAX, low_priority=True)
    later = start(outbox, STATE, 10, low_priority=True)
    activation = start(outbox, ACTIVATION, 2 * FRAME_BYTES_MAX)
    assert wire.tags() == [STATE, ACTIVATION, ACTIVATION]
    while outbox:
        wire.is_idle = True
        outbox.push()
    assert state.done
    assert later.done
    assert activation.done
    assert wire.tags() == [STATE, ACTIVATION, ACTIVATION, STATE, STATE, STATE]
    assert [frame.last for frame in wire.frames] == [False, False, True, False, True, True]


def test_state_is_whole_for_a_peer_that_reads_it_here_once_the_sender_says_so():
    wire = Wire()
    wire.peer_reads_memory = True
    outbox = Outbox({PEER: wire})
    pieces = OFFERS_MAX + 2
    state = start(outbox, STATE, pieces * OFFER_BYTES, low_priority=True)
    for taken in range(pieces):
        assert len(wire.frames) == min(taken + OFFERS_MAX, pieces)
        assert not state.done
        wire.offers -= 1
        outbox.push()
    *offers, end = wire.frames
    assert {(frame.kind, frame.last, frame.size) for frame in offers} == {(FrameKind.OFFER, False, OFFER_BYTES)}
    assert [frame.place - offers[0].place for frame in offers] == [i * OFFER_BYTES for i in range(pieces)]
    assert (end.kind, end.last, end.size) == (FrameKind.DATA, True, 0)
    assert state.done
    assert not outbox


@pytest.mark.parametrize("num_bytes", [INLINE_BYTES_MAX + 1, OFFER_BYTES // 8, OFFER_BYTES])
def test_small_ranges_of_state_put_no_bytes_before_an_activation_on_one_host(num_bytes):
    wire = Wire()
    wire.peer_reads_memory = True
    outbox = Outbox({PEER: wire})
    start(outbox, STATE, num_bytes, low_priority=True)
    start(outbox, ACTIVATION, 100)
    assert [(frame.kind, frame.tag) for frame in wire.frames] == [
        (FrameKind.OFFER, STATE),
        (FrameKind.DATA, ACTIVATION),
    ]


def test_an_activation_is_done_before_a_peer_reads_its_copy():
    wire = Wire()
    wire.peer_reads_memory = True
    outbox = Outbox({PEER: wire})
    activation = start(outbox, ACTIVATION, (OFFERS_MAX + 1) * OFFER_BYTES)
    assert not activation.done
    assert len(wire.loans) == OFFERS_MAX
    assert list(wire.loans) == [frame.place for frame in wire.frames]
    del wire.loans[wire.frames[0].place]
    outbox.push()
    assert activation.done
    assert [frame.last for frame in wire.frames] == [False] * OFFERS_MAX + [True]


def test_a_whole_shard_enters_a_socket_only_when_its_receive_is_posted(monkeypatch):
    monkeypatch.setattr("elaswave.communicator.inbox.UNASKED_BYTES_MAX", 100)
    wire = Wire()
    outbox = Outbox({PEER: wire})
    start(outbox, STATE, 101, low_priority=True)
    start(outbox, ACTIVATION, 101)
    wire.is_idle = True
    outbox.push()
    assert [(frame.kind, frame.size) for frame in wire.frames] == [(FrameKind.OFFER, 0), (FrameKind.DATA, 101)]
    wire.offers -= 1
    outbox.push()
    assert wire.tags() == [STATE, ACTIVATION, STATE]
