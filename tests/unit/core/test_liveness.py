"""How long a worker may stand still, and what it tells of long waits."""

import pytest

from elaswave.config import Elasticity
from elaswave.core.liveness import NAMED_MAX, REMEMBERED, Liveness, patience_s
from elaswave.errors import LaunchError
from elaswave.run.events import Phase, StepPart

SETTINGS = Elasticity(hang_factor=10, hang_s=8, collective_timeout_s=400)


@pytest.mark.parametrize(
    ("steps_s", "point", "expected_s"),
    [
        ([], StepPart.FORWARD, 300),  # the first step may be compiled
        ([0.1], StepPart.FORWARD, 300),
        ([0.1, 0.2], StepPart.FORWARD, 8),
        ([0.1, 2.0], StepPart.REDUCE, 20),
        ([50, 60], StepPart.FORWARD, 300),
        ([0.1, 0.2], StepPart.SNAPSHOT, 300),  # behind it the script may evaluate
        ([0.1, 0.2], Phase.RESTORE, 300),
    ],
)
def test_patience_goes_by_what_steps_take_and_is_long_where_nobody_knows(steps_s, point, expected_s):
    assert patience_s(SETTINGS, steps_s, point) == expected_s


def after_steps(*steps_s: float) -> tuple[Liveness, Heard]:
    heard = Heard()
    liveness = Liveness(SETTINGS, heard)
    for seconds in steps_s:
        liveness.note_step(seconds)
    return liveness, heard


def limits(heard: Heard) -> list[float]:
    """The patience for each point, since the last call."""
    found, heard.said = [said[3] for said in heard.said], []
    return found


def test_a_slow_batch_is_no_hang_where_its_time_is_not_known():
    liveness, heard = after_steps(0.1, 0.1)
    for shape in [4, 4, 2, 2, *range(5, 12), 99]:
        liveness.note_batch_shape(shape)
        liveness.note_point(4, StepPart.FORWARD)
    assert limits(heard) == [300, 8, 300, 8, *[300] * 6, 8, 8], "after some shapes, a new one is nothing special"
    liveness.note_loading(4)
    assert limits(heard) == [300]


def test_who_repeats_a_step_that_others_were_too_slow_for_gets_more_time():
    liveness, heard = after_steps(0.1, 0.1)
    for step in (4, 4, 4, 5):
        liveness.count_loss(min(step, 4))
        liveness.note_point(step, StepPart.FORWARD)
    assert limits(heard) == [32, 128, 300, 8]


def test_nobody_hangs_where_that_is_not_wanted():
    assert patience_s(Elasticity(hang_factor=0), [0.1, 0.2], StepPart.FORWARD) == 0


class Heard:
    """An agent that remembers."""

    def __init__(self):
        self.said = []

    def report_progress(self, step, stage, patience_s=0.0):
        self.said.append(("at", step, stage, patience_s))

    def report_waiting(self, waits):
        self.said.append(("waiting", waits))

    def report_awaited(self, worker_id, why, waited_s, *, is_guess=False):
        self.said.append(("guesses" if is_guess else "awaits", worker_id, why))


def test_long_waits_are_told_with_those_that_are_waited_for():
    liveness, heard = after_steps()
    liveness.on_wait_ended()
    liveness.note_point(4, StepPart.REDUCE)
    liveness.on_waiting(["a"], "group world", 1.0)
    liveness.on_waiting(["a"], "group world", 3.9)
    assert heard.said == [("at", 4, "reduce", 300), ("waiting", True)]
    liveness.on_waiting([f"{n}" for n in range(99)], "group world", 4.0)
    assert heard.said[2:] == [("awaits", f"{n}", "reduce of step 5 (group world)") for n in range(NAMED_MAX)]
    liveness.on_wait_ended()
    assert heard.said[-1] == ("waiting", False)


def test_a_step_that_costs_members_again_and_again_ends_the_job():
    liveness = Liveness(Elasticity(tries=3), Heard())
    for step in (4, 4, 5, 5):
        liveness.count_loss(step)
    with pytest.raises(LaunchError, match=r"in step 6, 3 times in a row"):
        liveness.count_loss(5)


def test_other_layers_may_take_another_time():
    liveness, heard = after_steps(0.1, 0.1)
    liveness.note_point(4, StepPart.FORWARD)
    liveness.forget_step_times()
    liveness.note_point(4, StepPart.FORWARD)
    assert [said[3] for said in heard.said] == [8, 300]


def test_with_one_try_the_first_loss_ends_the_job_and_without_a_limit_none_does():
    with pytest.raises(LaunchError):
        Liveness(Elasticity(tries=1), Heard()).count_loss(4)
    liveness = Liveness(Elasticity(tries=0), Heard())
    for _ in range(100):
        liveness.count_loss(4)


def test_a_long_step_is_forgotten_after_some_short_ones():
    liveness, heard = after_steps(20.0, *[0.1] * REMEMBERED)
    liveness.note_point(4, StepPart.FORWARD)
    assert limits(heard) == [SETTINGS.hang_s]


def test_every_wait_is_told_anew():
    liveness, heard = after_steps()
    liveness.note_loading(4)
    for _ in range(2):
        liveness.on_waiting(["a"], "group world", 4.0)
        liveness.on_wait_ended()
    wait = [("waiting", True), ("awaits", "a", "loading of step 5 (group world)"), ("waiting", False)]
    assert heard.said[1:] == 2 * wait


@pytest.mark.parametrize(("hang_factor", "stalled_s", "is_named"), [(10, 3.9, False), (10, 4.0, True), (0, 4.0, False)])
def test_a_device_that_stands_still_for_long_only_guesses_whom_it_waits_for(hang_factor, stalled_s, is_named):
    heard = Heard()
    Liveness(Elasticity(hang_factor=hang_factor, hang_s=8), heard).on_device_stalled("a", "all_reduce", stalled_s)
    assert [said[:2] for said in heard.said] == [("waiting", False)] + [("guesses", "a")] * is_named
