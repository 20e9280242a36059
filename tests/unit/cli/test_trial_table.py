"""What `elaswave doctor SCRIPT` concludes from the numbers of its runs."""

import math
from dataclasses import replace

import pytest

from elaswave.cli.watched_job import describe_failure
from elaswave.integrations.doctor.comparison import Row, Trainings, compared_rows, needs_second_stock_run
from elaswave.integrations.doctor.runs import lacks_updates
from elaswave.integrations.doctor.table import conclusion, step_to_kill, uncompared_rows, world_size_row
from elaswave.integrations.doctor.training import Training, training_of
from elaswave.integrations.trial.observers import Observation, Subject
from elaswave.integrations.trial.probe import Measurement


def series(*values):
    return dict(enumerate(values, 1))


STOCK = Training(
    rates=series(0.1, 0.1, 0.1, 0.1),
    updates=series(1, 1, 1, 1),
    step_s=1.0,
    peak_bytes=1,
    device="host",
    draws=False,
    first_weights=frozenset("a"),
    plans={Subject.PLANNED_UPDATES: [100]},
    losses={"loss": series(1, 1, 1, 1)},
    evaluations={"error": {0: 1.0, 4: 1.0}},
)
DRAWING = replace(STOCK, draws=True)


def table(stock=STOCK, stock_again=None, ours_again=None, **changes):
    runs = Trainings(stock=stock, ours=replace(stock, **changes), stock_again=stock_again, ours_again=ours_again)
    return {row.what: row for row in compared_rows(runs)}


def problems(rows):
    return [what for what, row in rows.items() if row.is_problem]


def with_loss(training, value, weights):
    return replace(training, losses={"loss": series(*[value] * 4)}, first_weights=frozenset(weights))


@pytest.mark.parametrize("what", ["size of an update", "logged losses"])
@pytest.mark.parametrize(
    ("values", "stock", "remark"),
    [
        ([1.01] * 4, STOCK, "agrees in 4 steps"),
        ([1, 1, 2, 1], STOCK, "DIFFERS in step 3"),
        ([1, 1, 2, 1], DRAWING, "within a factor of 1.5"),
        ([2, 2.3, 1.7, 2], DRAWING, "DIFFERS in the mean"),
        ([0.5] * 4, DRAWING, "DIFFERS in the mean"),
        ([0] * 4, DRAWING, "DIFFERS in the mean"),
        ([-1] * 4, DRAWING, "DIFFERS in the mean"),
        ([1, math.nan, 1, 1], DRAWING, "DIFFERS in step 2"),
    ],
)
def test_random_draws_excuse_small_differences_only(what, values, stock, remark):
    changes = {"updates": series(*values)} if what == "size of an update" else {"losses": {"loss": series(*values)}}
    rows = table(stock, stock_again=stock, **changes)
    assert remark in rows[what].remark
    assert problems(rows) == [what] * ("DIFFERS" in remark)


def test_random_draws_excuse_no_other_rate():
    assert table(DRAWING, rates=series(0.1, 0.1, 0.1, 0.099))["learning rate"].remark == "DIFFERS in step 4"


def test_draws_that_only_a_second_run_shows_excuse_as_much_as_others():
    again = replace(STOCK, updates=series(1.1, 0.9, 1, 1), losses={"loss": series(1.3, 0.7, 1, 1)})
    assert not problems(table(stock_again=again, losses={"loss": series(1.2, 1, 1, 1)}))
    assert problems(table(stock_again=again, losses={"loss": series(2, 2, 2, 2)})) == ["logged losses"]


@pytest.mark.parametrize(
    ("stock", "ours", "shown", "is_problem"),
    [
        ({}, {}, ("100", "100"), False),
        ({}, {"plans": {Subject.PLANNED_UPDATES: [99]}}, ("100", "99"), True),
        ({"plans": {Subject.EPOCH_BATCHES: [8]}}, {"plans": {Subject.EPOCH_BATCHES: [16]}}, ("8", "16"), True),
        ({"plans": {Subject.PLANNED_UPDATES: [math.inf]}}, {}, ("inf", "inf"), False),
        ({"final_updates": 5}, {}, ("5", "5"), False),
        ({"final_updates": 5}, {"final_updates": 4}, ("5", "4"), True),
        ({}, {"final_updates": 12}, ("more than 12", "12"), True),
    ],
)
def test_the_number_of_updates_must_be_equal(stock, ours, shown, is_problem):
    row = table(replace(DRAWING, **stock), **ours)["number of updates"]
    assert (row.stock, row.ours) == shown
    assert row.is_problem == is_problem


