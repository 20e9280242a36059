"""Frames and messages: what goes in comes out, and nothing else gets in."""

import gc
import json
import os
import sys
import zlib
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from support.messages import HELLO, MEMBER, MESSAGES, VIEW

from elaswave.control.protocol.messages import KINDS, TEXT_MAX, Join, NewView, Pulse, Turn, Turned, decode, encode
from elaswave.control.protocol.wire import FRAME_BYTES_MAX, OUTGOING_BYTES_MAX, Channel, pack, unpack
from elaswave.control.size import SUPPORTED_WORKERS
from elaswave.errors import AuthenticationError, ProtocolError

SECRET = b"s" * 32


def test_there_is_a_sample_of_every_message():
    assert {type(message) for message in MESSAGES} == set(KINDS.values())


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_survive_the_wire(message):
    assert unpack(pack(message)) == message


def test_a_file_name_that_is_not_utf8_survives_the_wire():
    name = os.fsdecode(b"caf\xe9")
    for message in (Turned(turn=Turn.ENDED, reason=name), Join(address={name: name})):
        assert unpack(pack(message)) == message


def test_the_address_of_a_member_survives_the_wire():
    assert unpack(pack(NewView(view=HELLO.view))).view.members[0].address == MEMBER.address


def test_reading_messages_makes_python_keep_little():
    """Of tuples that are made of generators it would keep thousands: an agent would grow for its first hours."""
    bodies = [pack(message) for message in MESSAGES]
    gc.collect()  # empties what is kept
    before = sys.getallocatedblocks()
    for _ in range(1000):
        for body in bodies:
            unpack(body)
    assert sys.getallocatedblocks() - before < 1500


def broken(change):
    payload = encode(HELLO)
    change(payload)
    return payload


@pytest.mark.parametrize(
    ("payload", "names"),
    [
        ([], "object with a kind"),
        ({}, "object with a kind"),
        ({"kind": 3}, "object with a kind"),
        ({"kind": "Nothing"}, "unknown message kind"),
        ({name: value for name, value in encode(Pulse()).items() if name != "stage"}, "stage"),
        (encode(Pulse()) | {"more": 1}, "more"),
        (encode(Pulse()) | {"step": True}, "step"),
        (encode(Pulse()) | {"step": 1.5}, "step"),
        (encode(Pulse()) | {"step": 2**63}, "step: .*less than or equal"),
        (encode(Pulse()) | {"patience_s": float("inf")}, "patience_s: .*finite"),
        (encode(Pulse()) | {"waiting": 1}, "waiting"),
        ({"kind": "Turned", "turn": "x", "reason": "", "worker_id": "", "is_deadlocked": False}, "turn"),
        ({"kind": "Redirect", "hint": ["h"]}, "hint.1: Field required"),
        (broken(lambda p: p["node"].update(node_id="../../etc")), "12 hex digits"),
        (broken(lambda p: p["report"].update(workers={})), "report.workers"),
        (broken(lambda p: p["view"]["members"][0].update(pid="1")), r"members.0.pid"),
        (encode(Join(address={"a": "x" * 5000}, config_digest="", versions={})), "larger than"),
        (encode(Join(address={str(i): 1 for i in range(50)}, config_digest="", versions={})), "larger than"),
        (encode(Turned(turn=Turn.FENCED, reason="x" * 5000)), "longer than"),
    ],
)
def test_a_wrong_field_is_named(payload, names):
    with pytest.raises(ProtocolError, match=names):
        decode(json.loads(json.dumps(payload)))


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)


@given(kind=st.sampled_from(sorted(KINDS)), payload=st.dictionaries(st.text(), anything))
def test_any_json_is_decoded_or_refused(kind, payload):
    try:
        decode({**payload, "kind": kind})
    except ProtocolError:
        pass


@given(st.binary(max_size=64))
@example(b'{"kind":"Pulse","step":NaN,"stage":""}')
@example(b"[" * 100_000)
@example(b"1" * 5000)
@example(b"\xff")
def test_any_bytes_and_hostile_json_are_refused(body):
    with pytest.raises(ProtocolError):
        unpack(body)


# -- channels --------------------------------------------------------------------------------------------------


def pair(left=SECRET, right=SECRET, contexts=(b"node", b"node")):
    return (Channel(left, initiator=True, context=contexts[0]), Channel(right, initiator=False, context=contexts[1]))


