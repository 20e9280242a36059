"""What only the main worker has changed reaches the worker that takes over, and nothing else does."""

import json
from types import ModuleType

import pytest
import torch

from elaswave.script.variables.main_values import MainValues


class Budget:
    def __init__(self):
        self.seconds = []


class Library:
    __module__ = "transformers"

    def __init__(self, *callbacks):
        self.callbacks = callbacks


class Worker:
    def __init__(self, rank, variables):
        self.rank = rank
        self.script = ModuleType("script")
        vars(self.script).update(variables())
        self.values = MainValues(lambda: {"": self.script}, set)


class Workers:
    """The first is the main worker."""

    def __init__(self, variables, count=3):
        self.all = [Worker(rank, variables) for rank in range(count)]

    def step(self, on_main=lambda _: None, *, before=lambda *_: None, after=lambda *_: None, reaches=None):
        """`before` and `after` run on all, around the question; returns the main worker's report."""
        for worker in self.all:
            worker.values.begin_step()
            before(worker.script, worker.rank)
            worker.values.note_question(is_main=worker is self.all[0])
            if worker is self.all[0]:
                on_main(worker.script)
            after(worker.script, worker.rank)
        return self.exchange(reaches)

    def exchange(self, reaches=None):
        report, *others = [json.loads(json.dumps(worker.values.report())) for worker in self.all]
        assert not any(others)
        for worker in self.all[:reaches]:
            worker.values.learn(report)
        return report

    def take_over(self):
        """Returns the variables of the next main worker."""
        del self.all[0]
        self.all[0].values.note_question(is_main=True)
        return self.all[0].script


def test_lists_dicts_tensors_and_callbacks_pass_from_one_main_worker_to_the_next():
    def variables():
        return {"rows": [], "average": torch.zeros(2), "trainer": Library(Budget()), "best": None}

    def on_main(script):
        script.row = {"number": len(script.rows)}
        script.rows.append(script.row)
        script.average.data += 1
        script.best = {"weights": script.average.clone()}
        script.trainer.callbacks[0].seconds.append(1.0)

    workers = Workers(variables)
    for steps in 3, 6:
        for _ in range(3):
            workers.step(on_main)
        script = workers.take_over()
        assert script.rows == [{"number": number} for number in range(steps)]
        assert script.average.tolist() == script.best["weights"].tolist() == [steps, steps]
        assert script.trainer.callbacks[0].seconds == [1.0] * steps


@pytest.mark.parametrize("has_variable", [False, True])
def test_a_callback_may_know_the_main_worker_without_asking(has_variable):
    def variables():
        budget = Budget()
        return {"trainer": Library(budget), "budget": budget if has_variable else None}

    def on_step_begin(script, rank):
        (budget,) = script.trainer.callbacks
        budget.started = rank
        if rank == 0:
            budget.seconds.append(1.0)

    workers = Workers(variables)
    for _ in range(3):
        workers.step(before=on_step_begin)
    assert vars(workers.take_over().trainer.callbacks[0]) == {"seconds": [1.0] * 3, "started": 1}


def test_what_a_worker_changes_itself_stays_its_own():
    def on_all(script, rank):
        script.loss = float(rank)
        script.state["step"] += 1 + rank

    workers = Workers(lambda: {"state": {"step": 0, "best": 9.0}, "loss": None})
    workers.step(lambda script: script.state.update(best=1.0, since=0), after=on_all)
    script = workers.take_over()
    assert script.loss == 1.0
    assert script.state == {"step": 2, "best": 1.0, "since": 0}


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_list_that_all_begin_anew_does_not_come_back(is_reported, capsys):
    def clear(script, _):
        script.rows = []

    workers = Workers(lambda: {"rows": []})
    workers.step(lambda script: script.rows.append({"epoch": 0}))
    if is_reported:
        workers.step(before=clear)
    else:
        clear(workers.all[1].script, 1)
    assert workers.take_over().rows == []
    workers.step(lambda script: script.rows.append({"epoch": 1}), before=clear)
    assert workers.take_over().rows == [{"epoch": 1}]
    assert not capsys.readouterr().err


def test_an_entry_outlasts_the_variable_that_all_had_for_it():
    def bind(script, rank):
        script.row = {"rank": rank}

    workers = Workers(lambda: {"rows": []})
    workers.step(lambda script: script.rows.append(script.row), before=bind)
    workers.step(lambda script: (bind(script, 7), script.rows.append(script.row)), after=lambda s, r: r and bind(s, r))
    workers.step(before=bind)
    script = workers.take_over()
    assert script.rows == [{"rank": 0}, {"rank": 7}]
    assert script.row == {"rank": 1}


def test_a_report_that_a_failure_has_hidden_from_some_comes_again():
    workers = Workers(lambda: {"losses": []})
    workers.step(lambda script: script.losses.append(1))
    workers.step(lambda script: script.losses.append(2), reaches=1)
    workers.exchange()
    workers.step(lambda script: script.losses.append(3), reaches=2)
    assert workers.take_over().losses == [1, 2, 3]
    workers.step(lambda script: script.losses.append(4))
    assert workers.take_over().losses == [1, 2, 3, 4]


def test_a_new_worker_gets_them_too():
    workers = Workers(lambda: {"losses": []}, count=2)
    workers.step(lambda script: script.losses.append(1))
    newcomer = Worker(2, lambda: {"losses": []})
    newcomer.values.load(workers.all[0].values.state())
    workers.all.insert(1, newcomer)
    workers.step(lambda script: script.losses.append(2))
    assert workers.take_over().losses == [1, 2]


def test_reports_have_only_what_is_new_and_no_batches():
    def read_batch(script, _):
        script.batch = torch.rand(30_000)

    workers = Workers(lambda: {"losses": []})
    assert [workers.step(before=read_batch) for _ in range(3)] == [{}] * 3
    reports = [workers.step(lambda script: script.losses.append(0.5), after=read_batch) for _ in range(100)]
    assert max(len(json.dumps(report)) for report in reports[1:]) < 500


def test_no_tensor_is_read_in_a_way_that_replays_note(monkeypatch):
    workers = Workers(lambda: {"average": torch.zeros(2, 2).T, "generator": torch.Generator()})
    with monkeypatch.context() as patch:
        for name in "numpy", "item", "tolist":
            patch.setattr(torch.Tensor, name, pytest.fail)
        workers.step(lambda script: script.average[0].normal_(generator=script.generator))
        expected = workers.all[0].script.average
        average = workers.take_over().average
    assert average.tolist() == expected.tolist()


def test_a_script_that_never_asks_is_never_read():
    values = MainValues(pytest.fail, pytest.fail)
    values.begin_step()
    values.learn(values.report())
    values.load(values.state())


def test_the_main_worker_knows_what_is_too_large_and_the_next_one_names_it(capsys):
    workers = Workers(lambda: {"average": torch.zeros(100_000), "table": torch.zeros(100_000)})
    for _ in range(3):
        workers.step(lambda script: script.average.add_(1), after=lambda script, _: script.table.add_(1))
    assert workers.all[0].values.too_large == {"average": True, "table": True}
    assert not workers.all[1].values.too_large
    workers.take_over()
    assert "lacks the last one's average;" in capsys.readouterr().err
