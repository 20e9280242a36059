"""What a replacement gets of a failed rank's variables, after the survivors' code has gone on."""

from types import ModuleType

import pytest
import torch

from elaswave.base.device import CPU
from elaswave.script.loop.framework_ranks import Knowledge, heirs_of, sources_of
from elaswave.script.variables.history import FailedRank, RankHistory, add_outermost, new_changes, resets_among
from elaswave.script.variables.own_values import OwnValues, message_of


class Rank:
    def __init__(self):
        self.script = ModuleType("script")
        vars(self.script).update(total=torch.zeros(2), count=0, losses=[], by_name={"a": 0.0, "b": 0.0})
        self.own = OwnValues(lambda: {"": self.script}, set)
        self.own.begin()

    def run(self, code):
        """Returns its changes."""
        exec(code, vars(self.script) | {"script": self.script, "torch": torch})
        capture = self.own.capture()
        changes = new_changes(capture, self.own.committed, {})
        self.own.commit(capture)
        return changes


def batch(number):
    return f"total += {number}; script.count += 1; losses.append(torch.tensor({number}.0)); by_name['a'] += {number}"


@pytest.mark.parametrize(
    ("code", "expected", "outdated"),
    [
        ("pass", [3, 1, [3], 3], set()),
        ("total.zero_(); losses.clear()", [0, 1, [], 3], set()),
        ("script.total = torch.zeros(2); script.losses = []; script.count = 0", [0, 0, [], 3], set()),
        ("script.by_name = dict.fromkeys('ab', 0.0)", [3, 1, [3], 0], set()),
        ("total /= 2; script.count += 1; losses.append(torch.ones(()))", [3, 1, [3], 3], {"total", "count", "losses"}),
    ],
)
def test_resets_are_repeated_and_other_changes_are_named(code, expected, outdated):
    lost, survivor, replacement = Rank(), Rank(), Rank()
    lost.run(batch(3))
    survivor.run(batch(5))
    replacement.run(f"{batch(7)}; {batch(8)}")
    failed = FailedRank(1, lost.own.committed, 1, 1)
    failed.follow(1, resets_among(survivor.run(code), survivor.own.committed))
    assert failed.outdated == outdated
    assert replacement.own.restore(failed.values, CPU, [*failed.values.paths]) == []
    script = replacement.script
    assert [script.total[0], script.count, script.losses, script.by_name["a"]] == expected


def test_a_later_reset_cures_a_change_and_one_before_the_last_batch_does_not_count():
    lost, survivor = Rank(), Rank()
    lost.run(batch(3))
    failed = FailedRank(1, lost.own.committed, 4, 4)
    for step, code, outdated in (3, "script.count = 2", set()), (4, "script.count = 3", {"count"}):
        failed.follow(step, resets_among(survivor.run(code), survivor.own.committed))
        assert failed.outdated == outdated
    failed.follow(5, resets_among(survivor.run("script.count = 0"), survivor.own.committed))
    assert failed.outdated == set()


@pytest.mark.parametrize(("last_step", "count"), [(6, 5), (7, 8)])
def test_a_history_leaves_out_the_steps_that_were_undone(last_step, count):
    rank = Rank()
    history = RankHistory(rank.own.committed.encode(), 0)
    for number, step in enumerate([1, 2, 3, 4, 5, 6, 7, 8, 7, 8]):
        history.add(step, message_of(rank.run(f"script.count = {number}"), ()))
    values, step = history.after(last_step)
    assert (step, values.records["count"].head) == (last_step, f'["value",{count}]')


def test_a_history_and_the_own_paths_do_not_grow_with_the_steps():
    rank = Rank()
    history = RankHistory(rank.own.committed.encode(), 0)
    paths = set()
    for step in range(1, 200):
        add_outermost(paths, history.add(step, message_of(rank.run(batch(1)), ())))
    assert paths == {"total", "count", "losses", "by_name"}
    assert len(history._messages) < 5


def test_each_failed_rank_comes_from_who_knows_it_best_and_goes_to_one_new_worker():
    rows = [Knowledge("a", {"c": 4, "b": 3}, [], [], False), Knowledge("b", {"c": 5, "d": 2}, [], [], False)]
    assert sources_of(rows) == {"c": 1, "d": 1}
    assert heirs_of({"c": 2, "d": 3}, {4: 7, 5: 2, 6: 8}) == {5: "c", 4: "d"}
