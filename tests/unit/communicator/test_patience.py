"""When a wait is given up, and for which view: an interruption, members that are ahead, a link that is gone."""

import pytest

from elaswave.links.inbox import LEFT_BEHIND_S, Patience


@pytest.fixture
def patience() -> Patience:
    patience = Patience()
    patience.enter(3)
    return patience


def test_a_view_that_interrupts_counts_until_it_is_entered(patience: Patience) -> None:
    assert patience.verdict(0.0, 3, list) is None
    patience.interrupted = 5
    assert patience.verdict(0.0, 3, list) == 5
    patience.enter(5)
    assert patience.verdict(0.0, 5, list) is None


def test_a_link_that_is_needed_is_missed_for_a_while(patience: Patience) -> None:
    patience.broken["b"] = 1.0
    late = 1.0 + 1.5 * LEFT_BEHIND_S
    assert patience.verdict(1.0 + LEFT_BEHIND_S, 3, lambda: "b") is None
    assert patience.verdict(late, 3, lambda: "c") is None
    assert patience.verdict(late, 3, lambda: "cb") == 4
    del patience.broken["b"]
    assert patience.verdict(late, 3, lambda: "b") is None
    patience.broken["b"] = 1.0
    patience.enter(4)
    assert patience.verdict(late, 4, lambda: "b") is None


def test_members_that_are_ahead_are_followed_after_a_while(patience: Patience) -> None:
    assert patience.verdict(1.0, 7, list) is None
    assert patience.verdict(1.0 + LEFT_BEHIND_S, 7, list) is None
    assert patience.verdict(1.0 + 1.5 * LEFT_BEHIND_S, 7, list) == 7
