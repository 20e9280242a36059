"""A batch that is computed late sees what the hooks before its own round have left."""

import copy
from types import SimpleNamespace

import numpy as np
import torch

from elaswave.script.variables.timeline import Timeline
from elaswave.script.variables.undo import Undo


def call_hook(timeline, held, hook):
    before = Undo({"held": held})
    hook()
    timeline.add_round(before)


def test_every_kind_of_variable_goes_to_any_round_and_back():
    held = SimpleNamespace(count=0, seen=[], by_name={"gone": 1}, tensor=torch.zeros(2), array=np.zeros(2))

    def hook():
        held.count += 1
        held.seen.append(held.count)
        held.by_name.pop("gone", None)
        held.by_name[held.count] = True
        held.tensor += 1
        held.array += 2
        if held.count == 2:
            held.late = "new"

    timeline = Timeline()
    rounds = [copy.deepcopy(vars(held))]
    for _ in range(3):
        call_hook(timeline, held, hook)
        rounds.append(copy.deepcopy(vars(held)))
    for number in (1, 0, 3, 2):
        with timeline.in_round(number):
            assert repr(vars(held)) == repr(rounds[number])
        assert repr(vars(held)) == repr(rounds[-1])
    assert not timeline.unrecorded


def test_a_late_batch_keeps_what_it_counts_and_a_variable_of_both_is_named():
    held = SimpleNamespace(sums={"hooks": 0, "batches": 0, "both": 5})
    timeline = Timeline()
    call_hook(timeline, held, lambda: held.sums.update(hooks=1, both=0))
    for number in (1, 0):
        with timeline.in_round(number):
            assert held.sums["hooks"] == number
            held.sums["batches"] += 1
            held.sums["both"] += 1
    assert held.sums == {"hooks": 1, "batches": 2, "both": 2}
    assert timeline.unrecorded == {"held.sums['both']"}
