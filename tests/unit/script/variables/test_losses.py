"""What a failure has cost stops every worker, unless the training doesn't need it."""

from types import ModuleType
from unittest.mock import MagicMock

import pytest
import torch

from elaswave.config import Elasticity, ScriptState
from elaswave.errors import ConfigError, NotElastic
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.variables import script
from elaswave.script.variables.changes import Changes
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


@pytest.mark.parametrize(
    ("repeated", "bytes_max", "lost"), [(3, 1 << 30, []), (1, 1 << 30, ["total"]), (3, 0, ["total"])]
)
def test_a_repeated_step_of_a_sharded_model_sets_a_large_tensor_back_or_loses_it(
    repeated, bytes_max, lost, monkeypatch
):
    variables = ModuleType("script")
    vars(variables).update(data=torch.zeros(4_000_000), total=torch.zeros(5_000_000))
    monkeypatch.setattr(script, "roots_of_script", lambda: {"": variables})
    monkeypatch.setattr(script, "CHANGING_BYTES_MAX", bytes_max)
    kept = MagicMock(objects=[], optimizers=[], takes_sharded=True)
    steps = script.Script(Elasticity(), Changes(ScriptState.SHARE), kept, MagicMock())
    for attempt in range(1, 5):
        steps.snapshot_before_step()
        variables.total += 1
        steps.end_step(is_offered_again=attempt == repeated)
    assert (steps.losses.report(), variables.total[0]) == (lost, 4 if lost else 3)
