"""Which members may be lost together."""

import pytest

from elaswave.base.topology import (
    View,
    ViewMember,
    absent_from,
    all_on_one_machine,
    covered_by_snapshots,
    failure_domains,
    lost_between,
)


def members(*places: tuple[str, str], bind: str = "10.0.0.7") -> list[ViewMember]:
    """One per (machine, node)."""
    return [
        ViewMember(
            rank=rank,
            worker_id=f"w{rank}",
            node_id=node,
            host_id=f"{machine:0>6}{node:0>6}",
            pid=rank,
            address={"tcp": [bind, 4000 + rank]} if bind else {},
        )
        for rank, (machine, node) in enumerate(places)
    ]


def test_pods_of_a_machine_die_together():
    assert failure_domains(members(("a", "1"), ("a", "2"), ("b", "3"))) == ("00000a", "00000a", "00000b")
    assert failure_domains(members(("a", "1"), ("a", "2"), ("a", "2"))) == ("1", "2", "2")


@pytest.mark.parametrize(
    ("places", "bind", "alone"),
    [
        ([("a", "1"), ("a", "2")], "10.0.0.7", True),
        ([("a", "1"), ("b", "2")], "10.0.0.7", False),
        ([("a", "1"), ("a", "1")], "10.0.0.7", False),  # one node: nobody meant to use several
        ([("a", "1"), ("a", "2")], "127.0.0.1", False),  # a job that other machines can't join
        ([("a", "1"), ("a", "2")], "::1", False),
        ([("a", "1"), ("a", "2")], "", False),
    ],
)
def test_several_nodes_on_the_only_machine_are_a_risk(places, bind, alone):
    assert all_on_one_machine(members(*places, bind=bind)) is alone


def test_who_has_left_as_planned_is_absent_but_not_lost():
    stays, leaves, dies = members(("a", "1"), ("a", "1"), ("a", "1"))
    old = View(epoch=1, members=(stays, leaves, dies), reason="")
    new = View(epoch=2, members=(stays,), reason="", departed=frozenset({leaves.worker_id}))
    assert lost_between(old, new) == (dies,)
    assert absent_from(old, new) == (leaves, dies)


@pytest.mark.parametrize(("leaving", "expected"), [("abcd", "ac"), ("bad", "bd"), ("xa", "xa"), ("e", "")])
def test_workers_leave_in_their_order_as_long_as_each_shard_keeps_a_holder(leaving, expected):
    assert covered_by_snapshots(leaving, ["ab", "bc", "cd", "da", "e"]) == [*expected]
