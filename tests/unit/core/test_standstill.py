"""A job that can't go on waits while that may help, and never ends with a good state that it could save."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from support.set_clock import SetClock

from elaswave.config import Config
from elaswave.core import ending
from elaswave.core.joining import join
from elaswave.core.standstill import Standstill, Way, choose_way
from elaswave.core.waiting import WaitStatus
from elaswave.errors import ConfigError, CorruptState, DeadlineExceeded, Differs, Fenced, LaunchError
from elaswave.run.events import Recorder, StepPart
from elaswave.state.checkpoint.lease import NotOwner


@pytest.mark.parametrize(
    ("facts", "way"),
    [
        ({"may_wait": True}, Way.WAIT),
        ({"may_wait": True, "is_at_risk": True}, Way.SAVE),
        ({"may_wait": True, "is_at_risk": True, "is_unsaved": False}, Way.WAIT),
        ({"may_wait": True, "error": ValueError()}, Way.SAVE),
        ({}, Way.SAVE),
        *(({fact: False}, Way.END) for fact in ("has_state", "is_unsaved", "is_wanted")),
        *(({"error": error}, Way.SAVE) for error in (ConfigError("a", 1, ""), LaunchError(), DeadlineExceeded())),
        *(({"error": error}, Way.END) for error in (CorruptState(), Differs(), Fenced(), NotOwner(), SystemExit(0))),
    ],
)
def test_the_way(facts: dict, way: Way):
    assert choose_way(Standstill(**facts)) is way


WAITS = WaitStatus(1, "", False)
FIRST_LEAVES = WAITS._replace(leavers=(0,))
COMES = WAITS._replace(newest_epoch=2)


@pytest.mark.parametrize(
    ("reviews", "holders", "done"),
    [
        ([WAITS, COMES], "ab", "goes on"),
        ([WAITS, WAITS._replace(waited_s=61), WAITS._replace(waited_s=62), COMES], "ab", "saves, goes on"),
        ([WAITS, *[WaitStatus(1, "", True, (0, 1))] * 2], "ab", "saves, stops, departs"),
        ([WAITS._replace(why_over="nobody comes")] * 2, "ab", "saves, it lacks b, and nobody comes"),
        ([FIRST_LEAVES] * 2, "ab", "saves, departs"),
        ([FIRST_LEAVES, FIRST_LEAVES, COMES], "a", "saves, goes on"),
        (
            [FIRST_LEAVES, FIRST_LEAVES, FIRST_LEAVES._replace(waited_s=21)],
            "a",
            "saves, it lacks b, and workers were told to stop before a replacement came",
        ),
    ],
)
def test_a_wait_saves_before_the_state_could_be_lost(reviews: list[WaitStatus], holders: str, done: str):
    deeds = []
    member = MagicMock(config=Config(), recorder=Recorder(), step=3)
    member.client.worker_id = "a"
    member.world().members = ("a", "b")
    member.views.at_boundary = lambda epoch: SimpleNamespace(paused=False) if epoch > 1 else None
    member.engine.save_without_plan = lambda: deeds.append("saves") or [holders]
    member.leaving.stop_job = lambda: deeds.append("stops")
    member.client.depart = lambda: deeds.append("departs")
    wait = MagicMock()
    wait.review_between_steps.side_effect = reviews
    try:
        with suppress(SystemExit):
            ending.await_workers(member, wait, "it lacks b", saves_after_s=60)
            deeds.append("goes on")
    except LaunchError as error:
        deeds.append(str(error).partition(". ")[0])
    assert ", ".join(deeds) == done


def test_a_long_step_keeps_idle_workers_waiting(monkeypatch: pytest.MonkeyPatch):
    clock = SetClock()
    member = join(Config(), recorder=Recorder(clock=clock))
    announced_s = [0.0]
    monkeypatch.setattr(member.communicator, "announce_progress", lambda: announced_s.append(clock.now))
    for _ in range(200):
        with member.part(StepPart.FORWARD):
            clock.now += 10.0
    member.close()
    assert announced_s == [*range(0, 2000, 80)]
