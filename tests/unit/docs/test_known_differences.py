"""The list of an observer's known differences only shrinks, and the manual has the intended ones."""

from pathlib import Path

from support.observer import known

LIST = """
[[intended]]
what = "No DDP."
why = "Its group is fixed."
[intended.state]
"type(model)" = "trainer fabric"

[silent.calls]
"dist.barrier: doesn't wait" = "trainer:2"
"dist.reduce: result" = "trainer:3 fabric:1"
"dist.gather: result" = "trainer:1"
"""


def test_a_new_group_and_a_known_one_at_a_further_place_are_unknown():
    allowed = known.listed(LIST, "trainer", "calls") | known.listed(LIST, "trainer", "state")
    found = {"type(model)": 40, "dist.barrier: doesn't wait": 3, "dist.reduce: result": 3, "dist.send: raises": 1}
    assert known.unknown(found, allowed) == ["dist.barrier: doesn't wait", "dist.send: raises"]


def test_recording_takes_off_what_is_mended_and_adds_nothing():
    found = {"dist.reduce: result": 2, "dist.send: raises": 1}
    left = known.mended(found, known.listed(LIST, "trainer", "calls"))
    shorter = known.without(LIST, "trainer", "calls", left)
    assert known.listed(shorter, "trainer", "calls") == {"dist.barrier: doesn't wait": 2, "dist.reduce: result": 2}
    for other in (("fabric", "calls"), ("trainer", "state")):
        assert known.listed(shorter, *other) == known.listed(LIST, *other)


def test_the_manual_has_each_intended_difference_with_its_reason():
    page = (Path(__file__).parents[3] / "docs/differences.md").read_text()
    assert known.table() in page, f"the page needs this table:\n{known.table()}"