@pytest.mark.parametrize(
    ("values", "remark"),
    [
        ({0: 1, 4: 1}, "error before step 1: agrees (2 of 2 numbers)"),
        ({0: 1, 4: 1.2}, "error after step 4: within a factor of 1.5"),
        ({0: 1, 4: 2}, "error after step 4: DIFFERS (1 of 2 numbers)"),
        ({0: 1, 3: 1}, "error after step 4: DIFFERS, as only torchrun has it"),
        ({4: 1}, "error before step 1: DIFFERS, as only torchrun has it"),
    ],
)
def test_each_evaluation_is_compared_on_its_own(values, remark):
    row = table(DRAWING, evaluations={"error": values})["evaluation"]
    assert row.remark.startswith(remark)
    assert row.is_problem == ("DIFFERS" in remark)


def test_what_was_not_compared_is_named_and_is_no_problem():
    rows = table(replace(STOCK, plans={}, losses={}, evaluations={})).values()
    assert conclusion([*rows], "logs").endswith("not compared: number of updates, logged losses, evaluation")
    assert conclusion([*table().values()], "logs") == "no problem was found"
    assert conclusion([*rows, Row("runs", "", "no", is_problem=True)], "logs").startswith("there are problems")


@pytest.mark.parametrize(
    ("stock_again", "ours", "ours_again", "remark"),
    [
        (1.3, 1.2, 0.9, "within a factor of 1.5"),
        (1.3, 3, 3, "not comparable: the model has no seed"),
        (1, 3, 2, "not comparable: the model has no seed"),
        (1, 3, None, "not comparable: the model has no seed"),
        (1.01, 2, 2.01, "DIFFERS"),
    ],
)
def test_a_model_without_a_seed_excuses_what_its_seed_changes(stock_again, ours, ours_again, remark):
    again = ours_again and with_loss(STOCK, ours_again, "d")
    rows = table(STOCK, with_loss(STOCK, stock_again, "b"), again, losses={"loss": series(*[ours] * 4)})
    assert remark in rows["logged losses"].remark
    assert bool(problems(rows)) == (remark == "DIFFERS")
    assert not rows["first weights"].is_compared


def test_other_first_weights_excuse_nothing_if_torchrun_always_has_the_same():
    ours = with_loss(STOCK, 1.2, "b")
    rows = table(stock_again=STOCK, losses=ours.losses, first_weights=ours.first_weights)
    assert problems(rows) == ["logged losses"]
    assert "first weights" not in rows


def test_torchrun_runs_again_only_if_something_differs():
    others = STOCK, with_loss(STOCK, 1, "b"), with_loss(STOCK, 2, "a")
    assert [needs_second_stock_run(STOCK, ours) for ours in others] == [False, True, True]


@pytest.mark.parametrize(
    ("stock", "again", "why"),
    [([1, 1, 1, 1], [1, 1.2, 1, 1], "between two runs"), ([0, 1, 0, 0], [0, 1, 0, 0], "around zero")],
)
def test_a_time_or_a_rare_hit_is_not_comparable_and_hides_no_other_number(stock, again, why):
    def logs(values, loss=1):
        return {"other": series(*values), "loss": series(*[loss] * 4)}

    runs = replace(DRAWING, losses=logs(stock)), replace(DRAWING, losses=logs(again))
    row = table(*runs, losses=logs([3] * 4))["logged losses"]
    assert why in row.remark
    assert (row.is_problem, row.is_compared) == (False, False)
    assert table(*runs, losses=logs([3] * 4, loss=2))["logged losses"].remark.startswith("loss: DIFFERS")


def test_the_loss_of_one_batch_only_estimates_that_of_its_step():
    rows = table(replace(STOCK, logs_samples=True), losses={"loss": series(1.2, 1, 1, 1)}, updates=series(1.2, 1, 1, 1))
    assert problems(rows) == ["size of an update"]


