"""Decides whether each rank does only its own part of some work, as with `split_between_processes`.

Once the training has begun, the workers meet to divide work, as with `split_between_processes`. If a rank fails in its
part, the part is done again in a batch, in an unsharded training of Accelerate, and in a step of a sharded model.
Anywhere else a warning names the line. A gather then repeats other ranks' values with a warning, and after the training
it raises an error.
"""

from collections.abc import Mapping, Sized

from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange
from elaswave.integrations.interface.callers import describe_call, is_relay
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.script_evaluations import ScriptEvaluations
from elaswave.integrations.interface.world import World
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.main_worker.main_tasks import main_tasks

MAY_LACK_PART = "a rank has failed, so its part of {call} may be incomplete; run that part again"
SHARE_WAS_TOLD = ("is one rank's share, but a later loop gets all batches", "ask in or after each loop")


def rank_for_part(world: World, evaluations: ScriptEvaluations, name: str) -> int | None:
    """Return the rank whose part of some work this worker does; None if it does all parts.

    All workers call this. `name` is what the script has called.

    An example is `split_between_processes`. The work is split only if every rank has a worker, or if a lost part would
    be redone.
    """
    if divides_early_work(world):
        return evaluations.begin_early_share()
    if _is_part_repeated(world):
        return world.rank
    if not (this_worker.is_unedited and _meet_and_check_ranks(world, name)):
        return None
    _begin_parts(world, name)
    return world.rank


def rank_for_loop(world: World, evaluations: ScriptEvaluations, name: str) -> int | None:
    """Return the rank whose batches a script's loop over a loader gets; None if it gets those of all ranks.

    The workers don't meet for this, as one may run such a loop alone.
    """
    if divides_early_work(world):
        return evaluations.begin_early_share(waits=False)
    if world.place is ScriptRegion.OUTSIDE and _is_part_repeated(world):
        _note_divided_work(world)
        _note_divided_loop(world)
        return world.rank
    if not divides_loop(world):
        return None
    _begin_parts(world, name)
    _note_divided_loop(world)
    return world.rank


def divides_loop(world: World) -> bool:
    """Return whether a loop over a loader that begins here gets only one rank's shard of the data.

    It does if every rank has a worker that reaches this line. A worker that replays does as the others have done.
    """
    if world.place is not ScriptRegion.OUTSIDE:
        return False
    if (loop := world.loop) is not None:
        if loop.ranks.are_several:
            return True
        if loop.is_catching_up:
            return loop.replay.is_following and exchange.was_loop_divided(loop)
        return main_tasks.workers_at_this_place(loop) == world.job_size
    if (membership := world.interim_membership) is not None:
        return world.has_all_ranks if membership.has_state else exchange.was_loop_divided_after(membership)
    return divides_early_work(world)


def check_lengths(world: World, lengths: Mapping[str, int], whole: Sized) -> None:
    """Fall back, or fail the job at its end, if a line has got a share's length, and a loop now gets the `whole`."""
    if place := next((place for place, length in lengths.items() if length != len(whole)), ""):
        refusal = NotElastic("len(loader)", place, *SHARE_WAS_TOLD)
        if this_worker.may_fall_back:
            raise refusal
        world.collectives.note_inexact(str(refusal))


def divides_early_work(world: World) -> bool:
    """Return whether the ranks can split work before the first training: all their workers run on one node."""
    has_all = arrival.has_one_node() and arrival.launched_workers() == world.job_size
    can_meet = world.collectives.can_meet_outside
    is_before = can_meet and world.interim_membership is None and arrival.first_folder() is not None
    return this_worker.is_unedited and is_before and has_all


def _note_divided_work(world: World) -> None:
    """Note that each rank does its own part of what follows, so that the next collective needs all of them."""
    world.collectives.follows_imitation = False
    world.collectives.has_all_batches = False


def _note_divided_loop(world: World) -> None:
    """Note for new workers that the following collectives belong to a loop over each rank's own batches."""
    world.collectives.has_divided_loop = True
    if world.loop is None and (membership := world.interim_membership) is not None and membership.has_state:
        exchange.note_divided_loop_after(membership)


def _begin_parts(world: World, name: str) -> None:
    """Record that each rank begins its part of the call `name`, so that the user is warned if a rank then fails."""
    _note_divided_work(world)
    loop = world.loop
    # A sharded step is repeated with its parts.
    if loop is None or loop.engine.computes_alone or not loop.status.is_in_step:
        caller = successor.find_caller(1, lambda frame: is_relay(frame) or successor.package_of(frame) == "contextlib")
        world.tasks.note_all(loop, world.interim_membership, MAY_LACK_PART.format(call=describe_call(name, caller)))


def _is_part_repeated(world: World) -> bool:
    """Return whether a rank's part of some work here would be redone if its worker failed.

    It would be redone by whoever recomputes the batch, or by the worker's replacement. Outside of batches, a true
    answer also marks the start of an evaluation.
    """
    loop = world.loop
    if world.place is ScriptRegion.BATCH:
        is_in_work = loop is None or world.imitated is not None or not ranks_of(loop).collectives.is_between_batches
        return is_in_work or world.has_real_ranks
    if loop is None or not loop.ranks.are_several or world.place is not ScriptRegion.OUTSIDE:
        return False
    ranks_of(loop).begin_evaluation()
    return True


def _meet_and_check_ranks(world: World, name: str) -> bool:
    """Run a barrier at the call `name`, and return whether each rank has exactly one worker."""
    if world.place is ScriptRegion.BATCH:
        return world.barriers.meet_in_batch()
    if not world.is_with_others:
        return False
    if (loop := world.loop) is not None:
        return exchange.have_all_come(loop, name, lambda: world.rank, world.size)
    if world.interim_membership is None:
        return False
    return sorted(world.collectives.exchange_outside(name, world.rank, None, None) or ()) == [*range(world.size)]
