"""Large values that a failure would lose are refused when they first change, and others are not."""

import json
from contextlib import nullcontext, suppress
from functools import partial
from types import ModuleType

import pytest
import torch
from torch.utils.data import Dataset

from elaswave.config import ScriptState
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.losses import LOST, OF_MAIN, LargeValues, Suspects, refuse
from elaswave.script.variables.main_values import MainValues

large = partial(torch.rand, 100_000)


class Cached(Dataset):
    def __init__(self):
        self.cache = {}


class Worker:
    def __init__(self, may_lose):
        self.script = ModuleType("script")
        vars(self.script).update(average=torch.zeros(100_000), best=None, images=[], data=Cached(), x=None)
        roots = {"": self.script}
        changes = Changes(ScriptState.SHARE)
        changes.begin(roots, ())
        self.of_main = MainValues(lambda: roots, set)
        self.own = OwnValues(lambda: roots, set)
        self.own.begin()
        self.large = LargeValues(lambda: changes.read(roots, ()), may_lose)

    def row_for(self, reports):
        """Returns what this worker gives to the gather of a review."""
        rows = []

        def gather(row):
            rows.append(row)
            raise InterruptedError

        with suppress(InterruptedError):
            self.large.review(reports, gather)
        return rows


def train(body, *, are_ranks=False, may_lose=()):
    """Runs three steps on two workers, and returns the number of reviews."""
    workers = [Worker(may_lose), Worker(may_lose)]
    reviews = 0
    for _ in range(3):
        reports = []
        for rank, worker in enumerate(workers):
            worker.of_main.note_question(is_main=rank == 0)
            body(worker.script, rank)
            worker.of_main.report()
            worker.of_main.begin_step()
            worker.own.capture()
            suspects = Suspects(worker.of_main.too_large, sorted(worker.own.too_large) if are_ranks else [])
            reports.append(json.loads(json.dumps(worker.large.report(suspects))))
        rows = [row for worker in workers for row in worker.row_for(reports)]
        reviews += bool(rows)
        for worker in workers:
            worker.large.review(reports, lambda _, rows=rows: rows)
    return reviews


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda script: script.average.add_(1), "average"),
        (lambda script: setattr(script, "average", script.average + 1), "average"),
        (lambda script: setattr(script, "best", {"weight": large()}), "best"),
        (lambda script: script.images.append(large()), "images"),
    ],
    ids=["in place", "bound anew", "in place of None", "collected"],
)
def test_what_only_the_main_worker_keeps_is_refused_unless_it_may_be_lost(change, name):
    def on_main(script, rank):
        if rank == 0:
            change(script)

    with pytest.raises(ConfigError, match=f"only the main worker changes {name}"):
        train(on_main)
    assert train(on_main, may_lose=[name]) == 1
    assert train(lambda script, _: change(script)) == 1


def test_temporaries_batches_and_caches_of_the_main_worker_are_not_refused():
    def body(script, rank):
        script.x = torch.rand(4)
        if rank == 0:
            script.x = large()
            script.samples = large()
            script.data.cache[len(script.data.cache)] = large()

    assert train(body) == 1


def test_a_ranks_large_value_is_refused_only_if_it_differs():
    assert train(lambda script, _: script.average.add_(1), are_ranks=True) == 1
    assert train(lambda script, rank: script.data.cache.update({rank: large()}), are_ranks=True) == 1
    with pytest.raises(ConfigError, match="each rank has its own average"):
        train(lambda script, rank: script.average.add_(1 + rank), are_ranks=True)


def test_what_a_repeated_step_cannot_set_back_is_refused_on_every_worker():
    with pytest.raises(ConfigError, match="would change average twice"):
        Worker(()).large.review([None, Suspects({}, [], ["average"])], lambda row: [row, row])


@pytest.mark.parametrize("is_late", [False, True])
def test_an_unedited_script_falls_back_or_is_ended_only_after_a_failure(is_late, monkeypatch, capsys):
    monkeypatch.setattr(this_worker, "is_unedited", True)
    monkeypatch.setattr(this_worker, "steps_trained", 10_000 * is_late)
    monkeypatch.setattr(this_worker, "has_resumed", False)
    with nullcontext() if is_late else pytest.raises(NotElastic):
        refuse(OF_MAIN, ["late_average"], ())
    assert ("changes late_average" in capsys.readouterr().err) is is_late
    with pytest.raises(NotElastic):
        refuse(LOST, ["late_average"], ())


@pytest.mark.parametrize("may_lose", [(), ["best"]])
def test_what_one_worker_has_lost_is_refused_on_each_unless_it_may_be_lost(may_lose):
    lacking, other = (LargeValues(dict, may_lose, lost) for lost in ({"best"}, ()))
    reports = [worker.report(Suspects({})) for worker in (lacking, other)]
    for worker, of_all in ((other, reports), (lacking, reports), (lacking, [None])):
        with nullcontext() if may_lose else pytest.raises(ConfigError, match="without the true best"):
            worker.review(of_all, lambda row: [row, row])
