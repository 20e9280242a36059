"""When a wait is given up, and for which view: an interruption, members that are ahead, a link that is gone."""

import pytest

from elaswave.communicator.inbox import LEFT_BEHIND_S, EpochWatch


@pytest.fixture
def watch() -> EpochWatch:
    watch = EpochWatch()
    watch.enter(3)
    return watch


def test_a_view_that_interrupts_counts_until_it_is_entered(watch: EpochWatch) -> None:
    assert watch.epoch_to_await(0.0, 3, list) is None
    watch.interrupted_by_epoch = 5
    assert watch.epoch_to_await(0.0, 3, list) == 5
    watch.enter(5)
    assert watch.epoch_to_await(0.0, 5, list) is None


def test_a_link_that_is_needed_is_missed_for_a_while(watch: EpochWatch) -> None:
    watch.broken_since_s["b"] = 1.0
    late = 1.0 + 1.5 * LEFT_BEHIND_S
    assert watch.epoch_to_await(1.0 + LEFT_BEHIND_S, 3, lambda: "b") is None
    assert watch.epoch_to_await(late, 3, lambda: "c") is None
    assert watch.epoch_to_await(late, 3, lambda: "cb") == 4
    del watch.broken_since_s["b"]
    assert watch.epoch_to_await(late, 3, lambda: "b") is None
    watch.broken_since_s["b"] = 1.0
    watch.enter(4)
    assert watch.epoch_to_await(late, 4, lambda: "b") is None


def test_members_that_are_ahead_are_followed_after_a_while(watch: EpochWatch) -> None:
    assert watch.epoch_to_await(1.0, 7, list) is None
    assert watch.epoch_to_await(1.0 + LEFT_BEHIND_S, 7, list) is None
    assert watch.epoch_to_await(1.0 + 1.5 * LEFT_BEHIND_S, 7, list) == 7
