"""No message of the protocol breaks a node, however little it fits what was said before."""

from contextlib import suppress

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.virtual import formed

from elaswave.control.protocol.messages import KINDS, decode, encode
from elaswave.errors import ProtocolError

WORDS = [f"{number:012x}" for number in range(4)]


@pytest.fixture(scope="module", autouse=True)
def few_words():
    """Few names and numbers, so that messages meet."""
    st.register_type_strategy(str, st.sampled_from(["", *WORDS]))
    st.register_type_strategy(int, st.integers(-2, 40))
    st.register_type_strategy(object, st.sampled_from([None, 1, "x"]))
    yield
    for kind, usual in ((str, st.text()), (int, st.integers()), (object, st.none())):
        st.register_type_strategy(kind, usual)


@settings(derandomize=True, deadline=None, max_examples=80, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_any_message_at_any_time(data):
    world, (first, second) = formed(2, 1)
    for kind in data.draw(st.lists(st.sampled_from(list(KINDS.values())), max_size=6)):
        message = data.draw(st.from_type(kind))
        with suppress(ProtocolError):
            message = decode(encode(message))
            if data.draw(st.booleans()):
                peer = next(iter(world.cores[first]._peers), 1)
                world.cores[first].on_peer_message(world.now, peer, "h", message)
            else:
                world.cores[second].on_primary_message(world.now, message)
        for core in world.cores.values():
            core.tick(world.now)
            core.actions.clear()
