"""Reports arrive as if every member had heard every other, and what most members get doesn't grow with the group."""

import math
import random
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.communicator import reports, tree
from elaswave.communicator.small_collectives import NOTE_BYTES_MAX, split_head
from elaswave.errors import ProtocolError


class Unanswered(Exception):
    pass


class Member:
    name = "all"

    def __init__(self, rank, size, answer=None):
        self.rank, self.size, self.answer = rank, size, answer

    def reduce_bytes(self, value, merge):
        self.value, self.merge = value, merge
        if self.answer is None:
            raise Unanswered
        return self.answer


def answered(size, call):
    """The last member of a group, with what comes down the tree when all make this call."""

    def merged(rank):
        member = Member(rank, size)
        with suppress(Unanswered):
            call(member)
        children = tree.position_of(rank, size).children
        if rank > 0 and not children:
            return member.value
        return member.merge([member.value, *map(merged, children)], rank == 0)

    return Member(size - 1, size, merged(0))


@given(st.integers(1, 600), st.data())
def test_the_tree_has_every_member_once_and_in_order(size, data):
    def below(rank, parent):
        position = tree.position_of(rank, size)
        assert position.parent == parent
        assert len(position.children) <= tree.CHILDREN_MAX
        return [rank, *(other for child in position.children for other in below(child, rank))]

    assert below(0, None) == [*range(size)]
    rank, goal = (data.draw(st.integers(0, size - 1)) for _ in range(2))
    for _ in range(2 * math.ceil(math.log(size, tree.CHILDREN_MAX))):
        rank = rank if rank == goal else tree.position_of(rank, size).towards(goal)
    assert rank == goal


@given(st.integers(1, 90), st.data())
def test_survivors_form_one_tree_and_keep_their_links(size, data):
    ids = tuple(map(str, range(size)))
    gone = data.draw(st.frozensets(st.sampled_from(ids), max_size=size - 1))
    trees = {own_id: tree.branches_of(own_id, ids, gone) for own_id in ids if own_id not in gone}
    assert [branches.parent for branches in trees.values()].count(None) == 1
    for own_id, branches in trees.items():
        assert sorted([own_id, *(other for side in branches.reached_through.values() for other in side)]) == sorted(
            trees
        )
        assert all(trees[child].parent == own_id for child in branches.children)
        assert all(
            trees[other].reached_through[own_id] == trees.keys() - side
            for other, side in branches.reached_through.items()
        )
        before = {ids[rank] for rank in tree.position_of(int(own_id), size).neighbours}
        assert before - gone <= {*branches.neighbours}
        assert len(branches.neighbours) <= len(before) + len(gone) * tree.CHILDREN_MAX


@pytest.mark.parametrize("size", [1, 2, 3, 9, 10, 75, 200])
def test_rows_and_summaries_are_those_of_all(size):
    draw = random.Random(size)
    rows = draw.choices([1, 1.0, True, 0.0, -0.0, None, "a b\n\u00fc", {"a": [math.inf]}], k=size)
    floats = [[draw.random(), draw.choice([0.0, math.inf])] for _ in rows]
    digests = [draw.getrandbits(64) for _ in rows]
    rare = draw.choices([[], [], [3]], k=size)

    def call(group):
        rank = group.rank
        return reports.exchange(
            group,
            rows[rank],
            largest=reports.maxima(floats[rank]),
            touched=reports.maxima([False, rank == size // 2], bool),
            total=reports.digest_sums([digests[rank]]),
            each=reports.digests_by_rank(digests[rank]),
            rare=reports.sparse_rows(group, rare[rank]),
            in_order=reports.concatenation(floats[rank][:1], sum),
        )

    received, summaries = call(answered(size, call))
    assert repr(received) == repr(rows)
    assert summaries == {
        "largest": [*map(max, zip(*floats, strict=True))],
        "touched": [False, True],
        "total": [sum(digests) % 2**64],
        "each": digests,
        "rare": rare,
        "in_order": sum(first for first, _ in floats),
    }


@pytest.mark.parametrize("size", [2, 20])
@pytest.mark.parametrize("width", [0, 5, reports.NUMPY_NUMBERS_MIN])
@pytest.mark.parametrize("values", [[0.0, 5e-324, 0.1, 1e300, math.inf], [False] * 9 + [True]])
def test_maxima_cover_the_places_that_all_members_have(size, width, values):
    rows = [random.Random(rank).choices(values, k=width + rank % 2) for rank in range(size)]

    def call(group):
        return reports.exchange(group, None, largest=reports.maxima(rows[group.rank], type(values[0])))

    assert repr(call(answered(size, call)).summaries["largest"]) == repr([*map(max, zip(*rows, strict=False))])


def test_equal_rows_travel_once():
    def call(group):
        return reports.exchange(group, ["x" * 100, group.rank == 0], largest=reports.maxima([group.rank]))

    assert len(answered(1024, call).answer) <= len(answered(8, call).answer) + 2


@pytest.mark.parametrize(("size", "odd_rank"), [(2, 0), (2, 1), (40, 0), (40, 1), (40, 2), (40, 39)])
def test_all_learn_that_one_member_is_in_another_exchange(size, odd_rank):
    def call(group):
        if group.rank == odd_rank:
            return reports.exchange(group, None, "evaluates")
        return reports.exchange(group, None, "trains", largest=reports.maxima([1.0]))

    with pytest.raises(reports.TopicsDiffer):
        call(answered(size, call))


@pytest.mark.parametrize("rows", [b"", b"\n1 0", b"\nffffffffff 0", b"\n3", b"\nx 0", b"\n3 {", b"\n-9 0\nc 0"])
def test_an_answer_must_have_a_row_for_each_member(rows):
    with pytest.raises(ProtocolError):
        reports.exchange(Member(0, 3, b'["",{}]' + rows), None)


@pytest.mark.parametrize("message", [b"", b"0", b"{", b'["",{}]', b'["",[],0]', b'["",{},0],["",{},0]'])
def test_the_other_of_two_members_must_send_one_row(message):
    member = Member(0, 2)
    member.reduce_bytes = lambda value, merge: merge([value, message], True)
    with pytest.raises(ProtocolError):
        reports.exchange(member, None)


@pytest.mark.parametrize("payload", [b"", b"\0\0\0\2a", b"\0\0\0\2abc", (NOTE_BYTES_MAX + 1).to_bytes(4)])
def test_a_note_is_as_long_as_it_says_and_bounded(payload):
    with pytest.raises(ProtocolError):
        split_head(payload)
