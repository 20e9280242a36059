"""Parameters find their groups: by what they are, by what the user says, or none when they are frozen."""

from dataclasses import dataclass

import pytest

from elaswave.errors import ConfigError
from elaswave.state.zero.schema import group_marks, groups_by_choice, groups_by_decay


@dataclass
class Weight:
    name: str
    shape: tuple[int, ...]
    start: int
    stop: int
    is_trained: bool = True


WEIGHTS = [Weight("a.weight", (2, 2), 0, 4), Weight("a.bias", (2,), 4, 6), Weight("b.weight", (1, 2), 6, 8)]
FROZEN = [Weight("a.weight", (2, 2), 0, 4, is_trained=False), *WEIGHTS[1:]]


def test_matrices_are_decayed_and_frozen_ones_are_in_no_group():
    groups = groups_by_decay(WEIGHTS)
    assert groups.spans == (((0, 4), (6, 8)), ((4, 6),))
    assert groups.frozen == ()
    assert group_marks(groups) == {}
    assert groups_by_decay(WEIGHTS, every=True).spans == (((0, 8),), ())
    groups = groups_by_decay(FROZEN)
    assert (groups.spans, groups.frozen) == ((((6, 8),), ((4, 6),)), ((0, 4),))
    assert group_marks(groups)


def test_equal_options_are_one_group():
    groups = groups_by_choice(WEIGHTS, lambda name, shape: {"lr": 0.1} if name.startswith("b") else {})
    assert (groups.options, groups.spans) == (({}, {"lr": 0.1}), (((0, 6),), ((6, 8),)))
    asked: list[str] = []
    groups = groups_by_choice(FROZEN, lambda name, shape: asked.append(name) or {})
    assert asked == ["a.bias", "b.weight"]
    assert groups.frozen == ((0, 4),)


def test_something_must_be_trained():
    with pytest.raises(ConfigError, match="no parameter is trained"):
        groups_by_choice(WEIGHTS, lambda name, shape: None)
    with pytest.raises(ConfigError, match=r"a dict of options for a\.weight"):
        groups_by_choice(WEIGHTS, lambda name, shape: [0.1])  # type: ignore[arg-type, return-value]
