"""Who checks whom, the verdict about differing results, and how far a job goes back."""

from collections import Counter
from dataclasses import replace

import pytest
import torch

from elaswave.cli import burn_in
from elaswave.core.recheck import verdict
from elaswave.core.recheck.entry import one_round
from elaswave.core.recheck.operations import OperationLog
from elaswave.core.recheck.schedule import checks_of
from elaswave.core.recheck.search import Search
from elaswave.core.recheck.verdict import Cause, Divergence, Verdict, judge
from elaswave.faults.kinds import Wrong
from elaswave.faults.wrong_results import set_faults
from elaswave.state.checkpoint.pruning import is_rollback_point
from elaswave.state.numerics.digests import digest_of_all


@pytest.mark.parametrize(("batches", "workers"), [(8, 4), (7, 3), (2, 2), (3, 5)])
def test_every_pair_and_batch_comes_up_and_nobody_checks_itself(batches, workers):
    owners = min(batches, workers)
    plans = [checks_of(1, step, batches, workers, 1.0, is_forced=False).batches[:owners] for step in range(200)]
    pairs = {(turn, batch % workers) for plan in plans for turn, batch in enumerate(plan)}
    assert pairs == {(first, second) for first in range(owners) for second in range(owners) if first != second}
    assert {batch for plan in plans for batch in plan} == {*range(batches)}


def test_the_share_is_kept():
    plans = [checks_of(1, step, 16, 4, 0.01, is_forced=False) for step in range(20_000)]
    assert sum(len(plan.batches) for plan in plans) / (16 * len(plans)) == pytest.approx(0.01, rel=0.1)
    assert sum(plan.audits_sums for plan in plans) / len(plans) == pytest.approx(0.01, rel=0.2)


RIGHT = {"repeated": (1, 1)}
PROVED = {"earlier": (2,), "repeated": (2, 2), "divergence": Divergence.RESULT}
OTHER_CODE = {"earlier": (2,), "repeated": (2, 2), "divergence": Divergence.OPERATIONS}
ONCE = {"earlier": (2,), "repeated": (1, 1)}
NEW = {"seniority": 9, "is_new": True}


@pytest.mark.parametrize(
    ("workers", "strikes", "cause", "suspects"),
    [
        ([RIGHT, PROVED, RIGHT], {}, Cause.PROCESSOR, "b"),
        ([PROVED | {"may_have_other_causes": True}, RIGHT | NEW, RIGHT | NEW], {}, Cause.PROCESSOR, "a"),
        ([RIGHT, PROVED | {"repeated": (3, 4)}, RIGHT], {}, Cause.PROCESSOR, "b"),
        ([RIGHT, PROVED], {}, Cause.UNDECIDED, "ab"),
        ([RIGHT, RIGHT, PROVED, PROVED], {}, Cause.UNDECIDED, "abcd"),
        ([RIGHT, PROVED | NEW], {}, Cause.NEW_WORKER, "b"),
        ([OTHER_CODE, RIGHT | NEW, RIGHT | NEW], {}, Cause.NEW_WORKER, "bc"),
        ([OTHER_CODE, RIGHT, RIGHT], {}, Cause.SCRIPT, "a"),
        ([RIGHT, OTHER_CODE | {"seniority": 9}], {}, Cause.SCRIPT, "b"),
        ([RIGHT, PROVED | {"machine": "AVX2"}, RIGHT], {}, Cause.MACHINE, "b"),
        ([RIGHT, ONCE, RIGHT], {"b": [1] * 4}, Cause.ONCE, "b"),
        ([RIGHT, ONCE, RIGHT], {"b": [1] * 5}, Cause.PROCESSOR, "b"),
        ([RIGHT, ONCE | {"may_have_other_causes": True}, RIGHT], {"b": [1] * 5}, Cause.ONCE, "b"),
        ([RIGHT, ONCE | {"may_have_other_causes": True}, RIGHT], {"b": [1] * 30}, Cause.SCRIPT, "b"),
        ([ONCE | {"may_have_other_causes": True}], {"a": [1] * 2}, Cause.UNDECIDED, "a"),
        ([RIGHT, ONCE, RIGHT], {"a": [1]}, Cause.KERNEL, "b"),
        ([RIGHT, PROVED, RIGHT], {"a": [1]}, Cause.KERNEL, "b"),
        ([ONCE, ONCE, RIGHT], {}, Cause.KERNEL, "ab"),
        ([{"repeated": (1, 2)}, {"repeated": (3, 4)}], {}, Cause.KERNEL, "ab"),
        ([RIGHT, PROVED | {"divergence": Divergence.NONE}, RIGHT], {}, Cause.KERNEL, "b"),
    ],
)
def test_verdicts(workers, strikes, cause, suspects):
    testimonies = [
        verdict.RecomputeReport(worker_id=name, **facts) for name, facts in zip("abcd", workers, strict=False)
    ]
    assert judge(testimonies, strikes) == Verdict(cause, (*suspects,))


