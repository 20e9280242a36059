"""What a replacement gets of a failed rank's variables, after the survivors' code has gone on."""

from types import ModuleType

import pytest
import torch

from elaswave.base.device import CPU
from elaswave.script.loop.takeover import sources_of
from elaswave.script.variables.changes import add_outermost
from elaswave.script.variables.own_values import OwnValues
from elaswave.script.variables.resets import MissingRank, new_changes, resets_among


class Rank:
    def __init__(self):
        self.script = ModuleType("script")
        vars(self.script).update(total=torch.zeros(2), count=0, losses=[], by_name={"a": 0.0, "b": 0.0})
        self.own = OwnValues(lambda: {"": self.script}, set)
        self.own.begin()

    def run(self, code):
        """Returns its resets."""
        exec(code, vars(self.script) | {"script": self.script, "torch": torch})
        capture = self.own.capture()
        resets = resets_among(new_changes(capture, self.own.committed, {}), self.own.committed)
        self.own.commit(capture)
        return resets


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
    failed = MissingRank(lost.own.committed, 1)
    failed.follow(survivor.run(code))
    assert failed.outdated == outdated
    assert replacement.own.restore(failed.values, CPU, [*failed.values.paths]) == []
    script = replacement.script
    assert [script.total[0], script.count, script.losses, script.by_name["a"]] == expected


def test_a_later_reset_cures_a_change():
    lost, survivor = Rank(), Rank()
    lost.run(batch(3))
    failed = MissingRank(lost.own.committed, 4)
    failed.follow(survivor.run("script.count = 3"))
    assert failed.outdated == {"count"}
    failed.follow(survivor.run("script.count = 0"))
    assert failed.outdated == set()


def test_a_container_is_reset_only_when_all_its_entries_are():
    rank = Rank()
    rank.run("by_name.update(a=1.0, b=2.0)")
    assert rank.run("by_name['a'] = 0.0") == {"by_name": None}
    assert len(rank.run("by_name['b'] = 0.0")["by_name"].entries) == 2


def test_the_own_paths_do_not_grow_with_the_steps():
    rank = Rank()
    paths = set()
    for _ in range(200):
        add_outermost(paths, rank.run(batch(1)))
    assert paths == {"total", "count", "losses", "by_name"}


def test_each_missing_rank_comes_from_the_first_member_with_the_newest_copy():
    assert sources_of([[[2, 4], [5, 3]], [[2, 5], [3, 2], [5, 3]]]) == {2: 1, 3: 1, 5: 0}
