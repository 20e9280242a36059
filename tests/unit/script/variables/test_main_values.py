"""What only the main worker has changed reaches the worker that takes over, and nothing else does."""

import copy
import json
from contextlib import suppress
from types import ModuleType

import numpy as np
import pytest
import torch

from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.script.variables.capture import value_files
from elaswave.script.variables.large_values import LargeValues
from elaswave.script.variables.main_values import MainValues, for_checkpoint

LARGE = 100_000


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Returns a function that lists the files of large values."""
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    return lambda: [path for path in tmp_path.rglob("*") if path.is_file()]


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
        self.lost = set()
        self.values = MainValues(lambda: {"": self.script}, set, self.lost.update)
        self.large = LargeValues(self.values)

    def row_for(self, reports):
        """Returns what this worker gives to the gather of a review."""
        rows = []

        def gather(row):
            rows.append(row)
            raise InterruptedError

        with suppress(InterruptedError):
            self.large.review(reports, gather)
        return rows


class Workers:
    """The first is the main worker."""

    def __init__(self, variables, count=3):
        self.all = [Worker(rank, variables) for rank in range(count)]
        self.reviews = 0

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
        reports = [worker.large.report() for worker in self.all]
        rows = [row for worker in self.all for row in worker.row_for(reports)]
        self.reviews += bool(rows)
        (is_due,) = {worker.large.review(reports, lambda _: rows) for worker in self.all}
        return self.exchange() if is_due else report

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


def large_variables():
    return {"average": torch.zeros(LARGE), "array": np.zeros(LARGE), "best": None, "images": [], "count": 0}


def keep_copy(script):
    net = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(12)))  # each tensor fits a message
    script.best = copy.deepcopy(net)


CHANGES = {
    "in place": (lambda script: script.average.add_(1), lambda script: script.average),
    "bound anew": (lambda script: setattr(script, "average", script.average + 1), lambda script: script.average),
    "numpy": (lambda script: setattr(script, "array", script.array + 1), lambda script: torch.tensor(script.array)),
    "state": (
        lambda script: setattr(script, "best", {"w": torch.rand(LARGE).bfloat16().repeat(2)}),
        lambda s: s.best["w"],
    ),
    "model": (keep_copy, lambda script: torch.nn.utils.parameters_to_vector(script.best.parameters())),
    "collected": (lambda script: script.images.append(torch.rand(LARGE)), lambda script: torch.cat(script.images)),
}


@pytest.mark.parametrize("steps", [1, 3])
@pytest.mark.parametrize("kind", CHANGES)
def test_large_values_pass_from_one_main_worker_to_the_next(kind, steps, files):
    change, read = CHANGES[kind]
    workers = Workers(large_variables)
    for _ in range(2):
        for _ in range(steps):
            workers.step(change)
        expected = read(workers.all[0].script).clone()
        assert torch.equal(read(workers.take_over()), expected)
        assert not workers.all[0].lost
    assert files()


def test_once_a_write_through_data_is_found_each_further_one_is_carried(files):
    workers = Workers(large_variables, count=2)
    for _ in range(21):
        workers.step(lambda script: script.average.data.add_(1))
    assert workers.take_over().average.unique().tolist() == [21]
    assert len(files()) <= value_files.COMMITS_KEPT + 1


def test_large_values_that_all_workers_change_are_never_written_and_seldom_compared(files):
    def on_all(script, _):
        script.average.add_(1)
        script.batch = torch.rand(LARGE)

    workers = Workers(large_variables)
    for _ in range(15):
        workers.step(after=on_all)
    assert (workers.reviews, files()) == (1, [])
    for _ in range(2):
        workers.step(lambda script: script.average.add_(1))
    assert workers.take_over().average.unique().tolist() == [17]


def test_a_large_value_that_all_workers_keep_changing_ceases_to_be_reported(files):
    workers = Workers(large_variables)
    reports = [workers.step(after=lambda script, _: script.average.add_(1)) for _ in range(20)]
    assert (reports[-1], workers.reviews) == ({}, 2)


@pytest.mark.parametrize("why", ["no folder", "another host's folder", "no time"])
def test_a_large_value_that_could_not_be_carried_is_lost_only_when_it_is_needed(why, files, monkeypatch):
    if why == "no folder":
        monkeypatch.delenv(RUN_FOLDER_VARIABLE)
    if why == "no time":
        monkeypatch.setattr(value_files, "ALWAYS_BYTES", 0)
        monkeypatch.setattr(value_files, "SAVED_UP_S", 0)
        monkeypatch.setattr(value_files, "TIME_SHARE", 1e-12)
    workers = Workers(large_variables)
    for _ in range(3):
        workers.step(lambda script: script.average.add_(1))
    assert not any(worker.lost for worker in workers.all)
    assert len(files()) == {"no folder": 0, "no time": 1}.get(why, 3)
    for path in files() if why == "another host's folder" else ():
        path.unlink()
    workers.take_over()
    assert workers.all[0].lost == {"average"}


def test_a_main_worker_that_leaves_takes_the_time_for_its_large_values(files, monkeypatch):
    for name, value in {"ALWAYS_BYTES": 0, "SAVED_UP_S": 0, "TIME_SHARE": 1e-12}.items():
        monkeypatch.setattr(value_files, name, value)
    workers = Workers(large_variables, count=2)
    for _ in range(3):
        workers.step(lambda script: script.average.add_(1))
    main, other = (worker.values for worker in workers.all)
    main.begin_step()
    other.learn(main.report(is_last=True))
    assert workers.take_over().average.unique().tolist() == [3]


def test_the_checkpoint_of_another_worker_has_the_large_values_by_itself(files):
    workers = Workers(large_variables)
    workers.step(lambda script: script.average.add_(1))
    assert "files" not in for_checkpoint(workers.all[0].values.state())
    stored = for_checkpoint(workers.all[1].values.state())
    for path in files():
        path.unlink()
    resumed = Worker(0, large_variables)
    resumed.values.load(stored)
    resumed.values.note_question(is_main=True)
    assert resumed.script.average.unique().tolist() == [1]


@pytest.mark.parametrize("has_waited", [True, False])
def test_what_the_main_worker_has_changed_in_its_last_step_is_passed_on_or_lost(has_waited):
    workers = Workers(lambda: {"losses": [], "step": 0}, count=2)
    workers.step(lambda script: script.losses.append(1))
    main, other = workers.all
    for worker in workers.all:
        worker.values.note_question(is_main=worker is main)
    main.script.losses.append(2)
    main.script.step = 2
    report = json.loads(json.dumps(main.values.report_task(ends_step=False)))
    other.values.learn_of_task(report if has_waited else None)
    other.script.step = 3
    script = workers.take_over()
    assert (script.losses, script.step, other.lost) == (([1, 2], 3, set()) if has_waited else ([1], 3, {"losses"}))
