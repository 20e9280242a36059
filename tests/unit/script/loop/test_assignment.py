"""Every batch of a pass is computed by exactly one worker, also after losses, and no worker has more than it must."""

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.errors import CorruptState
from elaswave.script.loop.steps.assignment import BatchAssignment
from elaswave.script.loop.steps.shared_batches import add_up


def assignments(ids: str, num_batches: int, num_ranks: int = 0) -> dict[str, BatchAssignment]:
    by_worker = {}
    for worker_id in ids:
        workers: Any = SimpleNamespace(ids=list(ids), own_id=worker_id, agreements=0)
        by_worker[worker_id] = BatchAssignment(workers, lambda: ids[0])
        by_worker[worker_id].ranks = SimpleNamespace(whole=num_ranks, are_real=False)
        assert by_worker[worker_id].missing() == [], "no pass has begun"
        by_worker[worker_id].begin(num_batches)
    return by_worker


def compute(assignment: BatchAssignment) -> list[tuple[int, bool]]:
    """The batches that a worker is given, each with whether it is the last."""
    computed = []
    for is_last in assignment.own_batches():
        assert assignment.counts
        assignment.done[assignment.current] = {}
        computed.append((assignment.current, is_last))
    return computed


@given(workers=st.integers(1, 5), ranks=st.integers(2, 5), num_batches=st.integers(1, 12))
def test_any_number_of_workers_fills_the_last_round_once(workers, ranks, num_batches):
    fillers = []
    for assignment in assignments("abcde"[:workers], num_batches).values():
        assignment.fill_last_round(ranks)
        for _ in range(2):  # as after a failure
            for _ in assignment.own_batches():
                assert assignment.is_own
                assert assignment.counts is (assignment.current < num_batches)
                if assignment.counts:
                    assignment.done[assignment.current] = {}
                else:
                    fillers.append(assignment.current)
    assert sorted(fillers) == [*range(num_batches, -(-num_batches // ranks) * ranks)]


def test_workers_take_turns_and_know_their_last_batch():
    assert [compute(assignment) for assignment in assignments("abc", 7).values()] == [
        [(0, False), (3, False), (6, True)],
        [(1, False), (4, True)],
        [(2, False), (5, True)],
    ]


def test_what_nobody_has_goes_to_those_that_have_least():
    survivors = assignments("abc", 9)
    reports = {"a": [0, 4, 8], "b": [1], "c": None}
    for assignment in survivors.values():
        assignment.redistribute(reports)
    assert [assignment.missing() for assignment in survivors.values()] == [[], [3, 6], [2, 5, 7]]


def test_a_failed_workers_batch_goes_to_the_worker_that_has_it_in_the_next_steps():
    survivors = assignments("cab", 4).values()
    assert [len(assignment.missing()) for assignment in survivors] == [2, 1, 1]
    for assignment in survivors:
        assignment.redistribute({"c": [0], "a": [2], "b": [3]})
    assert [assignment.missing() for assignment in survivors] == [[1], [], []]


@given(st.integers(1, 12), st.integers(0, 12), st.sets(st.integers(0, 11), min_size=1))
def test_a_worker_that_has_not_begun_the_pass_gets_its_share(size, size_of_last_pass, computed):
    ahead, behind = assignments("ab", size).values()
    ahead.done = {number: {} for number in computed if number < size}
    behind.begin(size_of_last_pass)
    for assignment in (ahead, behind):
        assignment.redistribute({"a": [*ahead.done], "b": None})
    behind.begin(size)
    assert sorted([*ahead.done, *ahead.missing(), *behind.missing()]) == [*range(size)]


@pytest.mark.parametrize("numbers", [["0", "2"], ["01", "12"], ["01", "23"]])
def test_results_must_have_each_batch_once(numbers):
    with pytest.raises(CorruptState, match="not each of 3 once"):
        add_up([[int(number), 1.0, {}] for done in numbers for number in done], 3).check(3)


def test_if_nothing_is_kept_workers_take_turns_as_if_nothing_had_happened():
    """These are the batches that they have loaded in advance."""
    survivors = assignments("ba", 4)
    for assignment in survivors.values():
        assignment.redistribute({"a": [], "b": None})
    assert [assignment.missing() for assignment in survivors.values()] == [[0, 2], [1, 3]]


def test_a_worker_takes_whole_ranks_and_ends_those_that_it_has_begun():
    by_worker = assignments("ab", 7, num_ranks=4)
    assert [assignment.missing() for assignment in by_worker.values()] == [[0, 4, 2, 6], [1, 5, 3]]
    by_worker["a"].done = {0: {}, 4: {}, 2: {}}
    by_worker["b"].done = {1: {}}
    for assignment in by_worker.values():
        assignment.redistribute({"a": [0, 4, 2], "b": [1]})
    assert [assignment.missing() for assignment in by_worker.values()] == [[6], [5, 3]]


def test_a_distribution_holds_only_until_the_next_agreement():
    workers: Any = SimpleNamespace(ids=["a", "b"], own_id="a", agreements=0)
    assignment = BatchAssignment(workers, lambda: "a")
    assignment.begin(4)
    assignment.redistribute({"a": None, "b": [0, 1, 2]})
    assert assignment.missing() == [3]
    workers.agreements += 1
    assignment.begin(4)
    assert assignment.missing() == [0, 2]


def test_a_batch_of_another_worker_counts_as_nothing():
    workers: Any = SimpleNamespace(ids=["a", "b"], own_id="a", agreements=0)
    assignment = BatchAssignment(workers, lambda: "a")
    assert assignment.counts, "as does all that a script computes outside of a pass"
    assignment.begin(2)
    assignment.repeat(1)
    assert assignment.current == 1
    assert assignment.counts is False
    assert compute(assignment) == [(0, True)]
    assignment.repeat(1)
    assignment.end()
    assert assignment.counts
    assert assignment.missing() == []


@pytest.mark.parametrize(("num_batches", "ranks", "fillers"), [(5, 4, 3), (7, 4, 1), (8, 4, 0), (5, 0, 0)])
def test_fillers_only_complete_the_last_round(num_batches, ranks, fillers):
    assignment = assignments("a", num_batches)["a"]
    assignment.fill_last_round(ranks)
    assert assignment.num_fillers == fillers


def test_results_are_ordered_by_batch_and_then_by_piece():
    assignment = assignments("a", 3)["a"]
    assert [*map(assignment.place_of, range(3))] == [0, 1, 2]
    second_of_four: Any = SimpleNamespace(pieces=4, piece=1)
    assert [BatchAssignment.place_of(second_of_four, number) for number in range(3)] == [1, 5, 9]


def test_a_filler_is_computed_once_unless_the_pass_begins_anew():
    assignment = assignments("ab", 1)["b"]
    assignment.fill_last_round(2)
    assert [assignment.current for _ in assignment.own_batches()] == [1]
    assert [assignment.current for _ in assignment.own_batches()] == []
    assignment.begin_anew()
    assert [assignment.current for _ in assignment.own_batches()] == [1]
