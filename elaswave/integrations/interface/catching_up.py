"""Lets a new worker catch up with the others through a framework's code.

A new worker can't repeat alone what all workers have computed together, such as an evaluation. So the others record
such results, and the new worker reads them.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from elaswave.engines.selection import loop_for_kept_models
from elaswave.integrations.ranks.rank_snapshots import Meeting
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import Job, loop_of
from elaswave.script.data.seeds import AFTER_BATCHES, EVALUATION
from elaswave.script.replay.replay import ReplayKind


def is_catching_up(job: Job) -> bool:
    """Return whether this worker runs code that the others have finished, or that will run again."""
    return loop_of(job).is_catching_up


def has_begun_with_all(job: Job) -> bool:
    """Return whether this worker begins the training together with the others, so that all are at the same line.

    Ask only once the job has offered a step. A sharded job may offer its first step again, to new workers too.
    """
    loop = loop_of(job)
    is_first_step = job.member.step == loop.cursor.steps_before + loop.data.request.after
    return loop.status.is_in_step and is_first_step and not loop.is_catching_up


def has_caught_up(job: Job) -> bool:
    """Return whether this worker is where the others are. A replacement joins if they wait for it at this place."""
    loop = loop_of(job)
    return (loop.replay.is_following and loop.ranks.join_here()) or not loop.is_catching_up


def evaluate_once(
    job: Job, evaluate: Callable[[], list[Any]], bytes_max: int, *, undo: Callable[[], None] = lambda: None
) -> list[Any] | None:
    """Run `evaluate` with all ranks, record its result in the journal for new workers, and return it.

    If a rank fails meanwhile, it is called again after `undo`; see `Ranks.evaluate`. A new worker's replay takes the
    result from the journal instead, and gets None if that has none. Of a result larger than `bytes_max`, only the
    shapes are recorded.
    """
    loop = loop_of(job)
    replay = loop.replay
    if not has_caught_up(job) and replay.is_following:
        ranks_of(loop).catch_up.pass_meeting(Meeting.EVALUATION)
        result = replay.decode(replay.take(ReplayKind.EVALUATION))
        loop.status.num_evaluations += 1
        replay.resume()
    else:
        with loop.ranks.noting_shrinking(), loop.replay.unrecorded():
            result = ranks_of(loop).evaluate(evaluate, undo)
        replay.record(ReplayKind.EVALUATION, lambda: replay.encode(result, bytes_max))
    loop.seed_generators(loop.member.step, EVALUATION, loop.status.num_evaluations, AFTER_BATCHES)
    return result


def logged(job: Job, compute: Callable[[], Any], stand_in: Callable[[], object]) -> Any:
    """Return the result of a collective computation, and record it for the replacement of a failed rank.

    A replacement can't repeat `compute` alone. It runs `stand_in`, a local substitute, for its side effects, and gets
    the recorded result. Any other worker that is replaying gets None.
    """
    ranks = ranks_of(loop_of(job))
    if ranks.catch_up.is_past_safe_point:
        stand_in()
        return ranks.catch_up.take_logged()
    if is_catching_up(job):
        return None
    result = compute()
    if ranks.are_several:
        ranks.snapshots.note_result(result)
    return result


def logged_norm(job: Job, computed: Any) -> Any:
    """Return the norm of the step's gradients, which a rank's replacement can't compute again."""
    return ranks_of(loop_of(job)).logged_norm("a framework", computed)


def hold(job: Job, name: str, values: dict[str, Any]) -> None:
    """Let a rank's replacement get this dict's entries as they were at the end of the failed worker's batches."""
    loop_of(job).script.hold(name, values)


def capture_before_loop(job: Job) -> Callable[[], None]:
    """Track the variables that the script changes until the returned function is called, for a rank's replacement.

    This is for a rank's work before the first loop, which a standby does as another rank.
    """
    values = ranks_of(loop_for_kept_models(job)).own_values
    values.begin()
    return values.renew_baseline


@contextmanager
def unrecorded(job: Job) -> Generator[None]:
    """Keep what runs in this context out of the replay journal, and out of the count of evaluations.

    This is for an evaluation that a new worker or a repeated step leaves out, or does in another way.
    """
    loop = loop_of(job)
    evaluations_before = loop.status.num_evaluations
    with loop.replay.unrecorded():
        yield
    loop.status.num_evaluations = evaluations_before
