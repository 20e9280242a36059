"""Which batches make up a step, in epochs of any length, and after a resume with steps of another size."""

from dataclasses import replace

import pytest

from elaswave.config import ENDLESS
from elaswave.errors import ConfigError
from elaswave.script.data.epochs import LoopRequest

ONE = {"batches_per_step": 3, "epochs": None, "steps": None, "after": 0, "epoch": None, "limit": None}


def wanted(**changes):
    return LoopRequest(**ONE | changes)


def test_the_last_step_of_an_epoch_has_what_is_left():
    epochs = wanted(epochs=2).epochs_after(steps_before=10, size=7)
    assert epochs.last_step == 16
    assert [epochs.batches_of(step) for step in (11, 12, 13)] == [(0, range(3)), (0, range(3, 6)), (0, range(6, 7))]
    assert [step for step in range(11, 14) if epochs.ends_epoch(step)] == [13]


def test_the_number_of_steps_follows_from_the_present_epoch():
    epochs = wanted(epochs=3).epochs_after(steps_before=0, size=7)
    assert epochs.last_step == 9
    assert replace(epochs, last_done_step=3, next_batch=(1, 0), epoch_size=10).last_step == 3 + 4 + 4
    assert replace(epochs, last_done_step=11, next_batch=(3, 0)).last_step == 11  # the loop is over


def test_a_place_is_a_batch_whatever_the_size_of_a_step():
    half = wanted(epochs=2, batches_per_step=2).epochs_after(steps_before=0, size=7)
    epochs = replace(half, last_done_step=1, next_batch=(0, 3))  # one step of 3 batches is done
    assert [epochs.batches_of(step) for step in (2, 3)] == [(0, range(3, 5)), (0, range(5, 7))]
    assert epochs.last_step == 1 + 2 + 4


@pytest.mark.parametrize(
    ("steps", "place"), [(0, (2, 0)), (2, (2, 6)), (3, (3, 0)), (4, (3, 3)), (5, (4, 0)), (6, (4, 3))]
)
def test_the_place_after_some_steps_counts_each_epoch_as_long_as_it_is(steps, place):
    assert wanted(epoch=2).batch_after(steps, 3, lambda epoch, _: {2: 7, 3: 5, 4: 7}[epoch]) == place


def test_batches_are_loaded_ahead_until_the_epoch_ends():
    epochs = wanted(epochs=2).epochs_after(steps_before=0, size=8)
    found = epochs.upcoming_batches(1, (0, 0), lambda: [0, 2], lambda batches: range(0, batches, 2))
    assert list(found) == [(0, 2), (0, 3), (0, 5), (0, 6)]


def test_nothing_is_loaded_for_steps_behind_the_last():
    epochs = wanted(steps=2).epochs_after(steps_before=0, size=30)
    assert list(epochs.upcoming_batches(1, (0, 0), lambda: [0], lambda batches: [0])) == [(0, 3)]


@pytest.mark.parametrize(("computed", "missing", "numbers"), [(4, [0, 2], [3, 5, 7, 6]), (3, [0, 2], [5, 7, 6])])
def test_the_batch_of_another_worker_is_loaded_before_the_own_ones(computed, missing, numbers):
    epochs = wanted().epochs_after(steps_before=0, size=8)
    upcoming = epochs.upcoming_batches(
        2, (0, computed), lambda: missing, lambda batches: [0], lambda step, batches: [1]
    )
    assert [number for _, number in upcoming] == numbers


@pytest.mark.parametrize(
    ("changes", "size", "last"),
    [
        ({}, 7, 13),
        ({"limit": 4}, 7, 12),
        ({"limit": 40}, 7, 13),
        ({"epochs": 0}, 7, 10),
        ({"steps": 5}, 7, 15),
        ({"steps": 5}, None, 15),
    ],
)
def test_a_loop_has_the_length_that_the_script_asks_for_or_one_epoch(changes, size, last):
    epochs = wanted(**changes).epochs_after(steps_before=10, size=size)
    assert (epochs.last_step, epochs.ends_with_data) == (last, False)


def test_data_of_unknown_length_is_read_to_its_end_or_for_so_many_steps():
    for changes in ({}, {"epochs": 1}):
        epochs = wanted(**changes).epochs_after(steps_before=0, size=None)
        assert (epochs.ends_with_data, epochs.last_step) == (True, ENDLESS)
    epochs = wanted(steps=2).epochs_after(steps_before=0, size=None)
    assert [epochs.ends_epoch(step) for step in (1, 2)] == [False, True]


def test_to_find_a_place_only_the_batches_of_its_step_are_asked_for():
    """Of a stream, they have to be read."""
    asked = []
    assert wanted().batch_after(2, 3, lambda epoch, batches: asked.append(batches)) == (0, 6)
    assert asked == [range(6, 9)]


@pytest.mark.parametrize(
    ("changes", "size", "named"),
    [
        ({"epochs": 1, "steps": 1}, 7, "epochs=1, steps=1"),
        ({"steps": -1}, 7, "-1"),
        ({"epochs": -1}, 7, "-1"),
        ({"epochs": 2}, None, "epochs=2"),
    ],
)
def test_lengths_without_a_meaning_are_refused(changes, size, named):
    with pytest.raises(ConfigError, match=rf"job\.steps = '?{named}"):
        wanted(**changes).epochs_after(steps_before=0, size=size)
