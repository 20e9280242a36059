"""A stop gets the time that the scheduler allows and that saving needs, and the job says early if those don't fit."""

from contextlib import closing

import pytest
from support.set_clock import SetClock

from elaswave.config import Elasticity
from elaswave.launch import mailbox
from elaswave.launch.stop_deadline import StopDeadline, StopEstimate, stop_timeout_s

WARNING = "a stop may not be saved in time"


def measured(settings: Elasticity, folder, steps_s: list[float], checkpoint_s: float) -> StopEstimate:
    estimate = StopEstimate(settings, folder)
    for seconds in steps_s:
        estimate.note_step(seconds)
    estimate.note_checkpoint(checkpoint_s)
    return estimate


@pytest.mark.parametrize(
    ("settings", "steps_s", "checkpoint_s", "timeout_s", "warns"),
    [
        ({}, [1, 1, 1], 2, 20, False),
        ({}, [1, 1, 900], 2, 20, False),  # one step has compiled
        ({}, [5, 5, 5], 100, 211, False),
        ({"notice_s": 60}, [1, 1, 1], 2, 60, False),
        ({"notice_s": 60}, [15, 15, 15], 50, 131, True),
        ({"notice_s": 5}, [1, 1, 1], 5, 20, True),
        ({"spot_cloud": "aws"}, [1, 1, 1], 40, 120, False),
        ({"spot_cloud": "gcp"}, [1, 1, 1], 40, 83, True),
    ],
)
def test_timeout_and_warning(settings, steps_s, checkpoint_s, timeout_s, warns, tmp_path, capsys):
    settings = Elasticity(**settings)
    measured(settings, tmp_path, steps_s, checkpoint_s).note_checkpoint(checkpoint_s)
    measured(settings, tmp_path, steps_s, 0)  # a worker that needs less
    assert stop_timeout_s(settings, tmp_path) == timeout_s
    assert capsys.readouterr().err.count(WARNING) == warns


def test_the_first_save_of_a_job_moves_a_deadline_that_runs_already(tmp_path):
    settings = Elasticity()
    clock = SetClock()
    saving, hanging = (StopDeadline(settings, folder, clock=clock) for folder in (tmp_path, tmp_path / "other"))
    clock.now = 19.0
    StopEstimate(settings, tmp_path).begin_saving()
    assert saving.passed() is False
    assert hanging.passed() is False
    clock.now = 21.0
    assert saving.left_s() == 300
    assert hanging.passed() is True
    clock.now = 321.0
    assert saving.passed()


def test_a_stop_lasts_as_long_as_its_write(tmp_path):
    clock = SetClock()
    deadline = StopDeadline(Elasticity(), tmp_path, clock=clock)
    estimate = StopEstimate(Elasticity(), tmp_path)
    for _ in range(3600):
        clock.now += 1.0
        assert not deadline.passed()
        estimate.note_writing(1.0)
    clock.now *= 4
    assert deadline.passed()


def test_a_save_gets_its_time_from_all_launchers_without_the_run_folder(tmp_path, monkeypatch):
    settings = Elasticity()
    clock = SetClock()
    gone = tmp_path / "gone"
    with closing(mailbox.Mailbox()) as of_worker, closing(mailbox.Mailbox()) as of_agent:
        in_agent = StopDeadline(settings, gone, 0, [of_worker], clock)
        in_command = StopDeadline(settings, gone, 10, [of_agent], clock)
        monkeypatch.setenv(mailbox.VARIABLE, of_worker.variables[mailbox.VARIABLE])
        estimate = StopEstimate(settings, gone)
        estimate.begin_saving()
        monkeypatch.setenv(mailbox.VARIABLE, of_agent.variables[mailbox.VARIABLE])
        clock.now = 21.0
        assert estimate.timeout_s == 321
        assert in_agent.left_s() == 300
        clock.now = 31.0
        assert in_command.left_s() == 300
