"""Which batches make up a step, in epochs of any length, and after a resume with steps of another size."""

from dataclasses import replace

import pytest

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


@pytest.mark.parametrize("changes", [{"epochs": 1, "steps": 1}, {"steps": -1}, {"epochs": -1}])
def test_lengths_without_a_meaning_are_refused(changes):
    with pytest.raises(ConfigError, match=r"job\.steps"):
        wanted(**changes).epochs_after(steps_before=0, size=7)
