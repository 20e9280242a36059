"""What a failure has cost stops every worker, unless the training doesn't need it."""

import pytest

from elaswave.errors import ConfigError, NotElastic
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.variables.losses import LOST, Losses, refuse


@pytest.mark.parametrize("is_late", [False, True])
def test_an_unedited_script_never_goes_on_after_a_loss(is_late, monkeypatch):
    monkeypatch.setattr(this_worker, "is_unedited", True)
    monkeypatch.setattr(this_worker, "steps_trained", 10_000 * is_late)
    with pytest.raises(NotElastic):
        refuse(LOST, ["late_average"], ())


def test_what_one_worker_has_lost_stops_each_and_is_known_to_the_one_that_saves():
    of_workers = [{"best"}, set()]
    workers = [Losses(lost, ()) for lost in of_workers]
    reports = [worker.report() for worker in workers]
    for worker in workers:
        with pytest.raises(ConfigError, match="the true best"):
            worker.review(reports)
    assert of_workers == [{"best"}, {"best"}]


@pytest.mark.parametrize("may_lose", [["best"], ["*"]])
def test_what_may_be_lost_is_forgotten(may_lose):
    lost = {"best['weight']"}
    assert Losses(lost, may_lose).report() == []
    assert not lost
