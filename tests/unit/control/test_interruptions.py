"""A worker that reads no messages still sees which views a failure has interrupted."""

import os
import random
from dataclasses import replace

import pytest

from elaswave.base.life_mutex import DeathWatch, LifeMutex
from elaswave.base.topology import View, ViewMember
from elaswave.control.detector import Timeouts
from elaswave.control.node.actions import MarkInterrupted
from elaswave.control.node.workers import NodeWorkers
from elaswave.core.views import first_interrupting


def changed(view, rng):
    view = replace(view, epoch=view.epoch + rng.choice([1, 1, 32]))
    change = rng.choice(["join", "join", "fail", "fail", "leave", "relink"]) if view.members else "join"
    if change == "join":
        newcomer = ViewMember(rank=view.epoch, worker_id=str(view.epoch), node_id="n", host_id="h", pid=1)
        return replace(view, members=(*view.members, newcomer))
    if change == "relink":
        return replace(view, relinks=view.relinks + 1)
    gone = rng.choice(view.members)
    departed = view.departed | {gone.worker_id} if change == "leave" else view.departed
    return replace(view, members=tuple(member for member in view.members if member != gone), departed=departed)


@pytest.mark.parametrize(("seed", "count"), [(0, 40), (1, 40), (2, 700)])
def test_the_shared_page_says_what_the_views_will_say(seed, count):
    rng = random.Random(seed)
    mutex = LifeMutex()
    watch = DeathWatch(os.dup(mutex.descriptor), lambda: None)
    node = NodeWorkers(expected_workers=1, timeouts=Timeouts(), is_stopped=lambda pid: False)
    views = [View(epoch=0, members=(), reason="")]
    for _ in range(count):
        views = [*views[-8:], changed(views[-1], rng)]
        node.view_arrived(0.0, views[-1], None)
        for action in node.actions:
            assert isinstance(action, MarkInterrupted)
            watch.mark_interrupted(action.epochs)
        node.actions.clear()
        for view in views:
            assert mutex.is_interrupted(view.epoch) == bool(first_interrupting(view, views, is_recovered=True))
    mutex.release()
    assert watch.join(30.0)
    watch.mark_interrupted(range(1))
