"""A member that others have left behind in an epoch gives up on it, but not before it has read what they sent."""

from collections.abc import Callable, Iterator

import pytest
from support.set_clock import SetClock

from elaswave.communicator import mesh as module
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.mesh import LEFT_BEHIND_S
from elaswave.errors import PeerLost


class World:
    """A communicator in which something happens at given times of a wait instead of on its links."""

    def __init__(self, communicator: Communicator, clock: SetClock, monkeypatch: pytest.MonkeyPatch) -> None:
        self.communicator, self._clock = communicator, clock
        self._events: list[tuple[float, Callable[[], None]]] = []
        monkeypatch.setattr(communicator, "_progress", self._progress)

    def _progress(self, timeout_s: float, busy_until_s: float) -> None:
        until_s = self._clock.now + timeout_s
        if self._events and self._events[0][0] <= until_s:
            until_s, event = self._events.pop(0)
            event()
        self._clock.now = until_s

    def after(self, delay_s: float, event: Callable[[], None]) -> None:
        self._events.append((self._clock.now + delay_s, event))

    def leave_behind(self) -> None:
        self.communicator.inbox.newest_peer_epoch = self.communicator.epoch + 1


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    clock = SetClock(100.0)
    monkeypatch.setattr(module, "SYSTEM", clock)
    communicator = Communicator(worker_id="a", host_id="here", secret=b"s" * 32)
    yield World(communicator, clock, monkeypatch)
    communicator.close()


def test_what_was_sent_before_others_went_on_still_counts_after_a_long_wait(world: World):
    arrived = list[int]()
    world.after(7 * LEFT_BEHIND_S, world.leave_behind)
    world.after(7.5 * LEFT_BEHIND_S, lambda: arrived.append(1))
    world.communicator.wait(lambda: bool(arrived))
    assert arrived


def test_a_member_that_stays_in_an_old_epoch_gives_up(world: World):
    world.after(7 * LEFT_BEHIND_S, world.leave_behind)
    with pytest.raises(PeerLost):
        world.communicator.wait(lambda: False)


def test_every_epoch_restarts_the_grace_period(world: World):
    world.leave_behind()
    with pytest.raises(PeerLost):
        world.communicator.wait(lambda: False)
    world.communicator.edit(1, {}, {})
    world.leave_behind()
    arrived = list[int]()
    world.after(LEFT_BEHIND_S / 2, lambda: arrived.append(1))
    world.communicator.wait(lambda: bool(arrived))
    assert arrived