def exchange(one, other, chunk=1 << 16):
    """Carry bytes to and fro until nothing moves; returns what each received."""
    got = ([], [])
    while one.outgoing or other.outgoing:
        for source, target, box in ((one, other, got[1]), (other, one, got[0])):
            data = bytes(source.outgoing)
            source.outgoing.clear()
            for start in range(0, len(data), chunk):
                box += target.receive(data[start : start + chunk])
    return got


@pytest.mark.parametrize("chunk", [1, 3, 1 << 16])
def test_messages_arrive_in_order_however_the_bytes_are_cut(chunk):
    one, other = pair()
    one.send(Pulse(step=1))
    one.send(HELLO)
    other.send(Pulse(step=2))
    assert exchange(one, other, chunk) == ([Pulse(step=2)], [Pulse(step=1), HELLO])


@pytest.mark.parametrize(
    "options", [{"right": b"t" * 32}, {"contexts": (b"node", b"worker")}], ids=["secret", "context"]
)
def test_another_secret_or_purpose_is_refused(options):
    one, other = pair(**options)
    with pytest.raises(AuthenticationError):
        exchange(one, other)
    assert not one.ready or not other.ready


def test_a_reflected_handshake_is_refused():
    one = Channel(SECRET, initiator=True, context=b"node")
    hello = bytes(one.outgoing)
    one.outgoing.clear()
    one.receive(hello)
    with pytest.raises(AuthenticationError):
        one.receive(bytes(one.outgoing))


def test_a_foreign_protocol_is_recognized_by_its_first_bytes():
    one, _ = pair()
    with pytest.raises(ProtocolError, match=r"it sent b'SSH-2\.0") as caught:
        one.receive(b"SSH-2.0-OpenSSH")
    assert not isinstance(caught.value, AuthenticationError)


def test_nothing_is_sent_before_the_other_side_has_proved_itself():
    one, _ = pair()
    before = len(one.outgoing)
    one.send(HELLO)
    assert len(one.outgoing) == before


def frames_of(channel, *messages):
    """What the channel would send, frame by frame."""
    channel.outgoing.clear()
    found = []
    for message in messages:
        channel.send(message)
        found.append(bytes(channel.outgoing))
        channel.outgoing.clear()
    return found


@pytest.mark.parametrize(
    "tamper",
    [
        lambda one, two: [one, one],
        lambda one, two: [two],
        lambda one, two: [two, one],
        lambda one, two: [one.replace(b"forward", b"reverse")],
        lambda one, two: [one[:4] + bytes(16) + one[20:]],
    ],
    ids=["repeated", "left out", "in another order", "changed", "not sealed"],
)
def test_tampered_frames_are_refused(tamper):
    one, other = pair()
    exchange(one, other)
    sent = frames_of(one, Pulse(stage="forward"), Pulse(stage="backward"))
    with pytest.raises(AuthenticationError, match="frame authentication failed"):
        other.receive(b"".join(tamper(*sent)))


def test_frames_of_another_connection_are_refused():
    """To the same node earlier, or by itself."""
    one, other = pair()
    exchange(one, other)
    frame = frames_of(one, Pulse())[0]
    later, listener = pair()
    exchange(later, listener)
    for target in (listener, one):
        with pytest.raises(AuthenticationError):
            target.receive(frame)


def test_oversize_frames_are_refused_both_ways():
    one, other = pair()
    exchange(one, other)
    with pytest.raises(ProtocolError, match="larger than"):
        one.receive((FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    with pytest.raises(ProtocolError, match="larger than"):
        one.send(Turned(turn=Turn.FENCED, reason="x" * FRAME_BYTES_MAX))


def test_a_peer_that_does_not_read_is_dropped():
    one, other = pair()
    exchange(one, other)
    body = bytes(OUTGOING_BYTES_MAX // 4)
    for _ in range(4):
        one.send_packed(body)
    with pytest.raises(ProtocolError, match="bytes unread"):
        one.send(Pulse())


def test_a_frame_holds_the_largest_view_with_the_longest_addresses():
    one, other = pair()
    exchange(one, other)
    members = [replace(MEMBER, rank=rank, address={"at": "x" * TEXT_MAX}) for rank in range(SUPPORTED_WORKERS)]
    message = NewView(view=replace(VIEW, members=tuple(members)))
    assert other.receive(one.frame(message)) == [message]


def test_compressed_frames_are_refused_if_damaged_or_too_large():
    whole = zlib.compress(pack(Pulse()))
    assert unpack(whole) == Pulse()
    for body in (whole[:-1], b"xyz", zlib.compress(pack(Pulse()) + b" " * FRAME_BYTES_MAX, level=1)):
        with pytest.raises(ProtocolError, match="compressed"):
            unpack(body)
