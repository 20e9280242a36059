"""What all members show in votes and commits is compared with what was committed; damage that comes back ends a job."""

from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from elaswave.config import Snapshot
from elaswave.engines.pipeline.phases.vote import CommitReport, Vote, check_commit, check_vote
from elaswave.engines.pipeline.shards.migration import Migration, MigrationState
from elaswave.engines.pipeline.shards.sharded_state import DAMAGES_MAX, GENERATION_BITS, ShardedState
from elaswave.errors import CorruptState, Damaged
from elaswave.state.numerics.digests import combine

STEP, DIGESTS, ARRIVED, UNITS = 3, (11, 12), 555, (21, 22)


class FakeShards:
    """A layout whose digests are told to it."""

    def __init__(self, number: int, *, is_verified: bool = False, copies: int = 0) -> None:
        self.layout_number, self.is_verified, self.index = number, is_verified, 0
        self.digests: dict[int, tuple[int, ...]] = {}
        self._copies = copies
        self.is_vetoed = False
        self.snapshots = SimpleNamespace(stop_transfer=Mock())

    def record_digests(self, version: int, digests: Any) -> None:
        self.digests[version] = tuple(digests)

    def damaged_snapshots(self, version: int) -> list[int]:
        return list(range(self._copies))


def entered(
    state: ShardedState, number: int = 5, *, pending: bool = True, copies: int = 0, source: Any = None
) -> tuple[Any, Any]:
    held: Any = FakeShards(number, is_verified=not pending, copies=copies)
    moving: Any = Mock(state=MigrationState.ARRIVED if pending else MigrationState.VERIFIED, digest=ARRIVED)
    moving.mark_verified = partial(Migration.mark_verified, moving)
    state.enter(held, moving, combine(DIGESTS), UNITS, source)
    if not pending:
        held.record_digests(STEP, DIGESTS)
    return held, moving


def vote(digests: tuple[int, ...] = DIGESTS, weights: int = 0, copies: int = 0) -> Vote:
    found: Any = SimpleNamespace(digests=digests, damaged_weights=weights, damaged_snapshots=copies)
    return found


def finished(*, spoiled: bool = False, vetoes: bool = False) -> CommitReport:
    return CommitReport(is_writing=False, is_spoiled=spoiled, vetoes=vetoes, mhz=1000)


def test_a_vote_verifies_a_layout_once():
    state = ShardedState(Snapshot())
    held, moving = entered(state)
    assert state.arrived_digest == ARRIVED
    check_vote(state, STEP, vote())
    assert held.is_verified is True
    assert moving.state == MigrationState.VERIFIED
    assert held.digests[STEP] == DIGESTS
    assert state.arrived_digest == 0
    check_vote(state, STEP, vote((0, 0)))


def test_a_wrong_digest_leaves_a_layout_unverified():
    state = ShardedState(Snapshot())
    held, moving = entered(state)
    with pytest.raises(Damaged, match="new layout"):
        check_vote(state, STEP, vote((11, 13)))
    assert held.is_verified is False
    assert moving.state == MigrationState.ARRIVED


@pytest.mark.parametrize(
    ("told", "what"), [(vote(weights=2), "2 units"), (vote(copies=1), "snapshots of step 3 are damaged: 1")]
)
def test_corruption_in_a_vote_is_named(told: Vote, what: str):
    state = ShardedState(Snapshot())
    entered(state, pending=False)
    with pytest.raises(Damaged, match=what):
        check_vote(state, STEP, told)


def test_a_corrupted_step_is_restored_a_few_times_and_each_step_counts_anew():
    state = ShardedState(Snapshot())
    entered(state, pending=False)
    reports = [finished(), finished(spoiled=True)]
    for step in [STEP] * DAMAGES_MAX + [STEP + 1] * DAMAGES_MAX:
        with pytest.raises(Damaged, match=r"shards \[1\]"):
            check_commit(state, step, reports)
    with pytest.raises(CorruptState) as caught:
        check_commit(state, STEP + 1, reports)
    assert not isinstance(caught.value, Damaged)


@pytest.mark.parametrize(("vetoes", "what"), [(False, "not what was committed"), (True, "could not be updated")])
def test_every_member_learns_of_a_veto_in_the_commit(vetoes: bool, what: str):
    state = ShardedState(Snapshot())
    held, _ = entered(state, pending=False)
    check_commit(state, STEP, [finished(), finished()])
    with pytest.raises(Damaged, match=rf"shards \[1\] .*{what}"):
        check_commit(state, STEP, [finished(), finished(spoiled=True, vetoes=vetoes)])
    assert held.is_vetoed is vetoes


@pytest.mark.parametrize("proved_here", [False, True])
def test_until_its_first_update_the_layout_that_the_state_came_from_is_kept(proved_here: bool):
    """A loss in the middle of a vote proves the second layout on some members only."""
    state = ShardedState(Snapshot())
    first, _ = entered(state, 5, pending=False)
    second, _ = entered(state, 6, pending=not proved_here, source=first)
    third, moving = entered(state, 7, source=first)
    assert state.kept_shards() == [third, first]
    state.release()
    assert moving.abandon.called
    assert [held.snapshots.stop_transfer.call_count for held in (first, second, third)] == [1, 0, 1]
    state.drop_previous()
    assert state.commit(STEP + 1, [(1 << 64) - 1, 4], [4, 6]) == combine(((1 << 64) - 1, 4))
    assert state.kept_shards() == [third]
    assert state.weight_digests == (4, 6)


def test_numbers_of_layouts_grow():
    state = ShardedState(Snapshot())
    assert not state.has_layout
    assert state.next_number(2) == 2 << GENERATION_BITS
    entered(state, 2 << GENERATION_BITS)
    assert state.next_number(2) == (2 << GENERATION_BITS) + 1
    assert state.next_number(3) == 3 << GENERATION_BITS


@pytest.mark.parametrize(("scrub", "pending", "expected"), [(0, False, 0), (3, False, 4), (2, False, 0), (3, True, 0)])
def test_snapshots_are_scrubbed_every_so_many_steps(scrub: int, pending: bool, expected: int):
    state = ShardedState(Snapshot(scrub_steps=scrub))
    entered(state, pending=pending, copies=4)
    assert state.damaged_snapshots(STEP) == expected
