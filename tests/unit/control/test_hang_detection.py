"""Workers that hang are told from slow ones and from those that wait, and deadlocks are found and named."""

import itertools

import pytest
from support.virtual import World

from elaswave.control.detector import AWAITED_S, Evidence, Timeouts, detect_worker_failure
from elaswave.control.primary.failures import WaitGraph, describe_deadlock
from elaswave.control.protocol.messages import Await, Pulse


@pytest.mark.parametrize(
    ("signs", "hangs"),
    [
        ({"no_progress_s": 10.0, "hang_timeout_s": 10.0}, True),
        ({"no_progress_s": 9.9, "hang_timeout_s": 10.0}, False),
        ({"no_progress_s": 1e6, "hang_timeout_s": 0.0}, False),
        ({"no_progress_s": 10.0, "hang_timeout_s": 10.0, "awaited": False}, False),
        ({"no_progress_s": 10.0, "hang_timeout_s": 10.0, "others_overdue": 2}, False),
        ({"no_progress_s": 30.0, "hang_timeout_s": 10.0, "others_overdue": 2}, True),
        ({"no_progress_s": 30.0, "hang_timeout_s": 10.0, "joined": False}, False),
    ],
)
def test_when_a_worker_counts_as_hung(signs: dict, hangs: bool):
    found = detect_worker_failure(Timeouts(), **{"awaited": True, **signs})
    assert (found is Evidence.HUNG) is hangs


def tell(waits: WaitGraph, now: float, *pairs: str, waited_s: float = 5.0) -> None:
    for waiter, awaited in pairs:
        waits.report(now, Await(worker_id=awaited, by=waiter, why=f"{waiter}{awaited}", waited_s=waited_s))


def waiters(*pairs: str) -> set[str]:
    """Who is in a circle, of those who wait for so long that it counts."""
    waits = WaitGraph()
    for second in range(7):
        tell(waits, float(second), *pairs)
    return {wait.first_report.by for wait in waits.cycle(6.0)}


def test_wait_cycles_are_found_in_any_order_and_chains_are_none():
    for pairs in itertools.permutations(["ab", "bc", "ca", "db"]):
        assert waiters(*pairs) == set("abc")
    assert waiters("ab", "bc", "db", "ac", "dc") == set()
    assert waiters("xa", "ab", "xb", "bd", "dx") >= set("xbd")


def test_a_wait_counts_only_while_it_lasts_and_once_it_has_lasted():
    waits = WaitGraph()
    tell(waits, 100.0, "ab", "ba")
    assert not waits.cycle(101.0), "they may still go on"
    for second in range(101, 106):
        tell(waits, float(second), "ab", "ba")
    assert not waits.cycle(104.9)
    cycle = waits.cycle(105.0)
    told = describe_deadlock(cycle, {"a": "rank 0", "b": "rank 1"}.__getitem__, 105.0)
    assert "deadlock for 10 s" in told
    assert "rank 0 waits for rank 1 in ab" in told
    assert "rank 1 waits for rank 0 in ba" in told
    assert not waits.cycle(109.0), "nobody has said so for a while"


def formed() -> tuple[World, list[str], list[str]]:
    world = World()
    names = [world.node(2), world.node(2)]
    world.run_until(lambda: len(view.members) == 4 if (view := world.view(names[0])) else False)
    return world, names, [member.worker_id for member in world.view(names[0]).members]


def complain(
    world: World, workers: list[str], *pairs: tuple[int, int], hung: int | None = None, is_guess=False
) -> None:
    """Waiters say for whom they wait, and one worker stands still, for 12 seconds."""
    for waiter, _ in pairs:
        world.workers[workers[waiter]].pulse = Pulse(points=1, patience_s=5.0, waiting=True)
    if hung is not None:
        world.workers[workers[hung]].pulse = Pulse(step=6, stage="forward", points=1, patience_s=5.0)
    for second in range(12):
        for waiter, awaited in pairs:
            if not world.workers[workers[waiter]].dead:
                told = Await(
                    worker_id=workers[awaited], by="forged", why="reduce", waited_s=2.0 + second, is_guess=is_guess
                )
                world.say(workers[waiter], told)
        world.run(1.0)


DEADLOCK = [(0, 2), (2, 1), (1, 0), (3, 0)]


@pytest.mark.parametrize(
    ("pairs", "options", "staying", "reasons"),
    [
        # A hung worker is evicted on any node, and its waiters stay.
        ([(0, 1), (1, 3), (2, 3)], {"hung": 3}, (0, 1, 2), ["lost rank 3: it hangs", "since forward of step 7 began"]),
        # Guesses find a worker that hangs, but make no deadlock.
        ([(0, 1), (1, 0), (2, 3)], {"hung": 3, "is_guess": True}, (0, 1, 2), []),
        # A worker that nobody waits for may take its time.
        ([(0, 1)], {"hung": 3}, (0, 1, 2, 3), []),
        # A deadlock across nodes is named, and costs one worker.
        (DEADLOCK, {}, (0, 1, 3), ["lost rank 2: deadlock", "rank 1 waits for rank 0 in reduce"]),
    ],
)
def test_only_a_worker_that_holds_up_others_is_evicted(pairs, options, staying, reasons):
    world, names, workers = formed()
    complain(world, workers, *pairs, **options)
    view = world.view(names[0])
    assert view.ranks() == staying
    for reason in reasons:
        assert reason in view.reason


def test_waits_of_an_earlier_view_do_not_count_in_the_next():
    world, names, workers = formed()
    for _ in range(2):
        for waiter, awaited in ((0, 1), (1, 0)):
            world.say(workers[waiter], Await(worker_id=workers[awaited], by="forged", why="reduce", waited_s=2.0))
        world.run(1.2)
        world.kill(workers[3])
        world.run(1.2)
        assert world.view(names[0]).ranks() == (0, 1, 2)


def test_a_report_counts_for_a_limited_time_and_a_later_one_begins_a_new_wait():
    waits = WaitGraph()
    tell(waits, 100.0, "ab", "ba", waited_s=1.0)
    assert waits.cycle(100.0 + AWAITED_S - 0.125)
    assert not waits.cycle(100.0 + AWAITED_S)
    tell(waits, 100.0 + AWAITED_S, "ab", "ba", waited_s=1.0)
    assert not waits.cycle(100.0 + AWAITED_S)


@pytest.mark.parametrize(
    ("reports", "is_deadlock"),
    [
        ({0: "reduce", 2: "reduce", 4: "reduce", 5: "reduce"}, True),
        ({0: "reduce", 2: "reduce", 4: "vote", 5: "vote"}, False),
        ({0: "reduce", 2: "reduce", 5: "reduce"}, False),
    ],
)
def test_a_wait_for_something_else_or_after_a_pause_is_a_new_one(reports, is_deadlock):
    waits = WaitGraph()
    for now in range(6):
        tell(waits, now, "ba")
        if now in reports:
            waits.report(now, Await(worker_id="b", by="a", why=reports[now], waited_s=5.0))
    assert bool(waits.cycle(5)) is is_deadlock
