"""The inbox lets nothing stale in, keeps what is early, and keeps no more than it must."""

import os
import select
import socket
from collections.abc import Iterator

import numpy as np
import pytest

from elaswave.communicator import inbox as inbox_module
from elaswave.communicator.inbox import Inbox
from elaswave.communicator.link import Frame, FrameKind, Link, PeerMemory, address_of, parse
from elaswave.control.protocol.handshake import Handshake
from elaswave.errors import ProtocolError

PEER = "a" * 12
GROUP, TAG = 7, 3


class Nobody:
    """An owner that is never called."""


@pytest.fixture
def link() -> Iterator[Link]:
    near, far = socket.socketpair()
    made = Link(Nobody(), near, Handshake(b"s" * 32, initiator=True, context=b"link"), b"")  # type: ignore[arg-type]
    made.peer = PEER
    yield made
    made.close()
    far.close()


def frame(kind: int, epoch: int, *, tag: int = TAG, size: int = 0, place: int = 0, last: bool = True) -> Frame:
    return Frame(kind, last, GROUP, epoch, tag, size, place)


def entered(epoch: int) -> Inbox:
    inbox = Inbox()
    inbox.enter(epoch, {PEER})
    return inbox


def test_stale_frames_are_not_let_in(link: Link) -> None:
    inbox = entered(5)
    buffer = np.zeros(4, np.uint8)
    inbox.post((PEER, GROUP, 5, TAG), buffer)
    inbox.on_frame(link, frame(FrameKind.DATA, 4, size=4), b"old!")
    inbox.on_frame(link, frame(FrameKind.NOTE, 4, size=4), b"old!")
    assert inbox.notes == {}
    assert not buffer.any()


def test_newer_frames_wait_for_their_epoch_and_older_ones_are_forgotten(link: Link) -> None:
    inbox = entered(5)
    for epoch in (5, 6):
        inbox.on_frame(link, frame(FrameKind.NOTE, epoch, size=1), b"n")
        inbox.on_frame(link, frame(FrameKind.DATA, epoch, tag=1, size=2), bytes([epoch, epoch]))
    assert inbox.newest_peer_epoch == 6
    inbox.enter(6, {PEER})
    assert inbox.notes == {(PEER, GROUP, 6, TAG): b"n"}
    buffer = np.zeros(2, np.uint8)
    assert inbox.post((PEER, GROUP, 6, 1), buffer).done
    assert buffer.tolist() == [6, 6]
    assert not inbox.post((PEER, GROUP, 5, 1), buffer).done


def test_the_epoch_of_a_non_member_is_ignored(link: Link) -> None:
    inbox = Inbox()
    inbox.enter(5, set())
    inbox.on_frame(link, frame(FrameKind.NOTE, 9), b"")
    assert inbox.newest_peer_epoch == 0


@pytest.mark.parametrize("size", [3, 5])
def test_another_size_than_asked_for_is_refused(link: Link, size: int) -> None:
    inbox = entered(1)
    inbox.post((PEER, GROUP, 1, TAG), np.zeros(4, np.uint8))
    with pytest.raises(ProtocolError, match=f"sent {size} bytes for a receive of 4"):
        inbox.on_frame(link, frame(FrameKind.DATA, 1, size=size), bytes(size))


def test_notes_for_which_nothing_waits_are_bounded(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "NOTES_MAX", 10)
    inbox = entered(1)
    for tag in range(10):
        inbox.on_frame(link, frame(FrameKind.NOTE, 1, tag=tag), b"")
    with pytest.raises(ProtocolError, match="more than 10 notes"):
        inbox.on_frame(link, frame(FrameKind.NOTE, 1, tag=10), b"")


@pytest.mark.parametrize("ending", ["receive", "epoch"])
def test_a_peer_that_is_far_ahead_is_not_read_until_its_frames_are_gone(link: Link, monkeypatch, ending) -> None:
    watched = []
    monkeypatch.setattr("elaswave.communicator.link.EARLY_BYTES_MAX", 10)
    monkeypatch.setattr(Nobody, "watch", lambda _, __, events: watched.append(events), raising=False)
    inbox = entered(1)
    inbox.on_frame(link, frame(FrameKind.DATA, 1, size=10, last=False), bytes(10))
    assert watched == []
    inbox.on_frame(link, frame(FrameKind.DATA, 1, size=1), bytes(1))
    assert watched == [0]
    if ending == "receive":
        assert inbox.post((PEER, GROUP, 1, TAG), np.ones(11, np.uint8)).done
    else:
        inbox.enter(2, {PEER})
    assert watched == [0, select.EPOLLIN]


