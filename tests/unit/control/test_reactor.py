"""The event loop: what is decided about one input is done before the next, and nothing is heard of what it closed."""

import contextlib
import os
import socket

import pytest

from elaswave.control.protocol.messages import Bye, Pulse
from elaswave.control.protocol.wire import Channel, Stream
from elaswave.control.service.reactor import Reactor


@pytest.fixture
def log():
    return []


@pytest.fixture
def reactor(log):
    with contextlib.closing(Reactor(after_input=lambda: log.append("done"))) as reactor:
        yield reactor


@pytest.fixture
def streams():
    """Both ends of a connection, which have authenticated each other."""
    ends = [
        Stream(sock, Channel(b"secret", initiator=initiator, context=b"test"))
        for sock, initiator in zip(socket.socketpair(), (True, False), strict=True)
    ]
    while not all(end.channel.ready and not end.unsent for end in ends):
        for end in ends:
            end.flush()
            end.receive()
    yield ends
    for end in ends:
        end.close()


def test_every_input_is_finished_before_the_next(reactor, streams, log):
    here, there = streams
    reactor.add(here, lambda: reactor.receive(here, log.append))
    there.send(Pulse())
    there.send(Bye())
    reactor.poll(0.0)
    assert log[:4] == [Pulse(), "done", Bye(), "done"]

    for notice in ("first", "second"):
        reactor.notify(lambda notice=notice: log.append(notice))
    reactor.poll(0.0)
    assert log[-4:] == ["first", "done", "second", "done"]


def test_nothing_more_is_heard_of_a_connection_that_a_message_has_closed(reactor, streams):
    here, there = streams
    there.send(Bye())
    there.send(Pulse())
    there.close()
    heard = []

    def hang_up(message):
        heard.append(message)
        reactor.close_stream(here)

    assert reactor.receive(here, hang_up) is None
    assert heard == [Bye()]


def test_the_event_of_a_closed_descriptor_does_not_reach_the_next_with_its_number(reactor, log):
    """If that watches a process, the process would count as dead."""
    descriptors = [os.eventfd(1), os.eventfd(1)]
    quiet = os.eventfd(0)

    def replace(descriptor):
        reactor.unwatch(descriptor)
        os.dup2(quiet, descriptor)
        reactor.watch(descriptor, lambda: log.append("an event that never was"))

    reactor.watch(descriptors[0], lambda: replace(descriptors[1]))
    reactor.watch(descriptors[1], lambda: replace(descriptors[0]))
    reactor.poll(0.0)
    for descriptor in (*descriptors, quiet):
        os.close(descriptor)
    assert log == ["done"]
