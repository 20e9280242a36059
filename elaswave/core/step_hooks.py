"""The three places at which a user's script reaches into `step`, beyond its training.

They serve the write sandbox, which keeps a late worker from writing files twice; the successor of a main worker; and
the probation, in which an unedited script may still start over as under plain torchrun.
"""

from functools import partial

from elaswave.base.background_writes import background
from elaswave.core.main_worker import restart_with_main_worker
from elaswave.core.member import Member
from elaswave.launch import mailbox
from elaswave.launch.worker import arrival, sandbox_hooks, successor
from elaswave.launch.worker.status import FALLBACK_STEPS_MAX, this_worker
from elaswave.run.run_folder import end_probation

NCCL_PROBATION_STEPS_MAX = 100  # that a fallback may throw away if NCCL is slow to form


def on_start(member: Member) -> None:
    """Let the script of a worker that has got its rank write files and print."""
    arrival.take_part()
    sandbox_hooks.active.begin_training(member.training_index)
    if successor.is_successor():  # it is the main worker now, and so needs a successor itself
        successor.request_successor()


def before_step(member: Member) -> bool:
    """Wait until all scripts can go on, one of them as the main worker. Collective.

    Returns False if members may have changed meanwhile, so call it again.
    """
    if not member.body.settle():
        return False
    if member.main_role.is_lacking:
        restart_with_main_worker(member)
        return False
    return True


def after_commit(member: Member) -> None:
    """Count a step that this process has trained; only in its first ones may a script fall back to a plain run."""
    this_worker.steps_trained += not this_worker.is_accumulating
    steps_trained = this_worker.steps_trained
    if this_worker.awaits_nccl or 0 < steps_trained <= FALLBACK_STEPS_MAX <= max(member.step, steps_trained):
        _end_probation_if_due(member)


def _end_probation_if_due(member: Member) -> None:
    """End the probation: the first steps, in which a failing job may start over as under plain torchrun.

    It goes on while NCCL's first results are still being checked, unless starting over would lose much work.
    """
    has_much_to_lose = (
        this_worker.has_earlier_work
        or this_worker.steps_trained >= NCCL_PROBATION_STEPS_MAX
        or member.checkpoints.is_due(member.step)
    )
    this_worker.awaits_nccl = (
        this_worker.is_unedited and member.collective_backend.is_on_probation and not has_much_to_lose
    )
    if not this_worker.awaits_nccl:
        mailbox.post(mailbox.Topic.TRAINED, True)
        background.write(end_probation, partial(end_probation, member.run_folder))
