"""What was stored per parameter group finds its group again, or is refused."""

import json
from typing import Any

import pytest

from elaswave.base.ranges import Ranges
from elaswave.errors import ConfigError
from elaswave.state.zero.schema import FRESH, Groups, group_marks, match_scalars

HEAD, BODY, BIAS = ((0, 4),), ((4, 9),), ((9, 10),)
DEFAULT = Groups(options=({}, {}), spans=(((0, 9),), BIAS))


def chosen(*spans: Ranges, rest: Ranges = ()) -> Groups:
    return Groups(options=({},) * len(spans), spans=spans, frozen=rest, is_custom=True)


def stored(groups: Groups, *steps: int) -> dict[str, Any]:
    """As it comes out of a checkpoint, with the count of steps of each group."""
    counted = {f"{index}.step": step for index, step in enumerate(steps)}
    return json.loads(json.dumps({FRESH: False, **group_marks(groups), **counted}))


def test_default_groups_add_no_scalars():
    assert stored(DEFAULT, 3, 3) == {FRESH: False, "0.step": 3, "1.step": 3}
    assert match_scalars(stored(DEFAULT, 3, 4), DEFAULT) == stored(DEFAULT, 3, 4)


def test_groups_are_found_in_another_order():
    before, now = chosen(HEAD, BODY, BIAS), chosen(BIAS, HEAD, BODY)
    assert match_scalars(stored(before, 1, 2, 3), now) == stored(now, 3, 1, 2)


def test_what_belongs_to_no_group_is_carried_over():
    scales = {"scale.3": -5, "scale.changes": 1}
    assert match_scalars({**stored(DEFAULT, 7, 7), **scales}, chosen(HEAD, BODY, BIAS)).items() >= scales.items()


def test_equal_numbers_are_those_of_any_groups():
    now = chosen(HEAD, BODY, BIAS)
    assert match_scalars(stored(DEFAULT, 7, 7), now) == stored(now, 7, 7, 7)
    assert match_scalars(stored(now, 7, 7, 7), DEFAULT) == stored(DEFAULT, 7, 7)


@pytest.mark.parametrize(
    ("before", "steps", "now"),
    [
        (DEFAULT, (1, 2), chosen(HEAD, BODY, BIAS)),
        (chosen(HEAD, BODY, rest=BIAS), (5, 5), chosen(HEAD, BODY, BIAS)),
        (chosen(HEAD, rest=((4, 10),)), (5,), DEFAULT),
    ],
)
def test_what_is_not_certain_is_refused(before: Groups, steps: tuple[int, ...], now: Groups):
    with pytest.raises(ConfigError, match="resume with the groups of that run"):
        match_scalars(stored(before, *steps), now)
