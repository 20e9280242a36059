"""Restarts a pipeline from its last step if it has lost its main worker, and no successor can join.

No survivor has run what the script sets up under `if job.is_main:`.
`script/loop/main_worker/main_restart.py` does this for loops.
"""

from contextlib import suppress

from elaswave.communicator.reports import gather_json
from elaswave.core.ending import save_step
from elaswave.core.member import Member
from elaswave.core.recovery import recover
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import LaunchError, PeerLost
from elaswave.launch.worker import successor


def restart_with_main_worker(member: Member) -> None:
    """Restart all workers from a checkpoint because the main worker is lost. Collective, between two steps.

    No survivor has run the script's setup under `if job.is_main:`, so one of the restarted workers does.

    If the step can't be saved, the first survivor takes over instead, as the state would otherwise be lost.
    """
    try:
        try_restart(member, successor.NO_SUCCESSOR)
    except PeerLost:
        recover(member)
        return
    member.main_role.go_on_without_setup()
    if member.world().rank == 0:
        successor.request_successor()
        note_left_out(successor.WITHOUT_SETUP.format(rank=member.rank))


def try_restart(member: Member, why: str) -> None:
    """Save the last step and restart all workers from it; return only if that is impossible. Collective.

    Without a main worker, rank 0 asks for a successor: its next process runs the script as the main worker.
    """
    world = member.world()
    restart = member.restart
    # 1. All restart or none does, so each condition is agreed on.
    if not all(gather_json(world, restart.is_possible and not member.client.is_leaving)):
        return
    # 2. Save the last step, also if checkpoints are off: the state ends with these processes.
    member.engine.wait_for_copies()
    with suppress(LaunchError):
        if member.step:
            save_step(member)
        # 3. End the processes only if every node sees that checkpoint.
        num_coming = restart.agree_on_coming(world)
        if all(gather_json(world, restart.finds_last_step)):
            if world.rank == 0 and not member.entered_view.main:
                successor.request_successor()
            restart.go_back(why, LaunchError(why), num_coming=num_coming)