def test_an_offered_message_is_read_in_the_peers_memory_and_ends_with_its_last_frame(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: list[Frame] = []
    monkeypatch.setattr(link, "send", lambda header: answers.append(parse(header, 0)))
    inbox, there, buffer = entered(1), np.arange(8, dtype=np.uint8), np.zeros(8, np.uint8)
    first, second = (frame(FrameKind.OFFER, 1, size=4, place=address_of(there) + at, last=False) for at in (0, 4))
    inbox.on_frame(link, first, None)
    link.memory = PeerMemory(os.getpid())
    receive = inbox.post((PEER, GROUP, 1, TAG), buffer)
    inbox.on_frame(link, second, None)
    assert buffer.tolist() == there.tolist()
    assert [(answer.kind, answer.epoch) for answer in answers] == 2 * [(FrameKind.TAKEN, 1)]
    assert not receive.done
    inbox.on_frame(link, frame(FrameKind.DATA, 1), b"")
    assert receive.done


def test_a_loan_that_comes_early_is_read_and_given_back_at_once(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[Frame] = []
    monkeypatch.setattr(link, "send", lambda header: answers.append(parse(header, 0)))
    inbox, there, buffer = entered(1), np.arange(8, dtype=np.uint8), np.zeros(8, np.uint8)
    link.memory = PeerMemory(os.getpid())
    inbox.on_frame(link, frame(FrameKind.LOAN, 1, size=8, place=address_of(there)), None)
    assert [(answer.kind, answer.place) for answer in answers] == [(FrameKind.TAKEN, address_of(there))]
    assert inbox.post((PEER, GROUP, 1, TAG), buffer).done
    assert buffer.tolist() == there.tolist()


def test_an_offer_of_a_peer_that_is_gone_never_arrives(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "send", lambda header: pytest.fail("there is nothing to answer"))
    link.memory = PeerMemory(os.getpid())
    inbox = entered(1)
    receive = inbox.post((PEER, GROUP, 1, TAG), np.zeros(4, np.uint8))
    inbox.on_frame(link, frame(FrameKind.OFFER, 1, size=4, place=0, last=False), None)
    assert (receive.received_bytes, receive.done) == (0, False)


def test_only_what_was_offered_can_have_been_read(link: Link) -> None:
    inbox = entered(5)
    link.offers = 1
    inbox.on_frame(link, frame(FrameKind.TAKEN, 4), None)  # of what was offered in an epoch before
    assert link.offers == 1
    link.loans[64] = np.zeros(1, np.uint8)
    inbox.on_frame(link, frame(FrameKind.TAKEN, 5, place=64), None)
    assert link.offers == 1
    assert link.loans == {}
    inbox.on_frame(link, frame(FrameKind.TAKEN, 5), None)
    with pytest.raises(ProtocolError, match="confirmed an offer that was not made"):
        inbox.on_frame(link, frame(FrameKind.TAKEN, 5), None)


def test_a_worker_of_another_host_reads_nothing_here(link: Link) -> None:
    link.is_on_same_host = False
    entered(1).on_frame(link, frame(FrameKind.READER, 0), None)
    assert not link.peer_reads_memory


@pytest.mark.parametrize("kind", [FrameKind.OFFER, FrameKind.LOAN])
@pytest.mark.parametrize("later_size", [2, 4])
@pytest.mark.parametrize("num_early", range(5))
def test_no_later_message_takes_the_place_of_a_lost_one(link: Link, kind: int, later_size: int, num_early: int) -> None:
    inbox = entered(1)
    arrivals = [
        (frame(FrameKind.DATA, 1, size=1), b"a"),
        (frame(kind, 1, size=4, last=kind == FrameKind.LOAN), None),
        *2 * [(frame(FrameKind.DATA, 1, size=later_size), bytes(later_size))],
    ]
    for arrival in arrivals[:num_early]:
        inbox.on_frame(link, *arrival)
    receives = [inbox.post((PEER, GROUP, 1, TAG), np.zeros(size, np.uint8)) for size in (1, 4, later_size)]
    for arrival in arrivals[num_early:]:
        inbox.on_frame(link, *arrival)
    assert [receive.done for receive in receives] == [True, False, False]

    inbox.enter(2, {PEER})
    inbox.on_frame(link, frame(FrameKind.DATA, 2, size=1), b"b")
    assert inbox.post((PEER, GROUP, 2, TAG), np.zeros(1, np.uint8)).done