def test_there_is_no_verdict_when_the_suspect_was_lost():
    assert judge([verdict.RecomputeReport(worker_id=name, **RIGHT) for name in "ab"], {}) is None


def test_strikes_until_a_worker_is_faulty():
    assert [verdict.strikes_until_faulty(workers) for workers in (1, 3, 10, 100)] == [3, 6, 3, 2]


def test_only_a_single_worker_is_outvoted():
    votes = (["a", "b", "a"], ["a", "b"], ["a", "b", ""], ["a", "a", "b", "b"], ["a", "a", "b", "c"])
    assert [*map(verdict.outvoted, votes)] == [1, None, None, None, None]


def test_only_two_holders_that_agree_and_are_like_it_outvote_an_owner():
    def outvoted(announced, conditions="aaa", wrong_copies=({}, {}, {}), holders=2):
        copies = [{(holder + step + 1) % 3: 7 for step in range(holders)} | wrong_copies[holder] for holder in range(3)]
        return verdict.outvoted_owner(announced, copies, conditions)

    assert outvoted([7, 9, 7]) == (1, 7)
    assert outvoted([7, 9, 7], wrong_copies=({}, {0: 1, 2: 2}, {})) == (1, 7)  # it steps its copies wrongly, too
    assert outvoted([7, 7, 7], wrong_copies=({1: 9}, {}, {})) is None  # a flipped bit
    assert outvoted([7, 9, 7], wrong_copies=({1: 8}, {}, {})) is None
    assert outvoted([7, 9, 7], holders=1) is None
    assert outvoted([7, 9, 7], "aba") is None
    assert outvoted([8, 9, 7]) is None  # rather the optimizer


def test_digests_of_the_parts_of_sums_name_the_share_that_is_wrong():
    parts = torch.randint(-(2**62), 2**62, (3, 3, 70_001))  # by worker and share
    totals = parts.sum(0)
    digests = [[digest_of_all({"": share}) for share in of_worker] for of_worker in parts]
    assert verdict.wrong_shares(digests, [digest_of_all({"": share}) for share in totals]) == []
    totals[1, 66_000] ^= 8
    assert verdict.wrong_shares(digests, [digest_of_all({"": share}) for share in totals]) == [1]


@pytest.fixture
def faulty():
    yield lambda: set_faults(torch.device("cpu"), [Wrong(ranks=(0,), values=0.1)])
    set_faults(torch.device("cpu"), [])


def logged(factor: float = 1.0, *, seed: int = 0, prints: bool = False) -> OperationLog:
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Dropout(), torch.nn.BatchNorm1d(16))
    inputs = torch.randn(8, 16)
    torch.manual_seed(seed)
    log = OperationLog()
    with log.recording():
        loss = layers(inputs).square().mean() * factor
        if prints:
            loss.detach().exp().item()
        loss.backward()
    return log


def test_records_of_operations_tell_a_processor_from_a_script(faulty):
    reference = logged().results()
    assert logged(prints=True).compare(reference, has_same_gradients=True) == (Divergence.NONE, "", "")
    divergence, operation, _ = logged(1.5).compare(reference, has_same_gradients=False)
    assert (divergence, operation) == (Divergence.OPERATIONS, "aten.mul.Tensor")
    assert logged(seed=1).compare(reference, has_same_gradients=False)[0] is Divergence.OPERATIONS
    faulty()
    divergence, operation, _ = logged().compare(reference, has_same_gradients=False)
    assert (divergence, operation) == (Divergence.RESULT, "aten.addmm.default")


def test_a_burn_in_names_the_core_that_differs(faulty):
    right = [(seed, one_round(torch.device("cpu"), seed, 64)) for seed in (0, 0, 1)]
    assert burn_in.count_wrong({"a": right, "b": right}) == {}
    faulty()
    wrong = [(0, one_round(torch.device("cpu"), 0, 64))]
    assert burn_in.count_wrong({"a": right, "b": wrong}) == {"b": 1}


def test_each_try_goes_back_twice_as_far_until_a_checkpoint_is_proved():
    checkpoints = [40, 80, 90, 100]
    search = Search(joined=0, last=100, origin=100)
    assert search.next_origin(checkpoints, 6) == 90
    search = replace(search, origin=90)
    assert [search.proves_origin(step) for step in (None, 91, 95, 96)] == [False, False, False, True]
    assert search.next_origin(checkpoints) == 80
    assert replace(search, origin=80).next_origin(checkpoints) == 40
    assert replace(search, origin=40).next_origin(checkpoints) is None
    late = Search(joined=85, last=100, origin=100)
    assert late.next_origin(checkpoints, 1000) == 80
    assert replace(late, origin=80).proves_origin(None)


def test_older_checkpoints_stay_at_doubling_distances():
    kept = list[int]()
    for newest in range(10, 2000, 10):
        kept = [step for step in kept if step == newest - 10 or is_rollback_point(step, newest, 10, 4)] + [newest]
        distances = Counter(((newest - step) // 10).bit_length() for step in kept)
        assert newest < 320 or distances == dict.fromkeys(range(6), 1)
