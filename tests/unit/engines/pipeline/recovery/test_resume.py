"""How a worker goes on after a recovery: with which sums, from which layout, and what it has still to tell."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from elaswave.base.clock import SystemClock
from elaswave.config import Snapshot
from elaswave.engines.pipeline import engine
from elaswave.engines.pipeline.phases.open_step import OpenStep
from elaswave.engines.pipeline.shards.sharded_state import ShardedState


def state_of(held: Any, before: Any) -> ShardedState:
    state = ShardedState(Snapshot())
    state._current, state._previous = held, before
    return state


def job_of(step: int, held: Any = None, before: Any = None) -> Any:
    """The part of a job that goes on; writes down what it announces, binds and takes up."""
    sums = SimpleNamespace(begin=Mock())
    job: Any = SimpleNamespace(
        step=step, sums=sums, announced=[], bound=[], tasks_set=[], state=state_of(held, before), measured=[]
    )
    timer = SimpleNamespace(begin=lambda *, is_whole_step: job.measured.append(is_whole_step))
    job.parts = SimpleNamespace(held=SimpleNamespace(bind=lambda: job.bound.append(job.step)))
    meters: Any = SimpleNamespace(timer=timer)
    job.open_step = OpenStep(SystemClock(), meters, job.sums)
    job.open_step.begin()
    job.size_step = lambda: None
    job.set_tasks = job.tasks_set.append
    job.member = job
    job.set_step = lambda step: setattr(job, "step", step)
    job.result = lambda version, digest: (version, digest)
    return job


@pytest.fixture(autouse=True)
def announce(monkeypatch: pytest.MonkeyPatch) -> None:
    """A job writes down what it would have announced."""
    monkeypatch.setattr(
        "elaswave.engines.pipeline.engine.record_commit", lambda job, result: job.announced.append(result)
    )


def resume(job: Any, version: int, *, discards_sums: bool = False, source: Any = None) -> Any:
    restored: Any = SimpleNamespace(
        version=version,
        shards=object(),
        digest=77,
        weight_digests=(),
        source=source,
        migration=object(),
        remaining_work=SimpleNamespace(
            discards_sums=discards_sums, tasks=("some",), computed_passes="all", scales="newest"
        ),
    )
    engine.resume(job, restored)
    return restored


def layout(*, whole: bool) -> Any:
    return SimpleNamespace(is_verified=whole)


def test_everybody_goes_on_from_what_was_restored():
    job = job_of(3, layout(whole=True))
    restored = resume(job, 2)
    assert job.step == 2
    assert job.bound == [2]
    assert job.state.shards == restored.shards
    assert job.state.migration == restored.migration
    assert job.tasks_set == [("some",)]
    assert not job.open_step.is_computing


def test_a_step_that_others_have_committed_is_announced_here_too():
    job = job_of(2, layout(whole=True))
    resume(job, 3)
    assert job.announced == [(3, 77)]


@pytest.mark.parametrize(("step", "version", "held"), [(3, 3, True), (3, 2, True), (0, 1, False)])
def test_nothing_is_announced_twice_or_by_one_that_has_just_come(step: int, version: int, held: bool):
    job = job_of(step, layout(whole=True) if held else None)
    resume(job, version)
    assert job.announced == []


def test_the_layout_that_the_state_comes_from_is_kept():
    whole, partial = layout(whole=True), layout(whole=False)
    job = job_of(2, partial, whole)
    restored = resume(job, 2, source=whole)
    assert job.state.kept_shards() == [restored.shards, whole]


@pytest.mark.parametrize("discards_sums", [False, True])
def test_sums_are_kept_into_the_next_attempt_unless_they_do_not_count(discards_sums: bool):
    job = job_of(2, layout(whole=True))
    assert job.sums.begin.call_count == 1, "the attempt that the fault has ended"
    assert job.measured == [True], "the attempt that the fault has ended"
    resume(job, 2, discards_sums=discards_sums)
    job.open_step.begin()
    assert job.sums.begin.call_count == 1 + discards_sums
    assert job.measured[1:] == [discards_sums], "what is left of a step tells nothing about a whole one"
    assert job.open_step.is_computing