def measured(pid, steps, *, is_elastic=True, series=1):
    """Step n begins at the time 10 n."""
    same = {"rate": 0.1, "update_squares": 1.0, "elements": 1, "weights_digest": "a", "seconds": 10.0, "peak_bytes": 1}
    same |= {"job_step": 0, "device": "host", "is_elastic": is_elastic, "world_size": 1, "has_drawn": False, "seed": 0}
    return [Measurement(pid=pid, series=series, step=step, began_s=10.0 * step, **same) for step in range(1, steps + 1)]


def observed(pid, subject, time_s, value, **details):
    return Observation(pid=pid, rank=pid, time_s=time_s, subject=subject, name="x", value=value, **details)


def test_losses_are_means_over_ranks_and_batches_without_the_repeated_ones():
    losses = [(0, 1, 1.0), (0, 2, 1.0), (0, 3, 2.0), (1, 1, 3.0), (1, 3, 6.0), (0, 11, 5.0), (0, 31, 7.0)]
    observations = [observed(pid, Subject.LOSS, time_s, value) for pid, time_s, value in losses]
    training = training_of(measured(0, 3) + measured(1, 3), observations, has_ended=True)
    assert training.losses == {"x": {1: 3.0, 2: 5.0, 4: 7.0}}
    assert training.final_updates == 4


def test_an_evaluation_is_that_of_rank_0_however_it_is_batched():
    parts = [(0, 21, 1.0, 3), (0, 22, 5.0, 1), (1, 21, 9.0, 4), (0, 41, 2.0, 0), (0, 42, 3.0, 0)]
    observations = [observed(pid, Subject.EVALUATION, *rest, elements=elements) for pid, *rest, elements in parts]
    training = training_of(measured(0, 3) + measured(1, 3), observations, has_ended=False)
    assert training.evaluations == {"x": {2: 2.0, 4: 5.0}}
    assert training.final_updates is None


def test_after_a_fallback_only_the_second_start_counts():
    observations = [observed(0, Subject.PLANNED_UPDATES, 0, 50), observed(1, Subject.PLANNED_UPDATES, 0, 100)]
    training = training_of(measured(0, 2) + measured(1, 3, is_elastic=False), observations, has_ended=False)
    assert training.plans == {Subject.PLANNED_UPDATES: [100]}


@pytest.mark.parametrize(
    ("updates", "committed", "has_framework", "is_ended"),
    [(0, 13, True, False), (11, 12 * 32, True, False), (0, 13, False, True), (13, 13, False, False)],
)
def test_a_trial_waits_for_the_steps_of_the_optimizer(updates, committed, has_framework, is_ended):
    measurements = measured(0, updates) + measured(1, updates)
    assert lacks_updates(committed=committed, measurements=measurements, has_framework=has_framework) == is_ended


def test_the_way_to_a_checkpoint_is_not_compared():
    plans = [observed(0, Subject.PLANNED_UPDATES, 0, 50), observed(0, Subject.PLANNED_UPDATES, 200, 9)]
    short = training_of(measured(0, 12), plans[:1], has_ended=False)
    assert training_of(measured(0, 40), plans, has_ended=True) == short


@pytest.mark.parametrize(("committed", "killed"), [(2, 2), (6, 4), (12, 4), (13, 4), (103, 34)])
def test_the_kill_follows_some_updates_and_precedes_others(committed, killed):
    assert step_to_kill(range(101, 101 + committed)) == 100 + killed


def test_lone_processes_are_no_run_to_compare_with():
    assert [world_size_row(replace(STOCK, world_size=size), 2).is_problem for size in (1, 2)] == [True, False]


@pytest.mark.parametrize("prefix", ["", "[rank1]: "])
def test_a_failed_run_shows_its_first_error(prefix):
    lines = ["Traceback (most recent call last):", '  File "train.py", line 3', "    f()", "KeyError: 'x'"]
    output = "".join(f"{prefix}{line}\n" for line in lines) + f"{lines[0]}\nChildFailedError: \n"
    assert describe_failure("has ended", output) == "it has ended: KeyError: 'x'"
    assert describe_failure("has ended", "loading\nno data\n") == "it has ended: no data"


def test_without_a_run_under_torchrun_the_last_values_are_shown():
    rows = uncompared_rows(replace(STOCK, rates=series(0.1, 0.2), updates=series(3, 4)))
    assert [(row.what, row.ours) for row in rows] == [("learning rate", "0.2"), ("size of an update", "4")]
