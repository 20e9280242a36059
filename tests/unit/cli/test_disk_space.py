"""`elaswave launch` asks for room for all checkpoints that a run keeps at once."""

import pytest

from elaswave.cli.launch import space_needed
from elaswave.config import from_mapping


def space(steps=1000, recheck=0.01, **checkpoint):
    sections = {"training": {"steps": steps}, "elasticity": {"recheck": recheck}}
    return space_needed(from_mapping({**sections, "checkpoint": {"every_steps": 10, **checkpoint}}))


@pytest.mark.parametrize(
    ("settings", "num_kept"),
    [
        ({}, 6),
        ({"keep": 3, "keep_older": 1}, 4),
        ({"recheck": 0}, 2),
        ({"steps": 30}, 3),
        ({"steps": 5}, 2),
        ({"save_retain_interval": 250}, 10),
    ],
)
def test_older_checkpoints_count_where_a_run_keeps_them(settings, num_kept):
    assert space(keep=num_kept - 1) < space(**settings) == space(keep=num_kept)
