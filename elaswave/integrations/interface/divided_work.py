"""Decides whether each rank does only its own part of some work, as with `split_between_processes`.

Once the training has begun, the workers meet to decide that. If a rank fails in its part, the part is done again in a
batch, in an unsharded training of Accelerate, and in a step of a sharded model. Anywhere else a warning names the line.
A gather then repeats other ranks' values with a warning, and after the training it raises an error.

One rank may loop alone over a Trainer's evaluation loader. If a rank fails in such a loop, a step of a sharded model is
repeated, and in any other training the replacement runs its part. Outside of a training, the result lacks that rank's
batches.
"""

from elaswave.integrations.interface import exchange
from elaswave.integrations.interface.callers import describe_call, is_relay
from elaswave.integrations.interface.places import Place
from elaswave.integrations.interface.world import World
from elaswave.launch.worker import successor
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.loop.main_worker.main_tasks import main_tasks

MAY_LACK_PART = "a rank has failed, so its part of {call} may be incomplete; run that part again"
ALL_BATCHES = (
    "the ranks can't divide the script's loop over an evaluation loader here, so every worker gets all batches, and a "
    "length that the script has taken earlier may be too small; see docs/parity.md#evaluations"
)


def rank_for_part(world: World, name: str) -> int | None:
    """Return the rank whose part of some work this worker does; None if it does all parts.

    All workers call this. `name` is what the script has called.
    """
    if (rank := world.rank_for_early_work()) is not None:
        return rank
    if _is_part_repeated(world):
        return world.rank
    if not (this_worker.is_unedited and _have_all_come(world, name)):
        return None
    _begin_parts(world, name)
    return world.rank


def rank_for_loop(world: World, name: str) -> int | None:
    """Return the rank whose batches a script's loop over a loader gets; None if it gets those of all ranks.

    The workers don't meet for this, as one may run such a loop alone.
    """
    if (rank := world.rank_for_early_work(waits=False)) is not None:
        return rank
    if world.place is Place.OUTSIDE and _is_part_repeated(world):
        world.note_divided_work()
        world.note_divided_loop()
        return world.rank
    if not divides_loop(world):
        return None
    _begin_parts(world, name)
    world.note_divided_loop()
    return world.rank


def divides_loop(world: World) -> bool:
    """Return whether a loop that begins here gets one rank's batches. A new worker does as the others have done."""
    if world.place is not Place.OUTSIDE:
        return False
    if (loop := world.loop) is not None:
        if loop.ranks.are_several:
            return True
        if loop.is_catching_up:
            return loop.replay.is_following and exchange.was_loop_divided(loop)
        return main_tasks.workers_at_this_place(loop) == world.job_size
    if (membership := world.interim_membership) is not None:
        return world.has_all_ranks if membership.has_state else exchange.was_loop_divided_after(membership)
    return world.divides_early_work


def _begin_parts(world: World, name: str) -> None:
    """Record that each rank begins its part of the call `name`, so that the user is warned if a rank then fails."""
    world.note_divided_work()
    loop = world.loop
    # A sharded step is repeated with its parts.
    if loop is None or loop.engine.computes_alone or not loop.status.is_in_step:
        caller = successor.find_caller(1, lambda frame: is_relay(frame) or successor.package_of(frame) == "contextlib")
        world.tasks.note_all(loop, world.interim_membership, MAY_LACK_PART.format(call=describe_call(name, caller)))


def _is_part_repeated(world: World) -> bool:
    """Return whether a failed worker's part is done again: by whoever computes its batch, or by its replacement."""
    loop = world.loop
    if world.place is Place.BATCH:
        is_in_work = loop is None or world.imitated is not None or not loop.collectives.is_between_batches
        return is_in_work or world.has_real_ranks
    if loop is None or not loop.ranks.are_several or world.place is not Place.OUTSIDE:
        return False
    loop.ranks.begin_evaluation()
    return True


def _have_all_come(world: World, name: str) -> bool:
    """Meet the other workers, and return whether each rank has exactly one."""
    if world.place is Place.BATCH:
        return world.barriers.meet_in_batch()
    if not world.is_with_others:
        return False
    if (loop := world.loop) is not None:
        return exchange.have_all_come(loop, name, lambda: world.rank, world.size)
    if world.interim_membership is None:
        return False
    return sorted(world.collectives.exchange_outside(name, world.rank, None, None) or ()) == [*range(world.size)]
