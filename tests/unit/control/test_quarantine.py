"""Crash-loop back-off: a slot whose workers keep failing early has to wait; others, and planned leaves, do not."""

import pytest
from support.virtual import World, formed

from elaswave.control.detector import Timeouts
from elaswave.control.primary.failures import BACK_OFF_MAX_S, BACK_OFF_MIN_S, GRACE_LOSSES, Quarantine, back_off_s
from elaswave.control.primary.membership import JobLimits

PLACE, OTHER = ("host", 0, 1), ("host", 1, 1)


def lose(quarantine: Quarantine, times: int, *, lived_s: float = 1.0, lost: bool = True, start: float = 0.0) -> float:
    """The time after so many workers have come and gone, one after another."""
    now = start
    for number in range(times):
        quarantine.joined(now, f"{number}", PLACE)
        now += lived_s
        quarantine.left(now, f"{number}", lost=lost)
    return now


def test_the_back_off_doubles_up_to_a_limit():
    rests = [back_off_s(losses) for losses in range(GRACE_LOSSES + 12)]
    assert rests[: GRACE_LOSSES + 1] == [0.0] * (GRACE_LOSSES + 1)
    assert rests[GRACE_LOSSES + 1 : GRACE_LOSSES + 4] == [BACK_OFF_MIN_S, 2 * BACK_OFF_MIN_S, 4 * BACK_OFF_MIN_S]
    assert rests[-1] == BACK_OFF_MAX_S


@pytest.mark.parametrize(
    ("given", "waits"),
    [
        ({"times": GRACE_LOSSES}, False),
        ({"times": GRACE_LOSSES + 1}, True),
        ({"times": 9, "lost": False}, False),
        ({"times": 9, "lived_s": 30.0}, False),
        ({"times": 9, "lived_s": 29.0}, True),
    ],
)
def test_only_a_crash_looping_slot_gets_a_back_off(given: dict, waits: bool):
    quarantine = Quarantine(young_s=30.0)
    now = lose(quarantine, **given)
    assert ("new" in quarantine.update_waiting(now, {"new": PLACE, "elsewhere": OTHER})) is waits
    assert "elsewhere" not in quarantine.waiting
    assert not quarantine.update_waiting(now + BACK_OFF_MAX_S, {"new": PLACE})


def test_a_long_lived_worker_resets_the_back_off():
    quarantine = Quarantine(young_s=30.0)
    now = lose(quarantine, 1, lived_s=100.0, start=lose(quarantine, GRACE_LOSSES + 1))
    assert not quarantine.update_waiting(lose(quarantine, GRACE_LOSSES, start=now), {"new": PLACE})


def world_of_two(min_workers: int) -> tuple[World, str]:
    timeouts = Timeouts(suspicion_s=1.0, heartbeat_s=0.2, grace_s=0.4, young_s=30.0)
    world, names = formed(2, 1, timeouts=timeouts, limits=JobLimits(min_nodes=2, min_workers=min_workers))
    return world, names[1]


def flap(world: World, node: str) -> None:
    """Lose the node's worker as often as it is free to, and once more; another one comes."""
    for _ in range(GRACE_LOSSES + 1):
        world.kill(world.ids(node)[0])
        world.run(0.1)
        world.worker(node, 0)
        world.run(0.2)


def test_a_job_goes_on_without_a_worker_that_flaps_and_takes_it_in_later():
    world, second = world_of_two(min_workers=1)
    flap(world, second)
    assert world.view(second).ranks() == (0,)
    taken_s = world.run_until(lambda: len(world.view(second).members) == 2)
    assert BACK_OFF_MIN_S - 0.5 < taken_s < BACK_OFF_MIN_S


def test_a_job_that_is_short_of_workers_takes_what_it_gets():
    world, second = world_of_two(min_workers=2)
    flap(world, second)
    assert world.view(second).ranks() == (0, 1)
