"""What is drawn for checks, what is compared, and where a search begins and ends; `test_recheck` has the verdicts."""

import math
from itertools import combinations, product

import pytest

from elaswave.core.recheck import verdict
from elaswave.core.recheck.schedule import chance_of_check, checks_of, checks_of_newcomers, drawn_batch
from elaswave.core.recheck.search import CHECKS_UNTIL_FOUND, Search, first_distance
from elaswave.core.recheck.verdict import Cause, Divergence, Verdict, judge_unproved, strikes_until_faulty


def test_no_step_is_checked_more_than_once():
    assert chance_of_check(0.5, num_batches=64, num_workers=4) == 1


def test_in_a_forced_step_each_worker_checks_the_next_one_whatever_the_share():
    for step in range(10):
        batches = checks_of(1, step, 12, 4, 0.0, is_forced=True).batches
        assert [batch % 4 for batch in batches] == [1, 2, 3, 0]


@pytest.mark.parametrize(("num_owners", "num_workers"), [(2, 2), (4, 4), (2, 5), (4, 6)])
def test_each_new_worker_costs_one_batch_and_is_compared_with_an_old_one_at_least_through_others(
    num_owners, num_workers
):
    for new_turns in (turns for size in range(4) for turns in combinations(range(num_workers), size)):
        if {*new_turns} >= {*range(num_owners)}:
            continue
        batches = checks_of_newcomers(new_turns, num_owners, num_workers).batches
        pairs = [{turn, owner} for turn, owner in enumerate(batches) if owner is not None]
        assert len(pairs) == len(new_turns)
        trusted = {*range(num_workers)} - {*new_turns}
        for _ in new_turns:
            trusted = trusted.union(*(pair for pair in pairs if pair & trusted))
        assert trusted == {*range(num_workers)}


def test_a_worker_is_unchecked_if_nobody_else_has_any_of_its_results():
    assert verdict.unchecked([{"1": [7]}, {"1": [7], "2": [3]}, {}, {"3": [4, 4]}]) == [3]


def test_runs_with_other_seeds_check_other_steps_partners_and_batches():
    """So a run that is repeated with another seed has no blind spot in common with the first."""

    def checked(seed, share):
        return [checks_of(seed, step, 32, 4, share, is_forced=False).batches for step in range(40)]

    first_steps, second_steps = ([bool(batches) for batches in checked(seed, 1 / 16)] for seed in (0, 1))
    assert first_steps != second_steps
    first_partners, second_partners = ([batches[0] % 4 for batches in checked(seed, 1.0)] for seed in (0, 1))
    assert first_partners != second_partners
    first_batches, second_batches = (list(map(sorted, checked(seed, 1.0))) for seed in (0, 1))
    assert first_batches != second_batches


def test_which_batch_is_checked_is_drawn_for_each_owner_by_itself():
    drawn = {tuple(sorted(checks_of(1, step, 4, 2, 1.0, is_forced=False).batches)) for step in range(40)}
    assert drawn == {tuple(sorted(pair)) for pair in product((0, 2), (1, 3))}


def test_where_one_batch_is_checked_each_comes_up_in_an_order_that_goes_by_the_seed():
    first, second = ([drawn_batch(seed, step, 4) for step in range(40)] for seed in (0, 1))
    assert set(first) == {0, 1, 2, 3}
    assert first != second


def test_the_first_batch_with_two_results_is_disputed():
    results = [{"10": [1], "2": [5], "9": [3], "0": [8]}, {"10": [2], "2": [5], "9": [4]}]
    assert verdict.disputed_batch(results) == 9
    assert verdict.count_compared(results) == 3
    assert verdict.disputed_batch([{"0": [7, 7], "1": [6]}]) is None


def a_testimony(worker_id, *repeated, **facts):
    return verdict.RecomputeReport(worker_id=worker_id, repeated=repeated, **facts)


def test_a_team_is_represented_by_the_worker_whose_operation_went_wrong():
    first, second = a_testimony("a", 1, 1), a_testimony("b", 1, 1, divergence=Divergence.OPERATIONS)
    faulty = a_testimony("c", 1, 1, divergence=Divergence.RESULT)
    assert verdict.speaker_of([first, second, faulty]) is faulty
    assert verdict.speaker_of([first, second]) is first


def test_a_whole_team_is_suspected_unless_an_operation_names_one_member_or_a_worker_would_have_to_leave():
    unproved = [a_testimony("a", 1), a_testimony("b", 1)]
    proved = [a_testimony("c", 1, divergence=Divergence.RESULT), a_testimony("d", 1)]
    teams = [unproved, proved]
    for cause in (Cause.ONCE, Cause.UNDECIDED):
        assert verdict.with_teammates(Verdict(cause, ("a", "c")), teams) == Verdict(cause, ("a", "b", "c"))
    assert verdict.with_teammates(Verdict(Cause.PROCESSOR, ("a",)), teams).suspects == ("a",)


def test_a_verdict_needs_no_more_than_one_repetition():
    faulty = a_testimony("a", 2, divergence=Divergence.RESULT)
    assert verdict.judge([faulty, a_testimony("b", 1), a_testimony("c", 1)], {}) == Verdict(Cause.PROCESSOR, ("a",))


def test_of_two_workers_the_one_that_is_hit_again_and_again_is_faulty():
    strikes = {"b": [1] * strikes_until_faulty(2)}
    assert judge_unproved(["b"], strikes, num_workers=2) == Verdict(Cause.PROCESSOR, ("b",))


def test_digests_of_sums_for_another_number_of_shares_are_no_proof():
    with pytest.raises(ValueError, match="zip"):
        verdict.wrong_shares([[1, 2], [3]], [4])


@pytest.mark.parametrize(("chance", "steps_since_first_strike"), [(1.0, 0), (0.01, 0), (0.1, 40)])
def test_the_first_try_goes_back_just_far_enough_to_prove_its_checkpoint(chance, steps_since_first_strike):
    last = 1000
    age = math.ceil(CHECKS_UNTIL_FOUND / chance) + steps_since_first_strike
    search = Search(joined=0, last=last, origin=last - first_distance(chance, steps_since_first_strike))
    first_wrong = last + 1 - age
    assert search.proves_origin(first_wrong)
    assert not search.proves_origin(first_wrong - 1)


def test_a_wrong_step_in_the_very_middle_proves_nothing():
    assert not Search(joined=0, last=15, origin=10).proves_origin(13)


def test_the_checkpoint_at_which_the_faulty_worker_has_joined_is_right():
    assert Search(joined=40, last=100, origin=40).proves_origin(41)


def test_without_a_checkpoint_that_is_old_enough_the_oldest_is_tried():
    assert Search(joined=0, last=100, origin=100).next_origin([80, 90], distance=50) == 80


def test_a_start_that_has_gone_otherwise_proves_nothing():
    assert not Search(joined=0, last=100, origin=0, has_other_start=True).proves_origin(99)


@pytest.mark.parametrize(("last", "is_worth"), [(100, True), (101, False)])
def test_a_run_starts_over_only_if_its_start_is_near(last, is_worth):
    search = Search(joined=0, last=last, origin=last)
    assert search.is_worth_starting_over(distance=40, steps_between_checkpoints=20) == is_worth
